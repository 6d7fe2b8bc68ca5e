"""A test that did not run, or that failed, must never be counted as passed."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path

from results import FAILED, PASSED, SKIPPED, Result, print_summary, print_totals, read_junit


def classify(body):
    case = f'<testcase classname="lunfs-tests::all" name="kill::survives" time="1.5">{body}</testcase>'
    (result,) = read_junit(io.StringIO(f"<testsuites><testsuite>{case}</testsuite></testsuites>"))
    return result


class Results(unittest.TestCase):
    def test_success_is_passed(self):
        self.assertEqual(classify("<system-out>12 kills</system-out>"), Result("kill", "survives", PASSED, 1.5))

    def test_a_hang_is_reported_from_its_first_line(self):
        result = classify("<failure/><system-err>kills: hangs: not finished" + "\n  stack" * 20 + "</system-err>")
        self.assertTrue(result.detail.startswith("kills: hangs"))

    def test_each_form_of_skip_has_its_reason(self):
        for stream, line, reason in (
            ("out", "not run: needs root", "needs root"),
            ("out", "test kill::survives ... not run: on one CPU", "on one CPU"),
            ("err", "no loop device here, nothing tested: denied", "no loop device here"),
            ("out", "only lunfs has several nodes", "only lunfs has several nodes"),
        ):
            result = classify(f"<system-{stream}>running 1 test\n{line}\n</system-{stream}>")
            self.assertEqual((result.outcome, result.detail), (SKIPPED, reason))

    def test_failure_is_not_hidden_by_a_skip_line(self):
        self.assertEqual(classify("<failure/><system-out>not run: needs root</system-out>").outcome, FAILED)

    def test_totals_add_up_over_stages(self):
        with tempfile.TemporaryDirectory() as folder, contextlib.redirect_stdout(io.StringIO()) as output:
            for outcomes in ((PASSED, FAILED), (PASSED, SKIPPED)):
                print_summary([Result("suite", "test", outcome) for outcome in outcomes], Path(folder, "totals"))
        self.assertEqual(output.getvalue().splitlines()[-1], "2 passed, 1 failed, 1 skipped")

    def test_totals_repeat_the_failure_of_an_earlier_stage(self):
        with tempfile.TemporaryDirectory() as folder:
            with contextlib.redirect_stdout(io.StringIO()):
                for outcome in (FAILED, PASSED):
                    print_summary([Result("suite", "test", outcome, detail="why")], Path(folder, "totals"))
            with contextlib.redirect_stdout(io.StringIO()) as output:
                print_totals([Path(folder, "totals")])
        failure = "\nFAILED: suite: test\n"
        self.assertEqual(output.getvalue(), f"{failure}why\n{failure}1 passed, 1 failed, 0 skipped\n")


if __name__ == "__main__":
    unittest.main()
