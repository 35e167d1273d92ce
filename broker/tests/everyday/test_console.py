"""The console in Chromium: every page looked at by axe (WCAG 2.2 AA), every button pressed, and its effect asked of the broker."""

import http.client
import json
import os
import shutil
import statistics
import subprocess
import unittest

from bed import BINARY, SECRET, SETTINGS, TARGET, Case, Node
from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from playwright.sync_api import expect, sync_playwright
from traffic import Repeated, admin, await_ready, leave_open, transactional, value, values

PAGES = "overview topics topics/orders topics/orders/partitions topics/orders/settings groups groups/billing transactions connections users quotas nodes settings".split()
GUARDED = {"authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer", "super.users": "User:ANONYMOUS;User:pat"}
AXE = (TARGET / "everyday/node_modules/axe-core/axe.min.js").read_text()
MARKUP = "--json <img src=x>'/%"
# Milliseconds from the change of the address until the page is drawn.
GO = """(page) => new Promise((done) => {
    const [began, main] = [performance.now(), document.querySelector("main")];
    const watch = new MutationObserver(() => main.ariaBusy || (watch.disconnect(), requestAnimationFrame(() => setTimeout(() => done(performance.now() - began)))));
    watch.observe(main, { attributes: true });
    history.pushState(null, "", "#/" + page);
    dispatchEvent(new Event("hashchange"));
})"""
expect.set_options(timeout=30_000)


class Console(Case):
    def browse(self, node):
        driver, errors = sync_playwright().start(), []
        self.addCleanup(driver.stop)
        browser = driver.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
        self.addCleanup(browser.close)
        self.page = browser.new_page(viewport={"width": 1280, "height": 860})
        self.page.on("pageerror", lambda error: errors.append(error))
        self.page.on("console", lambda line: line.type == "error" and errors.append(line.text))
        self.addCleanup(lambda: self.assertEqual(errors, []))
        self.page.goto(f"http://{admin(node)}/")
        self.page.evaluate(AXE)

    def log_in(self, user, password=SECRET):
        """By the keyboard alone."""
        self.page.get_by_label("User", exact=True).fill(user)
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(password + "\n")
        self.shows("Brokers" if password == SECRET else "logging in")

    def go(self, page):
        return self.page.evaluate(GO, page)

    def shows(self, text):
        expect(self.page.locator("body")).to_contain_text(text)

    def press(self, name):
        self.page.get_by_role("button", name=name).first.click()

    def look(self, name):
        self.page.screenshot(path=TARGET / f"everyday/{name.replace('/', '-')}.png")
        found = self.page.evaluate("axe.run({ runOnly: ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa'], resultTypes: ['violations'] }).then((all) => all.violations)")
        self.assertEqual([(each["id"], each["nodes"][0]["html"]) for each in found], [], name)
        self.assertTrue(self.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name)

    def act(self, button, outcome="Done", **fields):
        """Gives the command that it has shown."""
        self.press(button)
        dialog = self.page.get_by_role("dialog")
        for name, text in fields.items():
            dialog.locator(f"[name={name}]").fill(text)
        submit = dialog.locator("[type=submit]")
        if "would change" in submit.inner_text():
            submit.click()
            expect(dialog).to_contain_text("What would change")
            self.look(f"dialog-{button}")
        shown = dialog.locator("pre").inner_text()
        submit.click()
        expect(dialog).to_contain_text(outcome)
        self.page.keyboard.press("Escape")
        expect(self.page.locator("dialog")).to_have_count(0)
        return shown

    def test_every_page_of_a_cluster_with_traffic_can_be_read(self):
        nodes = self.three(GUARDED | {"cores": 1, "console.listener.name": "SASL_SSL"}, {})
        await_ready(nodes)
        for line in ("topic create orders -p 6", "topic create payments -p 12", "group reset billing -t orders --to 0 -y", "user create till", "acl allow till write --topic orders", "quota set --user till --produce 10MiB/s"):
            values(nodes[0], line)
        leave_open(transactional(nodes[0], "ledger"), "payments", "x")
        producer = Producer({"bootstrap.servers": nodes[0].at("PLAINTEXT"), "client.id": "till-1", "log_level": 0})
        Repeated(self, lambda number: producer.produce("orders", json.dumps({"order": number, "total": number % 97}), f"customer-{number % 31}"), 0.1)
        self.browse(nodes[0])
        self.log_in("pat", "wrong")
        self.look("login")
        self.log_in("pat")
        expect(self.page.locator("section", has_text="Latency of produce").locator("b").first).to_contain_text("s")
        for form, width in (("light", 1280), ("dark-phone", 340)):
            self.page.set_viewport_size({"width": width, "height": 860})
            for page in PAGES:
                self.go(page)
                self.assertEqual((self.page.locator(".problem").text_content(), self.page.locator("tbody tr").count() > 0), ("", True), page)
                self.look(f"{form}-{page}")
            self.press("Theme")
        self.page.set_viewport_size({"width": 1280, "height": 860})
        nodes[2].broker.stop()
        self.go("nodes")
        self.shows("node 3 is down")
        expect(self.page.get_by_role("img", name="6 not in sync")).to_be_visible()
        self.look("node-down")

    def test_every_button_does_what_its_command_does(self):
        node = self.started(GUARDED)
        self.browse(node)
        self.log_in("pat")
        self.go("topics")
        self.act("Create", topic="orders", partitions="1", settings="retention.ms=-1")
        self.page.get_by_role("link", name="orders").click()
        shown = self.act("Produce", key=MARKUP, value='{"n":12345678901234567890}', headers="a=b")
        script = f'corelane() {{ {BINARY} "$@"; }}; ' + shown.replace(node.at("SASL_PLAINTEXT"), node.at("PLAINTEXT"))
        subprocess.run(["sh", "-c", script], check=True, capture_output=True)
        self.assertEqual(node.do("consume", "orders", "-e", "--format", "%k%v%h"), (MARKUP + '{"n":12345678901234567890}a=b') * 2)
        self.browse_records(node)
        self.act("Add partitions", more="2")
        self.assertIn("orders/0=10 ", self.act("Trim", before="-52", partition="0"), "what was shown, whatever comes meanwhile")
        self.assertEqual([each["start"] for each in value(node, "topic describe orders")["partitions"]], [10, 0, 0])
        for page, key, whose in (("topics/orders/settings", "retention.bytes", "--topic orders"), ("settings", "log.retention.bytes", "")):
            self.go(page)
            self.page.get_by_role("searchbox").fill(key)
            for verb, fields, wanted in (("Change", {"value": "9000000"}, "9000000"), ("Unset", {}, "-1")):
                self.act(f"{verb} {key}", **fields)
                self.assertEqual(value(node, f"config get {key} {whose}")[0]["value"], wanted)
        subprocess.run([BINARY, *"group reset -t orders --to end -y -s".split(), node.at("PLAINTEXT"), "--", MARKUP], check=True, capture_output=True)
        self.go("groups")
        self.page.get_by_role("link", name=MARKUP).click()
        self.act("Reset", place="-7")
        self.assertEqual(value(node, "group list")[0]["lag"], 7)
        self.act("Delete")
        self.assertEqual(value(node, "group list"), [])
        leave_open(transactional(node, "x"), "orders", "x")
        for page, button, fields, line, count in (
            ("transactions", "Abort", {}, "transactions list --open", 0),
            ("quotas", "Set", {"client": "*", "produce": "10MB/s"}, "quota list", 1),
            ("quotas", "Delete", {}, "quota list", 0),
            ("users", "Create", {"user": "bob", "outcome": "only now"}, "user list", 2),
            ("users", "New password for bob", {"outcome": "only now"}, "user list", 2),
            ("users", "Delete user bob", {}, "user list", 1),
            ("users", "Add", {"user": "paul", "operations": "read, delete", "name": "orders"}, "acl list", 2),
            ("users", "Delete ACL: Allow paul Delete", {}, "acl list", 1),
            ("nodes", "Balance", {"outcome": "is balanced"}, "topic list orders", 1),
        ):
            self.go(page)
            self.act(button, **fields)
            self.assertEqual(len(value(node, line)), count, button)
        for user, outcome, left in (("paul", "not deleted", 1), ("pat", "Done", 0)):
            self.go("overview")
            self.press("Log out")
            self.log_in(user)
            self.go("topics/orders")
            self.press("Delete")
            self.press("Cancel")
            self.act("Delete", outcome)
            self.assertEqual(len(value(node, "topic list orders")), left)

    def browse_records(self, node):
        rows = self.page.locator("tbody tr")
        self.press("Open")
        for form, text in (("Hex", "7b 22 6e"), ("JSON", '"n": 12345678901234567890')):
            self.page.get_by_role("dialog").get_by_role("combobox").select_option(form)
            self.shows(text)
        self.look("record")
        self.press("Close")
        with self.page.expect_response(lambda answer: "consume" in (answer.request.post_data or "")):
            self.press("Follow")
        self.press("Pause")
        values(node, "produce orders -k :", "".join(f"key-{number % 10}:late-{number}.\n" for number in range(60)))
        self.page.wait_for_timeout(2500)
        expect(rows).to_have_count(2)
        for button, first in (("Pause", "late-59."), ("Next", "late-9."), ("Previous", "late-59."), ("Value", MARKUP)):
            self.press(button)
            expect(rows.first).to_contain_text(first)
        for place, key, count in (("", "key-3", 6), ("57", "", 5), ("2999-01-01", "", 0), ("1h", MARKUP, 2)):
            self.page.locator("[name=from]").fill(place)
            self.page.locator("[name=key]").fill(key)
            self.press("Search")
            expect(rows).to_have_count(count)

    def test_strangers_other_sites_and_the_files_of_the_broker_stay_apart(self):
        def call(node, line, **headers):
            talk = http.client.HTTPConnection(admin(node))
            talk.request("POST", "/console/call", json.dumps({"words": line.split()}), {"content-type": "application/json", **headers})
            return talk.getresponse().read().decode()

        node = self.started({})
        self.assertIn("wants a login", call(node, f"topic list -s {node.at('PLAINTEXT')}"))
        for line in ("produce t /etc/passwd", "user create x --password-file /etc/passwd", "man x", "debug", "cluster recover --lost 1", "console-call", ""):
            self.assertIn("does not run", call(node, line))
        for name, text in (("host", "localhost.example"), ("x-forwarded-for", "10.0.0.1"), ("content-type", "text/plain")):
            self.assertNotIn('"code"', call(node, "status", **{name: text}))
        self.assertLess(len(call(node, "x" * 200_000)), 40_000, "a long answer that is not read would keep others out")
        self.assertIn("is off", call(self.started({"console": "off"}), "status"))
        # As in a container: it is not where it tells clients.
        node = Node(dict.fromkeys(SETTINGS) | {"console": "open", "listeners": "PLAINTEXT://:0", "advertised.listeners": "PLAINTEXT://nowhere.invalid:1"})
        self.addCleanup(node.end)
        node.broker.spawn()
        await_ready([node])
        self.assertIn('"code":0', call(node, "status", host="10.0.0.1:9644"))
        self.assertIn("any site", call(node, "status", host="stranger.example"))

    @unittest.skipUnless("TOPICS" in os.environ, "it judges times, and wants a quiet machine")
    def test_every_page_is_there_within_200_ms(self):
        node = self.started(GUARDED | {"log.level": "info"})
        client = AdminClient({"bootstrap.servers": node.at("PLAINTEXT")})
        for made in client.create_topics([NewTopic(f"topic-{number}", 1) for number in range(int(os.environ["TOPICS"]))]).values():
            made.result()
        values(node, "produce orders", "a record\n" * 1000)
        values(node, "group reset billing -t orders --to 0 -y")
        self.browse(node)
        self.log_in("pat")
        times = dict(zip(PAGES, zip(*([self.go(page) for page in PAGES] for _ in range(7)))))
        for page, all in times.items():
            print(f"{page:26} {statistics.median(all):4.0f} ms [{min(all):.0f}-{max(all):.0f}]")
        self.assertEqual([page for page, all in times.items() if statistics.median(all) > 200], [])
