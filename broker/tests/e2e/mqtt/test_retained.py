"""Retained messages. test_delivery.py checks which filters match them."""

import concurrent.futures

from testkit.cases import corelane_only, slow
from testkit.raw_mqtt import DISCONNECT, PUBACK, u16

from mqtt_harness import MqttTest, numbers

IMPLEMENTATION_SPECIFIC = 0x83


class Retained(MqttTest):
    def test_only_a_new_subscription_sees_the_retain_flag(self):
        early = self.client().subscribe(self.topic)
        self.client().publish(self.topic, "value", retain=True)
        self.assertFalse(early.receive().retain)
        for client in (self.client(), self.session(), early):
            self.assertTrue(client.subscribe(self.topic).receive().retain)

    def test_message_that_follows_suback_arrives_once(self):
        client = self.client()
        for text in numbers(20):
            client.paho.subscribe([(f"{self.topic}/{text}/{number}", 2) for number in range(10)])
            client.response()
            client.publish(f"{self.topic}/{text}/9", text, 2, retain=True)
        client.expect(*numbers(20))

    def test_last_retained_message_wins(self):
        publisher = self.client()
        publisher.publish_all(self.topic, numbers(100), retain=True)
        publisher.publish(self.topic, "not retained")
        self.client().subscribe(self.topic).expect("99")

    def test_empty_payload_is_delivered_and_clears_the_topic(self):
        early = self.client().subscribe(self.topic)
        self.client().publish(self.topic, "value", retain=True).publish(self.topic, "", retain=True)
        early.expect("value", "")
        self.client().subscribe(self.topic).expect_silence()

    def test_qos_is_the_lower_of_message_and_subscription(self):
        watcher = self.client().subscribe(self.topic)
        for qos in range(3):
            self.client(clean=False).publish(self.topic, "value", qos, retain=True)
            watcher.receive()
            for clean in (True, False):
                received = [self.client(clean=clean).subscribe(self.topic, it).receive().qos for it in range(3)]
                self.assertEqual(received, [min(qos, granted) for granted in range(3)])

    def test_qos_0_message_is_retained_although_its_publisher_leaves_at_once(self):
        watcher, publisher = self.client().subscribe(self.topic), self.raw()
        publisher.publish(self.topic, b"value", retain=True)
        publisher.send(DISCONNECT)
        publisher.close()
        watcher.receive()
        self.client().subscribe(self.topic).expect("value")

    def test_retained_and_plain_messages_keep_their_order(self):
        subscriber, publisher = self.client().subscribe(self.topic), self.raw()
        for number in range(50):
            publisher.publish(self.topic, b"%d" % number, retain=number % 3 == 0)
        subscriber.expect(*numbers(50))

    def test_resumed_session_does_not_get_them_again(self):
        self.client().publish(self.topic, "value", retain=True)
        first = self.session().subscribe(self.topic)
        first.expect("value")
        first.disconnect()
        self.session().expect_silence()

    def test_unacknowledged_retained_message_is_resent(self):
        self.client().publish(self.topic, "value", retain=True)
        sent = self.raw_session().subscribe(self.topic, 1).receive()
        self.assertEqual(self.raw_session().receive(), sent._replace(dup=True))

    @corelane_only
    def test_shared_subscription_gets_none(self):
        self.client().publish(self.topic, "value", retain=True)
        self.client().subscribe(f"$share/a/{self.topic}").expect_silence()

    def test_large_message_is_retained(self):
        self.client().publish(self.topic, payload := bytes(range(256)) * 12_000, retain=True)
        self.assertTrue(self.client().subscribe(self.topic).receive().payload == payload)

    def test_subscriber_during_updates_never_gets_a_stale_retained_value(self):
        publisher, subscribers = self.client(), [self.client(clean=bool(number % 2)) for number in range(8)]
        publisher.publish(self.topic, "-1", retain=True)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            publishing = pool.submit(publisher.publish_all, self.topic, numbers(300), retain=True)
            for subscriber in subscribers:
                subscriber.subscribe(self.topic)
            publishing.result()
        publisher.publish(self.topic, "end")
        for subscriber in subscribers:
            values = []
            while (message := subscriber.receive()).payload != b"end":
                values.append(int(message.payload))
                self.assertFalse(message.retain and values[-1] < max(values), values)
            self.assertEqual(values[-1], 299)


class Retained311(Retained):
    level = 4


class ManyRetained(MqttTest):
    @slow
    def test_one_subscription_gets_30000_messages(self):
        """Home Assistant discovers all of its devices this way."""
        publisher, topics = self.raw(), [f"{self.topic}/sensor/{number}/config" for number in range(30_000)]
        for start in range(0, len(topics), 20):
            for packet_id, topic in enumerate(topics[start : start + 20], 1):
                publisher.publish(topic, b"x" * 500, 1, packet_id, retain=True)
            for _ in range(20):
                publisher.expect(PUBACK)
        for clean, qos in ((True, 0), (True, 1), (False, 1)):
            subscriber, missing = self.raw(clean=clean).subscribe(f"{self.topic}/+/+/config", qos), set(topics)
            while missing:
                missing.remove((delivery := subscriber.receive()).topic)
                if qos:
                    subscriber.send(PUBACK, u16(delivery.packet_id))
            subscriber.expect_silence()


class SmallCommitLog(MqttTest):
    settings = {"commit.log.bytes": 8 << 20}

    def test_message_above_the_largest_batch_is_rejected_at_once(self):
        publisher = self.raw()
        publisher.stream.settimeout(15)
        publisher.publish(self.topic, bytes(6 << 20), 1, retain=True)
        self.assertEqual(publisher.expect(PUBACK)[2], IMPLEMENTATION_SPECIFIC)
        self.client().publish(self.topic, "small", retain=True).subscribe(self.topic).expect("small")
