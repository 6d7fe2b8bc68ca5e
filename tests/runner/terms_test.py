"""The check of terms finds informal words where a reader meets them, and nowhere else."""

import unittest

from terms import findings


class Terms(unittest.TestCase):
    def lines(self, source):
        return [line for line, _ in findings(source)]

    def test_words_are_found_in_comments_across_lines(self):
        self.assertEqual(self.lines("fn f() {}\n/// The lock is in\n/// the way.\nfn g() {} \n"), [2])
        self.assertEqual(self.lines("let a = 1; // Who waits.\n"), [1])

    def test_words_are_found_in_declared_names(self):
        self.assertEqual(self.lines("pub(crate) struct RawBeat;\nasync fn give_back() {}\nmod news;\n"), [1, 2, 3])

    def test_code_and_strings_are_exempt(self):
        source = '/// Sets `beat` of the heartbeat.\nfn g() { f("nobody", "http://news") }\n'
        self.assertEqual(self.lines(source), [])
