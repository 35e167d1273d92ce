"""The headers of ActiveMQ, which RabbitMQ ignores."""

import time

from testkit.cases import corelane_only

from stomp_harness import StompTest


@corelane_only
class Headers(StompTest):
    def test_durable_subscriptions_are_named_within_a_client_id(self):
        def subscribe(client_id):
            return self.client(client_id=client_id).subscribe(self.topic, durable_subscription_name="audit")

        for client_id in "ab":
            subscribe(client_id).disconnect()
        self.client().send(self.topic, "kept")
        self.assertEqual([subscribe(it).bodies(1) for it in "ab"], [["kept"]] * 2)

    def test_unsubscribing_keeps_a_protected_subscription(self):
        headers = {"durable": "true", "x-queue-name": (name := self.unique("audit"))}
        client = self.client().subscribe(self.topic, **headers)
        self.broker.cli("queue", "protect", name)
        client.write("UNSUBSCRIBE", id="s", durable="true", receipt="r")
        client.error()
        self.client().send(self.topic, "kept")
        self.assertEqual(self.client().subscribe(self.topic, **headers).bodies(1), ["kept"])

    def test_message_is_delayed_or_expires(self):
        client = self.client().send(self.queue, "expired", expires=int(time.time() * 1000) - 1000)
        client.send(self.queue, "now").send(self.queue, "later", AMQ_SCHEDULED_DELAY=300).send(self.queue, "next")
        self.assertEqual(self.client().subscribe(self.queue).bodies(3), ["now", "next", "later"])

    def test_missing_features_are_refused(self):
        for command, headers in ("SUBSCRIBE", {"activemq.noLocal": "true"}), ("SEND", {"AMQ_SCHEDULED_REPEAT": 2}):
            client = self.client()
            client.write(command, destination=self.topic, id="s", **headers)
            self.assertEqual(client.error(), "Invalid header")
