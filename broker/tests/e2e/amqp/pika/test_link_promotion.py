"""Promotions that coincide with the source's own writes: a parking, and the delivery of a delayed record."""

import threading
import time
import unittest
from concurrent.futures import ThreadPoolExecutor

from testkit import relay
from testkit.cases import Broker, corelane_only, slow
from testkit.polling import eventually

FETCH, QUERY_RECORDS = 1, 10000
# How long the source must be idle before a promotion.
QUIET_SECONDS = 5
AUTHORIZER = {
    "authorizer.class.name": "StandardAuthorizer",
    "allow.everyone.if.no.acl.found": "true",
    "unrestricted.access": "loopback",
}


@slow
@corelane_only
class Promotion(unittest.TestCase):
    def link(self, *options, may_describe=True):
        """Mirrors a record that is produced with `options`, through a relay that delays the requests of `held_api`."""
        self.held_api, self.is_holding, self.released = None, threading.Event(), threading.Event()
        self.source, self.target = Broker(nodes=1, secure=False), Broker()
        node = self.source.nodes[0]
        port = relay.start([(node.host, node.port)], inspect=self.hold)
        node.settings |= {"cores": 1, "advertised.listeners": f"PLAINTEXT://127.0.0.1:{port}"} | AUTHORIZER
        for broker in (self.source, self.target):
            self.addCleanup(broker.destroy)
            broker.start()
        self.addCleanup(self.released.set)
        self.source.cli("topic", "create", "t", "-p", "1", "-c", "delay.enable=true", "-c", "half.check.after.ms=1")
        self.source.cli("produce", "t", *options, stdin="order")
        if not may_describe:
            self.source.cli("acl", "allow", "ANONYMOUS", "all", "--cluster")
            self.source.cli("acl", "deny", "ANONYMOUS", "describe", "--cluster")
        self.target.cli("link", "create", "old", "--from", f"127.0.0.1:{port}")
        eventually(lambda: self.target.json("link", "status", "old")["lag"] == 0)

    def hold(self, request):
        if int.from_bytes(request[4:6], "big") == self.held_api:
            self.is_holding.set()
            self.released.wait()

    def test_half_message_that_is_parked_during_the_promotion_arrives_once(self):
        self.link("--half", "shop")
        # An attempt reads the source's timers after its topics.
        self.held_api = QUERY_RECORDS
        with ThreadPoolExecutor() as pool:
            promotion = pool.submit(self.target.cli, "link", "promote", "old")
            eventually(self.is_holding.is_set)
            self.source.cli("topic", "alter", "t", "-c", "half.check.interval.ms=1")
            eventually(lambda: "parked half messages" in self.source.nodes[0].log_text())
            time.sleep(QUIET_SECONDS)
            self.released.set()
            promotion.result()
        self.assertEqual(self.target.cli("search", "t-half-parked", "-f", "%v;"), "order;")
        self.assertEqual(self.target.json("timers", "t")["undecided"], 0)

    def test_mirror_without_hidden_records_needs_the_last_delivery(self):
        self.link("--delay", "10s", may_describe=False)
        self.held_api = FETCH
        eventually(self.is_holding.is_set)
        # The promotion needs the permission, and a principal without it cannot delete its own DENY.
        node = self.source.nodes[0]
        node.stop()
        node.settings["super.users"] = "User:ANONYMOUS"
        node.start()
        eventually(lambda: self.source.json("timers", "t")["pending"] == 0)
        self.target.cli("link", "promote", "old", "--wait", "0", check=False)
        self.released.set()
        self.target.cli("link", "promote", "old")
        self.assertEqual(self.target.cli("consume", "t", "--exit"), "order\n")
