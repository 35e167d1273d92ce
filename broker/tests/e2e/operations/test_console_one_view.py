"""Tests the console's pages that cover all protocols, its menu and its search box, in Chromium."""

import random
import subprocess

import pika
from confluent_kafka import Producer
from playwright.sync_api import expect

from testkit.security import eventually

from helpers import BackgroundLoop, await_ready, cli_json, cli_json_lines
from test_console import MARKUP, WITH_ACLS, ConsoleTestCase
from test_console_amqp import MessagingConsoleTestCase, amqp_route

LAY_OUT_JS = """async ([ids, edges]) => {
    const { layOut, NODE_WIDTH, NODE_HEIGHT } = await import("/console/flow-layout.js");
    const { width, height, boxes, paths } = layOut(ids, edges);
    const sides = ({ x, y }) => [x, x + NODE_WIDTH, y - NODE_HEIGHT / 2, y + NODE_HEIGHT / 2];
    return [width, height, [...boxes.values()].map(sides), paths];
}"""


class UnusedBroker(ConsoleTestCase):
    def setUp(self):
        self.node = self.start_node({"console.listener.name": "PLAINTEXT"})
        self.node.cli("topic", "delete", "--yes", *(row["topic"] for row in cli_json(self.node, "topic list")))
        self.open_console(self.node)
        self.assert_shows("Brokers running")

    def test_menu_lists_a_feature_once_it_is_in_use(self):
        menu = self.page.get_by_role("navigation", name="Pages")
        basics = "Overview,Topics,Queues,Flow,Find a message,Discards,Connections,Top clients,Groups,Users,Nodes,Settings"
        expect(menu.get_by_role("link")).to_have_text(basics.split(","))
        expect(self.rows("Traffic by protocol").locator(".badge")).to_have_text(["Kafka"])
        self.check_accessibility("empty-overview")
        self.navigate("flow")
        expect(self.page.get_by_text("Nothing to draw yet")).to_be_visible()
        menu.get_by_text("More").click()
        self.check_accessibility("empty-flow")
        menu.get_by_role("link", name="Quotas").click()
        self.run_action("Set", client="*", produce="10MB/s")
        self.navigate("topics")
        expect(menu.get_by_label("Access pages").get_by_role("link")).to_have_text(["Users", "Quotas"])

        self.page.set_viewport_size({"width": 340, "height": 860})
        expect(menu).to_be_hidden()
        self.press("Menu")
        self.check_accessibility("phone-menu")
        menu.get_by_role("link", name="Groups").click()
        expect(self.page.locator("h1")).to_have_text("Groups")
        expect(menu).to_be_hidden()

    def test_layout_separates_the_nodes_and_joins_their_edges_in_any_graph(self):
        for seed, total in enumerate([1, 2, 3, 5, 8, 13, 30] * 4 + [200]):
            pick = random.Random(seed).randrange
            edges = [{"from": pick(total), "to": pick(total)} for _ in range(pick(total, 2 * total))]
            width, height, boxes, paths = self.page.evaluate(LAY_OUT_JS, [list(range(total)), edges])

            def nodes_at(x, y):
                return [n for n, box in enumerate(boxes) if box[0] <= x <= box[1] and box[2] <= y <= box[3]]

            with self.subTest(seed=seed):
                for number, (left, right, top, bottom) in enumerate(boxes):
                    self.assertEqual(nodes_at(left, top), [number])
                    self.assertTrue(min(left, top) >= 0 and right <= width and bottom <= height)
                for edge, path in zip(edges, paths):
                    self.assertEqual([n for point in path for n in nodes_at(*point)], [edge["from"], edge["to"]])


class Shop(MessagingConsoleTestCase):
    """A broker on which Kafka, AMQP and MQTT clients share resources."""

    def setUp(self):
        self.node = self.start_amqp_node()
        for line in (
            "topic create orders -p 1",
            "topic create readings -p 1",
            "topic create archive -p 1",
            "topic create paid-orders --view-of orders --filter paid",
            "group reset analytics --force -t readings --to 0 -y",
            "queue create shipping -t orders --dead-letter-topic dlq.orders",
            "queue create alerts --arg x-source=readings",
            "amqp bind amq.topic alerts --key sensors.#",
            "amqp exchange declare events --type topic",
            "amqp exchange declare failed --type fanout",
            "queue create invoices.dead",
            "amqp bind failed invoices.dead",
            "queue create invoices --dead-letter-exchange failed",
            "amqp bind events invoices --key order.paid",
            "queue create emails",
            "amqp bind events emails --key order.*",
            "mqtt rule from-kafka displays orders shops/{key}",
        ):
            cli_json_lines(self.node, line)
        self.mqtt("mosquitto_sub", "-i", "wall-panel", "-t", "sensors/+/heat")
        eventually(lambda: [row["subscriptions"] for row in cli_json(self.node, "mqtt session list")] == [1])
        self.open_console(self.node)
        self.assert_shows("Brokers running")

    def mqtt(self, *command):
        client = subprocess.Popen([*command, "-h", "127.0.0.1", "-p", str(self.mqtt_port)], stdout=subprocess.DEVNULL)
        self.addCleanup(client.wait)
        self.addCleanup(client.kill)

    def start_traffic(self):
        self.mqtt(*"mosquitto_pub -i boiler -t sensors/7/heat -m 61 --repeat 9999 --repeat-delay 0.2".split())
        producer = Producer({"bootstrap.servers": self.node.address("PLAINTEXT"), "client.id": "till", "log_level": 0})
        channel = self.channel()
        channel.basic_publish("events", "misspelled", "lost")
        channel.basic_consume("emails", lambda *_: None, auto_ack=True)

        def step(number):
            for key in ("order.new", "order.new", "order.paid"):
                producer.produce("orders", key, str(number))
                channel.basic_publish("events", key, "{}")
            channel.connection.process_data_events()

        BackgroundLoop(self, step, 0.3)

    def test_rate_charts_of_amqp_and_mqtt_start_with_the_earlier_traffic(self):
        self.start_traffic()
        history = "async () => (await (await fetch('/console/history')).json()).samples"
        eventually(lambda: sum(min(sample[6][1] + sample[6][2]) > 0 for sample in self.page.evaluate(history)) >= 2)
        for page in ("amqp", "mqtt"):
            self.navigate(page)
            expect(self.page.locator("h1")).to_have_text(page.upper())
            chart = self.page.locator("section", has_text="Message rates")
            expect(chart.locator("polyline")).to_have_count(2)
            self.assertNotRegex(chart.inner_text(), r"(Publish|Deliver) 0/s|\n2 s ago")

    def test_lists_and_flow_show_the_resources_and_traffic_of_every_protocol(self):
        self.start_traffic()
        traffic = self.rows("Traffic by protocol")
        expect(traffic.locator(".badge")).to_have_text(["Kafka", "AMQP", "MQTT"])
        for row in traffic.all():
            expect(row.get_by_role("cell").nth(1).locator("small")).not_to_have_text("0 messages/s")
        expect(traffic.first).not_to_contain_text("–")
        expect(traffic.filter(has_text="AMQP").get_by_role("link")).to_have_text("1")
        self.navigate(amqp_route("exchanges", "/", "events"))
        self.assert_tile("Unroutable, dropped", "1")

        self.follow("Show flow")
        boxes = self.page.locator(".flow .node")
        expect(boxes).to_have_count(5)
        expect(self.page.locator(".node.focus")).to_contain_text("events")
        expect(boxes.filter(has_text="emails").locator(".active")).to_contain_text(["in", "out"])
        expect(self.page.locator(".edge.fallback")).to_have_count(1)
        boxes.filter(has_text="emails").hover()
        expect(self.page.locator(".node.dimmed")).to_have_count(3)
        self.follow("Show everything")
        expect(boxes.filter(has_text="analytics")).to_contain_text("in 0/s")
        expect(boxes.filter(has_text="subscribers").locator(".active")).to_be_visible()
        expect(boxes.filter(has_text="archive")).to_have_count(0)
        self.press("Show 1 idle")
        boxes.filter(has_text="archive").click()
        expect(self.page.locator("h1")).to_have_text("archive")

        self.navigate("topics/orders/readers-and-writers")
        expect(self.rows("Writers")).to_contain_text(["till"])
        expect(self.rows("Readers")).to_contain_text(["displays", "shipping", "paid-orders"])
        self.navigate("queues")
        expect(self.rows("All queues")).to_have_count(5)
        self.page.get_by_label("Protocol").select_option("kafka")
        expect(self.rows("All queues").locator("td:first-child")).to_have_text(["shipping"])
        self.navigate("connections")
        for client, protocol in (("till", "Kafka"), (MARKUP, "AMQP"), ("wall-panel", "MQTT")):
            expect(self.rows("Client connections").filter(has_text=client).first.locator(".badge")).to_have_text(protocol)
        self.page.get_by_label("Protocol").select_option("mqtt")
        expect(self.rows("Client connections")).to_have_count(2)
        self.follow("wall-panel")
        self.assert_shows("sensors/+/heat")

        pages = "flow queues connections forwards topics/readings/readers-and-writers where overview".split()
        for variant, width in (("light", 1280), ("dark-phone", 340)):
            self.page.set_viewport_size({"width": width, "height": 860})
            for page in pages:
                self.navigate(page)
                expect(self.page.locator("main > .error")).to_be_empty()
                self.check_accessibility(f"shop-{variant}-{page}")
            self.switch_theme()

    def test_search_and_route_test_lead_to_resources(self):
        self.channel().queue_declare(MARKUP)
        titles = {MARKUP: MARKUP, "EVENTS": "events", "wall-": "Session wall-panel", "analy": "analytics"}
        for text, title in (titles | {"backups": "Backups", "orders-0-0": "Find a message"}).items():
            self.page.keyboard.press("Control+k")
            self.page.keyboard.type(text + "\n")
            expect(self.page.locator("h1")).to_have_text(title)
        box = self.page.get_by_label("Search all resources")
        box.fill("absent")
        self.assert_shows("No resource has such a name.")
        box.fill("wall")
        self.page.get_by_role("option", name="Connections that match wall").click()
        expect(self.rows("Client connections that match wall")).to_contain_text("wall-panel")
        self.navigate("flow")
        box.fill("orders")
        expect(self.page.get_by_role("option")).to_contain_text(["ordersTopic", "dlq.ordersTopic", "paid-ordersView"])
        self.check_accessibility("search")
        for key in ("ArrowUp", "ArrowUp", "Enter"):
            box.press(key)
        expect(self.page.locator("h1")).to_have_text("paid-orders")
        box.fill("even")
        self.page.get_by_role("option", name="events Exchange").click()

        self.follow("Test route")
        names = self.rows("Destinations").get_by_role("link")
        for key, queues in (("order.paid", ["emails", "invoices"]), ("order.new", ["emails"])):
            self.page.get_by_label("Routing key").fill(key)
            self.press("Test")
            expect(names).to_have_count(len(queues))
            self.assertCountEqual(names.all_inner_texts(), queues)
        self.page.get_by_label("Routing key").fill("other")
        self.press("Test")
        expect(self.page.get_by_text("would reach no queue")).to_be_visible()
        self.follow("MQTT topic")
        self.page.get_by_label("MQTT topic").fill("sensors/7/heat")
        self.press("Test")
        expect(names).to_have_text(["alerts", "readings", "wall-panel"])
        self.check_accessibility("route-test")
        self.page.reload()
        expect(names).to_have_count(3)

    def test_amqp_dead_letter_is_found_traced_and_redriven(self):
        channel = self.channel()
        channel.confirm_delivery()
        for number in range(3):
            channel.basic_publish("events", "order.paid", f"bill {number}", pika.BasicProperties(message_id=f"inv-{number}"))
            channel.basic_reject(channel.basic_get("invoices")[0].delivery_tag, requeue=False)
        eventually(lambda: cli_json(self.node, "queue describe invoices.dead")["ready"] == 3)
        self.navigate("where")
        self.page.get_by_label("Look in").select_option("AMQP queue")
        self.page.get_by_label("Name", exact=True).fill("invoices.dead")
        self.page.get_by_label("Message ID").fill("inv-1")
        self.press("Find")
        expect(self.rows("Records")).to_contain_text("bill 1")
        self.press("Open")
        expect(self.page.get_by_role("dialog")).to_contain_text('message_id: "inv-1"')
        self.check_accessibility("dialog-amqp-record")
        self.page.get_by_role("link", name="Where is it?").click()
        expect(self.rows("Groups and queues")).to_contain_text("ready")
        self.rows("Groups and queues").get_by_role("link").first.click()
        self.run_action("Redrive", "Done. Redrove 1 record", message_id="inv-1")
        self.run_action("Redrive", "Done. Redrove 2 records.")
        self.assert_tile("Ready", "0")
        self.assertEqual([channel.basic_get("invoices")[2] for _ in range(4)], [b"bill 1", b"bill 0", b"bill 2", None])

    def test_filter_finds_queues_beyond_the_limit_on_rows(self):
        def lower_the_limit(route):
            response = route.fetch()
            route.fulfill(response=response, body=response.text().replace("ROWS_MAX = 10_000", "ROWS_MAX = 10"))

        channel = self.channel()
        for number in range(9):
            channel.queue_declare(f"worker-{number}", exclusive=True)
        self.page.route("**/lists.js", lower_the_limit)
        self.navigate("queues")
        self.page.reload()
        expect(self.page.get_by_text("Only 10 rows are listed")).to_be_visible()
        expect(self.rows("All queues").filter(has_text="worker-8")).to_have_count(0)
        self.page.get_by_label("Filter All queues").fill("worker-8")
        expect(self.rows("All queues")).to_contain_text("worker-8")

    def test_deleting_a_topic_names_its_dependents_and_needs_consent(self):
        self.navigate("topics/readings")
        self.press("Delete")
        dialog = self.page.get_by_role("dialog")
        expect(dialog.get_by_role("listitem")).to_contain_text(["analytics loses", "alerts is deleted"])
        expect(dialog.locator("pre")).not_to_contain_text("--force")
        self.check_accessibility("dialog-dependents")
        self.press("Cancel")
        self.run_action("Delete", force=True)
        self.assertEqual(cli_json(self.node, "topic list readings"), [])


class SecuredCluster(ConsoleTestCase):
    def test_paused_forward_is_flagged_until_its_transfer_and_users_see_only_their_resources(self):
        nodes = self.spawn_cluster(WITH_ACLS | {"cores": 1, "console.listener.name": "SASL_SSL"}, {})
        await_ready(nodes)
        for line in (
            "topic create orders -p 1",
            "topic create order-notes -p 1",
            "topic create paid --view-of orders --filter paid",
            "user create ann",
            "user grant ann read --topic orders",
            "user grant paul read --topic order-notes",
            "forward transfer view:paid --to ann",
            "user disable ann",
        ):
            cli_json_lines(nodes[0], line)
        self.open_console(nodes[1])
        expect(self.page.get_by_label("Password")).to_be_visible()
        expect(self.page.get_by_label("Search all resources")).to_be_hidden()
        self.log_in("pat")
        self.assert_tile("Paused forwards", "1")
        self.navigate("flow")
        expect(self.page.locator(".edge.paused")).to_have_count(1)
        self.navigate("forwards")
        expect(self.rows("All forwards")).to_contain_text("annpaused")
        self.check_accessibility("forward-paused")
        self.run_action("Transfer view:paid", "cannot transfer", to="paul")
        self.run_action("Transfer by owner", **{"from": "ann"})
        expect(self.rows("All forwards")).to_contain_text("patrunning")

        self.navigate("overview")
        self.press("Log out")
        self.log_in("paul")
        for page in ("queues", "forwards", "topics/order-notes/readers-and-writers", "flow"):
            self.navigate(page)
            expect(self.page.locator("main > .error")).to_be_empty()
        expect(self.page.locator(".flow .node")).to_contain_text("order-notes")
        self.page.get_by_label("Search all resources").fill("order")
        expect(self.page.get_by_role("option")).to_have_text(["order-notesTopic", "Connections that match orderSearch"])
