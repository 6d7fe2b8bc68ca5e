"""Names select the tests that they should. Reads the real workspace, from the top of the repository."""

import json
import re
import subprocess
import unittest

import guest
from suites import UNIT, UnknownName, select

METADATA = json.loads(subprocess.check_output(["cargo", "metadata", "--format-version", "1", "--no-deps"]))


class Names(unittest.TestCase):
    def test_a_suite_selects_all_of_its_tests(self) -> None:
        (suite,) = select("kill", METADATA)
        self.assertEqual(suite.selector(False), (("--test", "kill"), "(binary_id(=lunfs-tests::kill))"))

    def test_text_narrows_a_suite(self) -> None:
        (suite,) = select("takeover::losses::a_lock", METADATA)
        expression = "(binary_id(=lunfs-tests::all) & test(/^takeover::/) & test(/losses::a_lock/))"
        self.assertEqual(suite.selector(True), (("--test", "all"), expression))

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

    def test_each_name_of_the_guest_group_exists(self) -> None:
        for name in guest.group():
            (suite,) = select(name, METADATA)
            files = [suite.source.with_suffix(".rs"), *suite.source.glob("**/*.rs")]
            source = "".join(file.read_text() for file in files if file.exists())
            self.assertTrue(re.search(rf"fn \w*{suite.pattern.rpartition('::')[2]}", source), name)
