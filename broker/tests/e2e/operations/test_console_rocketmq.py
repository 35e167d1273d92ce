"""Tests that the console's common pages show RocketMQ clients, in Chromium."""

from playwright.sync_api import expect

from testkit.cluster import Cluster
from testkit.remoting import Client

from test_console import ConsoleTestCase


class RocketMqConsole(ConsoleTestCase):
    def test_client_appears_with_its_protocol(self):
        cluster = Cluster(1, secure=False, protocols=("ROCKETMQ",))
        self.addCleanup(cluster.destroy)
        (node,) = cluster.start().nodes
        self.addCleanup((client := Client(node.rocketmq_port)).close)
        client.send("orders").ok()
        client.heartbeat("billing", {"orders": "*"}).ok()
        self.open_console(node, node.settings["admin.listener"])
        expect(self.rows("Traffic by protocol").locator(".badge")).to_have_text(["Kafka", "RocketMQ"])
        self.navigate("connections/rocketmq")
        expect(self.rows("Client connections")).to_contain_text([client.id])
        self.check_accessibility("rocketmq-connections")
        self.navigate("groups")
        expect(self.rows("Consumer groups")).to_contain_text(["rocketmq"])
        self.follow("billing")
        expect(self.rows("Members")).to_contain_text([client.id])
