"""The slices cover the soak, and a run resumes. Reads the real workspace, from the top of the repository."""

import contextlib
import io
import os
import re
import tempfile
import unittest
from pathlib import Path
from unittest import mock

import slices
from coverage import INPUTS, SEPARATE, Coverage
from groups import COUNTS, TESTS, batches
from results import FAILED, PASSED, SKIPPED, Result
from soak import Soak
from stages import Stage
from suites import find_suites
from suites_test import METADATA

with mock.patch.dict(os.environ, {name: str(in_soak) for name, (in_soak, _) in COUNTS.items()}):
    SLICES = list(slices.all_slices(METADATA))


def tests_in_the_source():
    """Each test function as its suite and its name with the modules that files form."""
    for suite in find_suites(METADATA):
        for file in filter(Path.exists, [suite.source.with_suffix(".rs"), *suite.source.glob("**/*.rs")]):
            modules = [it for it in file.with_suffix("").relative_to(suite.source.parent).parts if it != "mod"]
            for function in re.findall(r"#\[(?:tokio::)?test\b.*?\bfn (\w+)", file.read_text(), re.DOTALL):
                yield suite, "::".join([*modules, function])


def selects(batch, suite, test):
    def has(suites):
        return any(it.source == suite.source and re.search(it.pattern, test) for it in suites)

    return has(batch.suites) and not has(batch.without)


class Slices(unittest.TestCase):
    def test_each_test_of_the_soak_is_in_one_slice_for_each_of_its_kernels(self) -> None:
        whole, tests = list(batches(["soak", *TESTS], None, METADATA)), list(tests_in_the_source())
        undivided = [part.batch for part in SLICES if part.seed_offset == 0 and not part.is_older]
        self.assertGreater(len(tests), 1000)
        for suite, test in tests:
            expected = [batch.kernel for batch in whole if selects(batch, suite, test)]
            self.assertEqual([batch.kernel for batch in undivided if selects(batch, suite, test)], expected, test)

    def test_no_name_is_hidden_by_an_earlier_slice(self) -> None:
        for batch in slices.on_host(METADATA):
            earlier = {(suite.source, suite.pattern) for suite in batch.without}
            for suite in batch.suites if batch.name != "other" else []:
                self.assertFalse(earlier & {(suite.source, ""), (suite.source, suite.pattern)}, suite.name)

    def test_a_divided_search_runs_each_seed_once(self) -> None:
        for name, (variable, _) in slices.DIVIDED.items():
            seeds = []
            for env in (part.seeded(7).env for part in SLICES if part.is_called(name)):
                seeds += range(int(env["LUNFS_FIRST_SEED"]), int(env["LUNFS_FIRST_SEED"]) + int(env[variable]))
            self.assertTrue(seeds == list(range(7, 7 + COUNTS[variable][0])), name)

    def test_the_suites_of_coherence_and_failures_run_on_both_paths(self) -> None:
        for suite, test in tests_in_the_source():
            if suite.folder in ("caching", "failures") or suite.name == "mixed_oracle":
                batches = [part.seeded(1) for part in SLICES if selects(part.batch, suite, test)]
                self.assertEqual({batch.env["LUNFS_FUSE_MINOR"] for batch in batches}, {"", "38"}, test)


class Outdated(unittest.TestCase):
    def after_a_change_of(self, file):
        """The slices whose digests change."""
        coverage = Coverage(METADATA)
        before = [coverage.digests(part.batch) for part in SLICES]
        self.assertIn(file, coverage.files)
        coverage.files[file], coverage.known = "other", {}
        return {part.name for part, old in zip(SLICES, before, strict=True) if coverage.digests(part.batch) != old}

    def test_a_crate_outdates_the_slices_that_run_it(self) -> None:
        outdated = self.after_a_change_of("fuse-mount/src/lib.rs")
        self.assertLessEqual({"coherence-seeds", "coherence-caches-older", "journal-recovery", "guest-1"}, outdated)
        self.assertFalse(outdated & {"journal-power-cuts", "membership-seeds-1", "files-model"})
        self.assertNotIn("coherence-caches", self.after_a_change_of("csi/src/lib.rs"))
        self.assertEqual(len(self.after_a_change_of("Cargo.lock")), len(SLICES))

    def test_a_suite_outdates_its_own_slices_and_the_changelog_none(self) -> None:
        outdated = self.after_a_change_of("tests/suites/caching/removed_elsewhere.rs")
        self.assertEqual(outdated, {"coherence-nodes", "coherence-nodes-older"})
        self.assertEqual(self.after_a_change_of("CHANGELOG.md"), set())

    def test_the_tables_name_existing_suites(self) -> None:
        named = " ".join([*INPUTS.values(), *SEPARATE.values()]).split()
        self.assertLessEqual(set(named), {suite.name for suite in find_suites(METADATA)})


class Resumption(unittest.TestCase):
    def setUp(self) -> None:
        self.code = {}
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.folder = Path(folder.name, "soak")

    def soak(self, given_seed=None):
        soak = Soak(self.folder, SLICES[:4], lambda batch: self.code.get(batch.name, {}))
        soak.given_seed = given_seed
        return soak

    def play(self, outcomes, parts=None, seconds=1, given_seed=None):
        """Runs a slice for each of `outcomes`, and is interrupted in the next one. Returns the seed of each."""
        soak, seeds = self.soak(given_seed), {}

        def test(batch):
            seeds[batch.name] = batch.env["LUNFS_FIRST_SEED"]
            if len(seeds) > len(outcomes):
                raise KeyboardInterrupt
            results = [Result("suite", "test", outcome) for outcome in (SKIPPED, outcomes[len(seeds) - 1])]
            return Stage(batch.name, Path(), 0, seconds, results=results)

        with contextlib.suppress(KeyboardInterrupt), contextlib.redirect_stdout(io.StringIO()):
            soak.run(parts or soak.pending(), test)
        return seeds

    def test_a_run_repeats_each_slice_that_has_not_passed_with_its_seed(self) -> None:
        first = self.play([PASSED, FAILED, SKIPPED])
        self.assertRegex(self.soak().table(), r"(?s) passed .* failed .* skipped .* unfinished .*1 of 4 slices")
        del first[SLICES[0].name]
        self.assertEqual(self.play([PASSED] * 3), first)
        self.assertEqual(self.soak().pending(), [])

    def test_a_given_seed_replaces_the_recorded_one(self) -> None:
        self.play([FAILED] * 4)
        self.assertEqual(set(self.play([PASSED] * 4, given_seed="5").values()), {"5"})

    def test_named_slices_run_again_and_stay_pending_after_an_interruption(self) -> None:
        self.play([PASSED] * 4)
        self.play([], self.soak().named(["journal"]))
        self.assertEqual(self.soak().pending(), SLICES[:3])

    def test_a_pass_on_other_code_runs_again_with_a_fresh_seed(self) -> None:
        first, name = self.play([PASSED] * 4), SLICES[1].name
        self.code[name] = {"fs-core/src": "other"}
        self.assertRegex(self.soak().row(SLICES[1]), " outdated .* changed: fs-core/src$")
        second = self.play([PASSED])
        self.assertEqual(list(second), [name])
        self.assertNotEqual(second[name], first[name])
        self.assertEqual(self.soak().pending(), [])

    def test_other_names_select_no_slice(self) -> None:
        for names in ([], ["crash"], ["journal", "crash"], ["jour"], [""]):
            self.assertEqual(self.soak().named(names), [])

    def test_a_reset_or_a_torn_record_makes_slices_pending(self) -> None:
        self.play([PASSED] * 4)
        self.soak().path(SLICES[1]).write_text("{")
        self.assertEqual(self.soak().pending(), [SLICES[1]])
        self.soak().reset()
        self.assertEqual(self.soak().pending(), SLICES[:4])

    def test_an_overrun_is_reported_and_does_not_fail(self) -> None:
        self.play([PASSED], seconds=slices.LIMIT_SECONDS)
        self.assertNotIn("over the limit", self.soak().table())
        self.play([PASSED], seconds=slices.LIMIT_SECONDS + 1)
        self.assertRegex(self.soak().row(SLICES[1]), " passed .* over the limit")
