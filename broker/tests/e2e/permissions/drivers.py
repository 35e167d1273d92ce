"""Performs the operations of docs/reference/permissions.md. A driver raises Refused if it lacks a permission."""

import contextlib
import logging
import queue
import struct
import time

import paho.mqtt.client as paho
import pika
import stomp

from testkit import amqp10, remoting
from testkit.cases import close_quietly
from testkit.environment import TIMEOUT
from testkit.polling import eventually
from testkit.protocol import Client, ProtocolError, string

PASSWORD = "s3cret"
ONE = struct.pack(">i", 1)
AUTHORIZATION_ERRORS, COORDINATOR_ERRORS, GROUP_ID_NOT_FOUND = (29, 30, 31, 53), (14, 15, 16), 69
# In the order of their codes.
RESOURCES = "topic group cluster transactional-id".split()
ACL_OPERATIONS = "read write create delete alter describe cluster-action describe-configs alter-configs".split()
MQTT_NOT_AUTHORIZED = 0x87

# stomp.py warns when both sides close a connection.
logging.getLogger("stomp.py").setLevel(logging.ERROR)


class Refused(Exception):
    """The broker has reported a lack of permission."""


class Kafka(Client):
    """Sends single requests, because a library would stop at its Metadata request."""

    @classmethod
    @contextlib.contextmanager
    def session(cls, broker, user):
        with cls(broker.nodes[0].sasl_port) as client:
            token = f"\0{user}\0{PASSWORD}".encode()
            assert client.call(17, 1, string("PLAIN")).take("h") == 0
            assert client.call(36, 0, struct.pack(">i", len(token)) + token).take("h") == 0
            try:
                yield client
            except ProtocolError as error:
                raise Refused(error) if error.code in AUTHORIZATION_ERRORS else error

    def send(self, key, version, body, code_at):
        """Sends a request whose error code is at this offset of the response. A negative one counts from the end."""

        def attempt():
            (code,) = struct.unpack_from(">h", self.call(key, version, body).data[4:], code_at)
            if code not in (0, GROUP_ID_NOT_FOUND, *COORDINATOR_ERRORS):
                raise ProtocolError(f"request {key}", code)
            return code not in COORDINATOR_ERRORS

        eventually(attempt, "the coordinator")

    def publish(self, _exchange, topic):
        self.produce(topic, b"m")

    def consume(self, topic):
        self.batches(topic, 0, 1000)

    def create_view(self, name, source):
        self.create_topic(name, -1, [("view.source", source), ("view.filter", "a = 1")], replicas=-1)

    def add_partition(self, topic):
        self.send(37, 0, ONE + string(topic) + struct.pack(">iiib", 2, -1, 9000, 0), 10 + len(topic))

    def delete_records(self, topic):
        self.send(21, 0, ONE + string(topic) + ONE + struct.pack(">iqi", 0, 0, 9000), -2)

    def commit(self, group, topic):
        offsets = ONE + string(topic) + ONE + struct.pack(">iqh", 0, 0, 0)
        self.send(8, 2, string(group) + struct.pack(">ihq", -1, 0, -1) + offsets, -2)

    def delete_group(self, group):
        self.send(42, 0, ONE + string(group), -2)

    def init_transactions(self, name):
        self.send(22, 0, string(name) + struct.pack(">i", 9000), 4)

    def list_acls(self):
        self.send(29, 1, struct.pack(">bhbhhbb", 1, -1, 1, -1, -1, 1, 1), 4)

    def create_acl(self, topic):
        self.send(30, 1, ONE + b"\2" + string(topic) + b"\3" + string("User:other") + string("*") + b"\3\3", 8)

    def set_acls(self, user, rule, rights, is_added):
        resource = bytes([RESOURCES.index(rule.kind) + 2]) + string(rule.name or "kafka-cluster") + b"\3"
        for right in rights:
            effect = bytes([ACL_OPERATIONS.index(right) + 3, 2 if rule.system == "deny" else 3])
            self.send(30 if is_added else 31, 1, ONE + resource + string(f"User:{user}") + string("*") + effect, 8)

    def alter_brokers(self):
        self.send(44, 0, ONE + struct.pack(">bhib", 4, 0, 0, 0), 8)


class RocketMq(remoting.Client):
    @classmethod
    def session(cls, broker, user):
        return contextlib.closing(cls(broker.nodes[0].rocketmq_port, user=user, secret=PASSWORD))

    def call(self, *arguments, **fields):
        if (response := super().call(*arguments, **fields)).code == remoting.NO_PERMISSION:
            raise Refused(response.remark)
        assert response.code in (remoting.SUCCESS, remoting.PULL_NOT_FOUND, remoting.QUERY_NOT_FOUND), response
        return response

    def new_locator(self, topic):
        """Sends a message as the administrator, and returns its commitLogOffset."""
        with contextlib.closing(RocketMq(self.socket.getpeername()[1], user="admin", secret=PASSWORD)) as admin:
            return admin.send(topic).locator

    def publish(self, _exchange, topic):
        self.send(topic)

    def end_offset(self, topic):
        self.call(remoting.MAX_OFFSET, topic=topic, queueId=0)

    def add_partition(self, topic):
        self.create_topic(topic, 2)

    def delete_topics(self, topics):
        self.call(215, topic=topics[0])

    def commit(self, group, topic):
        super().commit(group, topic, 0)

    def delete_group(self, group):
        self.call(207, groupName=group, cleanOffset=True)

    def reject(self, group, topic):
        self.call(remoting.SEND_BACK, group=group, offset=self.new_locator(topic), delayLevel=0).ok()

    def view(self, topic):
        self.call(remoting.VIEW, offset=self.new_locator(topic)).ok()


class Amqp:
    def __init__(self, channel):
        self.channel = channel
        self.purge, self.delete_queue = channel.queue_purge, channel.queue_delete
        self.bind, self.delete_exchange = channel.queue_bind, channel.exchange_delete

    @classmethod
    @contextlib.contextmanager
    def session(cls, broker, user):
        try:
            connection = pika.BlockingConnection(broker.parameters(user=user, password=PASSWORD))
        except pika.exceptions.ProbableAccessDeniedError as error:
            raise Refused(error) from error
        try:
            yield cls(connection.channel())
        except pika.exceptions.ChannelClosedByBroker as error:
            raise Refused(error) if error.reply_code == 403 or "user_id" in error.reply_text else error
        finally:
            close_quietly(connection)

    def publish(self, exchange, key, **properties):
        self.channel.confirm_delivery()
        self.channel.basic_publish(exchange, key, b"m", pika.BasicProperties(**properties))

    def consume(self, name):
        self.channel.basic_qos(prefetch_count=1)
        self.channel.basic_consume(name, lambda *_: None)

    def subscribe(self, exchange, key):
        self.bind(name := self.channel.queue_declare("", exclusive=True).method.queue, exchange, key)
        self.consume(name)

    def declare_queue(self, name):
        self.channel.queue_declare(name, durable=True)

    def declare_exchange(self, name):
        self.channel.exchange_declare(name, "direct", durable=True)


class Amqp10:
    def __init__(self, endpoint):
        self.endpoint = endpoint

    @classmethod
    @contextlib.contextmanager
    def session(cls, broker, user):
        connection = amqp10.Connection(broker.nodes[0].amqp_port)
        try:
            yield cls(connection.login(user, PASSWORD).open().session())
        except amqp10.Ended as error:
            is_denial = error.condition in ("amqp:unauthorized-access", "amqp:not-allowed")
            raise Refused(error) if is_denial or "user_id" in str(error) else error
        finally:
            connection.abort()

    def send(self, address, **options):
        state = self.endpoint.sender(address).attempt(b"m", **options)
        if (outcome := getattr(state, "outcome", None) or state).kind == "rejected":
            raise amqp10.Ended(outcome)
        assert outcome == amqp10.ACCEPTED, outcome

    def publish(self, exchange, key, user_id=None):
        self.send(f"/exchanges/{exchange}/{key}" if exchange else f"/queues/{key}", user_id=user_id and user_id.encode())

    def send_later(self, name):
        self.send(None, to=name, annotations={"x-opt-delivery-time": int(time.time() + 3600) * 1000})

    def send_in_transaction(self, name):
        transaction = (coordinator := self.endpoint.coordinator()).declare()
        self.send(None, to=name, transaction=transaction)
        assert coordinator.discharge(transaction) == amqp10.ACCEPTED

    def consume(self, name, **fields):
        self.endpoint.receiver(amqp10.source(f"/queues/{name}", **fields)).drain(1)

    def subscribe(self, exchange, key):
        self.endpoint.receiver(f"topic://{key}" if exchange == "amq.topic" else f"/exchange/{exchange}/{key}")

    def subscribe_durably(self, topic, queue_name):
        terminus = amqp10.source(topic, durable=2, capabilities=["topic", "shared", "global"])
        self.endpoint.receiver(terminus, name=queue_name.removeprefix("jms-global."))

    def call(self, method, path, **body):
        status, response = amqp10.Management(self.endpoint).call(method, path, body or None)
        assert status < 300, response

    def declare_queue(self, name):
        self.call("PUT", f"/queues/{name}", durable=True)

    def bind(self, name, exchange, key):
        self.call("POST", "/bindings", source=exchange, destination_queue=name, binding_key=key)

    def purge(self, name):
        self.call("DELETE", f"/queues/{name}/messages")

    def delete_queue(self, name):
        self.call("DELETE", f"/queues/{name}")

    def declare_exchange(self, name):
        self.call("PUT", f"/exchanges/{name}", type="direct")

    def delete_exchange(self, name):
        self.call("DELETE", f"/exchanges/{name}")


class Stomp(stomp.ConnectionListener):
    def __init__(self, port):
        self.connection, self.frames = stomp.Connection12([("127.0.0.1", port)]), queue.Queue()
        self.on_connected = self.on_receipt = self.on_error = self.frames.put
        self.connection.set_listener("", self)

    @classmethod
    @contextlib.contextmanager
    def session(cls, broker, user):
        client = cls(broker.nodes[0].stomp_port)
        try:
            client.connection.connect(user, PASSWORD, headers={"host": "/"})
            client.check()
            yield client
        finally:
            client.connection.transport.disconnect_socket()

    def check(self):
        if (frame := self.frames.get(timeout=TIMEOUT)).cmd == "ERROR":
            assert "refused" in frame.body or "access denied" in frame.body, frame
            raise Refused(frame.body)

    def publish(self, exchange, key):
        self.connection.send(f"/exchange/{exchange}/{key}" if exchange else f"/amq/queue/{key}", "m", receipt="r")
        self.check()

    def consume(self, name):
        self.connection.subscribe(f"/amq/queue/{name}", "s", receipt="r")
        self.check()

    def subscribe(self, exchange, key):
        destination = f"/topic/{key}" if exchange == "amq.topic" else f"/exchange/{exchange}/{key}"
        self.connection.subscribe(destination, "s", receipt="r")
        self.check()


class Mqtt:
    def __init__(self):
        self.client, self.codes = paho.Client(paho.CallbackAPIVersion.VERSION2, protocol=paho.MQTTv5), []
        self.client.on_connect = self.client.on_publish = lambda *arguments: self.codes.append(arguments[3])
        self.client.on_subscribe = lambda *arguments: self.codes.extend(arguments[3])

    @classmethod
    @contextlib.contextmanager
    def session(cls, broker, user):
        (driver := cls()).client.username_pw_set(user, PASSWORD)
        try:
            driver.client.connect("127.0.0.1", broker.nodes[0].mqtt_port)
            driver.check()
            yield driver
        finally:
            driver.client.disconnect()

    def check(self):
        code = eventually(lambda: self.codes, "a reason code", pause=self.client.loop).pop()
        if code.value == MQTT_NOT_AUTHORIZED:
            raise Refused(code)
        assert not code.is_failure, code

    def publish(self, _exchange, topic):
        self.client.publish(topic, b"m", qos=1)
        self.check()

    def subscribe(self, _exchange, topic):
        self.client.subscribe(topic)
        self.check()


class Management:
    def __init__(self, broker, auth=None):
        self.broker, self.auth = broker, auth

    @classmethod
    def session(cls, broker, user):
        return contextlib.nullcontext(cls(broker, (user, PASSWORD)))

    def call(self, method, path, **body):
        response = self.broker.request(method, path, body or None, auth=self.auth)
        if response.status_code == 401 or "refused" in response.text and not response.ok:
            raise Refused(response.text)
        assert response.ok, f"{method} {path}: {response.text}"

    def publish(self, exchange, key):
        path = f"exchanges/%2F/{exchange or 'amq.default'}/publish"
        self.call("POST", path, routing_key=key, properties={}, payload="m", payload_encoding="string")

    def consume(self, name):
        self.call("POST", f"queues/%2F/{name}/get", count=1, ackmode="ack_requeue_true", encoding="auto")

    def declare_queue(self, name, arguments=()):
        self.call("PUT", f"queues/%2F/{name}", durable=True, arguments=dict(arguments))

    def bind(self, name, exchange, key):
        self.call("POST", f"bindings/%2F/e/{exchange}/q/{name}", routing_key=key)

    def purge(self, name):
        self.call("DELETE", f"queues/%2F/{name}/contents")

    def delete_queue(self, name):
        self.call("DELETE", f"queues/%2F/{name}")

    def declare_exchange(self, name):
        self.call("PUT", f"exchanges/%2F/{name}", type="direct", durable=True)

    def delete_exchange(self, name):
        self.call("DELETE", f"exchanges/%2F/{name}")

    def set_policy(self, name):
        self.call("PUT", f"policies/%2F/{name}", pattern=name, definition={"max-length": 1})


DRIVERS = {"Kafka": Kafka, "RocketMQ": RocketMq, "AMQP": Amqp, "STOMP": Stomp, "MQTT": Mqtt, "Management": Management}
DRIVERS["AMQP 1.0"] = Amqp10

# For each operation: a function of a driver and of the names, and the questions for `corelane user can`, all of which
# must be allowed exactly if the operation is. An operation has none if the result also depends on a route or a tag.
OPERATIONS = {
    "Produce to topic T": (lambda d, n: d.publish("", n.T), "write topic T"),
    "Fetch from topic T": (lambda d, n: d.consume(n.T), "read topic T"),
    "Fetch from view V of topic T": (lambda d, n: d.consume(n.V), "read topic V"),
    "List the offsets of topic T": (lambda d, n: d.end_offset(n.T), "describe topic T"),
    "Read the settings of topic T": (lambda d, n: d.describe_topic(n.T), "describe-configs topic T"),
    "Change the settings of topic T": (lambda d, n: d.alter_topic(n.T, []), "alter-configs topic T"),
    "Create topic N": (lambda d, n: d.create_topic(n.N, 1), "create topic N"),
    "Create view N of topic T": (lambda d, n: d.create_view(n.N, n.T), "create topic N", "read topic T"),
    "Add partitions to topic T": (lambda d, n: d.add_partition(n.T), "alter topic T"),
    "Delete records of topic T": (lambda d, n: d.delete_records(n.T), "delete topic T"),
    "Delete topic T": (lambda d, n: d.delete_topics([n.T]), "delete topic T"),
    "Commit offsets of topic T in group G": (lambda d, n: d.commit(n.G, n.T), "read group G", "read topic T"),
    "Delete group G": (lambda d, n: d.delete_group(n.G), "delete group G"),
    "Use transactional ID I": (lambda d, n: d.init_transactions(n.I), "write transactional-id I"),
    "Look up the route of topic T": (lambda d, n: d.route(n.T), "describe topic T"),
    "Join group G": (lambda d, n: d.heartbeat(n.G), "read group G"),
    "Pull from topic T in group G": (lambda d, n: d.pull(n.G, n.T), "read group G", "read topic T"),
    "Send back a message of topic T in group G": (lambda d, n: d.reject(n.G, n.T), "read group G", "read topic T"),
    "Query topic T by key": (lambda d, n: d.query(n.T, "key"), "read topic T"),
    "View a message of topic T by its ID": (lambda d, n: d.view(n.T), "read topic T"),
    "Show the progress of group G": (lambda d, n: d.call(208, consumerGroup=n.G), "describe group G"),
    "Publish to queue Q": (lambda d, n: d.publish("", n.Q), "write queue Q"),
    "Consume queue Q": (lambda d, n: d.consume(n.Q), "read queue Q"),
    "Consume stream S": (lambda d, n: d.consume(n.S), "read queue S"),
    "Publish to queue Q or its topic": (lambda d, n: d.publish("", n.Q), "write topic Q"),
    "Consume queue Q or its topic": (lambda d, n: d.consume(n.Q), "read topic Q"),
    "Publish to queue R with x-source T": (lambda d, n: d.publish("", n.R), "write queue R"),
    "Consume queue R with x-source T": (lambda d, n: d.consume(n.R), "read queue R"),
    "Create queue N": (lambda d, n: d.declare_queue(n.N), "create queue N"),
    "Declare queue Q again": (lambda d, n: d.declare_queue(n.Q),),
    "Bind queue Q to exchange X": (lambda d, n: d.bind(n.Q, n.X, "new"), "bind queue Q", "read exchange X"),
    "Purge queue Q": (lambda d, n: d.purge(n.Q), "purge queue Q"),
    "Delete queue Q": (lambda d, n: d.delete_queue(n.Q), "delete queue Q"),
    "Publish to exchange X, which routes to queue Q": (lambda d, n: d.publish(n.X, n.M),),
    "Subscribe to exchange X": (lambda d, n: d.subscribe(n.X, n.M),),
    "Create exchange N": (lambda d, n: d.declare_exchange(n.N), "create exchange N"),
    "Declare exchange X again": (lambda d, n: d.declare_exchange(n.X),),
    "Delete exchange X": (lambda d, n: d.delete_exchange(n.X), "delete exchange X"),
    "Publish to MQTT topic M, which routes to queue Q": (lambda d, n: d.publish("amq.topic", n.M),),
    "Publish to MQTT topic M, which a rule writes to topic T": (lambda d, n: d.publish("amq.topic", n.M),),
    "Subscribe to MQTT topic M": (lambda d, n: d.subscribe("amq.topic", n.M), "read mqtt-topic M"),
    "Subscribe to MQTT topic M with a queue": (lambda d, n: d.subscribe("amq.topic", n.M),),
    "Browse queue Q": (lambda d, n: d.consume(n.Q, distribution_mode="copy"), "read queue Q"),
    "Send to queue Q on an anonymous link": (lambda d, n: d.send(None, to=n.Q), "write queue Q"),
    "Send to queue Q with a delivery time": (lambda d, n: d.send_later(n.Q), "write queue Q"),
    "Send to queue Q in a transaction": (lambda d, n: d.send_in_transaction(n.Q), "write queue Q"),
    "Create JMS queue N by receiving": (lambda d, n: d.endpoint.receiver(n.N), "create queue N", "read queue N"),
    "Subscribe to JMS topic M with durable queue D": (lambda d, n: d.subscribe_durably(n.M, n.D),),
    "List bindings from exchange X": (lambda d, n: d.call("GET", f"/bindings?src={n.X}&dstq=q&key="), "read exchange X"),
    "List ACLs": (lambda d, n: d.list_acls(), "describe cluster"),
    "Change users, ACLs and grants": (lambda d, n: d.create_acl(n.N), "alter cluster"),
    "Change the settings of brokers": (lambda d, n: d.alter_brokers(), "alter-configs cluster"),
    "List queues": (lambda d, n: d.call("GET", "queues?disable_stats=true"),),
    "List nodes": (lambda d, n: d.call("GET", "nodes"), "describe cluster"),
    "Set policies": (lambda d, n: d.set_policy(n.N),),
    "Change users and virtual hosts": (lambda d, n: d.call("PUT", f"vhosts/{n.N}"), "alter cluster"),
    "Publish to queue Q with another user_id": (lambda d, n: d.publish("", n.Q, user_id="other"),),
}
