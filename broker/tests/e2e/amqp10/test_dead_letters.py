"""The default dead-letter queue of a JMS queue, and the policies for failed messages."""

import subprocess
import time

from testkit.amqp10 import FAILED, REJECTED, source, target
from testkit.amqp10_types import Timestamp
from testkit.cases import corelane_only, slow
from testkit.environment import BINARY, TIMEOUT
from testkit.polling import eventually

from amqp10_harness import Amqp10Test


@corelane_only
class DeadLetterQueue(Amqp10Test):
    def setUp(self):
        super().setUp()
        self.dead = f"amq.dlq.{self.name}"

    def policy(self, definition, apply_to="jms_queues"):
        policy = {"pattern": f"^(jms[.])?{self.name}", "apply-to": apply_to, "definition": definition}
        self.api("PUT", f"policies/%2F/{self.name}", policy)

    def describe(self, name):
        return self.request("GET", f"queues/%2F/{name}").json()

    def wait_for_dead_letters(self, count):
        eventually(lambda: self.describe(self.name)["dead_letter_queue_messages"] == count, f"{count} dead letters")

    def reject(self, body):
        self.send(self.name, body)
        receiver = self.session().receiver(self.name)
        receiver.receive().settle(REJECTED)
        receiver.connection.close()

    def test_listener_that_starts_first_receives_a_message_at_the_delivery_limit(self):
        listener = self.session(**self.create_user(f"^{self.name}$", "", f"^{self.name}$")).receiver(self.dead)
        self.refused("unauthorized-access", self.session(**self.create_user(read=r"^amq\.")).receiver, self.dead)
        self.policy({"delivery-limit": 1, "redelivery-delay": 1})
        self.send(self.name, "poison", headers={"n": 1})
        receiver = self.session().receiver(self.name)
        for _ in range(2):
            receiver.receive().settle(FAILED)
        letter = listener.receive()
        origin = {"_AMQ_ORIG_QUEUE": self.name, "_AMQ_ORIG_ADDRESS": self.name, "deadLetterReason": "delivery_limit"}
        self.assertEqual((letter.body, letter.count, letter.headers), ("poison", 0, {"n": 1} | origin))

    def test_queue_is_recreated_and_outlives_its_source_unless_it_is_empty(self):
        for body in "ab":
            self.request("DELETE", f"queues/%2F/{self.dead}")
            self.reject(body)
            self.wait_for_dead_letters(1)
        self.api("DELETE", f"queues/%2F/{self.name}")
        self.assertEqual(self.drain(self.dead), ["b"])
        self.broker.cli("queue", "create", self.name, "--type", "jms")
        self.api("DELETE", f"queues/%2F/{self.name}")
        self.assertFalse(self.has_queue(self.dead))

    @slow
    def test_queue_without_a_source_is_deleted_once_it_is_empty(self):
        self.reject("a")
        self.wait_for_dead_letters(1)
        self.api("DELETE", f"queues/%2F/{self.name}")
        self.api("DELETE", f"queues/%2F/{self.dead}/contents")
        eventually(lambda: not self.has_queue(self.dead), "the deletion", 60)

    def test_expired_message_leaves_from_behind_a_failed_one(self):
        self.policy({"expired-message-ttl": 200})
        self.reject("failed")
        self.send(self.name, "expired", ttl=1)
        eventually(lambda: self.describe(self.name)["message_stats"]["dead_letter"] == 2, "both dead letters")
        self.wait_for_dead_letters(1)
        self.assertEqual(self.drain(self.dead), ["failed"])

    def test_message_that_expires_in_the_prefetch_buffer_counts_as_expired(self):
        receiver, now_ms = self.session().receiver(self.name), int(time.time() * 1000)
        for expiry_ms in now_ms + 600_000, now_ms:
            self.send(self.name, "tick", ttl=600_000, absolute_expiry_time=Timestamp(expiry_ms))
            receiver.receive().settle(REJECTED)
        # Failed messages precede expired ones only once both are in the dead-letter queue.
        self.wait_for_dead_letters(2)
        letters = self.session().receiver(self.dead)
        self.assertEqual([letters.receive().headers["deadLetterReason"] for _ in range(2)], ["rejected", "expired"])

    def test_redrive_takes_expired_messages_only_on_request(self):
        self.send(self.name, "expired", ttl=1, absolute_expiry_time=Timestamp(int(time.time() * 1000)))
        self.wait_for_dead_letters(1)
        self.reject("failed")
        self.wait_for_dead_letters(2)
        self.broker.cli("redrive", "--queue", self.dead)
        self.assertEqual(self.drain(self.name), ["failed"])
        self.broker.cli("redrive", "--queue", self.dead, "--include-expired")
        message = self.session().receiver(self.name).receive()
        self.assertEqual(message.body, "expired")
        self.assertEqual((message.header.ttl, message.properties.absolute_expiry_time), (None, None))

    def test_dead_letter_of_a_subscription_is_redriven_to_it(self):
        durable = source(self.name, capabilities=["topic"], durable=2, expiry_policy="never", distribution_mode="copy")
        receiver = self.session(container_id=self.name).receiver(durable, name="sub")
        self.send(target(self.name, capabilities=["topic"]), "event")
        receiver.receive().settle(REJECTED)
        self.name = f"jms.{self.name}.sub"
        self.wait_for_dead_letters(1)
        self.broker.cli("redrive", "--queue", f"amq.dlq.{self.name}")
        self.assertEqual(receiver.bodies(1), ["event"])

    def test_length_limit_does_not_fill_the_dead_letter_queue(self):
        self.policy({"max-length": 1})
        self.send(self.name, 1, 2)
        self.assertEqual((self.drain(self.name), self.has_queue(self.dead)), ([2], False))

    def test_ignored_policy_is_reported_with_its_key(self):
        self.declare()
        self.policy({"delivery-limit": 1}, "queues")
        reason = "(classic queues do not support delivery-limit)"
        self.assertEqual(self.describe(self.name)["ignored_policies"], [f"{self.name} {reason}"])
        policy = self.request("GET", f"policies/%2F/{self.name}?ignored=true").json()
        self.assertEqual(policy["ignored_by"], [f"1 queue {reason}"])
        self.policy({"delivery-limit": 1})
        policy = self.request("GET", f"policies/%2F/{self.name}?ignored=true").json()
        self.assertEqual(policy["ignored_by"], ["1 queue (apply-to jms_queues excludes classic queues)"])

    def test_commands_show_a_message_that_waits_for_redelivery(self):
        self.policy({"redelivery-delay": 60_000})
        self.send(self.name, "failed")
        self.session().receiver(self.name).receive().settle(FAILED)
        eventually(lambda: self.describe(self.name)["messages_awaiting_redelivery"] == 1, "the redelivery delay")
        queue = self.broker.json("queue", "describe", self.name)
        self.assertEqual((queue["type"], queue["ready"], queue["awaiting_redelivery"]), ("jms", 1, 1))
        self.assertEqual(self.describe(self.name)["type"], "classic")
        self.assertIn("waits for its redelivery", self.broker.cli("search", "--trace", "--id", f"{queue['topic']}-0-0"))
        peek = [BINARY, "queue", "peek", self.name, "-s", self.broker.address, *self.broker.login_options()]
        notes = subprocess.run(map(str, peek), capture_output=True, text=True, timeout=TIMEOUT, check=True).stderr
        self.assertIn("1 message waiting for redelivery", notes)

    def test_errors_of_commands_name_the_remedy(self):
        name, plain = self.name, f"{self.name}.plain"
        self.send(name, 1)
        self.declare(plain, max_priority=9)
        for command, expected in [
            (f"queue create {name}.new --type jms --arg x-redelivery-delay=5", "set redelivery-delay in a policy"),
            (f"queue create {plain} --type jms", "is not a JMS queue"),
            (f"amqp policy set {name} ^{name} redelivery-delay=1s --apply-to jms_queues", "milliseconds"),
            (f"amqp policy set {name} ^{name} dead-letter-queue=DLQ --apply-to jms_queues", "true or false"),
        ]:
            self.assertIn(expected, self.broker.cli(*command.split(), check=False))
