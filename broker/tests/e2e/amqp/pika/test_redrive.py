"""Finding and redriving AMQP messages, and the limits of a redrive's trust in headers."""

import json

import pika

from testkit.cases import BrokerTest, corelane_only, slow


class DeadLetters(BrokerTest):
    """The exchange `work` feeds the queue `work`, whose dead letters go to the queue `dead`."""

    def setUp(self):
        super().setUp()
        self.amqp = self.channel(confirm=True)
        self.dead = self.declare({"x-queue-type": "quorum"})
        self.dead_lettering = {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": self.dead}
        self.work = self.declare(self.dead_lettering)
        self.amqp.exchange_declare(self.work, "fanout")
        self.amqp.queue_bind(self.work, self.work)

    def declare(self, arguments=None):
        return self.amqp.queue_declare(self.unique(), durable=True, arguments=arguments).method.queue

    def depth(self, queue):
        return self.amqp.queue_declare(queue, passive=True).method.message_count

    def kill(self, names, queue=None, **properties):
        expected = self.depth(self.dead) + len(names)
        for name in names:
            address = ("", queue) if queue else (self.work, f"key.{name}")
            self.amqp.basic_publish(*address, name, pika.BasicProperties(message_id=name, **properties))
            self.amqp.basic_reject(self.amqp.basic_get(queue or self.work)[0].delivery_tag, requeue=False)
        self.eventually(lambda: self.depth(self.dead) == expected)

    def drain(self, queue):
        return list(iter(lambda: self.amqp.basic_get(queue, auto_ack=True), (None, None, None)))

    def bodies(self, queue):
        return "".join(body.decode() for _, _, body in self.drain(queue))

    def redrive(self, *options):
        return self.broker.json("redrive", "--queue", self.dead, *options)

    def assert_fails(self, text, *words):
        with self.assertRaisesRegex(AssertionError, text):
            self.broker.cli(*words)


@corelane_only
class Redrive(DeadLetters):
    def test_one_message_is_selected_by_its_record(self):
        self.kill("abc")
        record = self.broker.json("queue", "dead-letters", self.work)["dead_letters"][1]["record"]
        self.assertEqual(self.redrive("--record", record)["redriven"], 1)
        self.assert_fails("has no ready message", "redrive", "--queue", self.dead, "--record", record)
        self.assertEqual((self.bodies(self.work), self.bodies(self.dead)), ("b", "ac"))

    def test_one_message_is_taken_from_any_priority_or_partition(self):
        self.broker.cli("topic", "create", topic := self.unique(), "-p", 3)
        ranked = {"x-max-priority": 5}
        temporary = self.amqp.queue_declare(self.unique(), auto_delete=True, arguments=ranked).method.queue
        for queue in temporary, self.declare(ranked), self.declare({"x-source": topic}):
            for number, name in enumerate("abcdef"):
                self.amqp.basic_publish("", queue, name, pika.BasicProperties(message_id=name, priority=number % 3))
            records = {it["payload"]: it["record"] for it in self.api("GET", f"queues/%2F/{queue}/peek?count=9")}
            for selection in ("--record", records["d"]), ("--msg-id", "e"), ("--record", records["c"]):
                self.broker.cli("redrive", "--queue", queue, "--to", self.work, *selection)
            left = sorted((body, get.redelivered) for get, _, body in self.drain(queue))
            self.assertEqual((self.bodies(self.work), left), ("dec", [(b"a", False), (b"b", False), (b"f", False)]))

    def test_messages_return_only_to_their_queue_with_their_address(self):
        other = self.declare()
        self.amqp.queue_bind(other, self.work)
        self.kill("abc", headers={"CC": [other]})
        preview = self.broker.cli("redrive", "--from", self.dead, "--dry-run")
        self.assertEqual(preview.strip(), f"would redrive 3 messages from {self.dead} to {self.work}")
        self.assertEqual(self.redrive("--msg-id", "b")["unmatched"], 2)
        self.assertEqual(self.redrive("--rate", 10)["targets"], [{"queue": self.work, "messages": 2}])
        received = [(get.exchange, get.routing_key, it.message_id) for get, it, _ in self.drain(self.work)]
        self.assertEqual(received, [(self.work, f"key.{name}", name) for name in "bac"])
        self.assertEqual((self.bodies(self.dead), self.bodies(other)), ("", "abc"))

    @slow
    def test_plain_and_forged_messages_stay_untouched(self):
        victim = self.declare()
        self.amqp.basic_publish("", self.dead, "p")
        self.amqp.basic_publish("", self.dead, "f", pika.BasicProperties(headers={"x-death": [{"queue": victim}]}))
        self.kill("ab")
        self.assert_fails("no x-death header.*--skip-failed", "redrive", "--queue", self.dead)
        report = self.redrive("--skip-failed", "--rate", 10)
        self.assertEqual((report["redriven"], report["failed"], report["cursor"]), (2, 2, None))
        left = [(body, get.redelivered) for get, _, body in self.drain(self.dead)]
        self.assertEqual((left, self.bodies(victim)), ([(b"p", False), (b"f", False)], ""))

    def test_full_or_missing_target_loses_nothing(self):
        small = self.declare({"x-max-length": 2, "x-overflow": "reject-publish"})
        self.kill("abcde")
        self.assert_fails("does not exist", "redrive", "--queue", self.dead, "--to", "missing")
        self.assert_fails("rejected messages", "redrive", "--from", self.dead, "--to", small)
        self.assertEqual((self.bodies(small), self.bodies(self.dead)), ("ab", "cde"))

    @slow
    def test_redrive_ends_although_messages_die_again(self):
        hopeless = self.declare(self.dead_lettering | {"x-message-ttl": 0})
        self.kill("abc")
        first = self.redrive("--to", hopeless, "--max", 1)
        self.eventually(lambda: self.depth(self.dead) == 3)
        self.assertEqual(self.redrive("--to", hopeless, "--cursor", first["cursor"], "--rate", 10)["redriven"], 2)
        self.eventually(lambda: self.depth(self.dead) == 3)

    @slow
    def test_redriven_message_is_not_taken_for_a_duplicate(self):
        self.broker.cli("topic", "create", topic := self.unique(), "-p", 1, "-c", "dedup.window.ms=600000")
        queue = self.declare(self.dead_lettering | {"x-source": topic})
        self.kill("a", queue, headers={"x-msg-id": "a"})
        self.redrive()
        self.assertEqual(self.bodies(queue), "a")

    @slow
    def test_caller_needs_rights_at_both_ends(self):
        self.kill("a")
        auth, path = (self.unique(), "a-long-password"), f"queues/%2F/{self.dead}/redrive"
        self.api("PUT", f"users/{auth[0]}", {"password": auth[1], "tags": "management"})
        self.addCleanup(self.api, "DELETE", f"users/{auth[0]}")
        for read, write, expected in (("", ".*", (401, None)), (".*", "", (200, 0)), (".*", ".*", (200, 1))):
            node = self.broker.next_node()
            self.api("PUT", f"permissions/%2F/{auth[0]}", {"configure": "", "read": read, "write": write}, node=node)
            response = self.request("POST", path, {}, auth=auth, node=node)
            self.assertEqual((response.status_code, response.json().get("redriven")), expected)

    def test_search_finds_a_message_id_and_decodes_the_properties(self):
        self.broker.cli("topic", "create", topic := self.unique(), "-p", 1, "-c", "index.keys=true")
        indexed = self.declare(self.dead_lettering | {"x-source": topic})
        self.kill("ab", indexed)
        for queue in (indexed, self.dead):
            output = self.broker.cli("search", "--queue", queue, "--msg-id", "a", "--json")
            record, _summary = map(json.loads, output.splitlines())
            self.assertEqual((record["value"], record["amqp"]["routing_key"]), ("a", queue))
        self.assertEqual(record["amqp"]["properties"]["headers"]["x-death"][0]["reason"], "rejected")

    def test_exchange_counts_unroutable_messages(self):
        self.amqp.basic_publish(self.work, "", "routed")
        self.amqp.queue_unbind(self.work, self.work)
        for _ in range(2):
            self.amqp.basic_publish(self.work, "", "dropped")
        self.assertRaises(pika.exceptions.UnroutableError, self.amqp.basic_publish, self.work, "", "", mandatory=True)
        stats = self.api("GET", f"exchanges/%2F/{self.work}")["message_stats"]
        self.assertEqual((stats["publish_in"], stats["drop_unroutable"], stats["return_unroutable"]), (4, 2, 1))

    @slow
    def test_backlog_of_several_steps_keeps_its_order(self):
        lines = [f"{number}," for number in range(2500)]
        self.broker.cli("produce", self.dead, stdin="\n".join(lines))
        self.eventually(lambda: self.depth(self.dead) == len(lines))
        self.assertEqual(self.redrive("--to", self.work)["redriven"], len(lines))
        moved = self.api("GET", f"queues/%2F/{self.work}/peek?count=9999")
        self.assertEqual(([it["payload"] for it in moved], self.depth(self.dead)), (lines, 0))

    def test_forged_origin_in_another_namespace_is_neither_written_nor_read(self):
        cli, acme, bank = self.broker.cli, self.unique("acme"), self.unique("bank")
        letters, loot, secrets = f"{acme}.dlq.orders", f"{acme}.loot", f"{bank}.transfers"
        for namespace in (acme, bank):
            cli("namespace", "create", namespace)
        for topic in (letters, loot, secrets):
            cli("topic", "create", topic, "-p", 1)
        cli("produce", secrets, stdin="secret")
        headers = {"__dlq.errors.topic": secrets, "__dlq.errors.partition": "0", "__dlq.errors.offset": "0"}
        records = [json.dumps({"value": value, "headers": headers}) for value in (None, "pay")]
        cli("produce", letters, "--json-lines", stdin="\n".join(records))
        self.assertNotIn("secret", cli("queue", "dead-letters", "--topic", letters, "--json"))
        self.assert_fails("another namespace", "redrive", "--from", letters, "--to", loot)
        self.assert_fails("another namespace", "redrive", "--from", letters, "--record", "0/1")
        self.assertEqual(self.broker.json("redrive", "--from", letters, "--trust-origin", secrets)["redriven"], 2)
