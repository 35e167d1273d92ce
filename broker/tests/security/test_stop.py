"""What SIGTERM does to logins that are under way."""

import socket
import time

from bed import Case, eventually
from talk import Talk, sized

IN = (0, "")


def begin_stop(node):
    def is_closed():
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", node.ports["PLAINTEXT"])) != 0

    node.broker.process.terminate()
    eventually(is_closed)


class Stop(Case):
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
