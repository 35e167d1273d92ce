"""Opens every page of the console in Chromium, on a broker with data of every protocol.

The test starts at the routes in main.js and follows every link. Chromium's code coverage then shows whether a page
was missed. If so, add the data that leads to that page.
"""

import collections
import re
import socket
import tempfile
import urllib.parse

import pika
from playwright.sync_api import expect

from testkit import amqp10, raw_mqtt, raw_stomp, remoting
from testkit.cluster import Cluster
from testkit.environment import BINARY, TIMEOUT, WORK
from testkit.security import SECRET, eventually, write_file

from helpers import leave_open, run, settle, transactional
from test_console import ConsoleTestCase

# Unlike `navigate`, this returns even if the page throws before it loads anything.
OPEN_PAGE_JS = """(route) => {
    history.pushState(null, "", "#/" + route);
    dispatchEvent(new Event("hashchange"));
}"""
READ_PAGE_JS = """() => ({
    errors: [...document.querySelectorAll(".error")].map((box) => box.textContent).filter(Boolean),
    links: [...document.querySelectorAll('a[href^="#/"]')]
        .filter((link) => !link.closest("[hidden]"))
        .map((link) => link.getAttribute("href").slice(2)),
})"""
# Internal topics and predeclared exchanges are opened, but their tabs, records and flows would double the time.
SKIPPED_ROUTES = re.compile(r"^topics/__\w+/|^(where|flow|route)/.*(__|amq\.)|/acme/amq\.")
# A page or tab is an object that has `parts`.
PAGE_DEFINITION = re.compile(r"\bparts(: |, refresh)")


def top_level_routes(main_js):
    table = re.search(r"^const PAGES = \{(.*?)\};", main_js, re.MULTILINE | re.DOTALL)[1]
    return [entry.split(":")[0].strip() for entry in table.split(",") if entry.strip()]


def has_run(script, offset):
    """Returns whether the innermost block around an offset was executed, according to the coverage of a script."""
    blocks = [block for function in script["functions"] for block in function["ranges"]]
    around = [block for block in blocks if block["startOffset"] <= offset < block["endOffset"]]
    return min(around, key=lambda block: block["endOffset"] - block["startOffset"])["count"] > 0


class KafkaListener:
    """Presents a node of a `Cluster` to the functions in `helpers`."""

    def __init__(self, node):
        self.address = lambda _protocol: node.address


class EveryPage(ConsoleTestCase):
    def start_broker(self, **options):
        cluster = Cluster(1, secure=False, **options)
        self.addCleanup(cluster.destroy)
        return cluster.start()

    def setUp(self):
        settings = {
            "remote.log.storage.system.enable": "true",
            "remote.log.storage.url": f"file://{tempfile.mkdtemp(dir=WORK)}",
            "authorizer.class.name": "StandardAuthorizer",
            "super.users": "User:ANONYMOUS;User:guest",
            "unrestricted.access": "loopback",
            "rocketmq.credentials.file": write_file("rocketmq-credentials", f"guest={SECRET}"),
        }
        protocols = ("AMQP", "MANAGEMENT", "MQTT", "STOMP", "ROCKETMQ")
        self.cluster = self.start_broker(settings=settings, protocols=protocols)
        (self.node,) = self.cluster.nodes
        self.run_commands(f"user create guest --password-file {write_file('guest-password', 'guest')}")
        self.add_kafka_data()
        self.add_amqp_and_stomp_data()
        self.add_mqtt_data()
        self.add_rocketmq_data()
        self.add_administrative_data()

    def run_commands(self, *lines):
        for line in lines:
            self.cluster.cli(*line.split())

    def add_kafka_data(self):
        self.run_commands(
            "topic create orders -p 1 -c remote.storage.enable=true",
            "topic create paid --view-of orders --filter paid",
            "group reset billing --force -t orders --to 0 -y",
            "queue create shipping -t orders --dead-letter-topic dlq.orders",
        )
        self.cluster.cli("produce", "orders", "-K", ":", stdin='ann:{"total": 7}\n')
        settle(KafkaListener(self.node), "shipping", "orders", 1)
        eventually(lambda: self.cluster.json("queue", "list")[0]["dead"] == 1)
        function = "function run copy --from orders --to copies --exit".split()
        run(BINARY, *function, "-s", self.node.address, "--", "cat")
        self.producer = leave_open(transactional(KafkaListener(self.node), "ledger"), "orders", "open")

    def add_amqp_and_stomp_data(self):
        self.run_commands(
            "amqp exchange declare events --type topic",
            "queue create invoices --dead-letter-exchange amq.fanout",
            "amqp bind events invoices --key order.*",
        )
        connection = pika.BlockingConnection(pika.ConnectionParameters("127.0.0.1", self.node.amqp_port, heartbeat=0))
        self.addCleanup(connection.close)
        channel = connection.channel()
        channel.confirm_delivery()
        channel.basic_publish("events", "order.paid", "AMQP 0-9-1")
        channel.basic_consume("invoices", lambda *_: None)

        connection = amqp10.Connection(self.node.amqp_port)
        self.addCleanup(connection.abort)
        connection.login("guest", "guest").open().session().sender("/queues/invoices").send(b"AMQP 1.0")

        stomp = raw_stomp.Client(self.node.stomp_port, secure=False)
        self.addCleanup(stomp.close)
        stomp.write("CONNECT", accept_version="1.2", login="guest", passcode="guest")
        stomp.expect("CONNECTED")
        stomp.send("/amq/queue/invoices", "STOMP")

    def add_mqtt_data(self):
        self.run_commands("mqtt rule from-kafka displays orders shops/{key}")
        client = raw_mqtt.RawClient(socket.create_connection(("127.0.0.1", self.node.mqtt_port), TIMEOUT), 5)
        self.addCleanup(client.close)
        self.assertEqual(client.connect("boiler", ("guest", "guest"), clean=False), 0)
        client.subscribe("commands/#", 1).publish("sensors/heat", b"61", qos=1, retain=True)
        client.expect(raw_mqtt.PUBACK)

    def add_rocketmq_data(self):
        self.addCleanup((client := remoting.Client(self.node.rocketmq_port, user="guest", secret=SECRET)).close)
        client.create_topic("parcels")
        client.send("parcels").ok()
        client.send("parcels", properties={"TIMER_DELAY_SEC": "3600"}).ok()
        client.send_half("parcels", "senders").ok()
        client.heartbeat("couriers", {"parcels": "*"}).ok()
        client.pop("sorters", "parcels").ok()

    def add_administrative_data(self):
        source = self.start_broker(protocols=())
        source.cli("topic", "create", "stock", "-p", 1)
        self.run_commands(
            f"link create west --from {source.address} --topics stock",
            "user create till",
            "acl allow till write --topic orders",
            "quota set --user till --produce 10MiB/s",
            "namespace create acme",
            "backup create --cluster",
        )

    def source(self, url):
        return self.page.evaluate("async (url) => (await fetch(url)).text()", url)

    def report(self, fault):
        self.faults.append(f"#/{urllib.parse.unquote(self.route)}: {fault}")

    def watch_for_faults(self):
        self.route, self.faults = "", []
        self.page.on("pageerror", lambda error: self.report(error.stack))
        self.page.on("response", lambda reply: reply.status >= 400 and self.report(f"{reply.url}: {reply.status}"))
        # The console aborts the requests of a page when it shows the next one.
        aborted = "net::ERR_ABORTED"
        self.page.on("requestfailed", lambda it: it.failure != aborted and self.report(f"{it.url}: {it.failure}"))

    def visit(self, route):
        """Opens a page, waits for its data, and returns the routes that it links to."""
        self.route = route
        self.page.evaluate(OPEN_PAGE_JS, route)
        found = self.page.locator("main:not([aria-busy])").evaluate(READ_PAGE_JS)
        for text in found["errors"]:
            self.report(text)
        return found["links"]

    def page_coverage(self, scripts):
        """Returns whether each page or tab was opened, by the file and line of its definition."""
        was_opened = {}
        for script in scripts:
            text = self.source(script["url"]) if "/console/" in script["url"] else ""
            for found in PAGE_DEFINITION.finditer(text):
                place = f"{script['url'].split('/')[-1]}:{len(text[: found.end()].splitlines())}"
                was_opened[place] = has_run(script, found.start())
        return was_opened

    def test_every_page_opens_without_an_error(self):
        # The management listener asks for a login, which is a page too.
        self.open_console(self.node, f"127.0.0.1:{self.node.management_port}")
        self.watch_for_faults()
        profiler = self.page.context.new_cdp_session(self.page)
        profiler.send("Profiler.enable")
        profiler.send("Profiler.startPreciseCoverage", {"callCount": True, "detailed": True})
        self.page.reload()
        self.page.get_by_label("User", exact=True).fill("guest")
        self.page.get_by_label("Password").fill("guest")
        self.press("Log in")
        expect(self.page.locator("h1")).to_have_text("AMQP")

        routes = top_level_routes(self.source("/console/main.js"))
        pending, seen = collections.deque(routes), set(routes)
        while pending:
            for route in self.visit(pending.popleft()):
                if route not in seen and not SKIPPED_ROUTES.search(route):
                    seen.add(route)
                    pending.append(route)
        if self.faults:
            self.fail("\n".join(self.faults))

        was_opened = self.page_coverage(profiler.send("Profiler.takePreciseCoverage")["result"])
        self.assertGreaterEqual(len(was_opened), len(routes))
        self.assertEqual([place for place in was_opened if not was_opened[place]], [], "no link led to these pages")
        print(f"opened {len(seen)} routes, which cover {len(was_opened)} pages and tabs")
