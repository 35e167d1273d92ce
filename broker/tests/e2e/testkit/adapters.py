"""One interface to the clients of all protocols. Each adapter is a connection to one topic or queue.

`send(messages)` takes pairs of a body and a dictionary of headers. It returns once the broker has acknowledged all of
them, and raises an exception otherwise.

`consume(handle)` calls `handle(body, headers)` for each message and then acknowledges it, until `handle` returns
False. A later adapter with the same address continues from there. Silence for TIMEOUT raises an exception.
"""

import base64
import json
import socket
import ssl
import time
from collections.abc import Callable

import confluent_kafka
import pika
import requests
from paho.mqtt.packettypes import PacketTypes

from . import amqp10, raw_mqtt, raw_stomp, remoting
from .amqp10_types import Encoded, Timestamp
from .cases import Broker
from .certificates import authority
from .environment import TIMEOUT, unique
from .remoting import as_bytes

LISTENERS = ("AMQP", "MANAGEMENT", "MQTT", "STOMP", "ROCKETMQ")
PREFETCH = 50
# The time for which delayed messages and retries wait.
DELAY_MS = 500
# The header that `consume` adds, with the value True, to a message with a higher delivery count than it expects.
REDELIVERED = "redelivered-unexpectedly"
# The time for which a worker holds its jobs.
JOB_SECONDS = 0.05

Handler = Callable[[bytes, dict], bool]


def as_texts(headers):
    return [(name, str(value)) for name, value in headers.items()]


class Kafka:
    name, key_header = "Kafka", None

    def __init__(self, broker, _node, topic):
        self.config, self.topic = broker.kafka_config() | {"log_level": 0}, topic
        self.producer = self.consumer = None

    def send(self, messages):
        if self.producer is None:
            self.producer = confluent_kafka.Producer(self.config | {"enable.idempotence": True})
        errors = []
        for body, headers in messages:
            key = self.key_header and str(headers[self.key_header])
            self.producer.produce(
                self.topic, body, key, headers=as_texts(headers), on_delivery=lambda error, _: errors.append(error)
            )
        self.producer.flush(TIMEOUT)
        assert len(errors) == len(messages) and not any(errors), "not all records were acknowledged"

    def consume(self, handle):
        group = {"group.id": f"{self.topic}-kafka", "auto.offset.reset": "earliest", "session.timeout.ms": 10_000}
        self.consumer, more = confluent_kafka.Consumer(self.config | group), True
        self.consumer.subscribe([self.topic])
        while more:
            if (record := self.consumer.poll(TIMEOUT)) is None:
                raise TimeoutError
            assert not record.error(), str(record.error())
            headers = {name: (value or b"").decode(errors="replace") for name, value in record.headers() or ()}
            more = handle(record.value(), headers)

    def close(self):
        self.producer = None
        if self.consumer is not None:
            self.consumer.close()


class DelayedKafka(Kafka):
    def send(self, messages):
        super().send([(body, headers | {"x-delay": DELAY_MS}) for body, headers in messages])


class KeyedKafka(Kafka):
    key_header = "parity"


class ShareConsumer(Kafka):
    """A worker of the share group TOPIC-workers."""

    name = "Kafka share group"

    def consume(self, handle: Handler) -> None:
        group = {"group.id": f"{self.topic}-workers", "share.acknowledgement.mode": "explicit"}
        self.consumer, more = confluent_kafka.ShareConsumer(self.config | group), True
        self.consumer.subscribe([self.topic])
        while more:
            for record in (records := list(self.consumer.poll(1.0))):
                assert not record.error(), str(record.error())
                headers = {name: value.decode() for name, value in record.headers()}
                more = handle(record.value(), headers | {REDELIVERED: record.delivery_count() > 1})
                self.consumer.acknowledge(record)
            if records:
                # Some job is then held most of the time.
                time.sleep(3 * JOB_SECONDS)
                assert not any(errors := self.consumer.commit_sync(TIMEOUT).values()), errors


class Amqp091:
    name, has_confirms = "AMQP 0-9-1", True

    def __init__(self, broker, node, queue):
        connection = pika.BlockingConnection(broker.parameters(node))
        self.channel, self.queue, self.close = connection.channel(), queue, connection.close
        if self.has_confirms:
            self.channel.confirm_delivery()

    def send(self, messages):
        for body, headers in messages:
            properties = pika.BasicProperties(headers=headers, delivery_mode=2)
            self.channel.basic_publish("", self.queue, body, properties, mandatory=True)

    def consume(self, handle):
        self.channel.basic_qos(prefetch_count=PREFETCH)
        for method, properties, body in self.channel.consume(self.queue, inactivity_timeout=TIMEOUT):
            if not method:
                raise TimeoutError
            more = handle(body, (properties.headers or {}) | {REDELIVERED: method.redelivered})
            self.channel.basic_ack(method.delivery_tag)
            if not more:
                return
        raise ConnectionError("the broker canceled the consumer")


class RequeuingAmqp091(Amqp091):
    """Requeues each message of a quorum queue once, and handles its second delivery."""

    def consume(self, handle: Handler) -> None:
        self.channel.basic_qos(prefetch_count=PREFETCH)
        for method, properties, body in self.channel.consume(self.queue):
            if (count := properties.headers.get("x-delivery-count", 0)) == 0:
                time.sleep(JOB_SECONDS)
                self.channel.basic_nack(method.delivery_tag)
                continue
            more = handle(body, properties.headers | {REDELIVERED: count > 1})
            self.channel.basic_ack(method.delivery_tag)
            if not more:
                return
        raise ConnectionError("the broker canceled the consumer")


class WaitingAmqp091(Amqp091):
    """Can take any message at once from the time when it connects, so it must stay connected."""

    def __init__(self, broker: Broker, node: object, queue: str) -> None:
        super().__init__(broker, node, queue)
        self.arrived: list[tuple] = []
        self.channel.basic_consume(queue, lambda _, *delivery: self.arrived.append(delivery), auto_ack=True)
        # The consumer has its credit at the queue before this call returns.
        self.channel.queue_declare(queue, passive=True)

    def consume(self, handle: Handler) -> None:
        more = True
        while more:
            self.channel.connection.process_data_events(1)
            while self.arrived:
                method, properties, body = self.arrived.pop(0)
                more = handle(body, properties.headers | {REDELIVERED: method.redelivered})


class UnconfirmedAmqp091(Amqp091):
    """Counts a message as acknowledged once it is written, so it must stay connected."""

    has_confirms = False


class DelayedAmqp091(Amqp091):
    """Sends to the delayed exchange that its address names."""

    def send(self, messages):
        for body, headers in messages:
            properties = pika.BasicProperties(headers=headers | {"x-delay": DELAY_MS}, delivery_mode=2)
            self.channel.basic_publish(self.queue, "", body, properties)


class Amqp10:
    name = "AMQP 1.0"

    def __init__(self, broker, node, queue):
        connection = amqp10.Connection(node.amqp_port, broker.secure).login(broker.user, broker.password).open()
        self.session, self.address, self.sender = connection.session(), f"/queues/{queue}", None
        self.close = connection.abort

    def send(self, messages, **sections):
        self.sender = self.sender or self.session.sender(self.address)
        for number in [self.sender.start(body, headers=headers, **sections) for body, headers in messages]:
            assert (state := self.sender.outcome(number)) == amqp10.ACCEPTED, state

    def consume(self, handle, selector=None):
        source = amqp10.source(self.address, filter=selector and amqp10.selector(selector))
        receiver, more = self.session.receiver(source), True
        while more:
            if receiver.credit < PREFETCH / 2:
                receiver.flow(PREFETCH)
            delivery = receiver.receive()
            more = handle(as_bytes(delivery.body), delivery.headers | {REDELIVERED: delivery.count > 0})
            delivery.settle()

    def relay(self, queue, should_continue):
        """Moves messages to another queue in transactions, like a transacted JMS listener."""
        receiver, sender = self.session.receiver(self.address), self.session.sender(f"/queues/{queue}")
        coordinator = self.session.coordinator()
        more = True
        while more:
            deliveries, transaction = [receiver.receive(), *receiver.drain(PREFETCH)], coordinator.declare()
            sender.send(*(Encoded(delivery.payload) for delivery in deliveries), transaction=transaction)
            for delivery in deliveries:
                delivery.settle(transaction=transaction)
            assert (state := coordinator.discharge(transaction)) == amqp10.ACCEPTED, state
            more = should_continue()


class DelayedAmqp10(Amqp10):
    def send(self, messages):
        super().send(messages, annotations={"x-opt-delivery-time": Timestamp(time.time() * 1000 + DELAY_MS)})


class Mqtt:
    name, qos = "MQTT 5", 1

    def __init__(self, broker, node, topic):
        stream = socket.create_connection(("127.0.0.1", node.mqtt_port), TIMEOUT)
        if broker.secure:
            context = ssl.create_default_context(cafile=authority())
            stream = context.wrap_socket(stream, server_hostname="127.0.0.1")
        stream.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        self.client, self.topic, self.close = raw_mqtt.RawClient(stream, 5), topic, stream.close
        self.login, self.is_connected = (broker.user, broker.password), False

    def connect(self, client_id, clean):
        if not self.is_connected:
            assert (reason := self.client.connect(client_id, self.login, clean)) == 0, f"CONNACK {reason:#x}"
            self.is_connected = True

    def create_session(self):
        """Subscribes once. `consume` does not subscribe again, so that it cannot hide a lost session."""
        self.connect(self.topic, clean=False)
        self.client.subscribe(self.topic, self.qos).close()

    def send(self, messages):
        self.connect(unique(), clean=True)
        for number, (body, headers) in enumerate(messages, 1):
            self.client.publish(self.topic, as_bytes(body), self.qos, number, UserProperty=as_texts(headers))
        if self.qos == 1:
            self.expect_success(raw_mqtt.PUBACK, len(messages))
        elif self.qos == 2:
            self.expect_success(raw_mqtt.PUBREC, len(messages))
            for number in range(1, len(messages) + 1):
                self.client.send(raw_mqtt.PUBREL, raw_mqtt.u16(number))
            self.expect_success(raw_mqtt.PUBCOMP, len(messages))

    def expect_success(self, first_byte, count):
        for _ in range(count):
            assert (reason := self.client.expect(first_byte)[2:3]) < b"\x80", f"{first_byte:#x} has {reason.hex()}"

    def consume(self, handle):
        self.connect(self.topic, clean=False)
        more, properties = True, raw_mqtt.properties(PacketTypes.PUBLISH)
        while more:
            first_byte, packet = self.client.read()
            if first_byte == raw_mqtt.PUBREL:
                self.client.send(raw_mqtt.PUBCOMP, packet[:2])
                continue
            delivery = self.client.parse_publish(first_byte, packet)
            # The topic's length, the topic and any packet ID precede the properties.
            properties.unpack(packet[2 + len(delivery.topic) + (2 if delivery.qos else 0) :])
            more = handle(delivery.payload, dict(getattr(properties, "UserProperty", ())))
            if delivery.qos:
                response = raw_mqtt.PUBACK if delivery.qos == 1 else raw_mqtt.PUBREC
                self.client.send(response, raw_mqtt.u16(delivery.packet_id))


class MqttQos0(Mqtt):
    """Counts a message as acknowledged once it is written, so it must stay connected."""

    qos = 0


class MqttQos2(Mqtt):
    qos = 2


class CleanSubscriber(Mqtt):
    """Has a session that ends with its connection, so it must stay connected."""

    def __init__(self, broker, node, topic_filter):
        super().__init__(broker, node, topic_filter)
        self.connect(unique(), clean=True)
        self.client.subscribe(topic_filter, self.qos)


class CleanSubscriberQos0(CleanSubscriber):
    qos = 0


class Stomp:
    name = "STOMP"

    def __init__(self, broker, node, queue):
        self.client, self.destination = raw_stomp.Client(node.stomp_port, broker.secure), f"/amq/queue/{queue}"
        self.client.write("CONNECT", accept_version="1.2", login=broker.user, passcode=broker.password)
        self.client.expect("CONNECTED")
        self.close = self.client.close

    def send(self, messages):
        for number, (body, headers) in enumerate(messages):
            fields = {"destination": self.destination, "persistent": "true", "content-length": len(as_bytes(body))}
            self.client.write("SEND", body, receipt=number, **fields, **headers)
        for _ in messages:
            self.client.expect("RECEIPT")

    def consume(self, handle):
        self.client.subscribe(self.destination, ack="client-individual", prefetch_count=PREFETCH)
        more = True
        while more:
            frame = self.client.receive()
            more = handle(frame.body, frame.headers | {REDELIVERED: frame.headers.get("redelivered") == "true"})
            self.client.write("ACK", id=frame.headers["ack"])


class RocketMq:
    """Uses only the first partition."""

    name = "RocketMQ"

    def __init__(self, broker, node, topic):
        user = broker.user if broker.secure else None
        self.client = remoting.Client(node.rocketmq_port, broker.secure, user, broker.password)
        self.topic, self.group, self.close = topic, f"{topic}-rocketmq", self.client.close

    def send(self, messages):
        for opaque in [self.client.send(self.topic, body, headers, wait=False) for body, headers in messages]:
            self.client.response(opaque).ok()

    def consume(self, handle):
        stored = self.client.query_offset(self.group, self.topic)
        offset, more = 0 if stored.code == remoting.QUERY_NOT_FOUND else stored.ok()["offset"], True
        while more:
            for message in self.client.receive(self.group, self.topic, offset=offset, commit=offset):
                more, offset = handle(message.body, message.properties), message.offset + 1
        self.client.commit(self.group, self.topic, offset).ok()


class PopConsumer(RocketMq):
    name = "RocketMQ POP"

    def consume(self, handle: Handler) -> None:
        more = True
        while more:
            response = self.client.pop(self.group, self.topic, pollTime=1000, order=True)
            assert response.code in (remoting.SUCCESS, remoting.POLLING_TIMEOUT), response
            for message in response.popped:
                more = handle(message.body, message.properties | {REDELIVERED: message.reconsume_times > 0})
                time.sleep(JOB_SECONDS)
                self.client.ack(self.group, message).ok()


class Http:
    """Uses the proxy at the node's `http_address`."""

    name = "HTTP"

    def __init__(self, _broker, node, topic):
        self.session, self.url, self.topic = requests.Session(), f"http://{node.http_address}", topic
        self.group, self.close = f"{topic}-http", self.session.close

    def request(self, method, path, body=None, **parameters):
        response = self.session.request(method, self.url + path, params=parameters, data=body, timeout=2 * TIMEOUT)
        assert response.ok, response.text
        return response

    def send(self, messages):
        records = (
            {
                "value_base64": base64.b64encode(body).decode(),
                "headers": [{"key": name, "value": value} for name, value in as_texts(headers)],
            }
            for body, headers in messages
        )
        self.request("POST", f"/topics/{self.topic}", "\n".join(map(json.dumps, records)), format="json")

    def consume(self, handle):
        more = True
        while more:
            page = self.request("GET", f"/topics/{self.topic}/records", group=self.group, timeout=f"{TIMEOUT}s")
            if not page.content:
                raise TimeoutError
            for record in map(json.loads, page.content.splitlines()):
                body = record["value"].encode() if "value" in record else base64.b64decode(record["value_base64"])
                more = handle(body, {header["key"]: header["value"] for header in record["headers"]})
            cursor = page.headers["Corelane-Cursor"]
            self.request("PUT", f"/groups/{self.group}/offsets", topic=self.topic, cursor=cursor)


def declare_queue(broker, name, arguments):
    response = broker.request("PUT", f"queues/%2F/{name}", {"durable": True, "arguments": arguments})
    assert response.ok, response.text


def declare_delayed_exchange(broker, name, queue):
    exchange = {"type": "x-delayed-message", "durable": True, "arguments": {"x-delayed-type": "fanout"}}
    for request in ("PUT", f"exchanges/%2F/{name}", exchange), ("POST", f"bindings/%2F/e/{name}/q/{queue}", {}):
        assert (response := broker.request(*request)).ok, response.text


def share_topic(broker, topic):
    """Creates a topic for all protocols. Returns the addresses that each adapter sends to and consumes from."""
    broker.cli("topic", "create", topic, "--partitions", 1)
    addresses = {Kafka: (topic, topic), RocketMq: (topic, topic), Mqtt: (f"{topic}/in", f"{topic}/out")}
    for adapter in Amqp091, Amqp10, Stomp:
        declare_queue(broker, queue := f"{topic}-{adapter.__name__}", {"x-source": topic})
        addresses[adapter] = queue, queue
    Mqtt(broker, broker.next_node(), f"{topic}/out").create_session()
    broker.cli("mqtt", "rule", "to-kafka", f"{topic}-in", f"{topic}/in", topic)
    broker.cli("mqtt", "rule", "from-kafka", f"{topic}-out", topic, f"{topic}/out")
    return addresses
