"""Names select the tests that they should. Reads the real workspace, from the top of the repository."""

import json
import re
import subprocess
import unittest
from pathlib import Path

from suites import UNIT, UnknownName, expression, find_suites, listed, select

METADATA = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version", "1", "--no-deps"]))


class Names(unittest.TestCase):
    def test_a_suite_selects_all_of_its_tests(self) -> None:
        found = expression(select("kill", METADATA))
        self.assertEqual(found, "((package(=lunfs-tests) & kind(test) & test(/^failures::kill::/)))")

    def test_text_narrows_a_suite(self) -> None:
        found = expression(select("takeover::losses::a", METADATA))
        self.assertIn("/^failures::takeover::/) & test(/^failures::.*losses::a/)", found)

    def test_each_suite_is_a_module_of_its_program(self) -> None:
        for suite in find_suites(METADATA):
            if suite.name == UNIT:
                continue
            declarations = [(suite.name, suite.source.with_name("mod.rs" if suite.folder else "main.rs"))]
            if suite.folder:
                declarations.append((suite.folder, suite.source.parent.with_name("main.rs")))
            for module, file in declarations:
                self.assertTrue(f"\nmod {module};" in file.read_text(), f"add `mod {module};` to {file}")

    def test_each_file_with_tests_belongs_to_a_suite(self) -> None:
        sources = [suite.source for suite in find_suites(METADATA)]
        search = ["git", "grep", "--untracked", "-lE", r"^\s*#\[(tokio::)?test\b", "*.rs"]
        files = [Path(name).resolve().with_suffix("") for name in subprocess.check_output(search, text=True).split()]
        self.assertEqual([file for file in files if not {file, *file.parents} & set(sources)], [])

    def test_the_tests_use_the_dependencies_of_the_demo(self) -> None:
        def packages(*options: str) -> set[str]:
            tree = subprocess.check_output(["cargo", "tree", "--prefix=none", "--format={p} {f}", *options], text=True)
            return {line.removesuffix(" (*)") for line in tree.splitlines()}

        rebuilt = packages("--edges=no-dev") - packages("--workspace")
        self.assertFalse(rebuilt, "the tests enable more features of these; enable them in cli/Cargo.toml too")

    def test_a_function_is_found_in_a_module_of_a_suite(self) -> None:
        (suite,) = select("sqlite_keeps_every_commit", METADATA)
        self.assertEqual(suite.name, "programs")
        self.assertRegex("sqlite::sqlite_keeps_every_commit", suite.pattern)
        self.assertNotRegex("sqlite::sqlite_keeps_every_commit_twice", suite.pattern)

    def test_a_unit_test_is_found(self) -> None:
        (suite,) = select("every_seed_runs_once_if_none_fails", METADATA)
        self.assertEqual((suite.package, suite.name), ("test-kit", UNIT))

    def test_other_names_are_refused(self) -> None:
        for name in ("no_such_test", "", "kill::/) | all(", "--help"):
            with self.assertRaises(UnknownName):
                select(name, METADATA)

    def test_each_name_of_a_group_exists(self) -> None:
        for suite in (it for group in ("basic", "guest", "guest-ci", "soak") for it in listed(group, METADATA)):
            files = [suite.source.with_suffix(".rs"), *suite.source.glob("**/*.rs")]
            source = "".join(file.read_text() for file in files if file.exists())
            self.assertTrue(re.search(rf"fn \w*{suite.pattern.rpartition('::')[2].strip(')$')}", source), suite)
