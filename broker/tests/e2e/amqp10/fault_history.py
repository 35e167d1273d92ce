"""Checks the lines "event KIND STREAM NUMBER [ATTEMPT]" that the clients of faults.py print.

sent          precedes the first attempt to publish a message
acknowledged  the broker has accepted or committed it, so it must be consumed
consumed      it has reached its last consumer. ATTEMPT names the transaction that sent it there, if any.
rolled-back   the application or the broker has rolled ATTEMPT back, so its output must never be consumed
in-doubt      the commit of ATTEMPT has failed in another way, so its output may be consumed

Any other kind is a violation that the client has detected.
"""

import collections
import threading
import time
import unittest

KINDS = ("sent", "acknowledged", "consumed", "rolled-back", "in-doubt")


class History:
    def __init__(self):
        # For each kind: the time of each message's first event, and the attempts.
        self.times, self.attempts = collections.defaultdict(dict), collections.defaultdict(set)
        # For each stream: the number of events of each kind, and when its newest consumed message was sent.
        self.counts, self.progress = collections.defaultdict(collections.Counter), collections.Counter()
        self.lock = threading.RLock()

    def add(self, kind, stream, number, attempt=None):
        with self.lock:
            message = f"{stream} {number}"
            is_repeated = kind == "consumed" and message in self.times[kind]
            self.counts[stream]["repeated" if is_repeated else kind] += 1
            self.times[kind].setdefault(message, time.monotonic())
            if attempt:
                self.attempts[kind].add(f"{message} {attempt}")
            if kind == "consumed":
                self.progress[stream] = max(self.progress[stream], self.times["sent"].get(message, 0))

    def missing(self):
        with self.lock:
            return self.times["acknowledged"].keys() - self.times["consumed"].keys()

    def violations(self):
        with self.lock:
            problems = {kind: messages for kind, messages in self.times.items() if kind not in KINDS} | {
                "lost": self.missing(),
                "never sent": self.times["consumed"].keys() - self.times["sent"].keys(),
                "output of a rollback": self.attempts["consumed"] & self.attempts["rolled-back"],
            }
            return [f"{problem}: {message}" for problem, messages in problems.items() for message in sorted(messages)]


class HistoryTest(unittest.TestCase):
    def test_only_broken_guarantees_are_violations(self):
        for events, expected in {
            "acknowledged a 1, rolled-back a 1 x, in-doubt a 1 y, consumed a 1 y, consumed a 1 z": [],
            "acknowledged a 1": ["lost: a 1"],
            "consumed a 2": ["never sent: a 2"],
            "consumed a 1 x, rolled-back a 1 x": ["output of a rollback: a 1 x"],
            "early a 1": ["early: a 1"],
        }.items():
            history = History()
            for event in "sent a 1", *events.split(","):
                history.add(*event.split())
            self.assertEqual(history.violations(), expected)
