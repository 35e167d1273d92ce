"""What the transactions and the wide requests of one client may do to others."""

import contextlib
import itertools
import selectors
import socket
import statistics
import struct
import threading
import time
from timeit import timeit

from bed import Case, command, eventually
from confluent_kafka.admin import AdminClient, NewTopic
from talk import Talk, request, sized, text

SMALL = {"cores": 1, "transactions.bytes": 1 << 20, "transaction.state.log.num.partitions": 1}
NUMBERS = itertools.count()


def array(items):
    return struct.pack(">i", len(items)) + b"".join(items)


def positions(topic, count, offset):
    return text(topic) + array([struct.pack(">iqh", index, offset, 0) for index in range(count)])


def commit(group, some):
    return request(8, 2, text(group) + struct.pack(">ihq", -1, 0, -1) + array([some]))


def varint(number):
    """Of three bytes."""
    return bytes([number << 1 & 127 | 128, number >> 6 & 127 | 128, number >> 13])


def batch(record=b"\x0c\0\0\0\1\1\0", producer=(-1, -1, -1), count=1):
    checked, crc = struct.pack(">hiqqqhii", 0, count - 1, 1, 1, *producer, count) + record, 0xFFFFFFFF
    for byte in checked:
        crc ^= byte
        for _ in range(8):
            crc = crc >> 1 ^ 0x82F63B78 * (crc & 1)
    return sized(bytes(8) + sized(struct.pack(">ibI", 0, 2, crc ^ 0xFFFFFFFF) + checked))


def batch_of(value_bytes):
    return batch(varint(value_bytes + 8) + b"\0\0\0\1" + varint(value_bytes) + bytes(value_bytes + 1))


def produce(batches):
    """For two partitions in turn."""
    return request(0, 3, struct.pack(">hhi", -1, -1, 9000) + array([text("t") + array([struct.pack(">i", at % 2) + each for at, each in enumerate(batches)])]))


class Writer:
    """A transactional id, with a connection and a client id of its own."""

    def __init__(self, node, address, name):
        self.talk, self.name, self.client = Talk(node, "PLAINTEXT", source=f"127.0.0.{address}"), name, str(next(NUMBERS))
        self.ask(10, 1, b"\1")
        told = self.ask(22, 0, struct.pack(">i", 600_000))
        self.has_begun, self.writer = told[8:10] == bytes(2), told[10:20]

    def ask(self, key, version, body):
        return self.talk.exchange(request(key, version, text(self.name) + body, self.client))

    def adds(self, partitions):
        return self.ask(24, 0, self.writer + array([text("t") + array([struct.pack(">i", each) for each in partitions])]))[-2:] == bytes(2)


class Transactions(Case):
    def with_topic(self, settings, partitions):
        node = self.started(settings)
        node.do("topic", "create", "t", "-p", partitions)
        eventually(lambda: Writer(node, 1, "bob").has_begun)
        return node

    def flood(self, node, requests):
        """Each again and again on a connection of its own, from one address, until the broker ends."""
        ready = selectors.DefaultSelector()
        for sent in requests:
            talk = Talk(node, "PLAINTEXT", source="127.0.0.2").socket
            talk.setblocking(False)
            talk.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, max(16384, len(sent)))
            ready.register(talk, selectors.EVENT_READ | selectors.EVENT_WRITE, [b"", memoryview(sent * (1 + 20_000 // len(sent)))])

        def go_on():
            with contextlib.suppress(ConnectionError):
                while True:
                    for (talk, _, _, left), events in ready.select():
                        if events & selectors.EVENT_READ:
                            talk.recv(1 << 20)
                        if events & selectors.EVENT_WRITE:
                            unsent = left[0] or left[1]
                            left[0] = unsent[talk.send(unsent) :]
                    time.sleep(0.05)
            for each in ready.get_map().values():
                each.fileobj.close()

        threading.Thread(target=go_on, daemon=True).start()
        time.sleep(1.5)

    def test_wide_ones_of_some_addresses_leave_room_for_a_narrow_one(self):
        node = self.with_topic(SMALL, 2048)
        for eve in [Writer(node, 2 + number // 40, f"eve-{number}") for number in range(200)]:
            has = 0
            for more in (1024, 256, 32, 1):
                while has + more <= 2048 and eve.adds(range(has, has + more)):
                    has += more
        self.assertGreater(node.metric("corelane_transactions_bytes"), 800_000)
        self.assertTrue(Writer(node, 1, "bob").adds(range(50)))

    def test_ids_that_were_loaded_are_not_taken_over_beyond_a_share(self):
        node, names = self.with_topic(SMALL, 50), []
        for _ in range(9):
            while Writer(node, 2, name := f"{len(names):04000}").has_begun:
                names.append(name)
            self.assertTrue(all(Writer(node, 2, name).has_begun for name in names))
            self.assertTrue(Writer(node, 1, f"bob-{next(NUMBERS)}").adds(range(50)))
            node.broker.stop()
            node.broker.start()

    def test_a_position_in_a_deleted_topic_wipes_none_in_its_successor(self):
        node = self.with_topic({}, 10_000)
        late, other = Writer(node, 1, "late"), Talk(node, "PLAINTEXT")

        def commits():
            return other.exchange(commit("g", positions("u", 1, 7)))[-2:] == bytes(2)

        def told(topic):
            """The offset and the code of its first partition, unless a transaction has that."""
            answer = other.exchange(request(9, 7, b"\0\2g\2\2%b\2\0\0\0\0\0\1\0" % topic))
            return struct.unpack_from(">q5xh", answer, 17)

        create = request(19, 2, array([text("u") + struct.pack(">ihii", 1, 1, 0, 0)]) + struct.pack(">i?", 9000, False))
        other.exchange(create)
        other.exchange(request(10, 0, text("g")))
        eventually(commits)
        late.ask(25, 0, late.writer + text("g"))
        late.talk.socket.sendall(request(28, 0, text("late") + text("g") + late.writer + array([positions("t", 10_000, 1), positions("u", 1, 9)])))
        self.assertTrue(any(told(b"t") != (-1, 0) for _ in range(100_000)))
        other.exchange(request(20, 1, array([text("u")]) + struct.pack(">i", 9000)))
        other.exchange(create)
        self.assertTrue(commits())
        late.talk.exchange()
        late.ask(26, 0, late.writer + b"\1")
        eventually(lambda: told(b"t") == (1, 0) and told(b"u")[1] == 0)
        self.assertEqual(told(b"u"), (7, 0))

    def test_positions_that_are_sent_again_and_again_take_their_memory_once(self):
        node = self.with_topic({"groups.bytes": 1 << 20}, 100)
        ann = Writer(node, 1, "ann")
        ann.talk.exchange(request(10, 0, text("g")))

        def holds(offset):
            return ann.ask(28, 0, text("g") + ann.writer + array([positions("t", 100, offset)]))[-2:] == bytes(2)

        eventually(lambda: ann.ask(25, 0, ann.writer + text("g")) and holds(0))
        self.assertTrue(all(map(holds, range(1000))))
        self.assertIn("transactions list", command("group", "delete", "g", "-s", node.at("PLAINTEXT"))[1])
        node.broker.stop()
        node.broker.start()
        ann.talk = Talk(node, "PLAINTEXT")
        eventually(lambda: ann.ask(26, 0, ann.writer + b"\1")[-2:] == bytes(2))
        asked = request(9, 1, text("g") + array([text("t") + array([struct.pack(">i", each) for each in range(100)])]))
        eventually(lambda: ann.talk.exchange(asked).count(struct.pack(">q", 999)) == 100)

    def test_one_with_a_time_out_that_is_allowed_no_more_can_be_aborted(self):
        node = self.with_topic({}, 1)
        self.assertTrue(Writer(node, 1, "ann").adds([0]))
        node.broker.stop()
        node.options += ["--set", "transaction.max.timeout.ms=60000"]
        # A process that was killed may keep its admin port for a moment.
        threading.Timer(0.3, socket.create_server(("127.0.0.1", node.broker.port + 5)).close).start()
        node.broker.start()
        node.do("transactions", "abort", "ann")

    def test_many_ids_or_refused_positions_cost_few_calls_between_shards(self):
        node = self.with_topic({}, 5000)
        hops, writers = "corelane_mesh_calls_total", [Writer(node, 1, "eve") for _ in range(12)]
        writers[0].talk.exchange(request(10, 0, text("g")))
        for sent in (
            request(65, 0, b"\0\x65" + b"".join(b"\3%02d" % each for each in range(100)) + b"\0"),
            request(28, 0, text("eve") + text("g" * 30_000) + writers[-1].writer + array([positions("t", 5000, 1)])),
        ):
            with self.subTest(sent[5]):
                before = node.metric(hops)
                self.assertTrue(all(each.talk.exchange(sent) for each in writers))
                self.assertLessEqual(node.metric(hops) - before, 3 * len(writers))

    def test_thousands_of_requests_of_one_address_keep_no_other_from_its_coordinator(self):
        node = self.with_topic({"cores": 1, "transaction.state.log.num.partitions": 2}, 1)
        # A text that is there twice has an even hash.
        inits = [request(22, 0, text(2 * f"{number:0450}") + struct.pack(">i", 9000)) for number in range(1000)]
        self.flood(node, inits + [request(12, 0, bytes(8))] * 200)
        # Appends wait for a moment, and a line forms.
        for number in range(4):
            self.assertEqual(command("backup", "create", f"in-line-{number}", "--data", node.broker.data)[0], 0)
        beside, apart = map(statistics.median, zip(*([timeit(lambda: Writer(node, 1, name), number=1) for name in ("aa", "ab")] for _ in range(9))))
        self.assertLess(beside, 10 * apart + 0.1)

    def test_wide_commits_behind_their_own_clients_line_keep_no_other_waiting(self):
        node = self.with_topic({"cores": 1}, 10_000)
        bob = Talk(node, "PLAINTEXT")
        bob.exchange(request(10, 0, text("g")))
        self.flood(node, [commit("e" * 1024, positions("t", 200, 1))] * 1000 + [commit("e" * 1024, positions("t", 10_000, 1))] * 12)
        self.assertLess(timeit(lambda: bob.exchange(commit("g", positions("t", 3000, 1))), number=3), 15)

    def test_batches_that_are_refused_cost_few_calls_between_shards(self):
        node, hops = self.with_topic({}, 2), "corelane_mesh_calls_total"
        talk, numbered = Talk(node, "PLAINTEXT"), [batch(producer=(7, 0, each // 2)) for each in range(1000)]
        talk.exchange(produce(numbered[:2]))
        # For their records; and for their checksums, each behind a refused one of a known producer.
        for refused in ([batch(b"\x7f" + bytes(8))] * 1000, [each[:-1] + b"x" for each in numbered[2:]]):
            before = node.metric(hops)
            self.assertTrue(talk.exchange(produce(refused)))
            self.assertLessEqual(node.metric(hops) - before, 16)

    def test_wide_produces_of_a_client_that_outruns_the_disk_keep_no_other_waiting(self):
        node = self.with_topic({"cores": 1}, 2)
        bob, large = Talk(node, "PLAINTEXT"), batch_of(1 << 17)
        self.flood(node, [produce([large] * 2)] * 100 + [produce([batch()] * 3000)] * 5)
        self.assertLess(timeit(lambda: bob.exchange(produce([batch()] * 400)), number=3), 15)

    def test_a_produce_of_tiny_batches_behind_its_own_clients_wide_bulk_keeps_no_other_waiting(self):
        node = self.with_topic({"cores": 1}, 2)
        bob = Talk(node, "PLAINTEXT")
        self.flood(node, [produce([batch()] * 100_000)] + [produce([batch_of(40_000)] * 210)] * 6)
        self.assertLess(timeit(lambda: bob.exchange(produce([batch()] * 5000)), number=2), 15)

    def test_large_produces_beside_their_own_clients_crowd_keep_no_other_waiting(self):
        node = self.with_topic({"cores": 1}, 2)
        # Each takes long to check, and is refused for its last record.
        many = batch(b"".join(b"\x10\0\0%b\1\1\0" % varint(at % 99_999) for at in range(100_000)), count=100_000)
        bob, large = Talk(node, "PLAINTEXT"), produce([batch_of(1 << 17)] * 16)
        self.flood(node, [produce([many] * 20)] * 12 + [request(18, 0) * 2000] * 1000)
        self.assertLess(timeit(lambda: bob.exchange(large), number=3), 15)

    def test_thousands_who_wait_for_a_transaction_that_cannot_end_keep_no_other_from_beginning(self):
        first, second, third = nodes = self.three({"cores": 1, "min.insync.replicas": 1}, {})
        eventually(lambda: all(command("cluster", "status", "-s", node.at("PLAINTEXT"))[0] == 0 for node in nodes))
        admin, places = AdminClient({"bootstrap.servers": first.at("PLAINTEXT"), "log_level": 0}), {"__transaction_state": 1, "__consumer_offsets": 2, "t": 3}
        for made in admin.create_topics([NewTopic(name, 1, replica_assignment=[[node]]) for name, node in places.items()] + [NewTopic("u", 1)]).values():
            made.result()
        eventually(lambda: Writer(first, 2, "eve").has_begun)
        eve = Writer(first, 2, "eve")
        eventually(lambda: eve.adds([0]))
        third.broker.stop()
        eve.ask(26, 0, eve.writer + b"\0")

        def within(who):
            return request(28, 0, text(who.name) + text("g") + who.writer + array([positions("u", 1, 1)]))

        self.flood(second, [within(eve)] * 5000 + [request(18, 0)] * 500)
        taken = 0
        for number in range(8):
            time.sleep(0.5)
            bob = Writer(first, 1, f"bob-{number}")
            bob.ask(25, 0, bob.writer + text("g"))
            taken += Talk(second, "PLAINTEXT").exchange(within(bob))[-2:] == bytes(2)
        self.assertGreater(taken, 4)

    def test_wide_requests_beside_their_own_clients_crowd_keep_no_other_waiting(self):
        node = self.with_topic({"cores": 1}, 1)

        def epochs(count):
            return request(23, 2, array([text("t") + array([bytes(12)] * count)]))

        bob = Talk(node, "PLAINTEXT")
        self.flood(node, [epochs(300_000)] * 4 + [request(18, 0) * 2000] * 1000)
        self.assertLess(timeit(lambda: bob.exchange(epochs(10_000)), number=3), 15)
