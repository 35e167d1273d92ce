"""A blocking wrapper of the Paho client, and the base class of the MQTT tests."""

import contextlib
import queue
import socket
import ssl

from paho.mqtt import client as paho
from paho.mqtt.packettypes import PacketTypes
from paho.mqtt.subscribeoptions import SubscribeOptions

from testkit.cases import BrokerTest
from testkit.certificates import authority
from testkit.cluster import AMQP_PROTOCOLS
from testkit.environment import IS_REFERENCE, TIMEOUT, unique
from testkit.raw_mqtt import RawClient, properties


def open_socket(broker, node=None, timeout=TIMEOUT):
    stream = socket.create_connection(("127.0.0.1", (node or broker.next_node()).mqtt_port), timeout)
    stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if broker.secure:
        return ssl.create_default_context(cafile=authority()).wrap_socket(stream, server_hostname="127.0.0.1")
    return stream


class Client:
    """A Paho client whose methods wait for the broker's response. Capitalized arguments are MQTT 5 properties."""

    def __init__(self, level, client_id, clean, transport):
        self.level, self.clean = level, clean
        self.messages, self.responses, self.disconnects = queue.Queue(), queue.Queue(), queue.Queue()
        self.paho = paho.Client(
            paho.CallbackAPIVersion.VERSION2,
            client_id,
            clean_session=None if level == 5 else clean,
            protocol=level,
            transport=transport,
            reconnect_on_failure=False,
        )
        self.paho.on_message = lambda _client, _data, message: self.messages.put(message)
        self.paho.on_disconnect = lambda _client, _data, _flags, reason, _properties: self.disconnects.put(reason)
        for event in ("connect", "publish", "subscribe", "unsubscribe"):
            setattr(self.paho, f"on_{event}", lambda _client, _data, *response: self.responses.put(response))

    def properties(self, packet_type, values):
        return properties(packet_type, **values) if self.level == 5 and values else None

    def set_will(self, topic, retain=False, payload="gone", **values):
        self.paho.will_set(topic, payload, 1, retain, self.properties(PacketTypes.WILLMESSAGE, values))

    def connect(self, port, **values):
        values = ({} if self.clean else {"SessionExpiryInterval": 3600}) | values
        options = {"clean_start": self.clean} if self.level == 5 else {}
        self.paho.connect("127.0.0.1", port, properties=self.properties(PacketTypes.CONNECT, values), **options)
        self.paho.loop_start()
        flags, reason, self.connack = self.response()
        assert not reason.is_failure, f"CONNACK: {reason}"
        self.session_present = flags.session_present

    def response(self):
        with contextlib.suppress(queue.Empty):
            return self.responses.get(timeout=TIMEOUT)
        raise AssertionError(f"no response; disconnects: {list(self.disconnects.queue)}")

    def try_subscribe(self, topic_filter, qos=1, identifier=None, **options):
        """Returns the reason code of the SUBACK. `options` are the arguments of Paho's SubscribeOptions."""
        values = {"SubscriptionIdentifier": identifier} if identifier else {}
        request = (topic_filter, SubscribeOptions(qos, **options) if self.level == 5 else qos)
        self.paho.subscribe([request], properties=self.properties(PacketTypes.SUBSCRIBE, values))
        return self.response()[1][0].value

    def subscribe(self, topic_filter, qos=1, **options):
        reason = self.try_subscribe(topic_filter, qos, **options)
        assert reason == qos, f"SUBACK: {reason:#x}"
        return self

    def unsubscribe(self, topic_filter):
        self.paho.unsubscribe(topic_filter)
        return [reason.value for reason in self.response()[1]]

    def try_publish(self, topic, payload, qos=1, retain=False, **values):
        """Returns the reason code of the acknowledgement."""
        self.paho.publish(topic, payload, qos, retain, self.properties(PacketTypes.PUBLISH, values))
        return self.response()[1].value

    def publish(self, *args, **options):
        reason = self.try_publish(*args, **options)
        assert reason < 0x80, f"the publish failed with {reason:#x}"
        return self

    def publish_all(self, topic, payloads, qos=1, retain=False):
        """Publishes with many messages in flight."""
        for _ in [self.paho.publish(topic, payload, qos, retain) for payload in payloads]:
            assert not self.response()[1].is_failure

    def receive(self):
        with contextlib.suppress(queue.Empty):
            return self.messages.get(timeout=TIMEOUT)
        raise AssertionError(f"no message; disconnects: {list(self.disconnects.queue)}")

    def texts(self, count):
        return [self.receive().payload.decode() for _ in range(count)]

    def expect_silence(self, seconds=0.2):
        with contextlib.suppress(queue.Empty):
            message = self.messages.get(timeout=seconds)
            raise AssertionError(f"unexpected message on {message.topic}: {message.payload[:100]}")

    def expect(self, *texts):
        """Asserts that exactly these payloads arrive, in this order."""
        actual = self.texts(len(texts))
        assert actual == list(texts), f"expected {texts}, got {actual}"
        self.expect_silence()

    def expect_disconnect(self):
        self.disconnects.get(timeout=TIMEOUT)

    def disconnect(self, **values):
        self.paho.disconnect(properties=self.properties(PacketTypes.DISCONNECT, values))
        self.stop_thread()

    def stop_thread(self):
        # paho fails if its thread ends by itself between the test for it and the join.
        with contextlib.suppress(AttributeError):
            self.paho.loop_stop()

    def vanish(self):
        """Closes the connection without a DISCONNECT packet."""
        self.paho.socket().shutdown(socket.SHUT_RDWR)
        self.stop_thread()


class MqttTest(BrokerTest):
    """Tests with protocol `level` 5, or 4 for MQTT 3.1.1. Each has its own `self.topic` and `self.client_id`."""

    protocols, level = (*AMQP_PROTOCOLS, "MQTT"), 5

    def setUp(self):
        super().setUp()
        self.topic, self.client_id = unique("topic"), unique("client")
        self.login = (self.broker.user, self.broker.password)

    def client(
        self, client_id=None, clean=True, level=None, node=None, login=None, will=None, websocket=False, **values
    ):
        """Connects a Paho client, by default to the next node. `will` holds the arguments of Client.set_will."""
        client_id, node = unique() if client_id is None else client_id, node or self.broker.next_node()
        client = Client(level or self.level, client_id, clean, "websockets" if websocket else "tcp")
        client.paho.username_pw_set(*login or self.login)
        if self.broker.secure:
            client.paho.tls_set(authority())
        if will:
            client.set_will(**will)
        self.addCleanup(client.disconnect)
        client.connect(node.mqtt_websocket_port if websocket else node.mqtt_port, **values)
        return client

    def session(self, **options):
        """Starts or resumes the persistent session of this test."""
        return self.client(self.client_id, clean=False, **options)

    def unconnected(self, level=None, node=None):
        client = RawClient(open_socket(self.broker, node), level or self.level)
        self.addCleanup(client.close)
        return client

    def raw(self, client_id=None, node=None, login=None, **options):
        """Connects a RawClient. See its connect_packet for the options."""
        client = self.unconnected(node=node)
        self.assertEqual(client.connect(client_id or unique(), login or self.login, **options), 0)
        return client

    def raw_session(self, **options):
        return self.raw(self.client_id, clean=False, **options)

    def assert_closed(self, client, *reasons):
        """Asserts that the broker closes a RawClient, in MQTT 5 with one of the reason codes.

        The specification lets a broker omit the DISCONNECT packet, which mosquitto often does.
        """
        reason = client.expect_close()
        if client.level == 5 and not IS_REFERENCE:
            self.assertIn(reason, reasons)


def numbers(count):
    return [str(number) for number in range(count)]
