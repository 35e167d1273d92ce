"""Tests in Chromium that a destructive action does exactly what it has counted, and that warnings are shown."""

import json
import subprocess
import time

from playwright.sync_api import Locator, Route, expect

from testkit.security import Node, eventually

from helpers import await_ready, cli_json, cli_json_lines
from test_console import WITH_ACLS
from test_console_amqp import MessagingConsoleTestCase, amqp_route

HOUR_MS = 3_600_000
PLAIN = {"console.listener.name": "PLAINTEXT"}


def produce_at(node: Node, topic: str, timestamp_ms: int, count: int) -> None:
    line = json.dumps({"value": "x", "timestamp": timestamp_ms}) + "\n"
    cli_json_lines(node, f"produce {topic} --json-lines", line * count)


def create_orders(node: Node) -> None:
    """Creates a topic with 30 records from two hours ago and 5 new ones, of which the group billing has read 10."""
    cli_json_lines(node, "topic create orders -p 1")
    produce_at(node, "orders", int(time.time() * 1000) - 2 * HOUR_MS, 30)
    cli_json_lines(node, "produce orders", "new\n" * 5)
    cli_json_lines(node, "group reset billing --force -t orders --to 10 -y")


class ActionsConsole(MessagingConsoleTestCase):
    @property
    def dialog(self) -> Locator:
        return self.page.get_by_role("dialog")

    def preview(self, button: str, *texts: str, **fields: str) -> None:
        """Opens an action's dialog, fills it in, and asserts that it shows the texts before anything is confirmed."""
        self.press(button)
        for name, text in fields.items():
            control = self.dialog.locator(f"[name={name}]")
            (control.select_option if name.endswith("_unit") else control.fill)(text)
        if "Preview" in self.dialog.locator("[type=submit]").inner_text():
            self.submit("Planned changes")
        for text in texts:
            expect(self.dialog).to_contain_text(text)

    def submit(self, outcome: str) -> None:
        self.dialog.locator("[type=submit]").click()
        expect(self.dialog).to_contain_text(outcome)

    def dismiss(self, screenshot: str = "") -> None:
        if screenshot:
            self.check_accessibility(f"actions-{screenshot}")
        self.page.keyboard.press("Escape")
        expect(self.page.locator("dialog")).to_have_count(0)

    def publish(self, node: Node, queue: str, count: int) -> None:
        for _ in range(count):
            node.cli("amqp", "publish", "--queue", queue, "x")

    def test_clear_all_matches_clears_the_rows_that_the_filter_leaves(self) -> None:
        node = self.start_amqp_node()
        kept = [f"sensors/{number}" for number in range(9)]
        for topic in (*kept, "sensors/old-a", "-old-b"):
            options = ["-h", "127.0.0.1", "-p", str(self.mqtt_port), "-q", "1", "-r", "-m", "1"]
            subprocess.run(["mosquitto_pub", *options, "-t", topic], check=True)
        self.open_console(node)
        self.navigate("mqtt/retained")
        self.preview("Clear all matches", "This will clear 11 retained messages")
        self.dismiss()
        self.page.get_by_label("Filter Retained messages").fill("nothing")
        expect(self.page.get_by_role("button", name="Clear all matches")).to_be_disabled()
        self.page.get_by_label("Filter Retained messages").fill("old")
        self.preview("Clear all matches", "This will clear 2 retained messages")
        self.check_accessibility("actions-retained")
        self.submit("Done: cleared 2 retained messages")
        self.assertEqual(sorted(row["topic"] for row in cli_json(node, "mqtt retained list")), kept)

    def test_shorter_retention_shows_the_loss_and_the_groups_that_have_not_read_it(self) -> None:
        node = self.start_node(PLAIN)
        create_orders(node)
        self.open_console(node)
        for page, setting, amount, unit, lost, unread in (
            ("settings", "log.retention.ms", "30", "ms", 35, 25),
            ("topics/orders/settings", "retention.ms", "1", "hours", 30, 20),
        ):
            self.navigate(page)
            self.page.get_by_role("searchbox").fill(setting)
            texts = (f"deletes up to {lost} records of orders", f"'billing' has not finished up to {unread} of")
            self.preview(f"Change {setting}", *texts, value_unit=unit, value=amount)
            self.dismiss(setting)
        self.assertEqual(cli_json(node, "config get retention.ms --topic orders")[0]["from"], "default")
        self.preview("Change retention.ms", "deletes no records now", value_unit="hours", value="3")
        self.submit("Done")
        self.assertEqual(cli_json(node, "config get retention.ms --topic orders")[0]["value"], str(3 * HOUR_MS))

    def test_redrive_names_the_queue_that_it_empties(self) -> None:
        node = self.start_amqp_node()
        cli_json_lines(node, "queue create orders.dead")
        self.open_console(node)
        self.navigate(amqp_route("queues", "/"))
        route = {"dead_letter_exchange": "amq.default", "dead_letter_routing_key": "orders.dead"}
        self.run_action("Declare AMQP queue", name="orders", **route)
        self.publish(node, "orders", 4)
        cli_json_lines(node, "queue get orders -n 3 --reject")
        eventually(lambda: cli_json(node, "queue describe orders.dead")["ready"] == 3)
        self.navigate(amqp_route("queues", "/", "orders"))
        self.preview("Redrive the messages", "This will move 3 records out of the queue orders.dead to orders.")
        self.check_accessibility("actions-redrive")
        self.submit("Redrove 3 records")
        ready = [cli_json(node, f"queue describe {name}")["ready"] for name in ("orders", "orders.dead")]
        self.assertEqual(ready, [4, 0])

    def test_count_that_has_changed_must_be_confirmed_again(self) -> None:
        node = self.start_amqp_node()
        cli_json_lines(node, "queue create jobs")
        self.publish(node, "jobs", 2)
        self.open_console(node)
        self.navigate(amqp_route("queues", "/", "jobs"))
        self.preview("Delete", "with 2 messages")
        self.dismiss()
        self.preview("Purge", "This will purge 2 ready messages")
        self.publish(node, "jobs", 1)
        self.submit("Nothing was done")
        expect(self.dialog).to_contain_text("This will purge 3 ready messages")
        self.assertEqual(cli_json(node, "queue describe jobs")["ready"], 3)
        self.check_accessibility("actions-recount")
        self.submit("Done: purged 3 ready messages")

    def test_button_of_a_row_that_has_moved_acts_on_that_row(self) -> None:
        node = self.start_amqp_node()
        for line in ("topic create events", "amqp vhost create a", "amqp vhost create b"):
            cli_json_lines(node, line)
        for vhost in "ab":
            cli_json_lines(node, f"mqtt rule to-kafka up meters/# events --vhost {vhost}")
        self.open_console(node)
        self.navigate("mqtt/rules")
        expect(self.rows("Rules")).to_have_count(2)
        self.assertIn("--vhost a", self.run_action("Delete rule up"))
        expect(self.rows("Rules")).to_have_count(1)
        self.assertIn("--vhost b", self.run_action("Delete rule up"))

    def test_time_is_labeled_and_previewed_in_another_time_zone(self) -> None:
        node = self.start_node(PLAIN)
        cli_json_lines(node, "topic create orders -p 1 -c retention.ms=-1")
        nine_utc_ms = 1_578_214_800_000
        for hours in (-1, 1, 6):
            produce_at(node, "orders", nine_utc_ms + hours * HOUR_MS, 10)
        cli_json_lines(node, "group reset billing --force -t orders --to 0 -y")
        self.open_console(node)
        browser = self.page.context.new_cdp_session(self.page)
        browser.send("Emulation.setTimezoneOverride", {"timezoneId": "America/New_York"})
        self.navigate("groups/billing")
        self.preview("Reset offsets", "is in UTC", "2020-01-05 09:00:00", "4:00:00", "EST", position="2020-01-05T09:00")
        self.check_accessibility("actions-time-zone")
        self.submit("Done")
        self.dismiss()
        self.assertEqual(cli_json(node, "group list")[0]["lag"], 20)
        self.navigate("topics/orders")
        texts = ("2020-01-05 14:00:00", "9:00:00", "'billing' has not finished up to 10 of")
        self.preview("Trim", *texts, before="2020-01-05T09:00-05:00")
        self.check_accessibility("actions-trim")
        self.submit("Done: deleted up to 20 records")

    def test_outcome_of_a_slow_action_is_shown_whatever_the_user_presses(self) -> None:
        node = self.start_node(PLAIN)
        self.open_console(node)
        held: list[Route] = []

        def hold_creation(route: Route) -> None:
            is_creation = route.request.post_data_json.get("words", [])[:2] == ["user", "create"]
            held.append(route) if is_creation else route.continue_()

        self.page.route("**/console/call", hold_creation)
        for user, leave in (("bob", lambda: self.page.keyboard.press("Escape")), ("eve", self.page.go_back)):
            self.navigate("topics")
            self.navigate("users")
            self.preview("Create", user=user)
            self.submit("Running")
            expect(self.dialog.get_by_role("button", name="Cancel")).to_be_disabled()
            self.check_accessibility("actions-running")
            leave()
            self.page.keyboard.press("Escape")
            eventually(lambda: self.page.evaluate("true") and held)
            held.pop().continue_()
            expect(self.dialog).to_contain_text("Copy the password now")
            self.dismiss(f"password-{user}")

    def test_form_neither_changes_an_existing_group_nor_revives_a_deleted_topic(self) -> None:
        node = self.start_node(PLAIN)
        create_orders(node)
        cli_json_lines(node, "queue create workers --topic orders --filter paid --delivery-limit 3")
        self.open_console(node)
        self.navigate("queues")
        self.run_action("Create share group", "already exists", group="workers", topic="orders", limit="9")
        self.assertEqual(cli_json(node, "config get share.delivery.count.limit --group workers")[0]["value"], "3")
        self.navigate("queues/workers")
        self.preview("Delete", "This will delete share group workers")
        self.submit("Done")
        self.dismiss()
        self.assertEqual(cli_json(node, "forward list"), [])
        self.run_action("Create share group", group="workers", topic="orders")
        self.assertEqual(cli_json(node, "queue get workers")["value"], "x")

        self.navigate("topics/orders")
        self.preview("Delete", "This will delete topic orders with 35 records.", "billing")
        self.check_accessibility("actions-delete-topic")
        self.submit("Done")
        self.dismiss()
        expect(self.page.locator("h1")).to_have_text("Topics")
        self.page.go_back()
        self.run_action("Produce", "does not exist", value="x")
        self.assertEqual(cli_json(node, "topic list orders"), [])

    def test_count_is_unknown_while_a_node_is_down(self) -> None:
        nodes = self.spawn_cluster({"cores": 1, **PLAIN}, {})
        await_ready(nodes)
        cli_json_lines(nodes[0], "topic create orders -p 3 --replicas 1 -c min.insync.replicas=1")
        cli_json_lines(nodes[0], "produce orders", "x\n" * 9)
        self.open_console(nodes[0])
        nodes[2].broker.kill()
        self.navigate("topics/orders/settings")
        self.assert_shows("node 3 is down")
        self.preview("Change retention.ms", "an unknown number of records of orders", value_unit="hours", value="1")
        self.dismiss()
        self.preview("Delete", "topic orders with an unknown number of records")
        self.dismiss("node-down")

    def test_user_with_few_rights_is_refused_before_confirming_and_sees_no_other_group(self) -> None:
        node = self.start_node(WITH_ACLS)
        create_orders(node)
        cli_json_lines(node, "acl allow paul describe,describe-configs,delete --topic orders")
        self.open_console(node)
        self.log_in("paul")
        self.navigate("topics/orders/settings")
        self.preview("Change retention.ms", "The effect is unknown: cannot change", value_unit="hours", value="1")
        self.dismiss("few-rights")
        self.preview("Trim", before="20")
        expect(self.dialog).not_to_contain_text("billing")
        expect(self.dialog).to_contain_text("you may not describe")
        self.dismiss("few-rights-trim")

    def test_warnings_of_a_successful_command_are_shown(self) -> None:
        node = self.start_amqp_node()
        cli_json_lines(node, "topic create orders -p 1 -c delay.enable=true")
        cli_json_lines(node, "produce orders", '{"amount": 5}\n')
        self.open_console(node)
        self.navigate("topics")
        self.preview("Create view", topic="large", source="orders", filter="amount > 1")
        self.submit("Done")
        expect(self.dialog.locator(".problems")).to_contain_text("amount")
        self.dismiss("view-warning")
        self.navigate("topics/orders")
        self.run_action("Produce", "is in the past", value="x", delay="2020-01-05T09:00")

    def test_dead_letter_route_that_leads_nowhere_is_never_green(self) -> None:
        node = self.start_amqp_node()
        for line in ("config set attention.after.ms=1000", "amqp exchange declare dlx --type fanout"):
            cli_json_lines(node, line)
        cli_json_lines(node, "queue create dead")
        cli_json_lines(node, "amqp bind dlx dead")
        cli_json_lines(node, "queue create good --dead-letter-exchange dlx")
        self.open_console(node)
        self.navigate(amqp_route("queues", "/"))
        self.run_action("Declare AMQP queue", "'morgue' does not exist", name="typo", dead_letter_exchange="morgue")
        self.navigate(amqp_route("queues", "/", "typo"))
        self.assert_tile("Dead letters", "reach no queue")
        self.navigate("forwards")
        expect(self.rows("All forwards").locator(".bad, .good")).to_have_text(["dead end", "running"])
        self.check_accessibility("actions-dead-end")
        self.navigate(amqp_route("exchanges", "/", "dlx"))
        self.preview("Delete", "with 1 binding", "queue 'good' forwards messages to exchange 'dlx'")
        self.check_accessibility("actions-delete-exchange")
        self.submit("Done")
        self.dismiss()
        self.navigate("overview")
        expect(self.page.locator(".attention .entry", has_text="leads nowhere")).to_have_count(2)
