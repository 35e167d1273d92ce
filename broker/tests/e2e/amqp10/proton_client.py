"""Applications on Qpid Proton's blocking and event-driven APIs. RABBITMQ=1 runs the same tests against RabbitMQ."""

import contextlib
import random
import uuid

import proton
from proton import Delivery, Message
from proton.handlers import MessagingHandler, TransactionHandler
from proton.reactor import AtLeastOnce, AtMostOnce, Container, Copy, DurableSubscription, Filter, Selector
from proton.utils import BlockingConnection, ConnectionClosed, LinkDetached

from testkit.cases import corelane_only
from testkit.certificates import authority
from testkit.environment import TIMEOUT

from amqp10_harness import Amqp10Test, like_rabbitmq


@like_rabbitmq
class ProtonTest(Amqp10Test):
    def options(self):
        options = {"url": self.broker.next_node().amqp_url, "user": self.broker.user, "password": self.broker.password}
        if self.broker.secure:
            domain = options["ssl_domain"] = proton.SSLDomain(proton.SSLDomain.MODE_CLIENT)
            domain.set_trusted_ca_db(str(authority()))
            domain.set_peer_authentication(proton.SSLDomain.VERIFY_PEER)
        return options | {"allowed_mechs": "PLAIN", "allow_insecure_mechs": True}

    def blocking(self, **options):
        connection = BlockingConnection(timeout=TIMEOUT, **self.options() | options)

        def close():
            with contextlib.suppress(proton.ProtonException):
                connection.close()

        self.addCleanup(close)
        return connection

    def run_until_closed(self, handler):
        container = Container(handler)
        handler.on_timer_task = lambda _: self.fail("the application did not finish")
        handler.on_connection_closed = lambda _: container.stop()
        container.schedule(3 * TIMEOUT, handler)
        container.connect(reconnect=False, **self.options())
        container.run()


class Blocking(ProtonTest):
    def test_every_field_and_body_type_arrives_unchanged(self):
        values = [None, True, -1, 1.5, "é", proton.ulong(2**63), proton.timestamp(5), proton.symbol("s"), uuid.uuid4()]
        fields = {"id": uuid.uuid4(), "correlation_id": 7, "subject": "s", "reply_to": "/queues/r", "priority": 7}
        fields |= {"content_type": "a/b", "group_id": "g", "group_sequence": 3, "creation_time": 1.5, "durable": True}
        fields |= {"user_id": self.broker.user.encode(), "properties": dict(zip("abcdefghi", values))}
        connection = self.blocking()
        for queue_type in ("classic", "quorum"):
            queue = self.declare(self.unique(), queue_type=queue_type)
            sender, receiver = connection.create_sender(queue), connection.create_receiver(queue)
            for body, inferred in [("é", False), (b"\0", False), (b"\0", True), (values, True), ({1: values}, False)]:
                sender.send(Message(body, inferred=inferred, annotations={proton.symbol("x-opt-a"): 1}, **fields))
                received = receiver.receive()
                receiver.accept()
                self.assertEqual((received.body, received.inferred), (body, inferred))
                self.assertEqual({name: getattr(received, name) for name in fields}, fields)
                self.assertEqual(received.annotations["x-opt-a"], 1)

    def test_large_message_in_small_frames(self):
        queue, connection, body = self.declare(), self.blocking(max_frame_size=4096), random.randbytes(3 << 20)
        connection.create_sender(queue).send(Message(body, inferred=True))
        # A binary body points into its message, which must outlive the comparison.
        received = connection.create_receiver(queue).receive()
        self.assertTrue(received.body == body)

    def test_released_message_returns_and_rejected_one_is_dead_lettered(self):
        dead = self.declare(name := self.unique())
        self.send(queue := self.declare(dead_letter_exchange="", dead_letter_routing_key=name), "a")
        connection = self.blocking()
        receiver = connection.create_receiver(queue)
        for settle in (lambda: receiver.release(delivered=False), receiver.release, receiver.reject):
            self.assertEqual(receiver.receive().body, "a")
            settle()
        letter = connection.create_receiver(dead).receive()
        self.assertEqual((letter.body, letter.annotations["x-first-death-reason"]), ("a", "rejected"))

    def test_unsettled_message_returns_and_presettled_one_does_not(self):
        self.send(queue := self.declare(queue_type="quorum"), "a")
        for count, mode in enumerate((AtLeastOnce(), AtMostOnce())):
            connection = self.blocking()
            received = connection.create_receiver(queue, options=mode).receive()
            self.assertEqual((received.body, received.delivery_count, received.first_acquirer), ("a", count, not count))
            connection.close()
        self.assertEqual(self.drain(queue), [])

    def test_anonymous_sender_learns_each_outcome(self):
        queue = self.declare(max_length=1, overflow="reject-publish")
        sender = self.blocking().create_sender(None)
        sent = [sender.send(Message("a", address=to), error_states=[]) for to in (queue, queue, "/exchanges/amq.direct/x")]
        self.assertEqual([each.remote_state for each in sent], [Delivery.ACCEPTED, Delivery.REJECTED, Delivery.RELEASED])

    def test_missing_and_deleted_queues_detach_their_links(self):
        with self.assertRaisesRegex(LinkDetached, "amqp:not-found.*no queue"):
            self.blocking().create_sender("/queues/missing")
        receiver = self.blocking().create_receiver(self.declare())
        self.api("DELETE", f"queues/%2F/{self.name}")
        self.assertRaisesRegex(LinkDetached, "amqp:resource-deleted", receiver.receive)

    def test_drain_returns_the_unused_credit(self):
        self.send(queue := self.declare(), 1, 2)
        connection, bodies, handler = self.blocking(), [], MessagingHandler(prefetch=0)
        handler.on_message = lambda event: bodies.append(event.message.body)
        receiver = connection.create_receiver(queue, credit=0, handler=handler)
        receiver.drain(10)
        connection.wait(lambda: receiver.credit == 0)
        self.assertEqual(bodies, [1, 2])

    def test_stream_is_read_from_an_offset(self):
        self.send(stream := self.declare(queue_type="stream"), *range(5))
        name = proton.symbol("rabbitmq:stream-offset-spec")
        receiver = self.blocking().create_receiver(stream, options=Filter({name: proton.Described(name, proton.ulong(3))}))
        received = receiver.receive()
        self.assertEqual((received.body, received.annotations["x-stream-offset"]), (3, 3))

    def test_reply_reaches_a_dynamic_queue(self):
        receiver = self.blocking().create_receiver(None, dynamic=True, options=TemporaryQueue())
        self.blocking().create_sender(None).send(Message("reply", address=receiver.remote_source.address))
        self.assertEqual(receiver.receive().body, "reply")

    def test_heartbeats_keep_an_idle_connection_open(self):
        queue, connection = self.declare(), self.blocking(heartbeat=4)
        self.assertRaises(proton.Timeout, connection.wait, lambda: False, timeout=5)
        connection.create_sender(queue).send(Message("a"))

    def test_logins(self):
        self.assertRaisesRegex(proton.ConnectionException, "unauthorized-access", self.blocking, password="wrong")
        if not self.broker.secure:
            self.blocking(user=None, password=None, allowed_mechs="ANONYMOUS").create_sender(self.declare())
        receiver = self.blocking(**(login := self.create_user())).create_receiver(self.declare())
        self.api("DELETE", f"users/{login['user']}")
        self.assertRaisesRegex((ConnectionClosed, proton.ConnectionException), "is deleted", receiver.receive)

    @corelane_only
    def test_browser_selector_and_durable_subscription(self):
        connection, topic = self.blocking(), f"/topic/{self.name}"
        sender = connection.create_sender(self.name)
        for number in range(3):
            sender.send(Message(number, properties={"n": number}))
        browser = connection.create_receiver(self.name, name="browser", options=Copy())
        self.assertEqual([browser.receive().body for _ in range(3)], [0, 1, 2])
        self.assertEqual(connection.create_receiver(self.name, options=Selector("n > 1")).receive().body, 2)
        connection.create_receiver(topic, name="s", options=DurableSubscription())
        (container := Container()).container_id = connection.container.container_id
        connection.close()
        self.send(topic, "kept")
        resumed = self.blocking(container=container).create_receiver(topic, name="s", options=DurableSubscription())
        self.assertEqual(resumed.receive().body, "kept")


class TemporaryQueue(proton.reactor.ReceiverOption):
    """Asks for a dynamic source that ends with its link."""

    def apply(self, receiver):
        capabilities = proton.Array(proton.UNDESCRIBED, proton.Data.SYMBOL, proton.symbol("temporary-queue"))
        receiver.source.capabilities.put_object(capabilities)
        receiver.source.expiry_policy = proton.Terminus.EXPIRE_WITH_LINK


class Pipeline(MessagingHandler):
    """Sends as fast as its credit allows, and receives through a small session window."""

    def __init__(self, queue, count):
        super().__init__(prefetch=200)
        self.queue, self.count, self.sent, self.accepted, self.received = queue, count, 0, 0, []

    def on_connection_opened(self, event):
        session = event.connection.session()
        session.incoming_capacity = 4 * event.transport.max_frame_size
        session.open()
        event.container.create_sender(session, self.queue)
        event.container.create_receiver(session, self.queue)

    def on_sendable(self, event):
        while event.sender.credit and self.sent < self.count:
            event.sender.send(Message(bytes(500), id=self.sent, durable=True))
            self.sent += 1

    def on_accepted(self, event):
        self.accepted += 1
        self.close_if_done(event)

    def on_message(self, event):
        self.received.append(event.message.id)
        self.close_if_done(event)

    def close_if_done(self, event):
        if self.accepted == len(self.received) == self.count:
            event.connection.close()


class Relay(MessagingHandler, TransactionHandler):
    """Moves one message to another queue in a transaction, after an attempt that it aborts."""

    def __init__(self, source, target):
        super().__init__(prefetch=0, auto_accept=False)
        self.source, self.target, self.has_aborted = source, target, False

    def on_connection_opened(self, event):
        self.container, self.connection = event.container, event.connection
        self.sender = self.container.create_sender(self.connection, self.target)
        self.receiver = self.container.create_receiver(self.connection, self.source)
        self.container.declare_transaction(self.connection, handler=self)

    def on_transaction_declared(self, event):
        self.transaction = event.transaction
        self.receiver.flow(1)

    def on_message(self, event):
        self.transaction.send(self.sender, event.message)
        self.transaction.accept(event.delivery)
        (self.transaction.commit if self.has_aborted else self.transaction.abort)()

    def on_transaction_aborted(self, _):
        self.has_aborted = True
        self.container.declare_transaction(self.connection, handler=self)

    def on_transaction_committed(self, _):
        self.connection.close()


class EventDriven(ProtonTest):
    def test_pipeline_keeps_the_order(self):
        self.run_until_closed(pipeline := Pipeline(queue := self.declare(queue_type="quorum"), 2000))
        self.assertEqual((pipeline.received, self.drain(queue)), (list(range(2000)), []))

    @corelane_only
    def test_only_the_committed_transaction_takes_effect(self):
        self.send(source := self.declare(), "a")
        self.run_until_closed(Relay(source, target := self.declare(self.unique())))
        self.assertEqual((self.drain(source), self.drain(target)), ([], ["a"]))
