"""The properties and subscription options of MQTT 5."""

import time

from testkit.cases import corelane_only, slow
from testkit.raw_mqtt import DISCONNECT, PUBACK, PUBLISH, PUBREC, string, u16

from mqtt_harness import MqttTest, numbers

PROPERTIES = {
    "PayloadFormatIndicator": 1,
    "ContentType": "text/plain",
    "ResponseTopic": "replies/1.0",
    "CorrelationData": b"\x00\xff",
    "UserProperty": [("b", "1"), ("a", "2"), ("b", "3")],
}


class Version5(MqttTest):
    def assert_has_properties(self, message):
        self.assertEqual({name: getattr(message.properties, name, None) for name in PROPERTIES}, PROPERTIES)

    def test_properties_reach_live_offline_and_later_subscribers(self):
        live, old = self.client().subscribe(self.topic), self.client(level=4).subscribe(self.topic)
        self.session().subscribe(self.topic).disconnect()
        self.client().publish(self.topic, "value", retain=True, **PROPERTIES)
        for client in (live, self.session(), self.client().subscribe(self.topic)):
            self.assert_has_properties(client.receive())
        old.expect("value")

    def test_will_has_properties(self):
        watcher = self.client().subscribe(self.topic)
        self.client(will={"topic": self.topic, **PROPERTIES}).vanish()
        self.assert_has_properties(watcher.receive())

    def test_assigned_client_id_resumes_its_session(self):
        first = self.client("", SessionExpiryInterval=60)
        first.disconnect()
        self.assertTrue(self.client(first.connack.AssignedClientIdentifier, clean=False).session_present)

    def test_subscription_identifier_marks_retained_live_and_queued_messages(self):
        publisher = self.client().publish(self.topic, "retained", retain=True)
        clients = [client.subscribe(self.topic, identifier=268_435_455) for client in (self.client(), self.session())]
        messages = [client.receive() for client in clients]
        clients[1].expect_silence()
        clients[1].disconnect()
        publisher.publish(self.topic, "new")
        for message in (*messages, clients[0].receive(), self.session().receive()):
            self.assertEqual(message.properties.SubscriptionIdentifier, [268_435_455])

    def test_overlapping_subscriptions_get_one_copy_for_each_identifier(self):
        for client in (self.client(), self.session()):
            client.subscribe(f"{self.topic}/#", 0, identifier=1).subscribe(f"{self.topic}/+", 2, identifier=2)
            client.publish(f"{self.topic}/a", "value", 2)
            copies = [client.receive() for _ in range(2)]
            self.assertCountEqual([copy.properties.SubscriptionIdentifier for copy in copies], [[1], [2]])
            self.assertEqual(max(copy.qos for copy in copies), 2)
            client.expect_silence()

    def test_no_local_omits_own_messages(self):
        for client in (self.client(), self.session()):
            client.subscribe(self.topic, noLocal=True).publish(self.topic, "own", 1).publish(self.topic, "own", 2)
            self.client().publish(self.topic, "other")
            client.expect("other")

    def test_retain_as_published_keeps_the_flag(self):
        clients = [client.subscribe(self.topic, retainAsPublished=True) for client in (self.client(), self.session())]
        self.client().publish(self.topic, "plain").publish(self.topic, "retained", retain=True)
        for client in clients:
            self.assertEqual([client.receive().retain for _ in range(2)], [False, True])

    def test_retain_handling_selects_when_retained_messages_are_sent(self):
        self.client().publish(self.topic, "value", retain=True)
        for clean in (True, False):
            client = self.client(clean=clean)
            client.subscribe(self.topic, retainHandling=1).expect("value")
            client.subscribe(self.topic, retainHandling=1).subscribe(f"{self.topic}/#", retainHandling=2).expect()

    def test_unsuback_reports_a_missing_subscription(self):
        for client in (self.client(), self.session()):
            client.subscribe(self.topic)
            self.assertEqual([client.unsubscribe(self.topic) for _ in range(2)], [[0], [0x11]])

    @slow
    def test_queued_and_retained_messages_expire(self):
        self.session().subscribe(f"{self.topic}/#").disconnect()
        for seconds in (1, 100):
            self.client().publish(f"{self.topic}/{seconds}", str(seconds), retain=True, MessageExpiryInterval=seconds)
        time.sleep(2.5)
        for client in (self.session(), self.client().subscribe(f"{self.topic}/#")):
            message = client.receive()
            self.assertEqual(message.payload, b"100")
            self.assertIn(message.properties.MessageExpiryInterval, range(60, 99))
            client.expect_silence()

    @slow
    def test_session_expires_only_while_offline(self):
        client = self.session(SessionExpiryInterval=1).subscribe(self.topic)
        time.sleep(2)
        client.publish(self.topic, "value").expect("value")
        client.disconnect()
        time.sleep(3)
        self.assertFalse(self.session().session_present)

    def test_disconnect_can_end_the_session(self):
        client = self.raw_session()
        client.send(DISCONNECT, b"\x00\x05\x11\0\0\0\0")
        client.expect_close()
        self.assertFalse(self.session().session_present)

    def test_session_that_is_resumed_without_expiry_ends_with_the_connection(self):
        self.session().subscribe(self.topic).disconnect()
        self.client().publish(self.topic, "queued")
        client = self.raw_session(SessionExpiryInterval=0)
        self.assertEqual(client.receive().payload, b"queued")
        client.send(DISCONNECT)
        client.expect_close()
        self.assertFalse(self.session().session_present)

    def test_disconnect_can_ask_for_the_will(self):
        watcher = self.client().subscribe(self.topic)
        self.raw(will_topic=self.topic).send(DISCONNECT, b"\x04")
        watcher.expect("gone")

    @slow
    def test_will_waits_for_its_delay_or_the_end_of_the_session(self):
        watcher = self.client().subscribe(self.topic)
        for delay, expiry in ((2, 600), (600, 2)):
            self.client(will={"topic": self.topic, "WillDelayInterval": delay}, SessionExpiryInterval=expiry).vanish()
        watcher.expect_silence(0.7)
        watcher.expect("gone", "gone")

    @slow
    def test_reconnect_cancels_a_delayed_will(self):
        watcher = self.client().subscribe(self.topic)
        self.session(will={"topic": self.topic, "WillDelayInterval": 2}).vanish()
        self.session()
        watcher.expect_silence(3.5)

    def test_receive_maximum_limits_unacknowledged_deliveries(self):
        clients = [self.raw(clean=clean, ReceiveMaximum=2).subscribe(self.topic, 1) for clean in (True, False)]
        self.client().publish_all(self.topic, numbers(3))
        for client in clients:
            first, _ = client.receive(), client.receive()
            client.expect_silence()
            client.send(PUBACK, u16(first.packet_id))
            self.assertEqual(client.receive().payload, b"2")

    @corelane_only
    def test_pubrec_with_an_error_ends_the_delivery(self):
        clients = [self.raw(clean=clean, ReceiveMaximum=1).subscribe(self.topic, 2) for clean in (True, False)]
        self.client().publish_all(self.topic, numbers(2), 2)
        for client in clients:
            client.send(PUBREC, u16(client.receive().packet_id) + b"\x80")
            self.assertEqual(client.receive().payload, b"1")

    def test_message_above_the_maximum_packet_size_is_skipped(self):
        clients = [self.client(clean=clean, MaximumPacketSize=200).subscribe(self.topic) for clean in (True, False)]
        self.client().publish(self.topic, "x" * 200).publish(self.topic, "small")
        for client in clients:
            client.expect("small")

    def test_topic_alias_stands_for_its_latest_topic(self):
        subscriber, publisher = self.client().subscribe(f"{self.topic}/#"), self.raw()
        for topic in (f"{self.topic}/a", "", f"{self.topic}/b", ""):
            publisher.publish(topic, b"value", TopicAlias=1)
        messages = [subscriber.receive() for _ in range(4)]
        self.assertEqual([message.topic[-1] for message in messages], list("aabb"))
        self.assertFalse(hasattr(messages[0].properties, "TopicAlias"))

    def test_invalid_properties_close_the_connection(self):
        cases = {
            "alias 0": ("a", b"\x23\0\0"),
            "alias above the maximum": ("a", b"\x23\xff\xff"),
            "unknown alias": ("", b"\x23\0\1"),
            "repeated property": ("a", b"\1\0\1\0"),
            "unknown property": ("a", b"\x7f\0"),
            "property of CONNECT": ("a", b"\x21\0\1"),
        }
        for name, (topic, encoded) in cases.items():
            with self.subTest(name):
                client = self.raw()
                client.send(PUBLISH, string(topic) + bytes([len(encoded)]) + encoded)
                self.assert_closed(client, 0x81, 0x82, 0x94)

    def test_unknown_authentication_method_is_refused(self):
        self.assertEqual(self.unconnected().connect(self.client_id, self.login, AuthenticationMethod="none"), 0x8C)
