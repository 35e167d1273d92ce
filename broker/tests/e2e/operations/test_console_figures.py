"""Tests in Chromium and in the CLI that every figure and verdict is right, or marked as unknown or old."""

import subprocess
import tempfile

from confluent_kafka import Consumer, TopicPartition
from playwright.sync_api import Locator, Route, expect

from testkit.environment import WORK
from testkit.security import PASSWORD_FILE, Node, eventually, run_cli

from helpers import await_ready, cli_json, cli_json_lines, settle
from test_console import WITH_ACLS
from test_console_amqp import MessagingConsoleTestCase, amqp_route

NO_LOGIN = {"console.listener.name": "PLAINTEXT"}
OLD = "These figures are old."


class FiguresTestCase(MessagingConsoleTestCase):
    def old_note(self) -> Locator:
        return self.page.get_by_text(OLD)

    def tile(self, name: str) -> Locator:
        return self.page.locator(".tiles div", has=self.page.get_by_text(name, exact=True)).locator("dd")

    def commit(self, node: Node, group: str, topic: str, offset: int) -> None:
        """Commits an offset in the first partition only."""
        consumer = Consumer({"bootstrap.servers": node.address("PLAINTEXT"), "group.id": group, "log_level": 0})
        consumer.commit(offsets=[TopicPartition(topic, 0, offset)], asynchronous=False)
        consumer.close()

    def start_cluster(self) -> list[Node]:
        nodes = self.spawn_cluster(NO_LOGIN | {"cores": 1}, {})
        await_ready(nodes)
        return nodes


class Counts(FiguresTestCase):
    def test_lag_of_a_stopped_group_covers_every_partition(self) -> None:
        node = self.start_node(NO_LOGIN | {"attention.after.ms": 3000})
        cli_json_lines(node, "topic create orders -p 3")
        cli_json_lines(node, "produce orders -p 0", "order\n")
        self.commit(node, "billing", "orders", 1)
        for partition in (1, 2):
            cli_json_lines(node, f"produce orders -p {partition}", "order\n" * 500)
        self.open_console(node)
        expect(self.page.locator(".entry", has_text="billing")).to_contain_text("No consumer for 1000 messages")
        self.navigate("groups/billing")
        self.assert_tile("Lag", "1,000")
        expect(self.rows("Partitions")).to_have_count(3)
        self.assert_shows("includes 1000 records in partitions without a committed offset")
        self.check_accessibility("figures-stopped-group")

        cli_json_lines(node, "topic add-partitions orders 1")
        cli_json_lines(node, "produce orders -p 3", "order\n" * 7)
        self.assert_tile("Lag", "1,007")
        self.assertEqual(cli_json(node, "group list")[0]["lag"], 1007)
        eventually(lambda: node.metric('corelane_group_lag_records{group="billing"') == 1007)

    def test_ready_counts_neither_markers_nor_filtered_records(self) -> None:
        node = self.start_node(NO_LOGIN)
        cli_json_lines(node, "topic create parcels -p 1")
        cli_json_lines(node, "queue create shipping -t parcels --dead-letter-topic dlq.parcels")
        cli_json_lines(node, "queue create express -t parcels --filter express")
        cli_json_lines(node, "produce parcels", "a\nb\nc\n")
        settle(node, "shipping", "parcels", 3)
        eventually(lambda: cli_json(node, "queue describe shipping")["dead"] == 3)
        self.open_console(node)
        self.navigate("queues/shipping/dead-letters")
        self.run_action("Redrive all", "Redrove 3 records.")
        self.assertGreater(cli_json(node, "topic describe parcels")["partitions"][0]["end"], 6, "there is a marker")
        self.assert_tile("Ready", "3")
        self.assert_tile("Died in total", "3")
        ready = {row["queue"]: row["ready"] for row in cli_json(node, "queue list")}
        self.assertEqual(ready, {"shipping": 3, "express": 0})
        eventually(lambda: [row["messages"] for row in cli_json(node, "status")["backlogs"]] == [3])
        self.check_accessibility("figures-ready")

        cli_json_lines(node, "produce parcels", "x\n" * 1000)
        self.navigate("queues/shipping")
        expect(self.page.get_by_text("Ready is an upper bound")).to_be_visible()

    def test_dead_letters_are_counted_and_a_peek_follows_a_purge(self) -> None:
        node = self.start_amqp_node()
        channel = self.channel()
        channel.queue_declare("orders.dead", durable=True)
        route = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": "orders.dead"}
        channel.queue_declare("orders", durable=True, arguments=route)
        channel.confirm_delivery()
        for _ in range(6):
            channel.basic_publish("", "orders", "order")
            channel.basic_reject(eventually(lambda: channel.basic_get("orders")[0]).delivery_tag, requeue=False)
        self.open_console(node)
        self.navigate(amqp_route("queues", "/", "orders"))
        self.assert_tile("Dead letters", "6 in orders.dead")
        self.assertEqual(cli_json(node, "queue describe orders")["dead_letters"], 6)
        self.check_accessibility("figures-dead-letters")

        self.follow("orders.dead")
        expect(self.page.locator("h1")).to_have_text("orders.dead")
        self.press("Peek")
        expect(self.rows("Next messages")).to_have_count(6)
        channel.queue_purge("orders.dead")
        expect(self.rows("Next messages")).to_have_count(0)
        self.navigate(amqp_route("queues", "/", "orders"))
        self.assert_tile("Dead letters", "0 in orders.dead")

    def test_binary_retained_message_keeps_its_bytes(self) -> None:
        node = self.start_amqp_node()
        publish = ["mosquitto_pub", "-h", "127.0.0.1", "-p", str(self.mqtt_port), "-q", "1", "-r", "-t", "blob", "-s"]
        subprocess.run(publish, input=bytes(range(256)), check=True)
        self.open_console(node)
        self.navigate("mqtt/retained")
        self.press("Open blob")
        self.page.get_by_role("dialog").get_by_role("combobox").select_option("Hex")
        expect(self.page.locator("dialog pre")).to_have_text(bytes(range(256)).hex(" "))
        self.check_accessibility("figures-retained")

    def test_last_backup_is_one_that_exists(self) -> None:
        node = self.start_node(NO_LOGIN | {"remote.log.storage.url": f"file://{tempfile.mkdtemp(dir=WORK)}"})
        cli_json_lines(node, "produce orders", "order\n")
        for _ in range(2):
            cli_json_lines(node, "backup create --cluster")
        first, second = cli_json(node, "backup list")
        self.open_console(node)
        self.navigate("backups")
        expect(self.tile("Last backup")).to_contain_text("UTC")
        cli_json_lines(node, f"backup delete {second['id']}")
        self.assertEqual(cli_json(node, "backup status")["last_backup"], first["created"])
        cli_json_lines(node, f"backup delete {first['id']}")
        self.assert_tile("Last backup", "None")
        self.assertEqual(node.metric("corelane_backup_last_success_timestamp_seconds"), 0)

    def test_records_tab_stays_current_and_says_when_its_list_does_not(self) -> None:
        node = self.start_node(NO_LOGIN)
        cli_json_lines(node, "topic create orders -p 1")
        cli_json_lines(node, "produce orders", "order-1.\n")
        self.open_console(node)
        self.navigate("topics/orders")
        cli_json_lines(node, "produce orders", "order-2.\n")
        self.assert_tile("Records", "2")
        expect(self.rows("Records").first).to_contain_text("order-2.")

        self.page.locator("[name=value]").fill("order")
        self.press("Search")
        self.assert_shows("and is not refreshed.")
        cli_json_lines(node, "produce orders", "order-3.\n")
        self.assert_tile("Records", "3")
        expect(self.rows("Records")).to_have_count(2)
        self.check_accessibility("figures-search")


class Outages(FiguresTestCase):
    expected_errors = ("Failed to load resource",)

    def test_figures_of_a_suspended_or_killed_node_are_marked_as_old(self) -> None:
        nodes = self.start_cluster()
        self.open_console(nodes[0])
        self.assert_tile("Health", "Healthy")
        nodes[0].broker.pause()
        expect(self.page.locator("main .error")).to_have_text("The broker does not respond.", timeout=30_000)
        self.assert_tile("Health", "Unknown")
        expect(self.old_note()).to_be_visible()
        expect(self.page.get_by_text("Nothing needs attention")).to_be_hidden()
        self.check_accessibility("figures-suspended")
        nodes[0].broker.resume()
        expect(self.tile("Health")).to_have_text("Healthy", timeout=60_000)
        expect(self.old_note()).to_be_hidden()

        self.navigate("nodes")
        expect(self.rows("All nodes")).to_have_count(3)
        nodes[0].broker.kill()
        self.assert_shows("Cannot reach the broker.")
        expect(self.old_note()).to_be_visible()
        self.check_accessibility("figures-killed")

    def test_node_down_gives_one_verdict_and_balance_previews_the_leaders(self) -> None:
        nodes = self.start_cluster()
        cli_json_lines(nodes[0], "topic create orders -p 6")
        cli_json_lines(nodes[0], "topic create fragile -p 3 --replicas 1 -c min.insync.replicas=1")
        cli_json_lines(nodes[0], "group reset billing --force -t fragile --to 0 -y")
        self.open_console(nodes[0])
        self.assert_shows("Nothing needs attention.")
        nodes[2].broker.stop()
        self.assert_shows("The cluster is unavailable")
        self.assert_shows("The backlogs in unavailable partitions are missing or old.")
        expect(self.page.locator("main")).not_to_contain_text("Nothing needs attention")
        self.check_accessibility("figures-unavailable")
        code, output = run_cli("status", "--attention", "-s", nodes[0].address("PLAINTEXT"))
        self.assertEqual((code, "nothing needs attention" in output), (4, False), output)
        self.navigate("groups/billing")
        self.assert_tile("Lag", "–")
        self.assert_shows("Messages –")
        self.check_accessibility("figures-unknown-lag")

        nodes[2].broker.spawn()
        await_ready(nodes)
        cli_json_lines(nodes[0], "cluster wait")
        partitions = cli_json(nodes[0], "topic describe orders")["partitions"]
        displaced = sum(row["leader"] != row["replicas"][0] for row in partitions)
        self.assertEqual(displaced, 2)
        self.navigate("nodes")
        self.press("Balance")
        self.page.locator("dialog [type=submit]").click()
        expect(self.page.get_by_role("dialog")).to_contain_text("leaders would return to the preferred replica")
        expect(self.rows("Planned changes").filter(has_text="orders")).to_have_count(displaced)
        self.check_accessibility("figures-balance")

    def test_slow_command_is_awaited_while_the_page_is_marked_as_old(self) -> None:
        node = self.start_node(NO_LOGIN)
        cli_json_lines(node, "produce orders", "order\n")
        self.open_console(node)
        self.navigate("topics/orders/partitions")
        held: list[Route] = []
        is_slow = True
        self.page.route("**/console/call", lambda route: held.append(route) if is_slow else route.continue_())
        expect(self.old_note()).to_be_visible()
        self.check_accessibility("figures-slow")
        # The node responds to probes, so the console must not give up after their timeout.
        self.page.wait_for_timeout(6000)
        expect(self.page.locator("main .error")).to_have_text("", timeout=1)
        is_slow = False
        for route in held:
            route.continue_()
        expect(self.old_note()).to_be_hidden()
        self.press("Pause")
        expect(self.old_note()).to_be_visible()

    def test_search_after_a_failed_load_shows_only_its_matches(self) -> None:
        node = self.start_node(NO_LOGIN | {"storage.volatile": "false"})
        cli_json_lines(node, "produce orders", "".join(f"order-{n}.\n" for n in range(500)))
        self.open_console(node)
        self.navigate("topics/orders")
        self.assert_shows("and found 200.")
        node.broker.stop()
        self.press("Load more")
        self.assert_shows("Cannot reach the broker.")
        self.page.locator("[name=value]").fill("order-499.")
        self.press("Search")
        expect(self.rows("Records")).to_have_count(0)
        expect(self.page.get_by_text("No records.")).to_be_hidden()
        self.check_accessibility("figures-search-down")
        node.broker.start()
        await_ready([node])
        self.press("Search")
        self.assert_shows("Searched 500 of 500 records and found 1.")
        expect(self.rows("Records")).to_have_count(1)
        expect(self.old_note()).to_be_hidden()


class Users(FiguresTestCase):
    expected_errors = ("Failed to load resource: the server responded with a status of 401",)

    def log_in_with_password(self, user: str) -> None:
        self.page.get_by_label("Mechanism").select_option("SCRAM-SHA-256")
        self.log_in(user)

    def test_login_returns_when_the_credentials_stop_working(self) -> None:
        node = self.start_node(WITH_ACLS)
        self.open_console(node)
        for user, change in (("rita", "password rita"), ("dan", "disable dan"), ("del", "delete del")):
            cli_json_lines(node, f"user create {user} --password-file {PASSWORD_FILE}")
            self.log_in_with_password(user)
            cli_json_lines(node, f"user {change}")
            self.assert_shows("Your session has ended. Log in again.")
            expect(self.page.locator("main .error")).to_have_text("")
        self.check_accessibility("figures-session-ended")

    def test_user_with_few_rights_sees_its_own_figures_and_no_false_ones(self) -> None:
        node = self.start_node(WITH_ACLS)
        for topic in ("orders", "secrets"):
            cli_json_lines(node, f"topic create {topic} -p 2")
            cli_json_lines(node, f"produce {topic} -p 1", "record\n" * 5)
            self.commit(node, f"{topic}-app", topic, 0)
        cli_json_lines(node, "user grant ann read --topic orders --group orders-app")
        self.open_console(node)
        self.log_in_with_password("ann")
        self.assert_shows("some details are missing")
        self.check_accessibility("figures-few-rights-overview")
        self.navigate("groups/orders-app")
        self.assert_tile("Lag", "5")
        self.navigate("topics/orders")
        self.assert_tile("Records", "5")
        for tile in ("Size", "In", "Out"):
            self.assert_tile(tile, "–")
        self.check_accessibility("figures-few-rights-topic")
        for page in ("groups", "topics", "nodes"):
            self.navigate(page)
            expect(self.page.locator("main")).not_to_contain_text("secrets")
            self.check_accessibility(f"figures-few-rights-{page}")

    def test_topic_grant_lists_the_queues_that_it_reaches(self) -> None:
        node = self.start_node(WITH_ACLS | NO_LOGIN)
        for queue in ("shop-orders", "payroll"):
            cli_json_lines(node, f"queue create {queue} --type quorum")
        cli_json_lines(node, "user grant ann read --topic shop- --prefix")
        self.open_console(node)
        self.navigate("users/ann")
        expect(self.rows("Rights").filter(has_text="Revoke")).to_contain_text("kafka, amqp, stomp")
        expect(self.rows("Rights").filter(has_text="queue")).to_contain_text(["readqueue/shop-ordersamqp, stomp"])
        expect(self.page.locator("main")).not_to_contain_text("payroll")
        self.check_accessibility("figures-rights")
