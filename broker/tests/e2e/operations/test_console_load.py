"""Tests `corelane connection top` and the console's page for it with every protocol, on three secured nodes."""

import base64
import socket
import ssl
import urllib.request
from collections.abc import Callable

import pika
from confluent_kafka import Producer
from playwright.sync_api import expect

from testkit import raw_mqtt, raw_stomp, remoting
from testkit.certificates import authority
from testkit.cluster import Cluster
from testkit.security import eventually

from helpers import BackgroundLoop
from test_console import MARKUP, ConsoleTestCase

PROTOCOLS = ("AMQP", "MQTT", "STOMP", "ROCKETMQ")
BODY = b"x" * 20_000
QUOTA = 50_000


class Load(ConsoleTestCase):
    def setUp(self) -> None:
        self.cluster = Cluster(3, secure=True, protocols=(*PROTOCOLS, "MANAGEMENT"))
        self.addCleanup(self.cluster.destroy)
        self.users = dict(zip(("kafka", *map(str.lower, PROTOCOLS)), self.cluster.spare_access_keys, strict=False))
        for node in self.cluster.nodes:
            node.settings["super.users"] = ";".join(f"User:{user}" for user in ("admin", *self.users.values()))
        self.cluster.start()
        self.tls = ssl.create_default_context(cafile=authority())

    def kafka(self, user: str) -> Callable[[int], object]:
        self.cluster.cli("topic", "create", "orders", "-p", 1)
        producer = Producer(self.cluster.kafka_config() | {"sasl.username": user, "client.id": MARKUP, "log_level": 0})
        return lambda _: (producer.produce("orders", BODY), producer.flush(60))

    def amqp(self, user: str) -> Callable[[int], object]:
        parameters = pika.ConnectionParameters(
            "127.0.0.1",
            self.cluster.nodes[0].amqp_port,
            credentials=pika.PlainCredentials(user, self.cluster.password),
            ssl_options=pika.SSLOptions(self.tls, "127.0.0.1"),
            client_properties={"connection_name": "checkout"},
        )
        channel = pika.BlockingConnection(parameters).channel()
        channel.queue_declare("invoices", durable=True)
        channel.confirm_delivery()
        return lambda _: channel.basic_publish("", "invoices", BODY)

    def mqtt(self, user: str) -> Callable[[int], object]:
        """Returns a step that receives the message that it publishes."""
        stream = socket.create_connection(("127.0.0.1", self.cluster.nodes[1].mqtt_port), 60)
        client = raw_mqtt.RawClient(self.tls.wrap_socket(stream, server_hostname="127.0.0.1"), 4)
        self.addCleanup(client.close)
        self.assertEqual(client.connect("boiler", (user, self.cluster.password)), 0)
        client.subscribe("heat", 0)
        return lambda _: (client.publish("heat", BODY), client.receive())

    def stomp(self, user: str) -> Callable[[int], object]:
        client = raw_stomp.Client(self.cluster.nodes[1].stomp_port, True)
        self.addCleanup(client.close)
        client.write("CONNECT", login=user, passcode=self.cluster.password, host="/", **{"accept-version": "1.2"})
        client.expect("CONNECTED")
        return lambda _: client.send("/queue/mail", BODY)

    def rocketmq(self, user: str) -> Callable[[int], object]:
        client = remoting.Client(self.cluster.nodes[0].rocketmq_port, True, user, self.cluster.password)
        self.addCleanup(client.close)
        return lambda _: client.send("orders", BODY).ok()

    def test_each_protocol_shows_its_rate_and_throttling(self) -> None:
        cluster, users, loops = self.cluster, self.users, []
        for protocol, user in users.items():
            cluster.cli("user", "create", user, "--password-file", cluster.password_file)
            cluster.cli("quota", "set", "--user", user, "--consume" if protocol == "mqtt" else "--produce", QUOTA)
            loops.append(BackgroundLoop(self, getattr(self, protocol)(user), 0.02))

        def is_at_its_quota(row: dict[str, int]) -> bool:
            return QUOTA / 2 < row["in_byte_rate"] < QUOTA * 2 and row["throttled_percent"] > 0

        def limited() -> dict[str, str]:
            return {row["protocol"]: row["user"] for row in cluster.json("connection", "top") if is_at_its_quota(row)}

        eventually(lambda: limited() == users)
        login = base64.b64encode(f"{cluster.user}:{cluster.password}".encode()).decode()
        whoami = urllib.request.Request(
            f"{cluster.nodes[0].management_url}/api/whoami", headers={"Authorization": f"Basic {login}"}
        )
        urllib.request.urlopen(whoami, context=self.tls).close()
        eventually(lambda: cluster.json("connection", "top", cluster.user, "--protocol", "management"))
        (boiler,) = cluster.json("connection", "top", "boiler")
        self.assertGreater(boiler["out_byte_rate"], QUOTA / 2)
        with urllib.request.urlopen(f"http://127.0.0.1:{cluster.nodes[1].admin_port}/metrics") as response:
            self.assertNotIn("boiler", response.read().decode())

        self.open_console(cluster.nodes[0], cluster.nodes[0].settings["admin.listener"])
        self.page.get_by_label("User", exact=True).fill(cluster.user)
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(cluster.password + "\n")
        self.assert_shows("Brokers")
        self.navigate("connections")
        own = self.rows("Client connections").filter(has_text="corelane-console")
        expect(self.rows("Client connections").filter(has_text="checkout")).to_contain_text("KiB/s")
        expect(own).to_have_count(0)
        self.check_accessibility("connections-with-rates")
        self.page.get_by_label("Show the console's own").check()
        expect(own.first).to_be_visible()

        self.navigate("top")
        expect(self.rows("Load by client").filter(has_text=MARKUP).locator(".warning")).to_contain_text("%")
        expect(self.rows("Load by user").filter(has_text=users["stomp"])).to_contain_text("KiB/s")
        for width in (340, 1280):
            self.page.set_viewport_size({"width": width, "height": 860})
            self.check_accessibility(f"top-clients-{width}")
        self.follow("checkout")
        expect(self.rows("Client connections that match checkout")).to_have_count(1)

        self.navigate("quotas")
        self.run_action("Set", "'checkout' is connected with AMQP", client="checkout", produce="1KB/s")

        for loop in loops:
            loop.stop()
        cluster.nodes[2].kill()
        self.navigate("top")
        self.assert_shows("node 3 did not respond, so the rates are incomplete")
