"""CONNECT, keep alive, WebSocket, and packets that violate the protocol."""

import time

from testkit.cases import corelane_only, slow
from testkit.raw_mqtt import CONNACK, DISCONNECT, PINGREQ, PINGRESP, PUBLISH, PUBREL, SUBACK, SUBSCRIBE, packet, string, u16

from mqtt_harness import MqttTest, numbers

MALFORMED, PROTOCOL_ERROR, KEEP_ALIVE_TIMEOUT, FILTER_INVALID, NAME_INVALID = 0x81, 0x82, 0x8D, 0x8F, 0x90


class Connections(MqttTest):
    def test_wrong_password_is_refused(self):
        client = self.unconnected()
        reason = client.connect(self.client_id, (self.broker.user, "wrong"))
        self.assertIn(reason, (0x86, 0x87) if self.level == 5 else (4, 5))
        self.assertIsNone(client.expect_close())

    def test_unknown_protocol_level_is_refused(self):
        self.assertIn(self.unconnected(level=6).connect(self.client_id, self.login), (1, 0x84))

    def test_first_packet_must_be_connect(self):
        client = self.unconnected()
        client.send(PINGREQ)
        self.assertIsNone(client.expect_close())

    def test_clients_with_an_empty_id_do_not_replace_each_other(self):
        first, second = self.client("").subscribe(self.topic), self.client("")
        second.publish(self.topic, "hello")
        first.expect("hello")

    def test_packets_may_follow_connect_without_waiting(self):
        client = self.unconnected()
        client.stream.sendall(client.connect_packet(self.client_id, self.login) + packet(PINGREQ))
        client.expect(CONNACK)
        client.expect(PINGRESP)

    def test_packets_may_arrive_byte_by_byte(self):
        client = self.unconnected()
        for byte in client.connect_packet(self.client_id * 8, self.login):
            client.stream.sendall(bytes([byte]))
            time.sleep(0.001)
        self.assertEqual(client.expect(CONNACK)[1], 0)

    @slow
    def test_keep_alive_closes_only_a_silent_client_and_sends_its_will(self):
        watcher, client = self.client().subscribe(self.topic), self.raw(keepalive=2, will_topic=self.topic)
        for _ in range(4):
            time.sleep(1)
            client.ping()
        silent_since = time.monotonic()
        self.assert_closed(client, KEEP_ALIVE_TIMEOUT)
        self.assertGreater(time.monotonic() - silent_since, 2)
        watcher.expect("gone")

    def test_invalid_packets_close_only_their_connection(self):
        bystander, none = self.client().subscribe(self.topic), b"\0" * (self.level == 5)
        cases = {
            "second CONNECT": self.unconnected().connect_packet("again", self.login),
            "reserved type": packet(0),
            "length of five bytes": b"\x30\xff\xff\xff\xff\x01",
            "QoS 3": packet(PUBLISH | 6, string(self.topic) + u16(1) + none),
            "packet ID 0": packet(PUBLISH | 2, string(self.topic) + u16(0) + none),
            "truncated topic": packet(PUBLISH, u16(100) + b"short"),
            "empty topic": packet(PUBLISH, string("") + none),
            "wildcard in a topic": packet(PUBLISH, string("a/+") + none),
            "invalid UTF-8": packet(PUBLISH, string(b"a\xff") + none),
            "null character": packet(PUBLISH, string("a\0") + none),
            "SUBSCRIBE flags": packet(SUBSCRIBE & 0xF0, u16(1) + none + string("a") + b"\0"),
            "SUBSCRIBE without a filter": packet(SUBSCRIBE, u16(1) + none),
            "subscription with QoS 3": packet(SUBSCRIBE, u16(1) + none + string("a") + b"\3"),
            "PUBREL flags": packet(PUBREL & 0xF0, u16(1)),
        }
        for name, data in cases.items():
            with self.subTest(name):
                client = self.raw()
                client.stream.sendall(data)
                self.assert_closed(client, MALFORMED, PROTOCOL_ERROR, NAME_INVALID)
        bystander.publish(self.topic, "alive").expect("alive")

    def test_invalid_filters_are_not_granted(self):
        for topic_filter in ("", "a/#/b", "a#", "a/b+", "+a"):
            with self.subTest(topic_filter):
                client = self.raw()
                client.send_subscribe(topic_filter, 0)
                try:
                    first_byte, body = client.read()
                except ConnectionError:
                    continue
                reason = body[-1 if first_byte == SUBACK else 0]
                self.assertIn(reason, (0x80, MALFORMED, PROTOCOL_ERROR, FILTER_INVALID))

    @corelane_only
    def test_oversized_packet_is_rejected_before_its_body_arrives(self):
        client = self.raw()
        client.stream.sendall(b"\x30\xff\xff\xff\x7f")
        self.assert_closed(client, 0x95)

    @corelane_only
    def test_large_message_is_not_copied_for_each_stalled_subscriber(self):
        node, payload = self.broker.nodes[0], bytes(range(256)) * (48 << 10)
        first, *others = (self.raw(node=node).subscribe(self.topic, 0) for _ in range(40))
        resident_bytes = node.metric("process_resident_memory_bytes")
        self.raw().publish(self.topic, payload)
        for client in (first, *others):
            client.buffer = client.stream.recv(1)
        self.assertGreater(resident_bytes, 0)
        self.assertLess(node.metric("process_resident_memory_bytes") - resident_bytes, 20 * len(payload))
        # The response must wait for the end of the message.
        first.send(PINGREQ)
        self.assertTrue(first.receive().payload == payload)
        first.expect(PINGRESP)

    @corelane_only
    def test_quick_reconnect_lets_the_previous_connection_finish_its_input(self):
        # A new cluster holds back its first messages for about as long as a takeover waits.
        for node in self.broker.nodes:
            self.client(node=node).publish(self.topic, "")
        watcher, header = self.raw().subscribe(self.topic, 0), string(self.topic) + b"\0" * (self.level == 5)
        payloads = [number.encode() for number in numbers(3000)]
        burst = b"".join(packet(PUBLISH, header + payload) for payload in payloads) + packet(DISCONNECT)
        for _ in range(3):
            self.raw(self.client_id, will_topic=self.topic).stream.sendall(burst)
        for payload in payloads * 3:
            self.assertEqual(watcher.receive().payload, payload)
        watcher.expect_silence()

    def test_websocket_and_tcp_clients_exchange_messages(self):
        browser, device = self.client(websocket=True).subscribe(self.topic, 2), self.client().subscribe(self.topic, 2)
        payloads = [*numbers(20), "x" * 100_000]
        for publisher in (browser, device):
            publisher.publish_all(self.topic, payloads, qos=2)
            self.assertEqual((browser.texts(21), device.texts(21)), (payloads, payloads))


class Connections311(Connections):
    level = 4

    def test_persistent_session_needs_a_client_id(self):
        self.assertEqual(self.unconnected().connect("", self.login, clean=False), 2)
