"""Tests the console's MQTT pages in Chromium, against what the CLI and mosquitto's clients see."""

import subprocess

from playwright.sync_api import expect

from testkit.ports import free_port
from testkit.security import NODE_PORTS, SETTINGS, Node, eventually

from helpers import await_ready, cli_json
from test_console import MARKUP, ConsoleTestCase


class MqttConsole(ConsoleTestCase):
    def setUp(self):
        super().setUp()
        port = free_port(NODE_PORTS)
        listeners = f"PLAINTEXT://127.0.0.1:{port},MQTT://127.0.0.1:{port + 1}"
        self.node = Node(dict.fromkeys(SETTINGS) | {"listeners": listeners, "advertised.listeners": None}, port)
        self.addCleanup(self.node.destroy)
        self.node.broker.spawn()
        await_ready([self.node])
        self.options = ["-h", "127.0.0.1", "-p", str(port + 1), "-q", "1"]

    def add_clients_and_messages(self):
        subprocess.run(["mosquitto_sub", *self.options, "-i", MARKUP, "-c", "-t", "sensors/#", "-E"], check=True)
        for room, payload in (("kitchen", "21.5"), ("cellar", MARKUP), ("attic", "long " * 100)):
            subprocess.run(["mosquitto_pub", *self.options, "-t", f"sensors/{room}", "-r", "-m", payload], check=True)
        connected = subprocess.Popen(["mosquitto_sub", *self.options, "-i", "valve", "-t", "commands/valve"])
        self.addCleanup(connected.kill)
        eventually(lambda: cli_json(self.node, "connection list --protocol mqtt"))

    def test_every_mqtt_page_is_accessible_and_its_actions_take_effect(self):
        self.open_console(self.node)
        self.navigate("mqtt")
        self.assert_shows("No sessions.")
        self.add_clients_and_messages()

        cli_json(self.node, "topic create events")
        self.navigate("mqtt/rules")
        self.run_action("Create rule to Kafka", rule="up", filter="meters/#", topic="events", level="2")
        self.run_action("Create rule from Kafka", rule="down", topic="events", template="d/{key}", beginning=True)

        cli_json(self.node, "config set mqtt.session.queued.messages.max=3")
        pages = {"sessions": MARKUP, "sessions/%2F/valve": "commands/valve"}
        pages |= {"retained": MARKUP, "rules": "meters/#"}
        for variant, width in (("dark-phone", 340), ("light", 1280)):
            self.switch_theme()
            self.page.set_viewport_size({"width": width, "height": 860})
            for page, text in pages.items():
                self.navigate(f"mqtt/{page}")
                expect(self.page.locator("tbody")).to_contain_text(text)
                self.check_accessibility(f"{variant}-mqtt-{page}")
        self.navigate("mqtt/retained")

        self.follow("Connected clients")
        expect(self.rows("Client connections")).to_contain_text("valve")

        self.navigate("mqtt/rules")
        self.run_action("Transfer rule up")
        self.run_action("Delete rule down")
        self.assertEqual([row["key"] for row in cli_json(self.node, "mqtt rule list")], ["level 2"])

        self.navigate("mqtt/retained")
        self.run_action("Clear the retained messages of sensors/attic")
        self.page.get_by_label("Topic filter").fill("+/cellar")
        self.press("Show")
        expect(self.page.locator("tbody")).not_to_contain_text("kitchen")
        self.run_action("Clear all matches")
        self.assertEqual([row["topic"] for row in cli_json(self.node, "mqtt retained list")], ["sensors/kitchen"])

        self.navigate("mqtt/sessions")
        self.page.get_by_label("Client ID").fill("valve")
        self.page.get_by_label("User", exact=True).fill("guest")
        self.press("Show")
        self.assert_shows("commands/valve")
        self.assertTrue(self.page.url.endswith("/valve/guest"))

        self.navigate("mqtt/sessions")
        expect(self.page.locator("tbody .bad")).to_have_text("100%")
        self.page.get_by_role("link", name=MARKUP).click()
        expect(self.page.locator("dt:text-is('Message limit') + dd")).to_have_text("3")
        self.run_action("Delete session")
        self.assertEqual([row["client_id"] for row in cli_json(self.node, "mqtt session list")], ["valve"])
