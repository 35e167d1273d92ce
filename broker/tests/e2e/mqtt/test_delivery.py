"""Topic matching, the three QoS levels, and shared subscriptions."""

import itertools

from testkit.cases import corelane_only, slow
from testkit.raw_mqtt import DISCONNECT, PUBACK, PUBCOMP, PUBREC, PUBREL, u16

from mqtt_harness import MqttTest, numbers

# Each of these follows a unique first level. Dots and asterisks are special in AMQP, but not in MQTT.
TOPICS = ["", "/", "/a", "/A", "/a/", "/a/b", "/a.b", "/a//b", "/a/b/c", "/*", "/a b", "/ü/b", "/$a", "x"]
MATCHES = {
    "": [""],
    "/#": TOPICS[:-1],
    "/+": ["/", "/a", "/A", "/a.b", "/*", "/a b", "/$a"],
    "/a": ["/a"],
    "/a/#": ["/a", "/a/", "/a/b", "/a//b", "/a/b/c"],
    "/a/+": ["/a/", "/a/b"],
    "/+/b": ["/a/b", "/ü/b"],
    "/+/+/#": ["/a/", "/a/b", "/a//b", "/a/b/c", "/ü/b"],
    "/a/+/b": ["/a//b"],
    "/a.b": ["/a.b"],
    "/*": ["/*"],
}


class Delivery(MqttTest):
    def test_filters_match_live_and_retained_messages_alike(self):
        def check(subscribers):
            for subscriber, (suffix, expected) in zip(subscribers, MATCHES.items()):
                topics = [subscriber.receive().topic.removeprefix(self.topic) for _ in expected]
                self.assertCountEqual(topics, expected, suffix)
            for subscriber in subscribers:
                subscriber.expect_silence(0.02)

        early, publisher = [self.client().subscribe(self.topic + suffix) for suffix in MATCHES], self.client()
        for suffix in TOPICS:
            publisher.publish(self.topic + suffix, "value", retain=True)
        check(early)
        check([self.client().subscribe(self.topic + suffix) for suffix in MATCHES])

    def test_leading_wildcard_does_not_match_dollar_topics(self):
        wildcard, explicit = self.client().subscribe(f"+/{self.topic}"), self.client().subscribe(f"$app/{self.topic}")
        self.client().publish(f"$app/{self.topic}", "hidden", retain=True).publish(f"app/{self.topic}", "plain")
        explicit.expect("hidden")
        wildcard.subscribe(f"+/{self.topic}").expect("plain")

    def test_qos_is_the_lower_of_message_and_subscription(self):
        publisher = self.client()
        for clean, granted in itertools.product((True, False), range(3)):
            subscriber = self.client(clean=clean).subscribe(self.topic, granted)
            for qos in range(3):
                publisher.publish(self.topic, str(qos), qos)
                message = subscriber.receive()
                self.assertEqual((int(message.payload), message.qos), (qos, min(qos, granted)))

    def test_messages_keep_their_order(self):
        subscribers = [self.client(clean=clean).subscribe(self.topic, 2) for clean in (True, False)]
        for clean, qos in itertools.product((True, False), range(3)):
            self.client(clean=clean).publish_all(self.topic, numbers(100), qos)
            for subscriber in subscribers:
                self.assertEqual(subscriber.texts(100), numbers(100))

    def test_payloads_and_long_topics_arrive_unchanged(self):
        topic = f"{self.topic}/{'long' * 200}"
        subscribers = [self.client(clean=clean).subscribe(topic) for clean in (True, False)]
        for payload in (b"", bytes(range(256)), bytes(range(256)) * 12_000):
            self.client().publish(topic, payload)
            for subscriber in subscribers:
                self.assertTrue(subscriber.receive().payload == payload)

    def test_messages_just_before_disconnect_are_delivered(self):
        subscriber, publisher = self.client().subscribe(self.topic), self.raw()
        for text in numbers(50):
            publisher.publish(self.topic, text.encode())
        publisher.send(DISCONNECT)
        publisher.close()
        subscriber.expect(*numbers(50))

    def test_subscription_is_effective_at_suback_and_ends_at_unsuback(self):
        publishers = [self.client() for _ in range(3)]
        for subscriber in (self.client(), self.session()):
            for number, publisher in enumerate(publishers * 2):
                subscriber.subscribe(topic := f"{self.topic}/{number}")
                publisher.publish(topic, "during")
                self.assertEqual(subscriber.texts(1), ["during"])
                subscriber.unsubscribe(topic)
                publisher.publish(topic, "after")
            subscriber.expect_silence()

    def test_second_subscribe_replaces_the_first(self):
        client = self.client().subscribe(self.topic, 2).subscribe(self.topic, 0).publish(self.topic, "once", 2)
        self.assertEqual(client.receive().qos, 0)
        client.expect_silence()

    def test_acknowledgements_follow_the_order_of_publishes(self):
        self.session().subscribe(f"{self.topic}/0")
        client = self.raw()
        for number in range(1, 16):
            client.publish(f"{self.topic}/{number % 2}", b"value", 1, number, retain=number % 3 == 0)
        self.assertEqual([client.expect(PUBACK)[1] for _ in range(15)], list(range(1, 16)))

    def test_repeated_qos_2_publish_is_delivered_once_until_its_id_is_released(self):
        subscriber = self.client().subscribe(self.topic, 2)
        for client in (self.raw(), self.raw_session()):
            for payload in (b"first", b"second"):
                for dup in (False, True):
                    client.publish(self.topic, payload, 2, 7, dup)
                    client.expect(PUBREC)
                client.send(PUBREL, u16(7))
                client.expect(PUBCOMP)
            subscriber.expect("first", "second")

    def test_unknown_pubrel_is_completed(self):
        client = self.raw()
        client.send(PUBREL, u16(9))
        self.assertEqual(client.expect(PUBCOMP)[:2], u16(9))

    def test_shared_subscription_delivers_each_message_to_one_member_per_group(self):
        members = [self.client(clean=clean).subscribe(f"$share/a/{self.topic}/#") for clean in (True, True, False)]
        other_group = self.client().subscribe(f"$share/b/{self.topic}/#")
        self.client().publish_all(f"{self.topic}/job", numbers(90))
        other_group.expect(*numbers(90))
        self.eventually(lambda: sum(member.messages.qsize() for member in members) >= 90)
        shares = [member.texts(member.messages.qsize()) for member in members]
        self.assertCountEqual(itertools.chain(*shares), numbers(90))
        self.assertTrue(all(shares), shares)

    def test_member_that_unsubscribed_gets_no_share(self):
        leaving, staying = (self.client().subscribe(f"$share/a/{self.topic}") for _ in range(2))
        leaving.unsubscribe(f"$share/a/{self.topic}")
        self.client().publish_all(self.topic, numbers(10))
        staying.expect(*numbers(10))

    def test_shared_subscription_of_an_offline_session_keeps_messages(self):
        self.session().subscribe(f"$share/a/{self.topic}").disconnect()
        self.client().publish_all(self.topic, numbers(10))
        self.session().expect(*numbers(10))

    @slow
    @corelane_only
    def test_stalled_subscriber_does_not_delay_others(self):
        self.raw().subscribe(self.topic, 0)
        self.raw().subscribe(self.topic, 1)
        reader, publisher = self.client().subscribe(self.topic), self.client()
        for text in numbers(400):
            publisher.publish(self.topic, text.ljust(100_000))
            self.assertEqual(reader.texts(1)[0].strip(), text)


class Delivery311(Delivery):
    level = 4
