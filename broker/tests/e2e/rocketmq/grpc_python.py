"""The scenarios of rocketmq-python-client, for grpc_clients.py. Each returns its outcome."""

import contextlib
import copy
import hmac
import os
import pathlib
import queue
import time

import grpc

from testkit.certificates import authority
from testkit.environment import SECURE, TIMEOUT, WORK, unique
from testkit.polling import eventually
from testkit.remoting import SUCCESS

# The SDK creates its log directory on import.
home, os.environ["HOME"] = os.environ["HOME"], str(WORK)
import rocketmq as sdk
from rocketmq.grpc_protocol import FilterType, service_pb2, service_pb2_grpc

os.environ |= {"HOME": home, "GRPC_DEFAULT_SSL_ROOTS_FILE_PATH": authority(), "GRPC_VERBOSITY": "ERROR"}

UPDATE_GROUP = 200
# Invisible durations in seconds: the shortest that the proxy accepts in a receive, and one that no scenario outlasts.
SHORT, LONG = 10, 600
WAIT_SECONDS = 90
SCENARIOS = []


def scenario(function):
    SCENARIOS.append(function)
    return function


def expect(expected, actual):
    assert expected == actual, f"expected {expected}, got {actual}"
    return actual


def failure_of(call):
    """Returns the proxy's status code for a call that must fail, or the exception's class if the SDK rejects it."""
    try:
        result = call()
    except Exception as error:
        return getattr(error, "code", None) or type(error).__name__
    raise AssertionError(f"expected a failure, got {result}")


def delivery(message):
    return f"{message.body.decode()} {message.delivery_attempt}"


class Application:
    """An unused topic and group, and their clients."""

    def __init__(self, side):
        self.side, self.topic, self.clients = side, unique(side.prefix), []
        self.group = f"{self.topic}-group"

    def create(self, message_type, **group_settings):
        policy = {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [1000] * 5}}
        with self.side.admin() as admin:
            admin.create_topic(self.topic, 2, attributes=f"+message.type={message_type}").ok()
            admin.call(UPDATE_GROUP, {"groupName": self.group, "groupRetryPolicy": policy} | group_settings).ok()
        self.await_route(self.topic)

    def await_route(self, topic):
        """The proxy remembers a missing route for 20 s, so no scenario may ask it too early."""
        for node in self.side.nodes:
            with self.side.admin(node) as admin:
                eventually(lambda: admin.route(topic).code == SUCCESS, f"the route of {topic}", WAIT_SECONDS, 0.25)

    def start(self, kind, *arguments, **options):
        credentials = sdk.Credentials(self.side.user, self.side.secret)
        configuration = sdk.ClientConfiguration(self.side.proxy.address, credentials, request_timeout=20)
        (client := kind(configuration, *arguments, tls_enable=self.side.secure, **options)).startup()
        self.clients.append(client)
        return client

    def producer(self, **options):
        return self.start(sdk.Producer, [self.topic], **options)

    def simple_consumer(self, *expression):
        consumer = self.start(sdk.SimpleConsumer, self.group, {self.topic: sdk.FilterExpression(*expression)}, 5)
        # The SDK does not wait until the proxy has its settings, and an earlier receive fails.
        assert consumer._init_settings_event.wait(WAIT_SECONDS), "the proxy has sent no settings"
        return consumer

    def reject_poison(self):
        """Starts a push consumer, and returns a function that waits for its next deliveries."""
        deliveries = queue.Queue()

        class Listener(sdk.MessageListener):
            def consume(self, message):
                deliveries.put(delivery(message))
                return sdk.ConsumeResult.FAILURE if message.body == b"poison" else sdk.ConsumeResult.SUCCESS

        self.start(sdk.PushConsumer, self.group, Listener(), {self.topic: sdk.FilterExpression()})
        return lambda count: [deliveries.get(timeout=WAIT_SECONDS) for _ in range(count)]

    def dead_letter(self):
        self.await_route(topic := f"%DLQ%{self.group}")
        with self.side.admin() as admin:
            return admin.receive(f"{self.group}-audit", topic)[0].body.decode()

    def message(self, body, properties=None, **fields):
        message = sdk.Message()
        for name, value in ({"topic": self.topic, "body": body.encode()} | fields).items():
            setattr(message, name, value)
        for name, value in (properties or {}).items():
            message.add_property(name, value)
        return message

    def close(self):
        for client in self.clients:
            client.shutdown()


def receive(consumer, invisible=LONG):
    return eventually(lambda: consumer.receive(1, invisible), "a message", WAIT_SECONDS)[0]


def drain(consumer, count):
    """Acknowledges `count` messages, checks that no other follows, and returns them."""
    messages = []
    for _ in range(count):
        messages.append(receive(consumer))
        consumer.ack(messages[-1])
    expect([], [delivery(message) for message in consumer.receive(32, LONG) or []])
    return messages


@scenario
def normal_message_keeps_its_fields(app):
    app.create("NORMAL")
    receipt = app.producer().send(app.message("order", {"region": "south"}, tag="paid", keys="order-7"))
    [message] = drain(app.simple_consumer(), 1)
    expect((receipt.message_id, app.topic), (message.message_id, message.topic))
    fields = delivery(message), message.tag, message.keys, message.properties["region"]
    return expect(("order 1", "paid", {"order-7"}, "south"), fields), sorted(message.properties)


@scenario
def filters_select_messages(app):
    app.create("NORMAL")
    producer = app.producer()
    for number in range(4):
        producer.send(app.message(str(number), {"amount": str(number)}, tag="ab"[number % 2]))
    by_tag = sorted(map(delivery, drain(app.simple_consumer("b"), 2)))
    app.group += "-sql"
    app.create("NORMAL")
    by_sql = sorted(map(delivery, drain(app.simple_consumer("amount >= 2", FilterType.SQL), 2)))
    return expect((["1 1", "3 1"], ["2 1", "3 1"]), (by_tag, by_sql))


@scenario
def delayed_message_arrives_unless_recalled(app):
    app.create("DELAY")
    producer, consumer, due = app.producer(), app.simple_consumer(), int(time.time()) + 15
    producer.recall_message(app.topic, producer.send(app.message("recalled", delivery_timestamp=due)).recall_handle)
    producer.send(app.message("kept", delivery_timestamp=due))
    message = receive(consumer)
    assert time.time() >= due - app.side.is_reference, "delivered early"
    drain(consumer, 0)
    return expect("kept 1", delivery(message))


@scenario
def only_committed_transactions_arrive(app):
    class Checker(sdk.TransactionChecker):
        def check(self, message):
            return sdk.TransactionResolution.COMMIT if message.body == b"checked" else sdk.TransactionResolution.ROLLBACK

    app.create("TRANSACTION")
    producer = app.producer(checker=Checker())
    for body in "rollback", "commit", "checked":
        producer.send(app.message(body), transaction := producer.begin_transaction())
        if body != "checked":
            getattr(transaction, body)()
    consumer, received = app.simple_consumer(), set()
    # RocketMQ can repeat a check-back, and then stores the message once for each commit.
    while len(received) < 2:
        received.add(delivery(receive(consumer)))
    received |= set(map(delivery, consumer.receive(32, LONG) or []))
    return expect(["checked 1", "commit 1"], sorted(received))


@scenario
def wrong_message_type_fails_the_send(app):
    app.create("FIFO")
    producer = app.producer()
    return expect("IllegalArgumentException", failure_of(lambda: producer.send(app.message("normal"))))


@scenario
def expired_handle_acknowledges_nothing(app):
    app.create("NORMAL")
    app.producer().send(app.message("order"))
    consumer = app.simple_consumer()
    expired, current = receive(consumer, SHORT), receive(consumer)
    time.sleep(1)
    return expect(("order 2", 40013), (delivery(current), failure_of(lambda: consumer.ack(expired))))


@scenario
def replaced_handle_acknowledges_nothing(app):
    app.create("NORMAL")
    app.producer().send(app.message("order"))
    consumer = app.simple_consumer()
    replaced = copy.copy(message := receive(consumer))
    consumer.change_invisible_duration(message, 5)
    # RocketMQ reports success, although it acknowledges nothing.
    if app.side.is_reference:
        consumer.ack(replaced)
    else:
        failure_of(lambda: consumer.ack(replaced))
    return expect("order 2", delivery(receive(consumer)))


@scenario
def failing_message_is_retried_and_becomes_dead_letter(app):
    app.create("NORMAL", retryMaxTimes=1)
    app.producer().send(app.message("poison"))
    return expect((["poison 1", "poison 2"], "poison"), (app.reject_poison()(2), app.dead_letter()))


@scenario
def fifo_dead_letter_unblocks_its_message_group(app):
    app.create("FIFO", retryMaxTimes=1, consumeMessageOrderly=True)
    producer = app.producer()
    for body in "first", "poison", "last":
        producer.send(app.message(body, message_group="order-7"))
    # The SDK retries a FIFO message in memory, without counting the attempt.
    return expect((["first 1", "poison 1", "poison 1", "last 1"], "poison"), (app.reject_poison()(4), app.dead_letter()))


def query_route(app, channel, *headers):
    """Returns the status of a request that the application's user has signed."""
    date = time.strftime("%Y%m%dT%H%M%SZ")
    signature = hmac.digest(app.side.secret.encode(), date.encode(), "sha1").hex().upper()
    authorization = f"MQv2-HMAC-SHA1 Credential={app.side.user}, SignedHeaders=x-mq-date-time, Signature={signature}"
    headers += ("x-mq-client-id", app.group), ("x-mq-date-time", date), ("authorization", authorization)
    endpoints = {"scheme": "IPv4", "addresses": [{"host": "127.0.0.1", "port": app.side.proxy.port}]}
    request = service_pb2.QueryRouteRequest(topic={"name": app.topic}, endpoints=endpoints)
    return service_pb2_grpc.MessagingServiceStub(channel).QueryRoute(request, TIMEOUT, headers).status.code


if SECURE:

    @scenario
    def client_cannot_name_another_user_or_avoid_tls(app):
        app.topic = f"other-{app.topic}"
        app.create("NORMAL")
        trust = grpc.ssl_channel_credentials(pathlib.Path(authority()).read_bytes())
        with grpc.secure_channel(app.side.proxy.address, trust) as channel:
            forged = query_route(app, channel, ("x-mq-authorization-ak", "admin"))
            app.topic = unique(app.side.prefix)
            app.create("NORMAL")
            allowed = query_route(app, channel)
        with grpc.insecure_channel(app.side.proxy.address) as channel:
            with contextlib.suppress(grpc.RpcError):
                raise AssertionError(f"a plaintext request got the status {query_route(app, channel)}")
        return expect((40100, 20000), (forged, allowed))
