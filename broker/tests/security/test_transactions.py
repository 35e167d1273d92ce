"""What the transactions of one client may do to others."""

import contextlib
import itertools
import socket
import statistics
import struct
import threading
from timeit import timeit

from bed import Case, command, eventually
from talk import Talk, request, text

SMALL = {"cores": 1, "transactions.bytes": 1 << 20, "transaction.state.log.num.partitions": 1}
NUMBERS = itertools.count()


def array(items):
    return struct.pack(">i", len(items)) + b"".join(items)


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

        def positions(topic, count, offset):
            return text(topic) + array([struct.pack(">iqh", index, offset, 0) for index in range(count)])

        def commits():
            return other.exchange(request(8, 2, text("g") + struct.pack(">ihq", -1, 0, -1) + array([positions("u", 1, 7)])))[-2:] == bytes(2)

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

    def test_many_ids_or_refused_positions_cost_few_calls_between_shards(self):
        node = self.with_topic({}, 5000)
        hops, writers = "corelane_mesh_calls_total", [Writer(node, 1, "eve") for _ in range(12)]
        writers[0].talk.exchange(request(10, 0, text("g")))
        positions = array([text("t") + array([struct.pack(">iqh", index, 1, 0) for index in range(5000)])])
        for sent in (
            request(65, 0, b"\0\x65" + b"".join(b"\3%02d" % each for each in range(100)) + b"\0"),
            request(28, 0, text("eve") + text("g" * 30_000) + writers[-1].writer + positions),
        ):
            with self.subTest(sent[5]):
                before = node.metric(hops)
                self.assertTrue(all(each.talk.exchange(sent) for each in writers))
                self.assertLessEqual(node.metric(hops) - before, 3 * len(writers))

    def test_thousands_of_requests_of_one_address_keep_no_other_from_its_coordinator(self):
        node, is_over = self.with_topic({"cores": 1, "transaction.state.log.num.partitions": 2}, 1), threading.Event()
        self.addCleanup(is_over.set)

        def flood(talk, sent):
            with contextlib.suppress(OSError):
                while not is_over.is_set():
                    talk.socket.sendall(sent * (50_000 // len(sent)))

        # None reads: the answers are short. A text that is there twice has an even hash.
        inits = [request(22, 0, text(2 * f"{number:0450}") + struct.pack(">i", 9000)) for number in range(1000)]
        talks = [(Talk(node, "PLAINTEXT", source="127.0.0.2"), sent) for sent in inits + [request(12, 0, bytes(8))] * 200]
        for each in talks:
            each[0].socket.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 16384)
            threading.Thread(target=flood, args=each, daemon=True).start()
        # Appends wait for a moment, and a line forms.
        for number in range(4):
            self.assertEqual(command("backup", "create", f"in-line-{number}", "--data", node.broker.data)[0], 0)
        beside, apart = map(statistics.median, zip(*([timeit(lambda: Writer(node, 1, name), number=1) for name in ("aa", "ab")] for _ in range(9))))
        self.assertLess(beside, 10 * apart + 0.1)
