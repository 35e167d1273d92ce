"""Checks that history.py finds each kind of violation."""

import unittest

from history import History, PopHistory


def violations(stream, events):
    history = History()
    for time_ms, event in enumerate(events.split(", "), 1):
        kind, number = event.split()
        history.add(time_ms, kind, stream, int(number))
    return [violation.split(":")[0] for violation in history.violations()]


class HistoryTest(unittest.TestCase):
    def test_violations_are_found(self):
        for problem, stream, events in (
            ("lost", "plain", "sent 0, acknowledged 0"),
            ("lost", "half", "sent 0, committed 0, acknowledged 0"),
            ("never sent", "plain", "consumed 0"),
            ("early", "delayed", "sent 0, consumed 0"),
            ("not committed", "half", "sent 0, rolled-back 0, acknowledged 0, consumed 0"),
            ("out of order", "ordered-0", "sent 0, sent 1, entered 1, consumed 1, entered 0, consumed 0"),
            ("two listeners at once", "ordered-0", "sent 0, entered 0, entered 0"),
        ):
            self.assertEqual(violations(stream, events), [problem])

    def test_pop_violations_are_found(self):
        for requested_ms, received_ms, problems in (
            (11, 19, ["delivered while invisible"]),
            (31, 32, ["delivered after its acknowledgement"]),
            (9, 19, []),
            (11, 35, []),
        ):
            history, message = PopHistory(), ("prompt", 0)
            history.locks[message].append((10, 20))
            history.add(30, "confirmed", *message)
            history.add_delivery(requested_ms, received_ms, message)
            self.assertEqual([violation.split(":")[0] for violation in history.violations()], problems)

    def test_redeliveries_and_failed_sends_are_allowed(self):
        events = "sent 0, acknowledged 0, entered 0, consumed 0, entered 0, consumed 0, sent 1, failed 1"
        self.assertEqual(violations("ordered-0", events), [])
