"""Tests the console in Chromium: checks each page with axe (WCAG 2.2 AA) and verifies each button's effect."""

import http.client
import json
import os
import pathlib
import shutil
import statistics
import subprocess
import time
import unittest
import urllib.request

from confluent_kafka import Producer
from confluent_kafka.admin import AdminClient, NewTopic
from playwright.sync_api import expect, sync_playwright

from testkit.environment import BINARY, CACHE
from testkit.security import SECRET, SETTINGS, BrokerTestCase, Node, eventually

from helpers import BackgroundLoop, await_ready, cli_json, cli_json_lines, leave_open, settle, transactional

PAGES = "overview topics topics/orders topics/orders/partitions topics/orders/shards topics/orders/settings groups groups/billing queues queues/shipping queues/shipping/dead-letters queues/shipping/settings transactions connections users acls quotas nodes settings".split()
WITH_ACLS = {
    "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "super.users": "User:ANONYMOUS;User:pat",
}
AXE = pathlib.Path(os.environ["NODE_MODULES"], "axe-core/axe.min.js").read_text()
MARKUP = "--json <img src=x>'/%"
# Navigates to a page and returns the milliseconds until it is rendered.
NAVIGATE_JS = """(page) => new Promise((done) => {
    const [began, main] = [performance.now(), document.querySelector("main")];
    const watch = new MutationObserver(() => main.ariaBusy || (watch.disconnect(), requestAnimationFrame(() => setTimeout(() => done(performance.now() - began)))));
    watch.observe(main, { attributes: true });
    history.pushState(null, "", "#/" + page);
    dispatchEvent(new Event("hashchange"));
})"""
expect.set_options(timeout=30_000)


class ConsoleTestCase(BrokerTestCase):
    #: The start of the browser's error messages that a test causes on purpose.
    expected_errors: tuple[str, ...] = ()

    def open_console(self, node, address=None):
        driver, errors = sync_playwright().start(), []
        self.addCleanup(driver.stop)
        browser = driver.chromium.launch(executable_path=shutil.which("chromium"), args=["--disable-gpu"])
        self.addCleanup(browser.close)
        self.page = browser.new_page(viewport={"width": 1280, "height": 860})
        self.page.on("pageerror", lambda error: errors.append(error))
        self.page.on("console", lambda line: line.type == "error" and errors.append(line.text))
        self.addCleanup(lambda: self.assertEqual([it for it in errors if not str(it).startswith(self.expected_errors)], []))
        self.page.goto(f"http://{address or node.admin_address}/")
        self.page.evaluate(AXE)

    def log_in(self, user, password=SECRET):
        """Logs in, using only the keyboard to move on from the user field and to submit."""
        self.page.get_by_label("User", exact=True).fill(user)
        self.page.keyboard.press("Tab")
        self.page.keyboard.type(password + "\n")
        self.assert_shows("Brokers" if password == SECRET else "cannot authenticate")

    def navigate(self, page):
        return self.page.evaluate(NAVIGATE_JS, page)

    def assert_shows(self, text):
        expect(self.page.locator("body")).to_contain_text(text)

    def press(self, name):
        self.page.get_by_role("button", name=name).first.click()

    def rows(self, title):
        return self.page.get_by_role("group", name=title, exact=True).locator("tbody tr")

    def follow(self, name):
        self.page.locator("main").get_by_role("link", name=name, exact=True).first.click()

    def switch_theme(self):
        """Presses the Theme button, which is inside the folded menu on a narrow screen."""
        self.page.locator("#theme").dispatch_event("click")

    def check_accessibility(self, name):
        """Saves a screenshot, and asserts that the page passes axe and does not scroll horizontally."""
        self.page.screenshot(path=CACHE / f"screenshots/{name.replace('/', '-')}.png")
        violations = self.page.evaluate(
            "axe.run({ runOnly: ['wcag2a', 'wcag2aa', 'wcag21a', 'wcag21aa', 'wcag22aa'], resultTypes: ['violations'] }).then((all) => all.violations)"
        )
        self.assertEqual([(item["id"], item["nodes"][0]["html"]) for item in violations], [], name)
        self.assertTrue(self.page.evaluate("document.documentElement.scrollWidth <= innerWidth"), name)

    def run_action(self, button, outcome="Done", **fields):
        """Opens an action's dialog, fills it in and submits it. Returns the CLI command that it displayed."""
        self.press(button)
        dialog = self.page.get_by_role("dialog")
        for name, text in fields.items():
            control = dialog.locator(f"[name={name}]")
            if text is True:
                control.check()
            elif name.endswith("_unit"):
                control.select_option(text)
            else:
                control.fill(text)
        submit = dialog.locator("[type=submit]")
        if "Preview changes" in submit.inner_text():
            submit.click()
            expect(dialog).to_contain_text("Planned changes")
            self.check_accessibility(f"dialog-{button}")
        command_line = dialog.locator("pre").inner_text()
        submit.click()
        expect(dialog).to_contain_text(outcome)
        # The count can show an error before the command ends, and a running dialog ignores Escape.
        expect(dialog.locator("[inert]")).to_have_count(0)
        self.page.keyboard.press("Escape")
        expect(self.page.locator("dialog")).to_have_count(0)
        return command_line

    def create_shipping_queue(self, node):
        """Creates a queue with three dead letters and two ready records."""
        cli_json_lines(node, "topic create parcels -p 3")
        cli_json_lines(node, "queue create shipping -t parcels --dead-letter-topic dlq.parcels")
        cli_json_lines(node, "produce parcels -K :", "".join(f'parcel-{n}:{{"weight": -{n}}}\n' for n in (1, 2, 3)))
        settle(node, "shipping", "parcels", 3)
        cli_json_lines(node, "produce parcels", "a\nb\n")
        eventually(lambda: cli_json(node, "queue list")[0]["dead"] == 3)

    def assert_tile(self, name, value):
        expect(self.page.locator(".tiles div", has=self.page.get_by_text(name, exact=True))).to_have_text(name + value)


class Console(ConsoleTestCase):
    def test_every_page_renders_and_is_accessible_on_a_cluster_with_traffic(self):
        nodes = self.spawn_cluster(WITH_ACLS | {"cores": 1, "console.listener.name": "SASL_SSL"}, {})
        await_ready(nodes)
        for line in (
            "topic create orders -p 6",
            "topic create payments -p 12",
            "group reset billing --force -t orders --to 0 -y",
            "user create till",
            "acl allow till write --topic orders",
            "quota set --user till --produce 10MiB/s",
        ):
            cli_json_lines(nodes[0], line)
        self.create_shipping_queue(nodes[0])
        leave_open(transactional(nodes[0], "ledger"), "payments", "x")
        producer = Producer({"bootstrap.servers": nodes[0].address("PLAINTEXT"), "client.id": "till-1", "log_level": 0})
        BackgroundLoop(
            self,
            lambda number: producer.produce(
                "orders", json.dumps({"order": number, "total": number % 97}), f"customer-{number % 31}"
            ),
            0.1,
        )
        self.open_console(nodes[0])
        self.log_in("pat", "wrong")
        self.check_accessibility("login")
        self.log_in("pat")
        expect(self.page.locator("section", has_text="Busiest topics")).to_contain_text("orders")
        expect(self.page.locator(".cores .usage-bar")).to_have_count(3)
        expect(self.page.locator("section", has_text="Produce latency").locator("b").first).to_contain_text("s")
        for variant, width in (("light", 1280), ("dark-phone", 340)):
            self.page.set_viewport_size({"width": width, "height": 860})
            for page in PAGES:
                self.navigate(page)
                self.assertEqual(
                    (self.page.locator(".error").text_content(), self.page.locator("tbody tr").count() > 0),
                    ("", True),
                    page,
                )
                self.check_accessibility(f"{variant}-{page}")
            self.switch_theme()
        self.page.set_viewport_size({"width": 1280, "height": 860})
        nodes[2].broker.stop()
        self.navigate("nodes")
        self.assert_shows("node 3 is down")
        expect(self.page.get_by_role("img", name="6 out of sync")).to_be_visible()
        self.check_accessibility("node-down")

    def test_overview_lists_topics_with_a_single_copy(self) -> None:
        nodes = self.spawn_cluster({"cores": 1, "console.listener.name": "PLAINTEXT"}, {})
        await_ready(nodes)
        cli_json_lines(nodes[0], "topic create replicated")
        cli_json_lines(nodes[0], "topic create fragile --replicas 1")
        self.open_console(nodes[0])
        expect(self.rows("Topics with a single copy")).to_have_text(["fragile"])
        self.page.set_viewport_size({"width": 340, "height": 860})
        self.check_accessibility("single-copy")

    def test_every_page_shows_the_verdict_during_an_outage(self):
        nodes = self.spawn_cluster({"cores": 1, "console.listener.name": "PLAINTEXT"}, {"min.insync.replicas": 3})
        await_ready(nodes)
        cli_json_lines(nodes[0], "topic create orders -p 6 -c min.insync.replicas=2")
        cli_json_lines(nodes[0], "group reset billing --force -t orders --to 0 -y")
        self.open_console(nodes[0])
        self.assert_shows("min.insync.replicas is 2 on nodes 1, 2 but 3 on node 3")
        self.check_accessibility("drift")

        def leader_counts(page):
            self.navigate(page)
            table = self.page.locator("table", has_text="Leaders")
            column = [text.startswith("Leaders") for text in table.locator("th").all_inner_texts()].index(True)
            return table.locator(f"td:nth-child({column + 1})").all_inner_texts()

        eventually(lambda: leader_counts("overview") == leader_counts("nodes"))
        for victim, verdict, topic_state in ((2, "degraded", "6 under-replicated"), (1, "unavailable", "unknown")):
            nodes[victim].broker.kill()
            for page in ("overview", "nodes", "topics/orders/partitions", "groups", "topics"):
                self.navigate(page)
                expect(self.page.locator(".health")).to_contain_text(f"The cluster is {verdict}")
                for node in range(victim, 3):
                    expect(self.page.locator(".health")).to_contain_text(f"node {node + 1} is down")
                expect(self.page.locator("body")).not_to_contain_text("--server")
                self.check_accessibility(f"{verdict}-{page}")
            expect(self.page.locator("tbody tr")).to_contain_text(topic_state)
        self.assertEqual([leader_counts("overview"), leader_counts("nodes")], [["–"] * 3] * 2)

    def test_default_broker_shows_history_readable_settings_and_no_errors(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        cli_json_lines(node, "produce orders", "a\n" * 100)
        history = f"http://{node.admin_address}/console/history"
        eventually(lambda: len(json.load(urllib.request.urlopen(history))["samples"]) > 1)
        self.open_console(node)
        self.navigate("overview")
        points = self.page.locator("section", has_text="Record rate").locator("polyline").get_attribute("points")
        self.assertGreater(len(set(points.split())), 1, "the chart must start with the earlier samples")
        self.navigate("acls")
        self.assert_shows("Authorization is not enabled")
        self.assertEqual(self.page.locator(".error").text_content(), "")
        self.navigate("topics/orders/settings")
        for setting, text in (("retention.ms", "7 days"), ("segment.bytes", "GiB"), ("flush.ms", "unlimited")):
            row = self.page.locator("tbody tr", has=self.page.get_by_role("button", name=f"Change {setting}"))
            expect(row).to_contain_text(text)
            expect(row.locator("small")).not_to_be_empty()
        self.press("Change retention.ms")
        self.check_accessibility("dialog-retention")

    def test_session_survives_a_reload_without_storing_the_password(self):
        node = self.start_node({})
        self.open_console(node)
        self.log_in("pat")
        self.page.reload()
        self.assert_shows("Brokers running")
        stored = self.page.evaluate("JSON.stringify([sessionStorage, localStorage, document.cookie])")
        self.assertNotIn(SECRET, stored)
        token = self.page.evaluate("JSON.parse(sessionStorage.login).token")

        def status_with_token():
            conn = http.client.HTTPConnection(node.admin_address)
            body = json.dumps({"words": ["topic", "list"], "session": token})
            conn.request("POST", "/console/call", body, {"content-type": "application/json"})
            return conn.getresponse().status

        self.assertEqual(status_with_token(), 200)
        self.press("Log out")
        self.assert_shows("Password or token")
        self.assertEqual(status_with_token(), 401)

    def test_every_button_has_the_effect_of_its_command(self):
        node = self.start_node(WITH_ACLS)
        self.open_console(node)
        self.log_in("pat")
        self.navigate("topics")
        self.run_action("Create", topic="orders", partitions="1", retention_time="1.5", settings="segment.ms=9000000")
        self.assertEqual(
            [item["value"] for item in cli_json(node, "topic describe orders")["settings"]], ["129600000", "9000000"]
        )
        self.page.get_by_role("link", name="orders").click()
        command_line = self.run_action("Produce", key=MARKUP, value='{"n":12345678901234567890}', headers="a=b")
        script = f'corelane() {{ {BINARY} "$@"; }}; ' + command_line.replace(
            node.address("SASL_PLAINTEXT"), node.address("PLAINTEXT")
        )
        subprocess.run(["sh", "-c", script], check=True, capture_output=True)
        self.assertEqual(
            node.cli("consume", "orders", "-e", "--format", "%k%v%h"), (MARKUP + '{"n":12345678901234567890}a=b') * 2
        )
        self.browse_records(node)
        self.run_action("Add partitions", count="2")
        self.assertIn(
            "orders/0=10 ",
            self.run_action("Trim", before="-52", partition="0"),
            "the command must use the previewed offsets",
        )
        self.assertEqual([item["start"] for item in cli_json(node, "topic describe orders")["partitions"]], [10, 0, 0])
        for page, key, scope in (
            ("topics/orders/settings", "retention.bytes", "--topic orders"),
            ("settings", "log.retention.bytes", ""),
        ):
            self.navigate(page)
            self.page.get_by_role("searchbox").fill(key)
            for verb, fields, expected in (
                ("Change", {"value_unit": "MiB", "value": "9"}, "9437184"),
                ("Unset", {}, "-1"),
            ):
                self.run_action(f"{verb} {key}", **fields)
                self.assertEqual(cli_json(node, f"config get {key} {scope}")[0]["value"], expected)
        subprocess.run(
            [BINARY, *"group reset --force -t orders --to end -y -s".split(), node.address("PLAINTEXT"), "--", MARKUP],
            check=True,
            capture_output=True,
        )
        self.navigate("groups")
        self.page.get_by_role("link", name=MARKUP).click()
        self.run_action("Reset", position="-7")
        self.assertEqual(cli_json(node, "group list")[0]["lag"], 7)
        self.run_action("Delete")
        self.assertEqual(cli_json(node, "group list"), [])
        leave_open(transactional(node, "x"), "orders", "x")
        for page, button, fields, line, count in (
            ("transactions", "Abort", {}, "transactions list --open", 0),
            ("quotas", "Set", {"client": "*", "produce": "10MB/s"}, "quota list", 1),
            ("quotas", "Delete", {}, "quota list", 0),
            ("namespaces", "Create", {"namespace": "acme", "storage": "1GB"}, "namespace list", 1),
            ("users", "Create", {"user": "bob", "outcome": "not be shown again"}, "user list", 2),
            ("users", "Reset password for bob", {"outcome": "not be shown again"}, "user list", 2),
            ("users", "Delete user bob", {}, "user list", 1),
            (
                "acls",
                "Add",
                {"user": "paul", "operation_read": True, "operation_delete": True, "name": "orders"},
                "acl list",
                2,
            ),
            ("acls", "Delete ACL: Allow paul Delete", {}, "acl list", 1),
            ("nodes", "Balance", {"outcome": "is balanced"}, "topic list orders", 1),
        ):
            self.navigate(page)
            self.run_action(button, **fields)
            self.assertEqual(len(cli_json(node, line)), count, button)
        for user, outcome, topics_left in (("paul", "cannot delete topic", 1), ("pat", "Done", 0)):
            self.navigate("overview")
            self.press("Log out")
            self.log_in(user)
            self.navigate("topics/orders")
            self.press("Delete")
            self.press("Cancel")
            self.run_action("Delete", outcome)
            self.assertEqual(len(cli_json(node, "topic list orders")), topics_left)

    def test_topic_is_spread_packed_moved_and_pinned(self):
        node = self.start_node(WITH_ACLS | {"cores": 2})
        cli_json_lines(node, "topic create orders -p 4")
        self.open_console(node)
        self.log_in("pat")
        self.navigate("topics/orders/shards")
        for button, shards in ("Spread", 2), ("Pack", 1):
            self.run_action(button)
            expect(self.rows("Shards")).to_have_count(shards)
        target = str(1 - cli_json(node, "topic shards orders")["shards"][0]["shard"])
        self.run_action("Move", partition="3", shard=target)
        expect(self.rows("Recent moves between shards")).to_have_count(5)
        for button, is_pinned in ("Pin orders", True), ("Unpin", False):
            self.run_action(button)
            self.assertEqual(cli_json(node, "topic shards orders")["pinned"], is_pinned)
        self.check_accessibility("shards")
        self.navigate("topics/orders/partitions")
        expect(self.rows("Partitions").last.locator("td").nth(5)).to_have_text(target)
        self.navigate("nodes")
        expect(self.rows("Recent moves between shards")).to_have_count(5)

    def test_produce_form_delays_records(self):
        node = self.start_node({})
        node.cli("topic", "create", "reminders", "-p", "1")
        self.open_console(node)
        self.log_in("pat")
        self.navigate("topics/reminders")
        self.run_action("Produce", "--config delay.enable=true", value="rejected", delay="1s")
        node.cli("topic", "alter", "reminders", "-c", "delay.enable=true")
        tomorrow = time.strftime("%Y-%m-%dT%H:%M", time.gmtime(time.time() + 86400))
        self.assertIn("--at", self.run_action("Produce", "as reminders-0-0.", value="later", delay=tomorrow))
        self.run_action("Produce", "as reminders-0-1.", value="soon", delay="1s", tag="paid", message_id="m1")
        self.assertRegex(
            node.cli("consume", "reminders", "-n", "1", "-f", "%v %h"), "^soon x-tag=paid,x-msg-id=m1,x-deliver-at="
        )

    def test_dead_letters_can_be_inspected_and_redriven(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        cli_json_lines(node, "topic create orders -p 1")
        self.open_console(node)
        self.assert_shows("Overview")
        self.navigate("queues")
        expect(self.page.get_by_text("No queues yet")).to_be_visible()
        self.check_accessibility("queues-empty")
        self.run_action("Create", group="billing", topic="orders", limit="1", dead_letter_topic="dlq.orders")
        expect(self.page.get_by_text("No queues yet")).to_be_hidden()
        cli_json_lines(node, "produce orders", "".join(f"order-{n}.\n" for n in range(59)))
        settle(node, "billing", "orders", 59)
        cli_json_lines(node, "produce orders", MARKUP)
        settle(node, "billing", "orders", 1, "RELEASE")
        self.page.get_by_role("link", name="60", exact=True).click()
        rows = self.page.locator("tbody tr")
        expect(rows).to_have_count(50)
        expect(rows.first).to_contain_text(f"Delivery limit1orders-0, offset 59null{MARKUP}")
        self.press("Open")
        expect(self.page.get_by_role("dialog")).to_contain_text("Reason: Offset delivery count exceeded")
        self.check_accessibility("dead-letter")
        self.press("Close")
        self.run_action("Redrive offset 59", "Redrove 1 record to orders.")
        expect(rows.first).to_contain_text("Redriven")
        self.press("Older")
        expect(rows).to_have_count(10)
        expect(rows.last).to_contain_text("Rejected1orders-0, offset 0nullorder-0.")
        self.press("Newest")

        def values():
            return [record["value"] for record in cli_json_lines(node, "consume orders -e --from 60")]

        # A stopped redrive leaves the rest for the next one, which takes several steps at this rate.
        self.press("Redrive all")
        self.page.locator("[name=rate]").fill("5")
        self.page.locator("dialog [type=submit]").click()
        expect(self.page.get_by_role("progressbar")).to_be_visible()
        self.check_accessibility("redrive-progress")
        with self.page.expect_response(lambda response: '"redrive"' in (response.request.post_data or "")):
            self.press("Stop")
        expect(self.page.get_by_role("dialog")).to_contain_text("Stopped.")
        self.press("Close")
        stopped_at = len(values())
        self.page.wait_for_timeout(3000)
        self.assertEqual((len(values()), stopped_at < 60), (stopped_at, True))
        self.run_action("Redrive all", f"Done. Redrove {60 - stopped_at} records.", rate="5")
        self.assertEqual(values(), [MARKUP, *(f"order-{n}." for n in range(59))])
        expect(rows.last).to_contain_text("Redriven")

    def test_filters_select_records_to_show_deliver_and_redrive(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        cli_json_lines(node, "topic create orders -p 1")
        lines = ({"value": f"order-{n}.", "headers": {"amount": str(n)}} for n in range(9))
        cli_json_lines(node, "produce orders --json-lines", "\n".join(map(json.dumps, lines)))
        self.open_console(node)
        self.assert_shows("Overview")
        self.navigate("topics/orders")
        self.page.locator("[name=filter]").fill("amount % 4 = 0 AND $value LIKE 'order-%'")
        self.press("Search")
        self.page.reload()
        self.assert_shows("Searched 9 of 9 records and found 3.")
        self.page.locator("[name=filter]").fill("amount >")
        self.press("Search")
        self.assert_shows("invalid “Filter expression” at position 9")

        self.navigate("queues")
        self.run_action("Create", group="billing", topic="orders", filter="amount > 5", dead_letter_topic="dlq.orders")
        settle(node, "billing", "orders", 3)
        self.navigate("queues/billing/dead-letters")
        expect(self.page.locator("tbody tr")).to_have_count(3)
        self.run_action("Redrive all", "Done. Redrove 1 record; 2 did not match the filter.", filter="amount = 7")
        expect(self.page.locator("tbody tr", has_text="Redriven")).to_contain_text("order-7.")

    def test_queue_page_revives_records_changes_settings_and_shows_problems(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        cli_json_lines(node, "produce orders", "a\nb\n")
        self.open_console(node)
        self.assert_shows("Overview")
        self.navigate("queues")
        self.run_action("Create", group=MARKUP, topic="orders", no_dead_letters=True)
        settle(node, MARKUP, "orders", 2)
        self.navigate("groups")
        self.page.get_by_role("link", name=MARKUP).click()
        self.assert_tile("Died in total", "2")
        self.page.get_by_role("link", name="Dead letters").click()
        self.assert_shows("2 records can be delivered again")
        self.check_accessibility("queue-revivable")
        self.run_action("Revive orders-0-1", "1 record will be delivered again")
        expect(self.page.get_by_role("button", name="Revive orders-0-1")).to_have_count(0)
        self.navigate("where/orders-0-0")
        self.run_action("Revive orders-0-0", "1 record will be delivered again")
        settle(node, MARKUP, "orders", 2)
        self.page.go_back()
        self.run_action("Deliver again", "2 records will be delivered again")
        self.assert_tile("Ready", "2")
        self.page.get_by_role("link", name="Set errors.deadletterqueue.topic.name").click()
        self.run_action("Change share.redelivery.backoff.ms", value="1000,5000")
        self.assert_shows("1000,5000")
        self.run_action("Unset share.redelivery.backoff.ms")
        self.run_action("Change errors.deadletterqueue.topic.name", value="dlq.missing")
        settle(node, MARKUP, "orders", 2)
        expect(self.page.locator(".problems")).to_contain_text("dlq.missing does not exist")
        self.assert_tile("Died in total", "0 + 2 waiting")
        self.page.get_by_role("link", name="Partitions").click()
        self.assert_shows("No consumer is connected")
        self.check_accessibility("queue-problems")
        self.run_action("Delete")
        expect(self.page.get_by_text("No queues yet")).to_be_visible()

    def test_messages_are_found_traced_canceled_and_decided(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        # The topic has the name of a subcommand of `timers`.
        cli_json_lines(node, "topic create cancel -c delay.enable=true -c index.keys=true -c retention.ms=-1")
        lines = [
            {"key": f"k{n % 2}", "value": f"order-{n}.", "headers": {"x-msg-id": f"m{n}"}, "timestamp": 10**12 + n}
            for n in range(120)
        ]
        lines += [{"key": MARKUP, "value": f"late-{n}.", "headers": {"x-delay": "3600000"}} for n in range(52)]
        lines += [{"key": "half", "value": f"half-{n}.", "headers": {"x-half": MARKUP}} for n in range(2)]
        cli_json_lines(node, "produce cancel --json-lines", "\n".join(map(json.dumps, lines)))
        cli_json_lines(node, "group reset audit --force -t cancel --to 8 -y")
        cli_json_lines(node, "queue create billing -t cancel")
        self.open_console(node)
        self.assert_shows("Overview")
        rows = self.page.locator("tbody tr")

        def find(count, **fields):
            for name in ("key", "msg-id", "from", "until"):
                self.page.locator(f"[name={name}]").fill(fields.get(name.replace("-", "_"), ""))
            self.press("Search")
            expect(self.page.get_by_role("status")).to_contain_text(f"and found {count}.")
            expect(rows).to_have_count(min(count, 50))

        def check_both_widths(name):
            for width in (340, 1280):
                self.page.set_viewport_size({"width": width, "height": 860})
                self.check_accessibility(f"{name}-{width}")

        self.navigate("topics/cancel/records")
        find(60, key="k1")
        expect(rows.first).to_contain_text("order-119.")
        self.press("Next")
        expect(rows).to_have_count(10)
        self.press("Previous")
        find(3, **{"from": f"@{10**12 + 5}", "until": f"@{10**12 + 8}"})
        find(0, key=MARKUP)
        self.page.get_by_label("Include hidden records").check()
        find(52, key=MARKUP)
        find(1, msg_id="m7")
        self.page.reload()
        self.page.evaluate(AXE)
        expect(rows).to_have_count(1)
        check_both_widths("search")
        self.page.get_by_title("cancel-0-7").click()
        expect(rows.filter(has_text="audit")).to_contain_text("committed offset 8")
        expect(rows.filter(has_text="billing")).to_contain_text("ready")

        self.navigate("topics/cancel/timers")
        self.assert_tile("Pending", "52")
        check_both_widths("timers")
        self.press("Next page")
        expect(rows).to_have_count(2)
        self.press("Cancel delivery")
        self.press("Keep")
        self.assertIn("timers cancel cancel-0-170", self.run_action("Cancel delivery"))
        self.assert_tile("Pending", "51")

        self.navigate("topics/cancel/half-messages")
        expect(rows.first).to_contain_text(MARKUP)
        check_both_widths("half-messages")
        self.run_action("Commit")
        self.assert_tile("Undecided", "1")
        self.run_action("Roll back")
        self.assert_shows("No half message is undecided")
        cli_json_lines(node, "topic alter cancel -c half.check.after.ms=1 -c half.check.interval.ms=1")
        cli_json_lines(node, "produce cancel --half shop", "forgotten")
        expect(rows.filter(has_text="forgotten")).to_contain_text("Redrive")
        cli_json_lines(node, "topic alter cancel -c half.check.after.ms=600000")
        check_both_widths("parked")
        self.run_action("Redrive all", "Done. Redrove 1 record.")
        self.assert_tile("Undecided", "1")
        self.page.get_by_role("link", name="Find a message", exact=True).click()
        for offset, text in ((170, "was canceled"), (173, "was rolled back"), (172, "delivered copy of cancel-0-172")):
            self.page.get_by_label("Record ID").fill(f"cancel-0-{offset}")
            self.press("Show")
            self.assert_shows(text)
        check_both_widths("where")
        self.navigate("where/order-1")
        self.assert_shows("order-1 is not a record ID")

        cli_json_lines(node, "topic create plain")
        cli_json_lines(node, "topic create paid --view-of cancel --filter paid")
        self.navigate("topics/plain/timers")
        self.assert_shows("topic plain does not have delay.enable=true")
        for topic, optional in (("paid", []), ("plain", []), ("cancel", ["Timers", "Half messages"])):
            shards = [] if topic == "paid" else ["Shards"]
            self.navigate(f"topics/{topic}/records")
            expect(self.page.get_by_label("Topic tabs").get_by_role("link")).to_have_text(
                ["Records", "Readers and writers", *optional, "Partitions", *shards, "Settings"]
            )

    def browse_records(self, node):
        rows = self.page.locator("tbody tr")
        self.press("Open")
        self.assert_shows('"n": 12345678901234567890')
        for variant, text in (("Hex", "7b 22 6e"), ("Text", '{"n"')):
            self.page.get_by_role("dialog").get_by_role("combobox").select_option(variant)
            expect(self.page.get_by_role("dialog")).to_contain_text(text)
        self.check_accessibility("record")
        self.press("Close")
        with self.page.expect_response(lambda response: "search" in (response.request.post_data or "")):
            self.press("Follow")
        self.press("Pause")
        cli_json_lines(
            node, "produce orders -K :", "".join(f"key-{number % 10}:late-{number}.\n" for number in range(60))
        )
        self.page.wait_for_timeout(2500)
        expect(rows).to_have_count(2)
        for button, first in (("Pause", "late-59."), ("Next", "late-9."), ("Previous", "late-59."), ("Value", MARKUP)):
            self.press(button)
            expect(rows.first).to_contain_text(first)
        for position, key, count in (("", "key-3", 6), ("57", "", 5), ("2999-01-01", "", 0), ("1h", MARKUP, 2)):
            self.page.locator("[name=from]").fill(position)
            self.page.locator("[name=key]").fill(key)
            self.press("Search")
            expect(rows).to_have_count(count)

    def test_search_covers_all_partitions_and_survives_a_reload(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        cli_json_lines(node, "topic create orders -p 3")
        lines = (
            {"key": f"k{n}", "value": f"order-{n}.", "headers": {"shop": f"s{n % 500}"}, "timestamp": 10**12 + n}
            for n in range(2000)
        )
        cli_json_lines(node, "produce orders --json-lines", "\n".join(map(json.dumps, lines)))
        self.open_console(node)
        self.assert_shows("Overview")
        self.navigate("topics/orders")
        rows = self.page.locator("tbody tr")
        self.assert_shows("Searched 200 of 2,000 records and found 200.")
        expect(rows.first).to_contain_text("order-1999.")
        expect(rows.last).to_contain_text("order-1950.")
        self.press("Load more")
        self.assert_shows("Searched 400 of 2,000 records and found 400.")
        self.page.locator("[name=filter]").fill("shpo = 's7'")
        self.press("Search")
        self.assert_shows("No scanned record has the header or JSON field 'shpo'; did you mean 'shop'?")
        self.page.locator("[name=filter]").fill("")
        self.page.locator("[name=header]").fill("shop=s7")
        self.press("Search")
        expect(rows).to_have_count(4)
        self.page.locator("[name=value]").fill("order-7.")
        self.press("Search")
        self.page.reload()
        self.assert_shows("Searched 2,000 of 2,000 records and found 1.")
        self.press("Open")
        with self.page.expect_download() as download:
            self.press("Download value")
        self.assertEqual(download.value.path().read_text(), "order-7.")
        self.page.get_by_role("link", name="Link to this record").click()
        self.assert_shows("Searched 1 of 1 records and found 1.")
        expect(rows.first).to_contain_text("order-7.")

    def test_console_rejects_unauthenticated_calls_cross_site_requests_and_file_access(self):
        def call(node, line, **headers):
            conn = http.client.HTTPConnection(node.admin_address)
            conn.request(
                "POST",
                "/console/call",
                json.dumps({"words": line.split()}),
                {"content-type": "application/json", **headers},
            )
            return conn.getresponse().read().decode()

        node = self.start_node({})
        self.assertIn("requires authentication", call(node, f"topic list -s {node.address('PLAINTEXT')}"))
        for line in (
            "produce t /etc/passwd",
            "user create x --password-file /etc/passwd",
            "amqp definitions import /etc/passwd",
            "amqp definitions export x",
            "man x",
            "debug",
            "cluster recover --lost 1",
            "console-call",
            "",
        ):
            self.assertIn("not available in the console", call(node, line))
        for name, text in (
            ("host", "localhost.example"),
            ("x-forwarded-for", "10.0.0.1"),
            ("content-type", "text/plain"),
        ):
            self.assertNotIn('"code"', call(node, "status", **{name: text}))
        self.assertLess(len(call(node, "x" * 200_000)), 40_000, "a large unread response would block other clients")
        self.assertIn("is disabled", call(self.start_node({"console": "off"}), "status"))
        # As in a container, the advertised address is not reachable from the broker itself.
        node = Node(
            dict.fromkeys(SETTINGS)
            | {
                "console": "open",
                "listeners": "PLAINTEXT://:0",
                "advertised.listeners": "PLAINTEXT://nowhere.invalid:1",
            }
        )
        self.addCleanup(node.destroy)
        node.broker.spawn()
        await_ready([node])
        self.assertIn('"code":0', call(node, "status", host="10.0.0.1:9644"))
        self.assertIn("DNS rebinding", call(node, "status", host="attacker.example"))

    @unittest.skipUnless("TOPICS" in os.environ, "measures latency, so it needs an idle machine")
    def test_every_page_renders_within_200_ms(self):
        node = self.start_node(WITH_ACLS | {"log.level": "info"})
        client = AdminClient({"bootstrap.servers": node.address("PLAINTEXT")})
        for future in client.create_topics(
            [NewTopic(f"topic-{number}", 1) for number in range(int(os.environ["TOPICS"]))]
        ).values():
            future.result()
        cli_json_lines(node, "produce orders", "a record\n" * 1000)
        cli_json_lines(node, "group reset billing --force -t orders --to 0 -y")
        self.create_shipping_queue(node)
        self.open_console(node)
        self.log_in("pat")
        times = dict(zip(PAGES, zip(*([self.navigate(page) for page in PAGES] for _ in range(7)))))
        for page, samples in times.items():
            print(f"{page:26} {statistics.median(samples):4.0f} ms [{min(samples):.0f}-{max(samples):.0f}]")
        self.assertEqual([page for page, samples in times.items() if statistics.median(samples) > 200], [])
