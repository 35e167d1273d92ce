"""Isolation between clients: one client's transactions and wide requests must not starve other clients.

A wide request is one with many partitions or batches. Eve is the abusive client and Bob the well-behaved one.
"""

import contextlib
import itertools
import selectors
import socket
import statistics
import struct
import threading
import time
from timeit import timeit

from confluent_kafka.admin import AdminClient, NewTopic

from testkit.sasl_client import RawClient, request, sized, string
from testkit.security import BrokerTestCase, eventually, run_cli

SMALL = {"cores": 1, "transactions.bytes": 1 << 20, "transaction.state.log.num.partitions": 1}
CLIENT_IDS = itertools.count()


def array(items):
    return struct.pack(">i", len(items)) + b"".join(items)


def topic_offsets(topic, count, offset):
    return string(topic) + array([struct.pack(">iqh", index, offset, 0) for index in range(count)])


def commit(group, offsets):
    return request(8, 2, string(group) + struct.pack(">ihq", -1, 0, -1) + array([offsets]))


def varint(number):
    """Encodes a zigzag varint, padded to three bytes."""
    return bytes([number << 1 & 127 | 128, number >> 6 & 127 | 128, number >> 13])


def batch(record=b"\x0c\0\0\0\1\1\0", producer=(-1, -1, -1), count=1):
    body, crc = struct.pack(">hiqqqhii", 0, count - 1, 1, 1, *producer, count) + record, 0xFFFFFFFF
    for byte in body:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return sized(bytes(8) + sized(struct.pack(">ibI", 0, 2, crc ^ 0xFFFFFFFF) + body))


def batch_of(value_bytes):
    return batch(varint(value_bytes + 8) + b"\0\0\0\1" + varint(value_bytes) + bytes(value_bytes + 1))


def produce(batches):
    """Builds a Produce request whose batches alternate between two partitions."""
    return request(
        0,
        3,
        struct.pack(">hhi", -1, -1, 9000)
        + array([string("t") + array([struct.pack(">i", i % 2) + item for i, item in enumerate(batches)])]),
    )


class TxnProducer:
    """A transactional producer with its own connection and client ID."""

    def __init__(self, node, address, name):
        self.conn, self.name, self.client = (
            RawClient(node, "PLAINTEXT", source=f"127.0.0.{address}"),
            name,
            str(next(CLIENT_IDS)),
        )
        self.call(10, 1, b"\1")
        response = self.call(22, 0, struct.pack(">i", 600_000))
        self.is_initialized, self.id_and_epoch = response[8:10] == bytes(2), response[10:20]

    def call(self, key, version, body):
        return self.conn.exchange(request(key, version, string(self.name) + body, self.client))

    def add_partitions(self, partitions):
        return self.call(
            24, 0, self.id_and_epoch + array([string("t") + array([struct.pack(">i", item) for item in partitions])])
        )[-2:] == bytes(2)


class Isolation(BrokerTestCase):
    def start_with_topic(self, settings, partitions):
        node = self.start_node(settings)
        node.cli("topic", "create", "t", "-p", partitions)
        eventually(lambda: TxnProducer(node, 1, "bob").is_initialized)
        return node

    def flood(self, node, requests):
        """Repeats each request on its own connection, all from one address, until the broker exits."""
        selector = selectors.DefaultSelector()
        for sent in requests:
            conn = RawClient(node, "PLAINTEXT", source="127.0.0.2").socket
            conn.setblocking(False)
            conn.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, max(16384, len(sent)))
            selector.register(
                conn, selectors.EVENT_READ | selectors.EVENT_WRITE, [b"", memoryview(sent * (1 + 20_000 // len(sent)))]
            )

        def pump():
            with contextlib.suppress(ConnectionError):
                while True:
                    for (conn, _, _, buffers), events in selector.select():
                        if events & selectors.EVENT_READ:
                            conn.recv(1 << 20)
                        if events & selectors.EVENT_WRITE:
                            unsent = buffers[0] or buffers[1]
                            buffers[0] = unsent[conn.send(unsent) :]
                    time.sleep(0.05)
            for item in selector.get_map().values():
                item.fileobj.close()

        threading.Thread(target=pump, daemon=True).start()
        time.sleep(1.5)

    def test_wide_transactions_leave_memory_for_other_addresses(self):
        node = self.start_with_topic(SMALL, 2048)
        for eve in [TxnProducer(node, 2 + number // 40, f"eve-{number}") for number in range(200)]:
            added = 0
            for step in (1024, 256, 32, 1):
                while added + step <= 2048 and eve.add_partitions(range(added, added + step)):
                    added += step
        self.assertGreater(node.metric("corelane_transactions_bytes"), 800_000)
        self.assertTrue(TxnProducer(node, 1, "bob").add_partitions(range(50)))

    def test_reloaded_transactional_ids_count_toward_the_per_client_limit(self):
        node, names = self.start_with_topic(SMALL, 50), []
        for _ in range(9):
            while TxnProducer(node, 2, name := f"{len(names):04000}").is_initialized:
                names.append(name)
            self.assertTrue(all(TxnProducer(node, 2, name).is_initialized for name in names))
            self.assertTrue(TxnProducer(node, 1, f"bob-{next(CLIENT_IDS)}").add_partitions(range(50)))
            node.broker.stop()
            node.broker.start()

    def test_offset_for_a_deleted_topic_does_not_erase_the_recreated_topics_offset(self):
        node = self.start_with_topic({}, 10_000)
        late, other = TxnProducer(node, 1, "late"), RawClient(node, "PLAINTEXT")

        def commits():
            return other.exchange(commit("g", topic_offsets("u", 1, 7)))[-2:] == bytes(2)

        def committed(topic):
            """Returns the stable committed offset and the error code of the topic's first partition."""
            response = other.exchange(request(9, 7, b"\0\2g\2\2%b\2\0\0\0\0\0\1\0" % topic))
            return struct.unpack_from(">q5xh", response, 17)

        create = request(
            19, 2, array([string("u") + struct.pack(">ihii", 1, 1, 0, 0)]) + struct.pack(">i?", 9000, False)
        )
        other.exchange(create)
        other.exchange(request(10, 0, string("g")))
        eventually(commits)
        late.call(25, 0, late.id_and_epoch + string("g"))
        late.conn.socket.sendall(
            request(
                28,
                0,
                string("late")
                + string("g")
                + late.id_and_epoch
                + array([topic_offsets("t", 10_000, 1), topic_offsets("u", 1, 9)]),
            )
        )
        self.assertTrue(any(committed(b"t") != (-1, 0) for _ in range(100_000)))
        other.exchange(request(20, 1, array([string("u")]) + struct.pack(">i", 9000)))
        other.exchange(create)
        self.assertTrue(commits())
        late.conn.exchange()
        late.call(26, 0, late.id_and_epoch + b"\1")
        eventually(lambda: committed(b"t") == (1, 0) and committed(b"u")[1] == 0)
        self.assertEqual(committed(b"u"), (7, 0))

    def test_repeated_transactional_offset_commits_are_charged_once(self):
        node = self.start_with_topic({"groups.bytes": 1 << 20}, 100)
        ann = TxnProducer(node, 1, "ann")
        ann.conn.exchange(request(10, 0, string("g")))

        def commit_in_txn(offset):
            return ann.call(28, 0, string("g") + ann.id_and_epoch + array([topic_offsets("t", 100, offset)]))[
                -2:
            ] == bytes(2)

        eventually(lambda: ann.call(25, 0, ann.id_and_epoch + string("g")) and commit_in_txn(0))
        self.assertTrue(all(map(commit_in_txn, range(1000))))
        self.assertIn("transactions list", run_cli("group", "delete", "g", "-s", node.address("PLAINTEXT"))[1])
        node.broker.stop()
        node.broker.start()
        ann.conn = RawClient(node, "PLAINTEXT")
        eventually(lambda: ann.call(26, 0, ann.id_and_epoch + b"\1")[-2:] == bytes(2))
        offset_fetch = request(
            9, 1, string("g") + array([string("t") + array([struct.pack(">i", item) for item in range(100)])])
        )
        eventually(lambda: ann.conn.exchange(offset_fetch).count(struct.pack(">q", 999)) == 100)

    def test_transaction_can_be_aborted_after_the_maximum_timeout_is_lowered(self):
        node = self.start_with_topic({}, 1)
        self.assertTrue(TxnProducer(node, 1, "ann").add_partitions([0]))
        node.broker.stop()
        node.broker.options += ["--set", "transaction.max.timeout.ms=60000"]
        # Hold the admin port briefly, as a killed process can.
        threading.Timer(0.3, socket.create_server(("127.0.0.1", node.broker.port + 5)).close).start()
        node.broker.start()
        node.cli("transactions", "abort", "ann")

    def test_many_ids_or_rejected_offsets_need_few_cross_shard_calls(self):
        node = self.start_with_topic({}, 5000)
        cross_shard_calls, writers = "corelane_mesh_calls_total", [TxnProducer(node, 1, "eve") for _ in range(12)]
        writers[0].conn.exchange(request(10, 0, string("g")))
        for sent in (
            request(65, 0, b"\0\x65" + b"".join(b"\3%02d" % item for item in range(100)) + b"\0"),
            request(
                28,
                0,
                string("eve") + string("g" * 30_000) + writers[-1].id_and_epoch + array([topic_offsets("t", 5000, 1)]),
            ),
        ):
            with self.subTest(sent[5]):
                before = node.metric(cross_shard_calls)
                self.assertTrue(all(item.conn.exchange(sent) for item in writers))
                self.assertLessEqual(node.metric(cross_shard_calls) - before, 3 * len(writers))

    def test_request_flood_does_not_starve_other_clients_of_the_coordinator(self):
        node = self.start_with_topic({"cores": 1, "transaction.state.log.num.partitions": 2}, 1)
        # A doubled string has an even hash, so all these IDs map to the same coordinator partition.
        inits = [request(22, 0, string(2 * f"{number:0450}") + struct.pack(">i", 9000)) for number in range(1000)]
        self.flood(node, inits + [request(12, 0, bytes(8))] * 200)
        # Each backup pauses appends briefly, which builds up a queue.
        for number in range(4):
            self.assertEqual(run_cli("backup", "create", f"in-line-{number}", "--data", node.broker.data)[0], 0)
        same_partition, other_partition = map(
            statistics.median,
            zip(*([timeit(lambda: TxnProducer(node, 1, name), number=1) for name in ("aa", "ab")] for _ in range(9))),
        )
        self.assertLess(same_partition, 10 * other_partition + 0.1)

    def test_queued_wide_offset_commits_do_not_starve_other_clients(self):
        node = self.start_with_topic({"cores": 1}, 10_000)
        bob = RawClient(node, "PLAINTEXT")
        bob.exchange(request(10, 0, string("g")))
        self.flood(
            node,
            [commit("e" * 1024, topic_offsets("t", 200, 1))] * 1000
            + [commit("e" * 1024, topic_offsets("t", 10_000, 1))] * 12,
        )
        self.assertLess(timeit(lambda: bob.exchange(commit("g", topic_offsets("t", 3000, 1))), number=3), 15)

    def test_pipelined_requests_need_few_receives_and_never_wait_for_a_partial_one(self):
        small, large = batch_of(9000), batch_of(15_000)
        sent = b"".join(produce(item) for item in ([large], [small, large], [batch()], [small], [large, batch()]))
        for backend in ("auto", "epoll"):
            node, offsets = self.start_with_topic({"io.backend": backend}, 2), itertools.count()
            for protocol in ("PLAINTEXT", "SSL"):
                conn, position, receives = RawClient(node, protocol), 0, []
                # Each write ends inside the next request. The first rounds start the buffer pool.
                for cut in (0, 1, 5, 100, 15_000) * 20:
                    conn.socket.sendall(sent[position:] + sent[:cut])
                    for _ in range(5):
                        self.assertEqual(struct.unpack_from(">hq", conn.exchange(), 19), (0, next(offsets)))
                    if not (position := cut):
                        receives.append(node.metric("corelane_reactor_receives_total"))
                # Over TLS, the count depends on timing, because the client writes each record separately.
                fewest = min(after - before for before, after in itertools.pairwise(receives))
                self.assertTrue(protocol == "SSL" or fewest < 12, receives)
                conn.socket.shutdown(socket.SHUT_WR)
                conn.reader.read()

    def test_rejected_batches_need_few_cross_shard_calls(self):
        node, cross_shard_calls = self.start_with_topic({}, 2), "corelane_mesh_calls_total"
        conn, sequenced = RawClient(node, "PLAINTEXT"), [batch(producer=(7, 0, item // 2)) for item in range(1000)]
        conn.exchange(produce(sequenced[:2]))
        # First batches with invalid records, then batches of a known producer with invalid checksums.
        for rejected in ([batch(b"\x7f" + bytes(8))] * 1000, [item[:-1] + b"x" for item in sequenced[2:]]):
            before = node.metric(cross_shard_calls)
            self.assertTrue(conn.exchange(produce(rejected)))
            self.assertLessEqual(node.metric(cross_shard_calls) - before, 16)

    def test_wide_produces_that_saturate_the_disk_do_not_starve_other_clients(self):
        node = self.start_with_topic({"cores": 1}, 2)
        bob, large = RawClient(node, "PLAINTEXT"), batch_of(1 << 17)
        self.flood(node, [produce([large] * 2)] * 100 + [produce([batch()] * 3000)] * 5)
        self.assertLess(timeit(lambda: bob.exchange(produce([batch()] * 400)), number=3), 15)

    def test_tiny_batches_queued_behind_bulk_produces_do_not_starve_other_clients(self):
        node = self.start_with_topic({"cores": 1}, 2)
        bob = RawClient(node, "PLAINTEXT")
        self.flood(node, [produce([batch()] * 100_000)] + [produce([batch_of(40_000)] * 210)] * 6)
        self.assertLess(timeit(lambda: bob.exchange(produce([batch()] * 5000)), number=2), 15)

    def test_large_produces_during_a_request_flood_do_not_starve_other_clients(self):
        node = self.start_with_topic({"cores": 1}, 2)
        # This batch is slow to validate, and is rejected only at its last record.
        many = batch(b"".join(b"\x10\0\0%b\1\1\0" % varint(i % 99_999) for i in range(100_000)), count=100_000)
        bob, large = RawClient(node, "PLAINTEXT"), produce([batch_of(1 << 17)] * 16)
        self.flood(node, [produce([many] * 20)] * 12 + [request(18, 0) * 2000] * 1000)
        self.assertLess(timeit(lambda: bob.exchange(large), number=3), 15)

    def test_requests_blocked_on_a_stuck_transaction_do_not_starve_new_transactions(self):
        first, second, third = nodes = self.spawn_cluster({"cores": 1, "min.insync.replicas": 1}, {})
        eventually(lambda: all(run_cli("cluster", "status", "-s", node.address("PLAINTEXT"))[0] == 0 for node in nodes))
        admin, leaders = (
            AdminClient({"bootstrap.servers": first.address("PLAINTEXT"), "log_level": 0}),
            {"__transaction_state": 1, "__consumer_offsets": 2, "t": 3},
        )
        for future in admin.create_topics(
            [NewTopic(name, 1, replica_assignment=[[node]]) for name, node in leaders.items()] + [NewTopic("u", 1)]
        ).values():
            future.result()
        eventually(lambda: TxnProducer(first, 2, "eve").is_initialized)
        eve = TxnProducer(first, 2, "eve")
        eventually(lambda: eve.add_partitions([0]))
        third.broker.stop()
        eve.call(26, 0, eve.id_and_epoch + b"\0")

        def txn_offset_commit(producer):
            return request(
                28, 0, string(producer.name) + string("g") + producer.id_and_epoch + array([topic_offsets("u", 1, 1)])
            )

        self.flood(second, [txn_offset_commit(eve)] * 5000 + [request(18, 0)] * 500)
        accepted = 0
        for number in range(8):
            time.sleep(0.5)
            bob = TxnProducer(first, 1, f"bob-{number}")
            bob.call(25, 0, bob.id_and_epoch + string("g"))
            accepted += RawClient(second, "PLAINTEXT").exchange(txn_offset_commit(bob))[-2:] == bytes(2)
        self.assertGreater(accepted, 4)

    def test_wide_requests_during_a_request_flood_do_not_starve_other_clients(self):
        node = self.start_with_topic({"cores": 1}, 1)

        def offset_for_leader_epoch(count):
            return request(23, 2, array([string("t") + array([bytes(12)] * count)]))

        bob = RawClient(node, "PLAINTEXT")
        self.flood(node, [offset_for_leader_epoch(300_000)] * 4 + [request(18, 0) * 2000] * 1000)
        self.assertLess(timeit(lambda: bob.exchange(offset_for_leader_epoch(10_000)), number=3), 15)
