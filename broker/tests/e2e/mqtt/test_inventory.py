"""One view of all protocols: queues, connections, the users of a topic, flows, routes and the search by name."""

import copy
import json
from concurrent.futures import ThreadPoolExecutor

import pika
from confluent_kafka import Consumer, Producer, TopicPartition

from testkit.cases import corelane_only, slow
from testkit.environment import TIMEOUT, unique
from testkit.polling import eventually

from mqtt_harness import MqttTest


def names(rows):
    return sorted((row["kind"], row["name"]) for row in rows)


class InventoryTest(MqttTest):
    """The exchange `in` feeds `self.topic`, which the queue `work` reads. Dead letters go to the queue `dead`."""

    def setUp(self):
        super().setUp()
        self.cli, self.vhost = self.broker.cli, unique("vhost")
        self.topic, self.group = f"{self.vhost}.orders", f"{self.vhost}.group"
        self.login = (f"{self.vhost}:{self.broker.user}", self.broker.password)
        self.cli("namespace", "create", self.vhost)
        self.cli("topic", "create", self.topic, "--partitions", 1)
        self.amqp = self.channel(confirm=True, vhost=self.vhost, client_properties={"connection_name": "shop"})
        self.amqp.exchange_declare("in", "topic")
        self.declare("dead")
        self.declare("work", source=self.topic, dead_letter_exchange="", dead_letter_routing_key="dead")
        self.amqp.queue_bind("work", "in", "order.*")

    def declare(self, name, **arguments):
        arguments = {"x-" + key.replace("_", "-"): value for key, value in arguments.items()}
        self.amqp.queue_declare(name, durable=True, arguments=arguments)

    def in_vhost(self, *args):
        return self.broker.json(*args, "--vhost", self.vhost)

    def paths(self, *args):
        flow = self.in_vhost("flow", *args)
        name = {node["id"]: node["name"].removeprefix(f"{self.vhost}.") for node in flow["nodes"]}
        return {f"{name[edge['from']]} {edge['kind']} {name[edge['to']]}" for edge in flow["edges"]}


@corelane_only
class Inventory(InventoryTest):
    def test_lists_and_the_search_cover_all_protocols(self):
        self.cli("queue", "create", self.group, "--topic", self.topic, "--dead-letter-topic=")
        self.amqp.basic_publish("in", "order.paid", "x")
        self.client(f"{self.vhost}-device")
        rows = [row for row in self.broker.json("queue", "list") if row["topic"] == self.topic]
        self.assertEqual(
            [(row["queue"], row["protocol"], row["ready"]) for row in rows],
            [(self.group, "kafka", 1), ("work", "amqp", 1)],
        )
        self.assertEqual([row["queue"] for row in self.in_vhost("queue", "list", "WOR")], ["work"])
        self.assertEqual([row["queue"] for row in self.in_vhost("queue", "list", "--count", 1)], ["dead"])
        rows = self.in_vhost("connection", "list")
        clients = {row["protocol"]: row["client_id"] for row in rows}
        self.assertEqual(clients, {"amqp": "shop", "mqtt": f"{self.vhost}-device"})
        managed = self.api("GET", f"vhosts/{self.vhost}/connections")
        self.assertCountEqual([row["connection"] for row in rows], [row["name"] for row in managed])
        found = self.broker.json("find", self.vhost.upper())
        self.assertEqual([row["kind"] for row in found], ["namespace", "topic", "share-group", "session", "topic"])

    def test_topic_shows_its_readers_and_writers(self):
        self.in_vhost("mqtt", "rule", "to-kafka", "up", "up/#", self.topic)
        self.cli("topic", "create", view := f"{self.vhost}.paid", "--view-of", self.topic, "--filter", "paid")
        self.cli("group", "reset", self.group, "--force", "--topic", self.topic, "--to", "beginning", "--yes")
        self.client("sensor").publish("up/1", "x")
        self.client("bystander").publish("other", "x")
        self.amqp.basic_publish("", "work", "x")
        producer = Producer(self.broker.kafka_config() | {"client.id": "importer"})
        producer.list_topics(self.topic, TIMEOUT)
        producer.produce(self.topic, "x")
        producer.flush(TIMEOUT)
        settings = {"client.id": "tail", "group.id": unique(), "enable.auto.commit": False, "fetch.wait.max.ms": 20}
        consumer = Consumer(self.broker.kafka_config() | settings)
        self.addCleanup(consumer.close)
        consumer.assign([TopicPartition(self.topic, 0, 0)])
        self.assertIsNone(consumer.poll(TIMEOUT).error())
        topic = self.broker.json("topic", "describe", self.topic)
        readers = [("client", "tail"), ("group", self.group), ("queue", "work"), ("view", view)]
        self.assertEqual(names(topic["readers"]), readers)
        self.assertEqual(
            {row["name"]: row["protocol"] for row in topic["writers"]},
            {"in": "amqp", "up": "mqtt", "importer": "kafka", "shop": "amqp", "sensor": "mqtt"},
        )
        self.assertEqual(names(topic["dependents"]), sorted([*readers[1:], ("rule", "up")]))
        self.assertEqual(self.broker.json("topic", "list", self.topic)[0]["amqp_queues"], ["work"])

    def test_deletion_names_the_queues_and_needs_force(self):
        self.cli("topic", "create", other := f"{self.vhost}.other")
        self.assertIn("queue 'work'", self.cli("topic", "delete", other, self.topic, "--yes", check=False))
        self.cli("topic", "delete", other, self.topic, "--force")
        self.assertEqual([row["queue"] for row in self.in_vhost("queue", "list")], ["dead"])

    def test_where_follows_a_message_through_queues(self):
        def states(offset):
            output = self.broker.cli("search", "--trace", "--id", f"{self.topic}-0-{offset}", "--json")
            rows = json.loads(output.splitlines()[0])["trace"]["groups"]
            return {row["group"]: row["state"] for row in rows}

        self.declare("picky", source=self.topic, filter="region = 'eu'")
        self.declare("urgent", source=self.topic, max_priority=100)
        for priority in (50, 51):
            self.amqp.basic_publish("", "urgent", "x", pika.BasicProperties(priority=priority))
        delivery = self.amqp.basic_get("work")[0]
        self.amqp.basic_get("urgent", auto_ack=True)
        self.assertEqual(states(0), {"work": "in-flight", "picky": "filtered-out", "urgent": "ready"})
        self.assertEqual(states(1), {"work": "ready", "picky": "filtered-out", "urgent": "finished"})
        self.amqp.basic_ack(delivery.delivery_tag)
        eventually(lambda: states(0)["work"] == "finished")

    def test_flow_follows_paths_in_both_directions(self):
        self.cli("group", "reset", self.group, "--force", "--topic", f"{self.vhost}.dead", "--to", "beginning", "--yes")
        self.amqp.exchange_declare("outer", "fanout", arguments={"alternate-exchange": "in"})
        self.amqp.exchange_bind("outer", "in", "loop")
        self.declare("sibling")
        self.amqp.queue_bind("sibling", "in", "other")
        paths = {"outer alternate in", "in binding outer", "in binding orders", "orders source work"}
        paths |= {"work dead-letter dead", "dead consume group"}
        for focus in (("--topic", self.topic), ("--queue", "dead")):
            self.assertEqual(self.paths(*focus), paths)
        self.assertEqual(self.paths(), paths | {"in binding sibling"})
        self.client("device").subscribe("order/+")
        self.assertEqual(self.paths("--exchange", "amq.topic"), {"amq.topic consume subscribers"})

    @slow
    def test_flow_has_rates(self):
        def is_flowing():
            self.amqp.basic_publish("in", "order.paid", "x")
            self.amqp.basic_get("work", auto_ack=True)
            nodes = {node["name"]: node for node in self.in_vhost("flow")["nodes"]}
            topic = nodes[self.topic]
            return nodes["in"]["rate_in"] and topic["rate_in"] and topic["rate_out"] and nodes["work"]["rate_out"]

        eventually(is_flowing)

    @slow
    def test_flow_has_the_rates_of_groups_and_the_output_of_topics(self):
        self.cli("produce", self.topic, stdin="x\n" * 100)
        self.cli("group", "reset", self.group, "--force", "--topic", self.topic, "--to", "beginning", "--yes")
        self.cli("queue", "create", shared := f"{self.vhost}.shared", "--topic", self.topic)
        sample = self.in_vhost("flow")["sample"]
        for group, offset in (self.group, 100), (shared, 50):
            self.cli("group", "reset", group, "--force", "--topic", self.topic, "--to", offset, "--yes")
        nodes = {node["name"]: node for node in self.in_vhost("flow", "--since", sample)["nodes"]}
        self.assertGreater(rate := nodes[shared]["rate_in"], 0)
        self.assertAlmostEqual(nodes[self.group]["rate_in"], 2 * rate, delta=0.3)
        self.assertAlmostEqual(nodes[self.topic]["rate_out"], 3 * rate, delta=0.3)

    @slow
    def test_flow_shows_a_mirror_and_its_pause(self):
        def labels():
            flow = self.broker.json("flow", "--topic", f"copy.{self.topic}")
            return [(edge["from"], edge["kind"], edge["label"]) for edge in flow["edges"]]

        if self.broker.secure:
            self.skipTest("the link has no credentials")
        options = "--from", self.broker.address, "--topics", self.topic, "--prefix", "copy."
        self.cli("link", "create", link := unique("link"), *options)
        eventually(lambda: self.broker.json("topic", "list", f"copy.{self.topic}"))
        self.assertEqual(labels(), [(f"link::{link}", "mirror", "")])
        self.cli("link", "pause", link)
        eventually(lambda: labels() == [(f"link::{link}", "mirror", "paused")])

    def test_dead_letters_reach_a_topic_through_any_of_its_queues(self):
        self.declare("second", source=self.topic)
        for target in "work", "second":
            self.declare(f"to-{target}", dead_letter_exchange="", dead_letter_routing_key=target)
        writers = self.broker.json("topic", "describe", self.topic)["writers"]
        self.assertEqual(names(writers), [("exchange", "in"), ("queue", "to-second"), ("queue", "to-work")])

    @slow
    def test_long_lists_are_paged_and_large_flows_are_truncated(self):
        queues = [f"{'az'[number % 2]}{number}" for number in range(1010)]
        for name in queues:
            self.amqp.queue_declare(name, exclusive=True)
        self.assertEqual([row["queue"] for row in self.in_vhost("queue", "list")], sorted([*queues, "dead", "work"]))
        flow = self.in_vhost("flow")
        self.assertEqual((len(flow["nodes"]), len(flow["edges"]), flow["truncated"]), (200, 3, True))

    def test_route_predicts_deliveries_and_sends_nothing(self):
        self.amqp.exchange_bind("in", "amq.topic", "#")
        self.declare("audit", source=self.topic)
        device = self.client("device").subscribe("order/+")
        self.client("asleep", clean=False).subscribe("$share/g/order/#").disconnect()
        self.client("deaf").subscribe("invoice/#")
        route = self.in_vhost("route", "--mqtt-topic", "order/paid")
        self.assertEqual(
            [[row["name"] for row in route[key]] for key in ("queues", "topics", "sessions")],
            [["audit", "work"], [self.topic], ["asleep", "device"]],
        )
        direct = self.in_vhost("route", "--exchange", "in", "--key", "order.paid")
        self.assertEqual(direct, route | {"sessions": []})
        self.assertEqual(device.publish("order/paid", "real").texts(1), ["real"])
        ready = {row["queue"]: row["ready"] for row in self.in_vhost("queue", "list")}
        self.assertEqual(ready, {"audit": 1, "dead": 0, "work": 1})
        self.amqp.queue_bind("dead", "amq.headers", arguments={"size": 7})
        for size, queues in ((7, [("queue", "dead")]), (8, [])):
            route = self.in_vhost("route", "--exchange", "amq.headers", "-H", f"size={size}")
            self.assertEqual(names(route["queues"]), queues)
        self.assertIn("wildcard", self.cli("route", "--mqtt-topic", "order/#", check=False))
        self.assertIn("255", self.cli("route", "--exchange", "amq.topic", "--key", "k" * 256, check=False))

    def test_queue_with_the_name_of_a_topic_is_reported(self):
        self.declare("orders")
        unrelated = {row["queue"]: row["unrelated_topic"] for row in self.in_vhost("queue", "list")}
        self.assertEqual(unrelated, {"dead": None, "orders": self.topic, "work": None})
        eventually(lambda: any("that needs x-source" in node.log_text() for node in self.broker.nodes))


class Outage(MqttTest):
    nodes = 3

    def test_lists_are_shown_while_a_broker_hangs(self):
        self.broker.cli("topic", "create", "t", "--partitions", 3)
        for node in self.broker.nodes:
            self.raw(node=node)
        self.broker.nodes[0].pause()
        with ThreadPoolExecutor() as pool:
            connections, topics = pool.map(lambda noun: self.broker.json(noun, "list"), ["connection", "topic"])
        self.assertEqual({row["node"] for row in connections if row["protocol"] == "mqtt"}, {2, 3})
        self.assertEqual([row["topic"] for row in topics], ["t"])


class Visibility(InventoryTest):
    secure = True

    def create_user(self):
        """Returns a handle whose commands run as a new user."""
        user = copy.copy(self.broker)
        user.user = unique("user")
        self.cli("user", "create", user.user, "--password-file", self.broker.password_file)
        return user

    def test_tenant_sees_nothing_of_another_namespace(self):
        tenant = self.create_user()
        self.cli("namespace", "create", own := unique("own"))
        self.cli("user", "grant", tenant.user, "--namespace", own, "--role", "admin")
        self.cli("queue", "create", "mine", "--vhost", own)
        self.client(self.client_id)
        for command in (["find", ""], ["flow"], ["queue", "list"]):
            output = tenant.cli(*command, "--json")
            self.assertIn("mine", output)
            self.assertNotIn(self.vhost, output)
        for command in (["flow", "--queue", "work"], ["queue", "list"], ["route", "--exchange", "in"]):
            forbidden, unknown = (tenant.cli(*command, "--vhost", name, check=False) for name in (self.vhost, "none"))
            self.assertEqual(forbidden.replace(self.vhost, "none"), unknown)

    def test_hidden_queue_blocks_a_deletion_without_being_named(self):
        user = self.create_user()
        self.cli("acl", "allow", user.user, "all", "--topic", self.topic)
        self.amqp.basic_publish("", "work", "x")
        topic = user.json("topic", "describe", self.topic)
        self.assertEqual(topic["readers"] + topic["writers"], [])
        self.assertIn("1 unlisted queue", user.cli("topic", "delete", self.topic, check=False))
        self.amqp.queue_declare("", exclusive=True)
        self.api("PUT", f"permissions/{self.vhost}/{user.user}", {"configure": "", "write": "", "read": "^amq.gen-"})
        self.in_vhost("user", "grant", user.user, "read", "--queue", "dead")
        self.assertEqual([row["queue"] for row in user.json("queue", "list")], ["dead"])

    @slow
    def test_flow_shows_a_forward_that_is_paused_for_one_target(self):
        def states():
            return [edge["state"] for edge in self.in_vhost("flow")["edges"] if edge["label"] == "order.late"]

        name = self.create_user().user
        self.api("PUT", f"permissions/{self.vhost}/{name}", {"configure": ".*", "write": ".*", "read": ".*"})
        arguments = {"x-dead-letter-exchange": "in", "x-dead-letter-routing-key": "order.late", "x-message-ttl": 1}
        self.channel(vhost=self.vhost, user=name).queue_declare("short", durable=True, arguments=arguments)
        self.assertEqual(states(), ["running"])
        self.cli("acl", "deny", name, "write", "--topic", self.topic)
        self.amqp.basic_publish("", "short", "x")
        eventually(lambda: states() == ["paused"])

    def test_route_omits_a_session_that_may_not_read_the_topic(self):
        name = self.create_user().user
        self.in_vhost("user", "grant", name, "read", "--mqtt-topic", "public/#")
        self.client("device", login=(f"{self.vhost}:{name}", self.broker.password)).subscribe("+/news")
        for topic, count in (("public/news", 1), ("secret/news", 0)):
            self.assertEqual(len(self.in_vhost("route", "--mqtt-topic", topic)["sessions"]), count)
