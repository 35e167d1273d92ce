"""Tests in Chromium that a task can be finished where it starts, and that forms and lists do not mislead."""

import json
import re
import shlex
import time

from confluent_kafka import Consumer, Producer
from playwright.sync_api import expect

from testkit.environment import CACHE
from testkit.security import SECRET, eventually, run_cli, write_file

from helpers import await_ready, cli_json, cli_json_lines, settle
from test_console import MARKUP, WITH_ACLS, ConsoleTestCase
from test_console_amqp import MessagingConsoleTestCase, amqp_route

LAPTOP, PHONE = {"width": 1280, "height": 800}, {"width": 360, "height": 740}
HOUR_MS = 3_600_000


class TaskTestCase(MessagingConsoleTestCase):
    def setUp(self):
        self.node = self.start_amqp_node()

    def open_page(self, route):
        self.open_console(self.node)
        self.page.set_viewport_size(LAPTOP)
        self.navigate(route)

    def cli(self, *words):
        return run_cli(words[0], "-s", self.node.address("PLAINTEXT"), *words[1:])

    def produce(self, topic, records):
        producer = Producer({"bootstrap.servers": self.node.address("PLAINTEXT"), "log_level": 0})
        for record in records:
            producer.produce(topic, **record)
        self.assertEqual(producer.flush(60), 0)

    def search(self, **fields):
        for name, text in fields.items():
            self.page.locator(f"main [name={name}]").fill(text)
        self.page.get_by_role("button", name="Search", exact=True).click()

    def check_on_phone(self, name, table, *texts):
        """Asserts that the first row of a table shows the texts without sideways scrolling."""
        self.page.set_viewport_size(PHONE)
        self.rows(table).first.evaluate("(row) => row.scrollIntoView({ block: 'center' })")
        self.check_accessibility(f"tasks-{name}-phone")
        for text in texts:
            expect(self.rows(table).first.get_by_text(text).first).to_be_in_viewport(ratio=1)
        self.page.set_viewport_size(LAPTOP)
        self.check_accessibility(f"tasks-{name}")


class DeadLetters(TaskTestCase):
    def reject(self, bodies, **options):
        """Leaves messages without IDs in the queue `dead`, as dead letters of `invoices`."""
        self.amqp = self.channel()
        self.amqp.confirm_delivery()
        self.amqp.queue_declare("dead", **({"durable": True} | options))
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "dead"}
        self.amqp.queue_declare("invoices", durable=True, arguments=route)
        for body in bodies:
            self.amqp.basic_publish("", "invoices", body)
            self.amqp.basic_reject(self.amqp.basic_get("invoices")[0].delivery_tag, requeue=False)
        eventually(lambda: cli_json(self.node, "queue describe dead")["ready"] == len(bodies))

    def drain(self, queue):
        return [body.decode() for body in iter(lambda: self.amqp.basic_get(queue, auto_ack=True)[2], None)]

    def test_amqp_dead_letter_without_an_id_is_redriven_wherever_it_is_shown(self):
        bodies = ["twin", "twin", *(f"bill {number}" for number in range(2, 60))]
        self.reject(bodies)
        self.open_page(amqp_route("queues", "/", "dead"))
        self.run_action("Redrive the messages", "has no ready message 'typo'", message_id="typo")
        self.press("Peek")
        expect(self.rows("Next messages").first).to_contain_text("rejectedinvoices")
        self.check_on_phone("amqp-dead-letters", "Next messages", "Redrive", "twin", "rejected")
        self.run_action("Redrive offset 1 of dead", "Done. Redrove 1 record to invoices.")
        expect(self.page.get_by_role("button", name="Redrive offset 1 of dead")).to_have_count(0)
        self.press("Load more")
        self.page.get_by_label("Filter Next messages").fill("bill 57")
        self.run_action("Redrive offset 57 of dead")
        self.navigate("topics/dead")
        self.run_action("Redrive offset 58 of dead")
        self.run_action("Redrive offset 58 of dead", "has no ready message '58'")
        self.navigate("where/dead-0-7")
        self.run_action("Redrive offset 7 of dead")
        self.assertEqual(self.drain("invoices"), ["twin", "bill 57", "bill 58", "bill 7"])
        self.assertEqual(self.drain("dead"), [body for at, body in enumerate(bodies) if at not in (1, 7, 57, 58)])

    def test_message_without_an_origin_is_moved_to_a_queue_that_the_user_names(self):
        self.reject([])
        for body in "ab":
            self.amqp.basic_publish("", "dead", body)
        self.open_page(amqp_route("queues", "/", "dead"))
        self.press("Peek")
        self.run_action("Move offset 1 of dead", to="invoices")
        self.assertEqual((self.drain("invoices"), self.drain("dead")), (["b"], ["a"]))

    def test_cli_redrives_the_listed_dead_letter_of_every_kind_of_queue(self):
        quorum = {"arguments": {"x-queue-type": "quorum"}}
        for options in (quorum, {"arguments": {"x-max-priority": 5}}, {"durable": False, "auto_delete": True}):
            self.reject(["a", "b", "c"], **options)
            record = cli_json(self.node, "queue dead-letters invoices")["dead_letters"][1]["record"]
            self.assertIn(record, self.cli("queue", "dead-letters", "invoices")[1])
            for queue, wrong in (("dead", record.split("@")[0] + "@00000000"), ("dead", "x"), ("invoices", record)):
                code, output = self.cli("redrive", "--queue", queue, "--record", wrong)
                self.assertEqual((code, "has no ready message" in output), (1, True), output)
            for flag in ("--dry-run", ""):
                self.assertEqual(cli_json(self.node, f"redrive --queue dead --record {record} {flag}")["redriven"], 1)
            self.assertEqual((self.drain("invoices"), self.drain("dead")), (["b"], ["a", "c"]))
            self.amqp.queue_delete("dead")

    def test_dead_letter_of_a_share_group_is_redriven_wherever_it_is_shown(self):
        cli_json_lines(self.node, "topic create orders -p 1")
        cli_json_lines(self.node, "queue create billing -t orders --dead-letter-topic dlq.orders")
        cli_json_lines(self.node, "produce orders", "a\nb\nc\nd\n")
        settle(self.node, "billing", "orders", 4)
        eventually(lambda: len(cli_json(self.node, "queue dead-letters billing")["dead_letters"]) == 4)
        self.open_page("topics/dlq.orders")
        self.run_action("Redrive offset 2", "Redrove 1 record to orders.")
        self.navigate("where/dlq.orders-0-0")
        self.run_action("Redrive offset 0")
        cli_json(self.node, "redrive --queue billing --record 0/3")
        values = [record["value"] for record in cli_json_lines(self.node, "consume orders --from 4 --exit")]
        self.assertEqual(values, ["c", "a", "d"])
        self.navigate("queues/billing/dead-letters")
        self.check_on_phone("dead-letters", "Dead letters", "Redriven", "Rejected")


class DelayedRecords(TaskTestCase):
    def test_one_of_many_is_found_by_its_key_and_canceled_wherever_it_is_shown(self):
        cli_json_lines(self.node, "topic create reminders -p 1 -c delay.enable=true")
        lines = "".join(f"user-{number}:call {number}\n" for number in range(3000))
        cli_json_lines(self.node, "produce reminders -K : --delay 2h", lines)
        self.open_page("where")
        self.page.get_by_label("Name", exact=True).fill("reminders")
        self.page.get_by_label("Key", exact=True).fill("user-2450")
        self.press("Find")
        self.run_action("Cancel delivery reminders-0-2450")
        expect(self.rows("Records")).to_contain_text(["canceled"])
        self.page.get_by_label("Include hidden records").uncheck()
        self.search()
        self.assert_shows("To find delayed records")

        self.navigate("topics/reminders/timers")
        self.search(key="user-2450")
        self.assert_shows("No matches.")
        self.search(key="user-2999")
        expect(self.rows("Pending delayed records")).to_contain_text(["call 2999"])
        self.check_on_phone("timers", "Pending delayed records", "Cancel delivery", "user-2999", "call 2999")
        self.page.set_viewport_size(PHONE)
        self.press("Cancel delivery")
        expect(self.page.get_by_role("dialog")).to_contain_text("Key: user-2999")
        self.check_accessibility("tasks-cancel-phone")
        self.press("Keep")
        self.run_action("Cancel delivery")
        self.navigate("where/reminders-0-5")
        self.run_action("Cancel delivery")
        self.assertEqual(cli_json(self.node, "timers reminders")["pending"], 2997)


class StuckConsumers(TaskTestCase):
    def test_entry_leads_to_the_record_and_the_group_can_skip_it(self):
        cli_json_lines(self.node, "config set attention.after.ms=3000")
        cli_json_lines(self.node, "topic create orders -p 1")
        cli_json_lines(self.node, "produce orders", "fine\npoison\nlater\n")
        self.assertEqual(self.cli("group", "reset", "--force", "-t", "orders", "--to", "1", "-y", "--", "-g")[0], 0)
        settings = {"group.id": "-g", "enable.auto.commit": False, "log_level": 0}
        consumer = Consumer({"bootstrap.servers": self.node.address("PLAINTEXT"), **settings})
        self.addCleanup(consumer.close)
        consumer.subscribe(["orders"])
        self.assertIsNotNone(consumer.poll(60))
        self.open_page("overview")
        entry = self.page.locator(".entry", has_text="stuck consumer")
        code, output = run_cli(*shlex.split(entry.locator("code").inner_text())[1:])
        self.assertEqual((code, "orders" in output), (0, True), output)
        self.assertIn("record: corelane search --id orders-0-1", self.cli("status")[1])

        entry.get_by_role("link", name="-g", exact=True).click()
        expect(self.page.locator("h1")).to_have_text("-g")
        expect(entry).to_contain_text("skip that record")
        self.check_on_phone("stuck", "Partitions", "Skip", "Show")
        self.follow("orders-0-1")
        expect(self.rows("Records")).to_contain_text(["poison", "later"])
        expect(entry).to_have_count(0)
        self.page.go_back()
        self.run_action("Skip the first record from offset 1", "member")
        consumer.close()
        self.press("Skip the first record from offset 1")
        expect(self.page.get_by_role("dialog")).to_contain_text("orders-0-1: poison")
        self.page.keyboard.press("Escape")
        self.run_action("Skip the first record from offset 1")
        expect(self.page.get_by_role("button", name="Skip the first record from offset 2")).to_be_visible()
        expect(entry).to_have_count(0)


class Searches(TaskTestCase):
    def test_search_by_time_says_what_it_left_out_and_can_include_it(self):
        cli_json_lines(self.node, "topic create meters -p 1")
        start = int(time.time() * 1000) - 5 * HOUR_MS
        times = {"early": start - HOUR_MS, "punctual": start, "next": start + 2 * HOUR_MS, "late": start + 1}
        self.produce("meters", [{"value": value, "timestamp": at} for value, at in times.items()])
        bounds = {"from": str(start), "until": str(start + HOUR_MS)}
        self.open_page("topics/meters")
        self.search(**bounds)
        self.assert_shows("Not searched: 2 written later")
        expect(self.rows("Records")).to_have_text([re.compile("punctual$")])
        self.check_on_phone("late", "Records", "punctual")
        self.page.get_by_label("Include late records").check()
        self.search()
        expect(self.rows("Records")).to_have_text([re.compile("punctual$"), re.compile("late$")])
        expect(self.page.locator("main")).not_to_contain_text("Not searched")
        self.assertIn("add --include-late", self.cli("search", "meters", "--until", bounds["until"])[1])
        self.assertIn(f"write @{start}", self.cli("topic", "trim", "meters", "--before", str(start), "--dry-run")[1])

    def test_new_search_drops_the_filter_and_every_header_can_be_seen(self):
        cli_json_lines(self.node, "topic create orders -p 1")
        headers = [(f"h{number}", "x") for number in range(250)]
        self.produce("orders", [*({"value": f"order {n}"} for n in range(20)), {"value": "wide", "headers": headers}])
        self.open_page("topics/orders")
        self.page.get_by_label("Filter Records").fill("order 7")
        expect(self.rows("Records")).to_have_count(1)
        self.search(value="wide")
        expect(self.rows("Records")).to_contain_text(["wide"])
        self.press("Open")
        self.assert_shows("200 of 250 headers are shown.")
        self.press("Show more headers")
        self.assert_shows("Header h249")

    def test_names_match_in_any_case_and_the_exact_one_comes_first(self):
        for line in ("topic create orders", "topic create EU.Orders", "group reset Orders --force -t orders --to 0 -y"):
            cli_json_lines(self.node, line)
        self.assertEqual([row["topic"] for row in cli_json(self.node, "topic list ORD")], ["EU.Orders", "orders"])
        self.open_page("topics")
        with self.page.expect_response(lambda reply: "eu.ord" in (reply.request.post_data or "")):
            self.page.get_by_label("Filter All topics").evaluate("(box) => { box.value = 'eu.ord'; box.oninput(); }")
        expect(self.page.locator("main:not([aria-busy]) tbody tr")).to_contain_text(["EU.Orders"])
        for name in ("orders", "Orders"):
            self.page.keyboard.press("Control+k")
            self.page.keyboard.type(name + "\n")
            expect(self.page.locator("h1")).to_have_text(name)


class Forms(TaskTestCase):
    def test_errors_name_fields_and_odd_quantities_are_handled(self):
        self.open_page("topics")
        self.run_action("Create a topic", topic="forever", retention_time="-1")
        settings = cli_json(self.node, "topic describe forever")["settings"]
        self.assertIn(("retention.ms", "-1"), [(row["setting"], row["value"]) for row in settings])
        self.press("Create a topic")
        self.page.get_by_label("Retention time").fill("1e308")
        self.assertTrue(self.page.get_by_label("Retention time").evaluate("(box) => box.validity.rangeOverflow"))
        self.navigate("topics/forever")
        self.search(filter="amount >")
        self.assert_shows("invalid “Filter expression” at position")
        self.run_action("Produce", "“Partition” 9", partition="9", value=MARKUP)

        self.navigate(amqp_route("overview"))
        for name, size in (("laptop", LAPTOP), ("phone", PHONE)):
            self.page.set_viewport_size(size)
            self.press("Declare AMQP queue")
            dialog = self.page.get_by_role("dialog")
            for button in dialog.get_by_role("button").all():
                expect(button).to_be_in_viewport(ratio=1)
            self.page.screenshot(path=CACHE / f"screenshots/tasks-declare-{name}.png")
            dialog.locator("[name=name]").fill("jobs")
            dialog.locator("[name=message_ttl]").fill("soon")
            dialog.locator("[type=submit]").click()
            error = dialog.get_by_role("alert")
            expect(error).to_contain_text("invalid value 'soon' for “Message TTL”")
            expect(error).not_to_contain_text("--")
            expect(error).to_be_in_viewport(ratio=1)
            self.assertLess(error.bounding_box()["y"], dialog.locator("[type=submit]").bounding_box()["y"] - 40)
            self.page.screenshot(path=CACHE / f"screenshots/tasks-declare-error-{name}.png")
            self.page.keyboard.press("Escape")

    def test_empty_mqtt_page_asks_to_enable_mqtt_only_if_it_is_off(self):
        self.open_page("overview")
        self.assert_shows("Nothing needs attention.")
        self.navigate("mqtt")
        self.assert_shows("No sessions.")
        expect(self.page.locator("main")).not_to_contain_text("--enable")
        self.page.goto(f"http://{self.start_node({'console.listener.name': 'PLAINTEXT'}).admin_address}/#/mqtt")
        self.assert_shows("--enable mqtt")

    def test_misleading_user_names_are_refused_unless_the_user_exists(self):
        self.open_page("users")
        for name, reason in (("*", "all users"), ("User:x", "omit 'User:'"), (" bob ", "with a space")):
            self.run_action("Create", reason, user=name)
            user = {"name": name, "password_hash": "A" * 48, "hashing_algorithm": "rabbit_password_hashing_sha256"}
            cli_json_lines(self.node, "amqp definitions import", json.dumps({"users": [user | {"tags": []}]}))
            for words in (("password", name), ("delete", name)):
                code, output = self.cli("user", *words)
                self.assertEqual(code, 0, output)


class ThreeNodes(ConsoleTestCase):
    def test_warning_names_a_topic_of_the_user(self):
        nodes = self.spawn_cluster({"cores": 1, "console.listener.name": "PLAINTEXT"}, {})
        await_ready(nodes)
        cli_json_lines(nodes[0], "topic create orders -p 1 --replicas 3")
        cli_json_lines(nodes[0], "group reset billing --force -t orders --to 0 -y")
        self.open_console(nodes[0])
        nodes[2].broker.stop()
        self.assert_shows("partitions (orders-0, ...)")


class FewRights(ConsoleTestCase):
    def test_user_who_may_not_see_hidden_records_still_finds_the_others(self):
        node = self.start_node(WITH_ACLS)
        for line in (
            "topic create orders -p 1",
            f"user create sam --password-file {write_file('sam-password', SECRET)}",
            "user grant sam read --topic orders",
        ):
            cli_json_lines(node, line)
        cli_json_lines(node, "produce orders -K :", "ann:paid\n")
        self.open_console(node)
        self.log_in("sam")
        self.navigate("where")
        self.page.get_by_label("Name", exact=True).fill("orders")
        self.page.get_by_label("Key", exact=True).fill("ann")
        self.press("Find")
        expect(self.rows("Records")).to_contain_text(["paid"])
