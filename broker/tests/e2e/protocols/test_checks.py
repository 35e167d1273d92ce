"""Shows that the checks of the soak test can fail."""

import unittest

from testkit.adapters import REDELIVERED

from attempts import COMMITTED, ROLLED_BACK, TARGETS, UNKNOWN, Attempts
from resources import Resources, Sample
from workload import Journal, body_of


class Checks(unittest.TestCase):
    def test_lost_corrupt_unsent_and_unselected_messages_are_violations(self):
        journal = Journal("flow")
        journal.add_consumer("even", parity=0)
        journal.send(lambda _: None, 2)
        self.assertEqual(journal.violations(), ["even lacks 1 messages: [0]"])
        journal.record("even", body_of(0), {"parity": 0})
        self.assertEqual(journal.violations(), [])
        for body, parity in (body_of(0)[:-1], 0), (body_of(0), None), (body_of(2), 0), (body_of(1), 1):
            journal.record("even", body, {"parity": parity})
        self.assertEqual(len(journal.violations()), 4)

    def test_duplicate_is_a_violation_only_for_a_consumer_that_stays_connected(self):
        journal = Journal("flow")
        journal.add_consumer("reconnecting")
        journal.add_consumer("connected", is_exactly_once=True)
        journal.send(lambda _: None, 1)
        for consumer in ("reconnecting", "connected") * 2:
            journal.record(consumer, body_of(0), {"parity": 0})
        self.assertEqual(journal.violations(), ["connected received 1 messages twice: [0]"])

    def test_reordering_and_raised_delivery_count_are_noticed(self) -> None:
        journal = Journal("flow")
        journal.add_consumer("worker")
        journal.send(lambda _: None, 5)
        for number in 1, 0, 4:
            journal.record("worker", body_of(number), {"parity": number % 2, REDELIVERED: False})
        self.assertEqual((len(journal.reordered()), journal.reordered(by_parity=True), journal.redelivered), (1, [], []))
        journal.record("worker", body_of(2), {"parity": 0, REDELIVERED: True})
        self.assertEqual((len(journal.reordered(by_parity=True)), len(journal.redelivered)), (1, 1))

    def test_order_needs_exactly_one_complete_transaction_once_commits_are_atomic(self) -> None:
        def violations(atomic_since: float, *transactions: tuple[str, tuple[int, int]]) -> list[str]:
            attempts = Attempts(atomic_since)
            attempts.acknowledge([7])
            for number, (outcome, copies) in enumerate(transactions, 1):
                attempts.begin(name := f"attempt-{number}", "worker", [7], started_at=number)
                attempts.end(name, outcome)
                for target, count in zip(TARGETS, copies, strict=True):
                    for _ in range(count):
                        attempts.record(target, f"7 {name}".encode())
            return [line.partition(":")[0] for line in attempts.violations()]

        whole, nothing = (COMMITTED, (1, 1)), (0, 0)
        self.assertEqual(violations(0, (ROLLED_BACK, nothing), (UNKNOWN, nothing), (UNKNOWN, (1, 1))), [])
        self.assertEqual(violations(0, (UNKNOWN, (1, 1)), whole), ["1 orders that were processed more than once"])
        self.assertEqual(violations(0, (COMMITTED, (2, 1))), ["1 commits with missing or repeated outputs"])
        self.assertEqual(violations(0, (ROLLED_BACK, (1, 1))), ["1 rollbacks that have taken effect"])
        self.assertEqual(violations(0, (COMMITTED, nothing), whole), ["1 successful commits that lack outputs"])
        self.assertEqual(violations(2, (UNKNOWN, (1, 0)), whole), [])
        self.assertEqual(violations(2, (UNKNOWN, (1, 0))), ["1 lost outputs"])

    def test_steady_growth_is_not_level(self):
        resources = Resources()
        resources.samples = [Sample(minute, 1, 1, 50, 0, 40 + minute, 50) for minute in range(60)]
        growing = [title for title, *_, is_level in resources.levels(1, 36, 60) if not is_level]
        self.assertEqual(growing, ["File descriptors"])
