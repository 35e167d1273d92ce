"""Persistent sessions, retransmission, takeover and wills. In a cluster, each reconnect uses another node."""

from testkit.cases import corelane_only
from testkit.raw_mqtt import PUBACK, PUBCOMP, PUBREC, PUBREL, u16

from mqtt_harness import MqttTest, numbers

SESSION_TAKEN_OVER = 0x8E


class Sessions(MqttTest):
    def test_session_keeps_subscriptions_and_messages_while_offline(self):
        first = self.session().subscribe(f"{self.topic}/#", 2)
        self.assertFalse(first.session_present)
        first.disconnect()
        self.client().publish_all(f"{self.topic}/a", numbers(300), qos=1)
        self.client().publish_all(f"{self.topic}/b", numbers(30), qos=2)
        second = self.session()
        self.assertTrue(second.session_present)
        second.expect(*numbers(300), *numbers(30))
        second.disconnect()
        self.session().publish(self.topic, "live").expect("live")

    def test_qos_0_is_not_kept_for_an_offline_session(self):
        watcher = self.client().subscribe(f"{self.topic}/will")
        self.session(will={"topic": f"{self.topic}/will"}).subscribe(self.topic).vanish()
        watcher.expect("gone")
        self.client().publish(self.topic, "dropped", 0).publish(self.topic, "kept", 1)
        self.session().expect("kept")

    def test_clean_start_discards_the_session(self):
        self.session().subscribe(self.topic).disconnect()
        self.client().publish(self.topic, "old")
        clean = self.client(self.client_id)
        self.assertFalse(clean.session_present)
        clean.publish(self.topic, "new").expect_silence()
        clean.disconnect()
        self.assertFalse(self.session().session_present)

    def test_unsubscribe_outlasts_the_connection(self):
        client = self.session().subscribe(self.topic)
        client.unsubscribe(self.topic)
        client.disconnect()
        self.session().publish(self.topic, "value").expect_silence()

    def test_unacknowledged_messages_are_resent_in_order_with_their_packet_ids(self):
        first = self.raw_session().subscribe(self.topic, 2)
        self.client().publish(self.topic, "a", 1).publish(self.topic, "b", 1).publish(self.topic, "c", 2)
        sent = [first.receive() for _ in range(3)]
        self.assertFalse(any(delivery.dup for delivery in sent))
        first.send(PUBACK, u16(sent[0].packet_id))
        first.expect_silence()
        first.close()
        second = self.raw_session()
        self.assertEqual([second.receive(), second.receive()], [it._replace(dup=True) for it in sent[1:]])

    def test_pubrel_is_resent_instead_of_a_received_message(self):
        first = self.raw_session().subscribe(self.topic, 2)
        self.client().publish(self.topic, "once", 2)
        first.send(PUBREC, packet_id := u16(first.receive().packet_id))
        first.expect(PUBREL)
        first.close()
        second = self.raw_session()
        self.assertEqual(second.expect(PUBREL)[:2], packet_id)
        second.send(PUBCOMP, packet_id)
        second.expect_silence()

    def test_qos_2_publish_that_is_repeated_after_a_reconnect_is_delivered_once(self):
        subscribers = [self.client(clean=clean).subscribe(self.topic, 2) for clean in (True, False)]
        for dup in (False, True):
            client = self.raw_session()
            client.publish(self.topic, b"once", 2, 7, dup)
            client.expect(PUBREC)
            client.close()
        for _ in range(2):
            client = self.raw_session()
            client.send(PUBREL, u16(7))
            client.expect(PUBCOMP)
        for subscriber in subscribers:
            subscriber.expect("once")

    def test_new_connection_takes_over_a_client_id(self):
        previous = self.raw(self.client_id)
        for clean in (True, False, False, True):
            current = self.raw(self.client_id, clean=clean)
            self.assert_closed(previous, SESSION_TAKEN_OVER)
            current.ping()
            previous = current

    def test_will_is_published_once_when_the_connection_is_lost(self):
        watcher = self.client().subscribe(self.topic)
        for clean in (True, False):
            self.client(clean=clean, will={"topic": self.topic}).vanish()
            watcher.expect("gone")

    def test_will_is_discarded_by_disconnect(self):
        watcher = self.client().subscribe(self.topic)
        for clean in (True, False):
            self.client(clean=clean, will={"topic": self.topic}).disconnect()
        watcher.expect_silence(0.5)

    def test_will_is_published_after_a_protocol_error(self):
        watcher = self.client().subscribe(self.topic)
        self.raw(will_topic=self.topic).send(0)
        watcher.expect("gone")

    def test_will_can_be_retained(self):
        watcher = self.client().subscribe(self.topic)
        self.client(will={"topic": self.topic, "retain": True}).vanish()
        watcher.expect("gone")
        self.assertTrue(self.client().subscribe(self.topic).receive().retain)

    @corelane_only
    def test_will_of_a_replaced_connection_precedes_the_messages_of_its_successor(self):
        """A device that announces itself after a reconnect must not be left marked as offline."""
        watcher, will = self.client().subscribe(self.topic), {"topic": self.topic, "retain": True}
        for _ in range(5):
            self.client(self.client_id, will=will).publish(self.topic, "online", retain=True)
        watcher.expect("online", *["gone", "online"] * 4)
        self.client().subscribe(self.topic).expect("online")


class Sessions311(Sessions):
    level = 4
