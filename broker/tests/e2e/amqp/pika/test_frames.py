"""Connections, channels and malformed input, at the level of frames. Most tests also pass against RabbitMQ."""

import os
import random
import socket
import struct
import time
import unittest
import urllib.parse

from pika import data, frame
from pika.spec import Basic, BasicProperties, Channel, Confirm, Connection, Exchange, Queue, Tx

from testkit.cases import BrokerTest, corelane_only
from testkit.environment import IS_REFERENCE, SECURE, TIMEOUT

import raw_client
from raw_client import BODY, HEADER, HEARTBEAT, METHOD, body, header, method, publish, raw_frame

REPLY_TO = "amq.rabbitmq.reply-to"
NONE, PUBLISH = (0, 0), (60, 40)


def on_1(*methods):
    return b"".join(method(1, arguments) for arguments in methods)


def publish_with(routing_key, **properties):
    return publish(1, routing_key) + header(1, 0, b"".join(BasicProperties(**properties).encode()))


START = publish(1, "nowhere")
# Input on a connection whose channel 1 is open, with the reply code and the method that the broker must report.
CONNECTION_ERRORS = {
    "body without a method": (body(1, b"x"), 505, NONE),
    "header without a method": (header(1, 1), 505, NONE),
    "method in place of a header": (START + on_1(Basic.Qos()), 505, PUBLISH),
    "body in place of a header": (START + body(1, b"x"), 505, PUBLISH),
    "short body": (START + header(1, 5) + body(1, b"x") + on_1(Basic.Qos()), 505, PUBLISH),
    "second header": (START + header(1, 5) + header(1, 5), 505, PUBLISH),
    "header of another class": (START + header(1, 1, class_id=50), 505, PUBLISH),
    "truncated header": (START + raw_frame(HEADER, 1, b"a"), 501, NONE),
    "wrong end marker": (raw_frame(METHOD, 1, b"abcd", end=b"\0"), 501, NONE),
    "unknown frame type": (raw_frame(9, 1, b""), 501, NONE),
    "oversized frame": (raw_frame(BODY, 1, bytes(140_000)), 501, NONE),
    "heartbeat on a channel": (raw_frame(HEARTBEAT, 1, b""), 505, NONE),
    "heartbeat with a payload": (raw_frame(HEARTBEAT, 0, b"a"), 501, NONE),
    "body on channel 0": (body(0, b"x"), 505, NONE),
    "truncated method": (raw_frame(METHOD, 1, struct.pack(">HH", 50, 10)), 501, (50, 10)),
    "second channel.open": (on_1(Channel.Open()), 504, (20, 10)),
    "channel that is not open": (method(5, Basic.Qos()), 504, (60, 10)),
    "channel method on channel 0": (method(0, Basic.Qos()), 504, (60, 10)),
    "second connection.open": (method(0, Connection.Open("/")), 504, (10, 40)),
    "connection method on a channel": (on_1(Connection.Open("/")), 503, (10, 40)),
    "response from the client": (on_1(Basic.QosOk()), 503, (60, 11)),
    "paused flow": (on_1(Channel.Flow(False)), 540, (20, 20)),
    "immediate": (publish(1, "nowhere", b"", immediate=True), 540, PUBLISH),
    "recover without requeue": (on_1(Basic.Recover(False)), 540, (60, 110)),
    "prefetch size": (on_1(Basic.Qos(prefetch_size=1)), 540, (60, 10)),
    "repeated consumer tag": (
        on_1(Queue.Declare(queue="", exclusive=True)) + 2 * on_1(Basic.Consume(consumer_tag="a")),
        530,
        (60, 20),
    ),
}
# RabbitMQ hangs, disconnects silently or reports an internal error for these.
STRICTER_CONNECTION_ERRORS = {
    "long body": (START + header(1, 1) + body(1, b"xyz"), 501, PUBLISH),
    "truncated properties": (START + header(1, 0, b"\x80\0"), 501, PUBLISH),
    "unknown method": (raw_frame(METHOD, 1, struct.pack(">HH", 60, 999)), 501, (60, 999)),
}
# Like the above, with the reply text in place of the code.
CHANNEL_ERRORS = [
    (on_1(Basic.Ack(7)), "PRECONDITION_FAILED - unknown delivery tag 7", (60, 80)),
    (on_1(Basic.Ack(0)), "PRECONDITION_FAILED - unknown delivery tag 0", (60, 80)),
    (on_1(Basic.Nack(7, multiple=True)), "PRECONDITION_FAILED - unknown delivery tag 7", (60, 120)),
    (on_1(Tx.Commit()), "PRECONDITION_FAILED - channel is not transactional", (90, 20)),
    (on_1(Tx.Rollback()), "PRECONDITION_FAILED - channel is not transactional", (90, 30)),
    (on_1(Tx.Select(), Confirm.Select()), "PRECONDITION_FAILED - cannot switch from tx to confirm mode", (85, 10)),
    (on_1(Confirm.Select(), Tx.Select()), "PRECONDITION_FAILED - cannot switch from confirm to tx mode", (90, 10)),
    (on_1(Basic.Get(queue="")), "NOT_FOUND - no previously declared queue", (60, 70)),
    (publish(1, "k", b"", exchange="missing"), "NOT_FOUND - no exchange 'missing' in vhost '/'", PUBLISH),
    (on_1(Basic.Consume(queue=REPLY_TO)), "PRECONDITION_FAILED - reply consumer cannot acknowledge", (60, 20)),
    (
        2 * on_1(Basic.Consume(queue=REPLY_TO, no_ack=True)),
        "PRECONDITION_FAILED - reply consumer already set",
        (60, 20),
    ),
    (publish_with("k", reply_to=REPLY_TO), "PRECONDITION_FAILED - fast reply consumer does not exist", PUBLISH),
    (
        publish(1, "k", bytes((16 << 20) + 1)),
        "PRECONDITION_FAILED - message size 16777217 is larger than configured max size 16777216",
        PUBLISH,
    ),
]


@unittest.skipIf(SECURE, "needs a plaintext listener and the guest user")
class RawTest(BrokerTest):
    def raw(self, node=None):
        client = raw_client.RawClient(urllib.parse.urlsplit((node or self.broker.next_node()).amqp_url).port)
        self.addCleanup(client.close)
        return client

    def queue(self, client, messages=0, **arguments):
        """Declares a durable queue, and fills it with numbered messages."""
        name = self.unique("frames")
        client.call(1, Queue.Declare(queue=name, durable=True, arguments=arguments), Queue.DeclareOk)
        if IS_REFERENCE:
            self.addCleanup(self.channel().queue_delete, name)
        client.send(*(publish(1, name, b"%d" % number) for number in range(messages)))
        self.expect_count(client, name, messages)
        return name

    def ready_count(self, client, queue):
        return client.call(1, Queue.Declare(queue=queue, passive=True), Queue.DeclareOk).message_count

    def expect_count(self, client, queue, count):
        """Checks that the count reflects the channel's earlier frames. RabbitMQ's count may lag behind them."""
        if IS_REFERENCE:
            self.eventually(lambda: self.ready_count(client, queue) == count)
        self.assertEqual(self.ready_count(client, queue), count)

    def skip_to(self, client, kind):
        while not isinstance(received := client.next_method(), kind):
            self.assertIsNotNone(received, f"the connection ended without {kind.NAME}")
        return received


class Handshakes(RawTest):
    def test_server_announces_itself_as_rabbitmq(self):
        properties = self.raw().start().server_properties
        self.assertEqual((properties["product"], properties["version"][:4]), ("RabbitMQ", "4.2."))
        self.assertTrue(properties["capabilities"]["publisher_confirms"])

    @corelane_only
    def test_other_protocols_receive_the_protocol_header(self):
        for first_bytes in [b"AMQP\1\1\0\x0a", b"GET / HTTP/1.1\r\n\r\n", b"\1\0\0\0\0\1\0\0"]:
            client = self.raw()
            client.send(first_bytes)
            self.assertEqual(client.socket.makefile("rb").read(), raw_client.PROTOCOL_HEADER)

    def test_amqplain_is_accepted(self):
        pieces = []
        data.encode_table(pieces, {"LOGIN": "guest", "PASSWORD": "guest"})
        self.raw().open(mechanism="AMQPLAIN", response=b"".join(pieces)[4:])

    def test_wrong_password_is_reported_only_with_the_capability(self):
        client = self.raw()
        client.start(response=b"\0guest\0wrong")
        self.assertEqual(client.expect(Connection.Close).reply_code, 403)
        client = self.raw()
        client.start(response=b"\0guest\0wrong", capabilities=[])
        self.assertIsNone(client.next_method())

    @corelane_only
    def test_invalid_tuning_is_rejected(self):
        for channel_max, frame_max in [(1, 4095), (1, 131073), (2048, 4096)]:
            client = self.raw()
            client.start()
            client.expect(Connection.Tune)
            close = client.call(0, Connection.TuneOk(channel_max, frame_max, 0), Connection.Close)
            self.assertEqual(close.reply_code, 530)

    def test_channel_max_is_enforced(self):
        client = self.raw().open(channels=0)
        client.send(*(method(number, Channel.Open()) for number in range(1, 2049)))
        self.assertEqual(self.skip_to(client, Connection.Close).reply_code, 530)


class Errors(RawTest):
    def check_connection_errors(self, cases):
        for name, (frames, code, method_id) in cases.items():
            with self.subTest(name):
                client = self.raw().open()
                client.send(frames)
                close = self.skip_to(client, Connection.Close)
                self.assertEqual((close.reply_code, (close.class_id, close.method_id)), (code, method_id))

    def test_protocol_violations_close_the_connection(self):
        self.check_connection_errors(CONNECTION_ERRORS)

    @corelane_only
    def test_undecodable_content_closes_the_connection(self):
        self.check_connection_errors(STRICTER_CONNECTION_ERRORS)

    def test_failed_channel_discards_frames_and_can_be_reopened(self):
        client = self.raw().open()
        for frames, text, method_id in CHANNEL_ERRORS:
            client.send(frames, on_1(Basic.Qos()), publish(1, "k", b"discarded"))
            close = self.skip_to(client, Channel.Close)
            self.assertEqual((close.reply_text, (close.class_id, close.method_id)), (text, method_id))
            client.send(on_1(Channel.CloseOk()))
            client.call(1, Channel.Open(), Channel.OpenOk)

    def test_both_peers_may_close_a_channel_at_once(self):
        client = self.raw().open()
        client.send(on_1(Basic.Ack(7), Channel.Close(200, "", 0, 0)))
        client.expect(Channel.Close)
        client.expect(Channel.CloseOk)
        client.send(on_1(Channel.CloseOk()))
        client.call(1, Channel.Open(), Channel.OpenOk)

    def test_errors_requeue_unacknowledged_messages(self):
        observer = self.raw().open()
        for violation, close in [(on_1(Basic.Ack(1)), Channel.Close), (body(1, b"x"), Connection.Close)]:
            queue, client = self.queue(observer, 3), self.raw().open()
            for _ in range(3):
                client.call(1, Basic.Get(queue=queue), Basic.GetOk)
            client.send(on_1(Basic.Ack(1)))
            client.call(1, Basic.Qos(), Basic.QosOk)
            client.send(violation)
            client.expect(close)
            client.send(on_1(Channel.CloseOk()) if close is Channel.Close else method(0, Connection.CloseOk()))
            self.eventually(lambda: self.ready_count(observer, queue) == 2)

    @corelane_only
    def test_mutated_frames_do_not_harm_the_broker(self):
        seed = int(os.environ.get("SEED", random.randrange(1 << 32)))
        rng, observer = random.Random(seed), self.raw().open()
        kept, queue = self.queue(observer, 1), self.unique("fuzz")
        properties = {"headers": {"CC": [queue], "n": {"m": [1, "x"]}}, "expiration": "1000", "priority": 3}
        script = [
            on_1(Exchange.Declare(exchange=queue, type="topic", auto_delete=True)),
            on_1(Queue.Declare(queue=queue, auto_delete=True, arguments={"x-max-priority": 3, "x-max-length": 9})),
            on_1(Queue.Bind(exchange=queue, routing_key="a.#"), Basic.Qos(prefetch_count=2)),
            publish(1, "a.b", bytes(50), exchange=queue, mandatory=True),
            publish_with(queue, **properties),
            on_1(Basic.Get(), Basic.Nack(0, multiple=True), Basic.Consume(consumer_tag="c")),
            on_1(Tx.Select()) + publish(1, queue, b"x") + on_1(Basic.Ack(0, multiple=True), Tx.Commit()),
            on_1(Basic.Recover(True), Basic.Cancel("c"), Channel.Close(200, "", 0, 0), Channel.Open()),
        ]
        for iteration in range(int(os.environ.get("ITERATIONS", 300))):
            with self.subTest(seed=seed, iteration=iteration):
                parts = list(script)
                for _ in range(rng.randrange(3)):
                    parts.insert(rng.randrange(len(parts)), rng.choice(script))
                frames = bytearray(b"".join(parts))
                for _ in range(rng.randrange(3)):
                    at = rng.randrange(len(frames))
                    frames[at : at + rng.choice([0, 1, 1, 1, 1])] = [rng.choice([0, 1, 255, rng.randrange(256)])]
                client = self.raw().open()
                client.send(frames, method(0, Connection.Close(200, "", 0, 0)))
                # A mutated length makes the broker wait for more input.
                client.socket.shutdown(socket.SHUT_WR)
                while client.socket.recv(1 << 16):
                    pass
                client.close()
        self.assertEqual(self.ready_count(observer, kept), 1, f"SEED={seed}")


class Messages(RawTest):
    def test_bodies_of_different_channels_may_be_interleaved(self):
        client = self.raw().open(channels=2, frame_max=8192 if IS_REFERENCE else 4096)
        queue, parts = self.queue(client), {1: b"a" * 4000, 2: b"b" * 4000}
        client.send(*(publish(number, queue) for number in parts), *(header(number, 40_000) for number in parts))
        client.send(*(body(number, part) for _ in range(10) for number, part in parts.items()))
        client.call(2, Channel.Close(200, "", 0, 0), Channel.CloseOk)
        client.call(1, Basic.Consume(queue=queue), Basic.ConsumeOk)
        received = [client.expect(Basic.Deliver) and client.content() for _ in parts]
        self.assertEqual(sorted(received), [10 * part for part in parts.values()])

    def test_requests_may_be_pipelined_and_split_anywhere(self):
        client, queue = self.raw().open(), self.unique()
        frames = on_1(Queue.Declare(queue=queue, exclusive=True, nowait=True))
        frames += on_1(Queue.Bind(exchange="amq.direct", nowait=True))
        frames += publish(1, queue, b"split", exchange="amq.direct") + on_1(Basic.Get())
        for byte in frames:
            client.send(bytes([byte]))
        client.expect(Basic.GetOk)
        self.assertEqual(client.content(), b"split")

    def test_confirms_count_from_their_selection_and_follow_returns(self):
        client = self.raw().open()
        queue = self.queue(client)
        client.send(publish(1, queue, b"early"), on_1(Confirm.Select(nowait=True)))
        client.send(publish(1, self.unique(), b"lost", mandatory=True), 2000 * publish(1, queue, bytes(1000)))
        self.assertEqual(client.expect(Basic.Return).reply_text, "NO_ROUTE")
        pending = set(range(1, 2002))
        while pending:
            ack = client.expect(Basic.Ack)
            pending.remove(ack.delivery_tag)
            if ack.multiple:
                pending -= set(range(ack.delivery_tag))
        self.expect_count(client, queue, 2001)

    def test_messages_are_stored_if_the_client_disconnects_at_once(self):
        observer, client = self.raw().open(), self.raw().open()
        queue = self.queue(observer)
        client.send(on_1(Queue.Declare(queue=queue, passive=True, nowait=True)), 500 * publish(1, queue, b"x"))
        client.call(0, Connection.Close(200, "", 0, 0), Connection.CloseOk)
        self.eventually(lambda: self.ready_count(observer, queue) == 500)

    def test_closing_a_channel_requeues_in_order(self):
        client, count = self.raw().open(channels=2), 10_000
        queue = self.queue(client, count)
        for channel, is_redelivered in [(2, False), (1, True)]:
            client.call(channel, Basic.Consume(queue=queue), Basic.ConsumeOk)
            for number in range(count):
                deliver = client.expect(Basic.Deliver)
                self.assertEqual((deliver.redelivered, client.content()), (is_redelivered, b"%d" % number))
            client.call(channel, Channel.Close(200, "", 0, 0), Channel.CloseOk)

    def test_delete_ok_precedes_the_cancellation_of_a_consumer(self):
        client = self.raw().open()
        for _ in range(5):
            queue = self.queue(client)
            client.call(1, Basic.Consume(queue=queue, consumer_tag="tag"), Basic.ConsumeOk)
            client.call(1, Queue.Delete(queue=queue), Queue.DeleteOk)
            self.assertEqual(client.expect(Basic.Cancel).consumer_tag, "tag")

    def test_multiple_spans_queues(self):
        client = self.raw().open()
        queues = [self.queue(client, 2), self.queue(client, 2)]
        for queue in 2 * queues:
            client.call(1, Basic.Get(queue=queue), Basic.GetOk)
        client.send(on_1(Basic.Ack(2), Basic.Ack(3, multiple=True), Basic.Nack(0, multiple=True, requeue=True)))
        self.expect_count(client, queues[1], 1)
        self.expect_count(client, queues[0], 0)

    def test_rollback_discards_publishes_and_restores_deliveries(self):
        client = self.raw().open()
        queue = self.queue(client, 1)
        client.call(1, Tx.Select(), Tx.SelectOk)
        client.call(1, Basic.Get(queue=queue), Basic.GetOk)
        for end, response, ready in [(Tx.Rollback(), Tx.RollbackOk, 0), (Tx.Commit(), Tx.CommitOk, 2)]:
            client.send(on_1(Basic.Ack(1)), 2 * publish(1, queue, b"x"))
            self.expect_count(client, queue, 0)
            client.call(1, end, response)
            self.expect_count(client, queue, ready)
        client.call(1, Basic.Recover(True), Basic.RecoverOk)
        self.expect_count(client, queue, 2)

    @corelane_only
    def test_full_queue_rolls_the_commit_back(self):
        client = self.raw().open()
        source, target = self.queue(client, 1), self.queue(client, 0)
        full = self.queue(client, 1, **{"x-max-length": 1, "x-overflow": "reject-publish"})
        client.call(1, Tx.Select(), Tx.SelectOk)
        client.call(1, Basic.Get(queue=source), Basic.GetOk)
        client.send(on_1(Basic.Ack(1)), publish(1, target, b"x"), publish(1, full, b"x"))
        close = client.call(1, Tx.Commit(), Channel.Close)
        self.assertRegex(close.reply_text, "^PRECONDITION_FAILED - the transaction was rolled back: .* is full$")
        client = self.raw().open()
        self.eventually(lambda: self.ready_count(client, source) == 1)
        self.assertEqual([self.ready_count(client, queue) for queue in (target, full)], [0, 1])

    @corelane_only
    def test_transaction_size_is_limited(self):
        client = self.raw().open()
        client.call(1, Tx.Select(), Tx.SelectOk)
        client.send(100 * publish(1, "nowhere", bytes(1 << 20)))
        self.assertIn("transaction is larger", client.expect(Channel.Close).reply_text)

    @corelane_only
    def test_prefetch_of_a_running_consumer_changes_only_for_celery(self):
        for product, ready in [("py-amqp", 2), ("pika", 4)]:
            client = self.raw().open(product=product)
            queue = self.queue(client, 5)
            client.send(on_1(Basic.Qos(prefetch_count=1), Basic.Consume(queue=queue)))
            self.skip_to(client, Basic.Deliver)
            client.call(1, Basic.Qos(prefetch_count=3), Basic.QosOk)
            for _ in range(4 - ready):
                client.expect(Basic.Deliver)
            self.expect_count(client, queue, ready)

    def test_deleting_a_queue_cancels_consumers_with_the_capability(self):
        notified, silent = self.raw().open(), self.raw().open(capabilities=[])
        queue = self.queue(notified)
        tags = [
            client.call(1, Basic.Consume(queue=queue), Basic.ConsumeOk).consumer_tag for client in (notified, silent)
        ]
        self.raw().open().call(1, Queue.Delete(queue=queue), Queue.DeleteOk)
        self.assertEqual(notified.expect(Basic.Cancel).consumer_tag, tags[0])
        self.assertRegex(tags[0], r"^amq\.ctag-[\w-]{22}$")
        silent.call(1, Basic.Qos(), Basic.QosOk)

    def test_direct_reply_reaches_the_requester(self):
        requester, server = self.raw().open(), self.raw().open()
        queue = self.queue(server)
        server.call(1, Basic.Consume(queue=queue, no_ack=True), Basic.ConsumeOk)
        requester.call(1, Basic.Consume(queue=REPLY_TO, no_ack=True), Basic.ConsumeOk)
        requester.send(publish_with(queue, reply_to=REPLY_TO))
        server.expect(Basic.Deliver)
        server.send(publish(1, server.next_frame().properties.reply_to, b"response"))
        requester.expect(Basic.Deliver)
        self.assertEqual(requester.content(), b"response")

    @corelane_only
    def test_consumer_that_does_not_read_can_still_publish(self):
        observer, client, count = self.raw().open(), self.raw().open(), 300
        queue = self.queue(observer)
        client.call(1, Basic.Consume(queue=queue, no_ack=True), Basic.ConsumeOk)
        client.send(count * publish(1, queue, bytes(100_000)))
        self.eventually(lambda: self.ready_count(observer, queue) > count // 3, "deliveries to pause")
        for _ in range(count):
            client.expect(Basic.Deliver)


class LargeMessages(RawTest):
    # The harness's commit log is too small for the largest message.
    settings = {"commit.log.bytes": 128 << 20}

    def test_largest_message_is_delivered(self):
        client, payload = self.raw().open(), random.randbytes(16 << 20)
        queue = self.queue(client)
        client.send(publish(1, queue), header(1, len(payload)))
        client.send(*(body(1, payload[at : at + 131064]) for at in range(0, len(payload), 131064)))
        client.call(1, Basic.Get(queue=queue), Basic.GetOk)
        self.assertTrue(client.content() == payload)

    def test_incomplete_messages_delay_only_large_messages_of_their_connection(self):
        client = self.raw().open(channels=10)
        queue = self.queue(client)
        # Eight such messages exceed the memory of one connection, so the one on channel 9 waits for memory.
        client.send(*(publish(number, queue) + header(number, 16 << 20) for number in range(2, 9)))
        client.send(publish(9, queue), header(9, 16 << 20), body(9, b"x"), publish(1, queue, b"small"))
        client.call(1, Basic.Get(queue=queue), Basic.GetOk)
        self.assertEqual(client.content(), b"small")
        other = self.raw().open()
        other.send(publish(1, queue, bytes(1 << 20)))
        self.expect_count(other, queue, 1)
        client.call(0, Connection.Close(200, "", 0, 0), Connection.CloseOk)


class Heartbeats(RawTest):
    def test_silent_client_receives_heartbeats_and_is_disconnected(self):
        client, frames = self.raw().open(heartbeat=1), []
        while received := client.next_frame():
            frames.append(type(received))
        self.assertEqual(set(frames), {frame.Heartbeat})

    def test_slow_body_counts_as_heartbeats(self):
        client = self.raw().open(heartbeat=2)
        queue, slow = self.queue(client), body(1, bytes(60_000))
        client.send(publish(1, queue), header(1, 60_000))
        for at in range(0, len(slow), 2000):
            client.send(slow[at : at + 2000])
            time.sleep(0.2)
        self.expect_count(client, queue, 1)


class Lifecycle(RawTest):
    settings, nodes = {"connections.max.idle.ms": 500}, 1

    def test_idle_timeout_spares_consumers(self):
        client = self.raw().open()
        queue = self.queue(client)
        client.call(1, Basic.Consume(queue=queue), Basic.ConsumeOk)
        with socket.create_connection(("127.0.0.1", self.broker.nodes[0].port), TIMEOUT) as kafka:
            self.assertEqual(kafka.recv(1), b"")
        time.sleep(1)
        client.send(publish(1, queue, b"x"))
        client.expect(Basic.Deliver)

    def test_shutdown_commits_acknowledgements_and_confirms(self):
        clients = [self.raw().open(channels=2) for _ in range(4)]
        queues = [self.queue(client, 3) for client in clients]
        for client, queue in zip(clients, queues):
            client.call(1, Basic.Get(queue=queue), Basic.GetOk)
            client.call(1, Confirm.Select(), Confirm.SelectOk)
        for client, queue in zip(clients, queues):
            # The response on channel 2 proves that the broker has read the frames before it.
            client.send(on_1(Basic.Ack(1)), publish(1, queue, b"x"), method(2, Basic.Qos()))
        received = [[type(client.next_method())] for client in clients]
        self.broker.nodes[0].stop()
        for client, kinds in zip(clients, received):
            self.assertEqual({*kinds, type(client.next_method())}, {Basic.QosOk, Basic.Ack})
            self.assertEqual(client.expect(Connection.Close).reply_code, 320)
        self.broker.start()
        self.assertEqual([self.ready_count(self.raw().open(), queue) for queue in queues], [3] * 4)

    def test_consumer_byte_rate_slows_deliveries(self):
        client = self.raw().open()
        queue = self.queue(client)
        client.send(60 * publish(1, queue, bytes(100_000)))
        self.expect_count(client, queue, 60)
        self.broker.cli("quota", "set", "--user", "guest", "--consume", "1MB/s", "--force")
        self.addCleanup(self.broker.cli, "quota", "delete", "--user", "guest")
        client.call(1, Basic.Consume(queue=queue, no_ack=True), Basic.ConsumeOk)
        started = time.monotonic()
        for _ in range(60):
            client.expect(Basic.Deliver)
        self.assertGreater(time.monotonic() - started, 1)


class Cluster(RawTest):
    nodes = 3

    def test_slow_request_delays_only_its_channel(self):
        client = self.raw(self.broker.nodes[0]).open(channels=2)
        client.call(1, Confirm.Select(), Confirm.SelectOk)
        # A confirm shows that the new node has obtained its routing lease.
        client.send(publish(1, self.unique(), b"unroutable"))
        client.expect(Basic.Ack)
        for node in self.broker.nodes[1:]:
            node.pause()
        client.send(method(2, Exchange.Declare(exchange=self.unique(), durable=True)), method(2, Basic.Qos()))
        client.send(publish(1, self.unique(), b"unroutable"))
        client.expect(Basic.Ack)
        for node in self.broker.nodes[1:]:
            node.resume()
        client.expect(Exchange.DeclareOk)
        client.expect(Basic.QosOk)
