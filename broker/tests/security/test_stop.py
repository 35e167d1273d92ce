"""What SIGTERM does to connections that are being set up."""

import socket
import struct
import time

from bed import SECRET, Case, Node, eventually, file, free_port
from talk import Talk, request, sized, text

IN = (0, "")


def listens(node, protocol):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", node.ports[protocol])) == 0


def begin_stop(node):
    node.broker.process.terminate()
    eventually(lambda: not listens(node, "PLAINTEXT"))


def long_produce(topics):
    """Its answer has 30 KB for each."""
    return request(0, 3, struct.pack(">hhii", -1, 1, 1000, topics) + (text("x" * 30_000) + bytes(4)) * topics)


class Stop(Case):
    def assert_reset(self, talk):
        """Below TLS, which tells neither end from the other."""
        with socket.fromfd(talk.socket.fileno(), socket.AF_INET, socket.SOCK_STREAM) as bare, self.assertRaises(ConnectionResetError):
            bare.settimeout(30)
            while bare.recv(9000):
                pass

    def assert_left(self, node):
        self.assertEqual(node.broker.process.wait(30), 0)
        node.broker.process = None

    def test_a_login_is_finished_and_nothing_behind_it_is_served(self):
        for protocol, is_renewal in (("SASL_SSL", False), ("SASL_PLAINTEXT", False), ("SASL_SSL", True)):
            with self.subTest(protocol=protocol, is_renewal=is_renewal):
                node = self.started({"connections.max.reauth.ms": 60_000})
                talk = Talk(node, protocol)
                if is_renewal:
                    self.assertEqual(talk.scram(), IN)
                self.assertEqual((talk.scram(meanwhile=lambda: begin_stop(node)), talk.is_served()), (IN, False))
                self.assert_left(node)

    def test_strangers_do_not_hold_it_up(self):
        node = self.started({})
        silent, slow = [Talk(node) for _ in range(10)], Talk(node, "SASL_PLAINTEXT")
        self.assertEqual(slow.choose("PLAIN"), 0)
        begin_stop(node)
        begun = time.monotonic()
        with self.assertRaises(ConnectionError):
            for byte in sized(bytes(300)):
                slow.socket.send(bytes([byte]))
                time.sleep(0.05)
        self.assertEqual({talk.exchange() for talk in silent}, {None})
        self.assertLess(time.monotonic() - begun, 4)
        self.assert_left(node)

    def test_who_has_only_asked_for_versions_is_reset_and_others_are_not(self):
        node = self.started({})
        new, served = [Talk(node, "PLAINTEXT"), Talk(node, "SSL")], Talk(node, "PLAINTEXT")
        self.assertTrue(served.is_served() and all(talk.exchange(request(18, 0)) for talk in (*new, served)))
        begin_stop(node)
        for talk in new:
            self.assert_reset(talk)
        self.assertEqual(served.socket.recv(1), b"")
        self.assert_left(node)

    def test_who_comes_before_a_node_serves_is_reset(self):
        ports = [free_port() for _ in range(3)]
        cluster = {"cluster": ",".join(f"127.0.0.1:{port + 2}" for port in ports), "cluster.secret.file": file("secret", SECRET * 2)}
        node = Node(cluster | {"inter.broker.listener.name": "SSL"}, ports[0])
        self.addCleanup(node.end)
        node.broker.spawn()
        eventually(lambda: listens(node, "SSL"))
        talk = Talk(node, "SSL")
        talk.socket.sendall(request(18, 0))
        self.assert_reset(talk)

    def test_a_late_renewal_cuts_no_answer_before_it(self):
        node = self.started({"connections.max.reauth.ms": 60_000})
        talk = Talk(node)
        talk.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        self.assertEqual(talk.plain(), IN)
        talk.socket.sendall(long_produce(300) + request(17, 1, text("PLAIN")))
        left = int.from_bytes(talk.reader.read(4), "big") - len(talk.reader.read(500_000))
        begin_stop(node)
        while left and (piece := talk.reader.read(min(left, 150_000))):
            left -= len(piece)
            time.sleep(0.05)
        self.assertEqual(left, 0)
        self.assert_left(node)

    def test_those_who_take_no_answer_are_waited_for_together(self):
        node = self.started({"cores": 1})
        deaf = [Talk(node, "PLAINTEXT") for _ in range(8)]
        for talk in deaf:
            talk.socket.sendall(long_produce(30))
            talk.socket.recv(1)
        begun = time.monotonic()
        begin_stop(node)
        self.assert_left(node)
        self.assertLess(time.monotonic() - begun, 4)
