"""Tests the calculation of steal time from /proc/stat."""

import pathlib
import sys
import unittest

sys.path.insert(0, str(pathlib.Path(__file__).resolve().parent.parent))

from comparing import host  # noqa: E402

BEFORE = "cpu  100 0 50 1000 10 0 5 20 7 0\ncpu0 1 2 3\n"
AFTER = "cpu  150 0 70 1100 10 0 5 50 9 0\ncpu0 1 2 3\n"


class StealTime(unittest.TestCase):
    def test_uses_the_steal_column_and_ignores_guest_time(self):
        self.assertEqual(host.steal_time(BEFORE, AFTER), {"stolen_ticks": 30, "stolen_percent": 15.0})
        self.assertEqual(host.steal_time(BEFORE, BEFORE), {"stolen_ticks": 0, "stolen_percent": 0.0})

    def test_reads_this_hosts_proc_stat(self):
        self.assertGreaterEqual(host.StealTimer().metrics()["stolen_ticks"], 0)


if __name__ == "__main__":
    unittest.main()
