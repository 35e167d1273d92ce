"""What real devices do: they read $SYS, pipeline their requests, have small buffers and send messages that fail."""

import re
import subprocess

import pika

from testkit.cases import corelane_only, slow
from testkit.environment import TIMEOUT, WORK, unique
from testkit.raw_mqtt import PINGREQ, PINGRESP, PUBACK, PUBLISH, SUBACK, SUBSCRIBE, UNSUBACK, UNSUBSCRIBE
from testkit.raw_mqtt import RawClient, packet, string, u16

from mqtt_harness import MqttTest

IMPLEMENTATION_SPECIFIC, NOT_AUTHORIZED = 0x83, 0x87
VERSION = "$SYS/broker/version"


def subscribe_packet(packet_id, topic_filter):
    return packet(SUBSCRIBE, u16(packet_id) + string(topic_filter) + b"\0")


@corelane_only
class SystemTopics(MqttTest):
    def setUp(self):
        super().setUp()
        self.vhost, self.node, self.outsider = unique("vhost"), self.broker.nodes[0], self.login
        self.api("PUT", f"vhosts/{self.vhost}")
        self.login = (f"{self.vhost}:{self.broker.user}", self.broker.password)

    def test_statistics_count_only_the_own_virtual_host(self):
        self.client(node=self.node, login=self.outsider).subscribe(self.topic).publish(self.topic, "")
        everything = self.client(node=self.node).publish("a", "").subscribe("#").publish("a", "value")
        everything.receive()
        client = self.client(node=self.node).subscribe("$SYS/#")
        messages = [client.receive() for _ in range(5)]
        values = {it.topic.rpartition("/")[2]: it.payload.decode() for it in messages if it.retain}
        self.assertRegex(values.pop("version"), r"^corelane version \d")
        self.assertRegex(values.pop("uptime"), r"^\d+ seconds$")
        self.assertEqual(values, {"connected": "2", "received": "2", "sent": "1"})
        everything.expect_silence()

    @slow
    def test_changed_values_follow_until_the_client_unsubscribes(self):
        client = self.client(node=self.node)
        for name in ("uptime", "version", "clients/connected"):
            client.subscribe(f"$SYS/broker/{name}").receive()
        client.unsubscribe("$SYS/broker/uptime")
        self.client(node=self.node)
        client.expect("2")

    def test_no_protocol_can_publish_to_them(self):
        client, state = self.client(), "$SYS/broker/connection/other/state"
        client.subscribe(state).subscribe(VERSION).receive()
        for name in (VERSION, state):
            self.assertEqual(client.try_publish(name, "forged", retain=True), NOT_AUTHORIZED)
        self.assertEqual(self.unconnected().connect("a", self.login, will_topic=VERSION), NOT_AUTHORIZED)
        self.raw(will_topic=state).close()
        channel = self.channel(confirm=True, vhost=self.vhost)
        channel.exchange_bind("amq.topic", "amq.fanout")
        for exchange in ("amq.topic", "amq.fanout"):
            channel.basic_publish(exchange, "$SYS.broker.version", b"forged")
        client.expect_silence()


class PipelinedRequests(MqttTest):
    level = 4

    @corelane_only
    def test_ping_overtakes_subscriptions_which_are_acknowledged_in_order(self):
        client, ids = self.raw_session(), range(1, 201)
        client.stream.sendall(b"".join(subscribe_packet(n, f"{self.topic}/{n}") for n in ids) + packet(PINGREQ))
        responses = [client.read() for _ in range(len(ids) + 1)]
        self.assertNotEqual(responses[-1][0], PINGRESP)
        self.assertEqual([it for it in responses if it[0] != PINGRESP], [(SUBACK, u16(n) + b"\0") for n in ids])

    def test_publish_reaches_the_subscription_that_precedes_it(self):
        client = self.raw()
        client.stream.sendall(subscribe_packet(1, self.topic) + packet(PUBLISH, string(self.topic) + b"echo"))
        client.expect(SUBACK)
        self.assertEqual(client.receive().payload, b"echo")

    def test_immediate_unsubscribe_still_gets_the_retained_message(self):
        publisher, client = self.client().publish(self.topic, "old", retain=True), self.raw()
        client.stream.sendall(subscribe_packet(1, self.topic) + packet(UNSUBSCRIBE, u16(2) + string(self.topic)))
        client.expect(SUBACK)
        self.assertEqual({client.read()[0], client.read()[0]}, {PUBLISH | 1, UNSUBACK})
        publisher.publish(self.topic, "new")
        client.expect_silence()


class SecuredNode(MqttTest):
    """These tests have their own node, because other tests would use up its rate of log lines."""

    level, nodes, secure = 4, 1, True

    def bind(self, **arguments):
        self.amqp, name = self.channel(confirm=True), unique("queue")
        self.amqp.queue_declare(name, durable=True, arguments=arguments)
        self.amqp.queue_bind(name, "amq.topic", self.topic)
        return name

    def assert_closed_because(self, client, reason):
        self.assert_closed(client)
        line = f"closing MQTT connection.*{self.client_id}.*{reason}"
        self.eventually(lambda: re.search(line, self.broker.nodes[0].log_text()))

    def test_message_that_is_too_large_for_one_target_reaches_none(self):
        self.broker.cli("topic", "create", self.topic, "--config", "max.message.bytes=2000")
        self.bind(**{"x-source": self.topic})
        queue, large, fitting = self.bind(), b"x" * 2000, "x" * 1800
        watcher, device = self.client(level=5).subscribe(self.topic), self.raw(self.client_id)
        device.publish(self.topic, large, 1, retain=True)
        self.assert_closed_because(device, "max.message.bytes allows 2000")
        self.assertEqual(watcher.try_publish(self.topic, large), IMPLEMENTATION_SPECIFIC)
        self.assertRaises(pika.exceptions.NackError, self.amqp.basic_publish, "amq.topic", self.topic, large)
        watcher.subscribe(self.topic).publish(self.topic, fitting, UserProperty=[("a", "b")]).expect(fitting)
        self.assertEqual(self.amqp.basic_get(queue)[2].decode(), fitting)

    def test_message_that_a_queue_rejects_is_not_acknowledged(self):
        self.bind(**{"x-max-length": 1, "x-overflow": "reject-publish"})
        device = self.raw(self.client_id)
        device.publish(self.topic, b"fits", 1)
        device.expect(PUBACK)
        device.publish(self.topic, b"overflows", 1)
        self.assert_closed_because(device, "a bound queue")

    def test_tls_records_have_the_size_that_the_client_asks_for(self):
        self.client().publish(self.topic, "x" * 5000 + "end\n", retain=True)
        for version in ("-tls1_2", "-tls1_3"):
            trace, address = WORK / unique("trace"), f"127.0.0.1:{self.broker.nodes[0].mqtt_port}"
            command = ["timeout", str(TIMEOUT), "openssl", "s_client", "-connect", address, version, "-quiet"]
            command += ["-no_ign_eof", "-nocommands", "-maxfraglen", "512", "-msg", "-msgfile", trace]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.DEVNULL}
            with subprocess.Popen(command, **pipes) as device:
                device.stdin.write(RawClient(None, 4).connect_packet("", self.login) + subscribe_packet(1, self.topic))
                device.stdin.flush()
                self.assertTrue(any(line.endswith(b"xend\n") for line in device.stdout))
                device.communicate()
            headers = re.findall(r"<<< .*\[length 0005\]\n +1[67] 03 0. (..) (..)", trace.read_text())
            # A record also has an authentication tag, and a nonce or a content type.
            self.assertIn(max(int(high + low, 16) for high, low in headers), range(512, 512 + 25))
