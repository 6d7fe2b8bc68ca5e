"""A failed check stops the run, and a long command shows its progress."""

import contextlib
import io
import tempfile
import unittest
from pathlib import Path
from unittest import mock

from results import FAILED, PASSED
from stages import Stages, Stop


class Gates(unittest.TestCase):
    def setUp(self):
        folder = tempfile.TemporaryDirectory()
        self.addCleanup(folder.cleanup)
        self.stages = Stages(Path(folder.name))

    def test_a_failed_or_missing_command_stops_the_run(self):
        for command, outcomes in (("false", [FAILED, PASSED]), ("/nonexistent", [FAILED])):
            with contextlib.redirect_stdout(io.StringIO()), self.assertRaises(Stop), self.stages.gate("gate") as stage:
                stage.check("first", [command])
                stage.check("second", ["true"])
            self.assertEqual([result.outcome for result in stage.results], outcomes)

    @mock.patch("stages.PROGRESS_SECONDS", 0.01)
    def test_progress_reaches_a_file_while_the_command_runs(self):
        path = self.stages.logs / "output"
        script = 'echo half; until grep -q "long: half" "$0"; do sleep 0.01; done'
        with open(path, "w", buffering=1) as file, contextlib.redirect_stdout(file), self.stages.stage("long") as stage:
            self.assertEqual(stage.call(["timeout", "60", "sh", "-c", script, path]), 0)
