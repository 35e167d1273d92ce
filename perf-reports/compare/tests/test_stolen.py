"""Tests of what is said of stolen time: runs that a hypervisor held up are counted."""

import pathlib
import sys
import unittest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent))

from comparing import host  # noqa: E402

BEFORE = "cpu  100 0 50 1000 10 0 5 20 7 0\ncpu0 1 2 3\n"
AFTER = "cpu  150 0 70 1100 10 0 5 50 9 0\ncpu0 1 2 3\n"


class Stolen(unittest.TestCase):
    def test_the_eighth_figure_of_the_cpu_line_is_stolen_time_and_guests_are_not_counted_twice(self):
        self.assertEqual(host.stolen(BEFORE, AFTER), {"stolen_ticks": 30, "stolen_percent": 15.0})
        self.assertEqual(host.stolen(BEFORE, BEFORE), {"stolen_ticks": 0, "stolen_percent": 0.0})

    def test_the_machine_has_such_a_line(self):
        self.assertGreaterEqual(host.Stolen().figures()["stolen_ticks"], 0)


if __name__ == "__main__":
    unittest.main()
