"""Shows that each check of a history can fail."""

import dataclasses
import unittest

from history import ROUTES, Delivery, Fault, History, Message, checksum


class Checks(unittest.TestCase):
    def setUp(self):
        self.history = History()
        for number, route in enumerate(2 * list(ROUTES), 1):
            message = Message("p", number, route, sent_at=10 * number, confirmed_at=10 * number)
            self.history.messages[message.id] = message
            for queue in ROUTES[route]:
                delivery = Delivery(queue, queue, message.id, checksum(message.body()), False, message.sent_at)
                self.history.deliveries.append(delivery)
        self.deliveries = self.history.deliveries
        self.assert_violations()

    def assert_violations(self, *kinds):
        self.assertEqual([line.split(":")[0] for line in self.history.violations()], list(kinds))

    def repeat_first_delivery(self, **changes):
        self.deliveries.insert(1, dataclasses.replace(self.deliveries[0], **changes))

    def test_every_missing_copy_is_a_loss(self):
        for index in range(len(self.deliveries)):
            self.history.deliveries = self.deliveries[:index] + self.deliveries[index + 1 :]
            self.assert_violations("lost")

    def test_unconfirmed_message_may_be_missing_unless_it_was_rejected(self):
        for message in self.history.messages.values():
            message.confirmed_at = None
        del self.deliveries[0]
        self.assert_violations()
        self.assertEqual(self.deliveries.pop().queue, "dead")
        self.assert_violations("lost")

    def test_unknown_and_misrouted_messages_are_invented(self):
        self.repeat_first_delivery(id="p:99")
        self.repeat_first_delivery(queue="dead")
        self.assert_violations("invented", "invented")

    def test_changed_body_is_corrupt(self):
        self.deliveries[0].checksum = checksum(b"")
        self.assert_violations("corrupt")

    def test_only_a_redelivery_may_be_late(self):
        self.deliveries.append(self.deliveries.pop(0))
        self.assert_violations("reordered")
        self.deliveries[-1].is_redelivered = True
        self.assert_violations()

    def test_duplicate_needs_a_fault_near_the_earlier_delivery(self):
        self.repeat_first_delivery(is_redelivered=True, at=25)
        self.history.faults = [Fault("earlier", 1, 9), Fault("later", 20, 30)]
        self.assert_violations("duplicate without a fault")
        self.history.faults.append(Fault("near", 11, 12))
        self.assert_violations()
        self.deliveries[1].is_redelivered = False
        self.assert_violations("duplicate without redelivered")

    def test_fault_excuses_reordering_only_between_competing_consumers(self):
        self.history.faults = [Fault("throughout", 0, 100)]
        self.deliveries.append(self.deliveries.pop(0))
        self.assert_violations()
        self.deliveries.append(self.deliveries.pop(0))
        self.assert_violations("reordered")

    def test_longest_pauses_include_the_ends_of_the_period(self):
        self.assertEqual(self.history.longest_pauses(10, 75), (15, 35))
