"""A test that did not run, or that failed, must never be counted as passed."""

import contextlib
import io
import unittest

from results import FAILED, PASSED, SKIPPED, Result, print_summary, read_junit


def classify(body):
    names = 'classname="lunfs-tests::mount-suites" name="failures::kill::survives"'
    case = f'<testcase {names} time="1.5">{body}</testcase>'
    (result,) = read_junit(f"<testsuites><testsuite>{case}</testsuite></testsuites>")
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

    def test_the_summary_has_the_ten_slowest_tests_and_ends_with_the_failures_and_counts(self):
        results = [Result("suite", f"test{n}", PASSED if n else FAILED, n) for n in range(12)]
        with contextlib.redirect_stdout(io.StringIO()) as output:
            print_summary(results, "")
        lines = output.getvalue().splitlines()
        self.assertEqual([line.split()[-1] for line in lines[2:13] if line], [f"suite::test{11-n}" for n in range(10)])
        self.assertEqual(lines[-2:], ["FAILED: suite::test0", "11 passed, 1 failed, 0 skipped"])


if __name__ == "__main__":
    unittest.main()
