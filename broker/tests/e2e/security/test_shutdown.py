"""Graceful shutdown (SIGTERM) while connections are being established or have unread responses."""

import socket
import struct
import time

from testkit.ports import free_port
from testkit.sasl_client import RawClient, request, sized, string
from testkit.security import NODE_PORTS, SECRET, BrokerTestCase, Node, eventually, write_file

AUTH_OK = (0, "")


def is_listening(node, protocol):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", node.ports[protocol])) == 0


def begin_shutdown(node):
    node.broker.process.terminate()
    eventually(lambda: not is_listening(node, "PLAINTEXT"))


def long_produce(topics):
    """Builds a Produce request whose response has 30 KB per topic."""
    return request(0, 3, struct.pack(">hhii", -1, 1, 1000, topics) + (string("x" * 30_000) + bytes(4)) * topics)


class Shutdown(BrokerTestCase):
    def assert_reset(self, conn):
        """Asserts a TCP reset. Reads below the TLS layer, which does not distinguish a reset from a close."""
        with (
            socket.fromfd(conn.socket.fileno(), socket.AF_INET, socket.SOCK_STREAM) as tcp,
            self.assertRaises(ConnectionResetError),
        ):
            tcp.settimeout(30)
            while tcp.recv(9000):
                pass

    def assert_clean_exit(self, node):
        self.assertEqual(node.broker.process.wait(30), 0)
        node.broker.process = None

    def test_authentication_completes_but_later_requests_are_not_served(self):
        for protocol, is_reauthentication in (("SASL_SSL", False), ("SASL_PLAINTEXT", False), ("SASL_SSL", True)):
            with self.subTest(protocol=protocol, is_reauthentication=is_reauthentication):
                node = self.start_node({"connections.max.reauth.ms": 60_000})
                conn = RawClient(node, protocol)
                if is_reauthentication:
                    self.assertEqual(conn.scram(), AUTH_OK)
                self.assertEqual(
                    (conn.scram(mid_exchange=lambda: begin_shutdown(node)), conn.is_served()), (AUTH_OK, False)
                )
                self.assert_clean_exit(node)

    def test_unauthenticated_connections_do_not_delay_shutdown(self):
        node = self.start_node({})
        silent, slow = [RawClient(node) for _ in range(10)], RawClient(node, "SASL_PLAINTEXT")
        self.assertEqual(slow.sasl_handshake("PLAIN"), 0)
        begin_shutdown(node)
        started_at = time.monotonic()
        with self.assertRaises(ConnectionError):
            for byte in sized(bytes(300)):
                slow.socket.send(bytes([byte]))
                time.sleep(0.05)
        self.assertEqual({conn.exchange() for conn in silent}, {None})
        self.assertLess(time.monotonic() - started_at, 4)
        self.assert_clean_exit(node)

    def test_connections_that_sent_only_api_versions_are_reset_and_others_closed(self):
        node = self.start_node({})
        new, served = [RawClient(node, "PLAINTEXT"), RawClient(node, "SSL")], RawClient(node, "PLAINTEXT")
        self.assertTrue(served.is_served() and all(conn.exchange(request(18, 0)) for conn in (*new, served)))
        begin_shutdown(node)
        for conn in new:
            self.assert_reset(conn)
        self.assertEqual(served.socket.recv(1), b"")
        self.assert_clean_exit(node)

    def test_connections_are_reset_until_the_node_is_ready(self):
        ports = [free_port(NODE_PORTS) for _ in range(3)]
        cluster = {
            "cluster": ",".join(f"127.0.0.1:{port + 2}" for port in ports),
            "cluster.secret.file": write_file("secret", SECRET * 2),
        }
        node = Node(cluster | {"inter.broker.listener.name": "SSL"}, ports[0])
        self.addCleanup(node.destroy)
        node.broker.spawn()
        eventually(lambda: is_listening(node, "SSL"))
        conn = RawClient(node, "SSL")
        conn.socket.sendall(request(18, 0))
        self.assert_reset(conn)

    def test_late_reauthentication_does_not_truncate_an_earlier_response(self):
        node = self.start_node({"connections.max.reauth.ms": 60_000})
        conn = RawClient(node)
        conn.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        self.assertEqual(conn.plain(), AUTH_OK)
        conn.socket.sendall(long_produce(300) + request(17, 1, string("PLAIN")))
        remaining = int.from_bytes(conn.reader.read(4), "big") - len(conn.reader.read(500_000))
        begin_shutdown(node)
        while remaining and (chunk := conn.reader.read(min(remaining, 150_000))):
            remaining -= len(chunk)
            time.sleep(0.05)
        self.assertEqual(remaining, 0)
        self.assert_clean_exit(node)

    def test_clients_that_do_not_read_share_one_shutdown_timeout(self):
        node = self.start_node({"cores": 1})
        stalled = [RawClient(node, "PLAINTEXT") for _ in range(8)]
        for conn in stalled:
            conn.socket.sendall(long_produce(30))
            conn.socket.recv(1)
        started_at = time.monotonic()
        begin_shutdown(node)
        self.assert_clean_exit(node)
        self.assertLess(time.monotonic() - started_at, 4)
