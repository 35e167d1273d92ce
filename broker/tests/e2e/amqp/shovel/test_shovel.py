"""`corelane amqp shovel` between a real RabbitMQ and Corelane."""

import contextlib
import copy
import decimal
import json
import os
import signal
import socket
import subprocess
import time
import types

import pika
from testkit import relay
from testkit.cases import BrokerTest, LocalRabbitMq, close_quietly
from testkit.certificates import authority
from testkit.environment import BINARY, ROOT, SECURE, TIMEOUT, WORK, unique
from testkit.ports import free_port

QUORUM = {"x-queue-type": "quorum", "x-delivery-limit": -1}
PERSISTENT = pika.BasicProperties(delivery_mode=2)
BACKLOG, PREFETCH = 2000, 40


class Side:
    """A new virtual host on one of the two brokers."""

    def __init__(self, test, broker, vhost):
        self.test, self.broker, self.vhost = test, broker, vhost
        self.user, self.password = broker.user, broker.password
        self.api("PUT", f"vhosts/{vhost}", {})
        test.addCleanup(self.api, "DELETE", f"vhosts/{vhost}")

    def api(self, method, path, body=None):
        self.broker.request(method, path, body).raise_for_status()

    def use_new_user(self, tags):
        self.user, self.password = unique("user"), unique("password")
        self.api("PUT", f"users/{self.user}", {"password": self.password, "tags": tags})
        self.api("PUT", f"permissions/{self.vhost}/{self.user}", dict.fromkeys(("configure", "write", "read"), ".*"))

    def connect(self):
        return pika.BlockingConnection(self.broker.parameters(None, self.vhost, self.user, self.password))

    def channel(self):
        self.test.addCleanup(close_quietly, connection := self.connect())
        return connection.channel()

    def declare(self, queue, arguments=None):
        self.channel().queue_declare(queue, durable=True, arguments=arguments)

    def limit(self, queue, messages, **definition):
        definition = {"max-length": messages, "overflow": "reject-publish"} | definition
        self.api("PUT", f"policies/{self.vhost}/limit", {"pattern": f"^{queue}$", "definition": definition})

    def fill(self, queue, bodies):
        channel = self.channel()
        channel.tx_select()
        for body in bodies:
            channel.basic_publish("", queue, str(body), PERSISTENT)
        channel.tx_commit()

    def depth(self, queue):
        with self.connect() as connection:
            return connection.channel().queue_declare(queue, passive=True).method.message_count

    def take(self, queue):
        """Consumes all messages, as tuples of the exchange, the routing key, the properties and the body."""
        count = self.depth(queue)
        with self.connect() as connection:
            deliveries = connection.channel().consume(queue, auto_ack=True, inactivity_timeout=TIMEOUT)
            taken = [next(deliveries) for _ in range(count)]
        return [(method.exchange, method.routing_key, vars(properties), body) for method, properties, body in taken]

    def numbers(self, queue):
        return [int(body) for *_, body in self.take(queue)]

    def options(self, option):
        (password := WORK / unique("password")).write_text(self.password)
        hosts = ",".join(f"127.0.0.1:{node.amqp_port}" for node in self.broker.nodes)
        url = f"amqp{'s' * SECURE}://{self.user}@{hosts}"
        return [option, url, f"{option}-password-file", password, *([f"{option}-tls-ca", authority()] * SECURE)]


def without_counts(side: Side) -> Side:
    """Returns `side` behind a proxy that zeroes the counts in each queue.declare-ok."""
    listener, node = socket.create_server(("127.0.0.1", 0)), side.broker.nodes[0]
    side.test.addCleanup(listener.close)

    def serve(client: socket.socket) -> None:
        with contextlib.suppress(OSError), client, socket.create_connection(("127.0.0.1", node.amqp_port)) as server:
            relay.in_background(relay.copy, client, server)
            with server.makefile("rb") as frames:
                while header := frames.read(7):
                    rest = frames.read(int.from_bytes(header[3:], "big") + 1)
                    is_declare_ok = header[0] == 1 and rest.startswith(bytes([0, 50, 0, 11]))
                    client.sendall(header + (rest[:-9] + bytes(8) + rest[-1:] if is_declare_ok else rest))

    def accept() -> None:
        with contextlib.suppress(OSError):
            while True:
                relay.in_background(serve, listener.accept()[0])

    relay.in_background(accept)
    proxy = types.SimpleNamespace(amqp_port=listener.getsockname()[1], management_url=node.management_url)
    proxied = copy.copy(side)
    proxied.broker = types.SimpleNamespace(nodes=[proxy])
    return proxied


class Run:
    """A running shovel."""

    def __init__(self, source, target, arguments):
        self.test, self.log = source.test, WORK / unique("shovel")
        command = [BINARY, "amqp", "shovel", "--json", *source.options("--from"), *target.options("--to")]
        command += ["--from-management", source.broker.nodes[0].management_url, *arguments]
        with open(self.log, "wb") as log:
            self.process = subprocess.Popen(map(str, command), stdout=subprocess.PIPE, stderr=log, text=True)
        self.test.addCleanup(self.process.kill)

    def wait_for_note(self, text):
        self.test.eventually(lambda: text in self.log.read_text(), lambda: f"'{text}' in {self.log.read_text()}")

    def finish(self, code=0, note=""):
        """Waits for the exit, and returns the state and the number of moved messages of each queue."""
        try:
            output = self.process.communicate(timeout=5 * TIMEOUT)[0]
        except subprocess.TimeoutExpired as expired:
            self.test.fail(f"the shovel is still running: {(expired.output or b'')[-1000:]}\n{self.log.read_text()}")
        self.lines = list(map(json.loads, output.splitlines()))
        self.test.assertEqual(self.process.returncode, code, self.log.read_text())
        self.test.assertIn(note, self.log.read_text())
        return {row["queue"]: (row["state"], row["moved"]) for line in self.lines for row in line.get("queues", [])}


class Shovel(BrokerTest):
    settings = {}

    @classmethod
    def setUpClass(cls):
        cls.rabbitmq = LocalRabbitMq({"max_message_size": 32 << 20}, secure=SECURE)
        cls.addClassCleanup(cls.rabbitmq.wipe)
        cls.rabbitmq.start()
        super().setUpClass()

    def setUp(self):
        super().setUp()
        self.source, self.target = self.new_vhost()

    def new_vhost(self):
        vhost = unique("vhost")
        return Side(self, self.rabbitmq, vhost), Side(self, self.broker, vhost)

    def prepare(self, queue, count=0, arguments=None):
        for side in self.source, self.target:
            side.declare(queue, arguments)
        self.source.fill(queue, range(count))

    def shovel(self, *arguments):
        return Run(self.source, self.target, ["--vhost", self.source.vhost, *arguments])

    def shovel_halfway(self):
        """Returns a shovel of two queues, which is paused while it moves messages."""
        self.prepare("classic", BACKLOG)
        self.prepare("quorum", BACKLOG, QUORUM)
        # On a busy machine, a restart of RabbitMQ can outlast the default timeout.
        channel, run = self.target.channel(), self.shovel("--all", "--prefetch", PREFETCH, "--timeout", "10m")
        self.eventually(lambda: channel.queue_declare("quorum", passive=True).method.message_count > 100, interval=0)
        run.process.send_signal(signal.SIGSTOP)
        self.assertLess(self.target.depth("quorum"), BACKLOG)
        return run

    def check_backlog(self, duplicates_max):
        for queue in "classic", "quorum":
            numbers = self.target.numbers(queue)
            self.assertTrue(list(dict.fromkeys(numbers)) == list(range(BACKLOG)), f"{queue}: {numbers}")
            self.assertLessEqual(len(numbers), BACKLOG + duplicates_max)
            self.assertEqual(self.source.depth(queue), 0)

    def test_messages_arrive_as_rabbitmq_delivers_them(self):
        self.source.use_new_user("management")
        channel = self.source.channel()
        channel.confirm_delivery()
        for queue in "moved", "reference":
            self.prepare(queue, 0, {"x-max-priority": 9})
            channel.queue_bind(queue, "amq.topic", "order.*")
        self.source.declare("dying", {"x-message-ttl": 0, "x-dead-letter-exchange": "amq.topic"})
        channel.queue_bind("dying", "amq.fanout")
        headers = {"nested": {"list": [1, None, True]}, "bytes": b"\xff", "price": decimal.Decimal("1.5")}
        everything = pika.BasicProperties(
            "text/plain", "utf-8", headers, 2, 7, "request", "replies", "600000", "id", 1, "t", self.source.user, "app"
        )
        copied = pika.BasicProperties(headers={"CC": ["reference"], "BCC": ["reference"], "x-delay": 600000})
        for size, properties in (0, None), (1, pika.BasicProperties(headers={})), (3 << 20, everything), (2, copied):
            channel.basic_publish("amq.topic", "order.paid", os.urandom(size), properties)
        channel.basic_publish("amq.fanout", "order.late", b"dead letter")
        self.eventually(lambda: self.source.depth("moved") == 5)
        self.assertEqual(self.shovel("moved").finish(), {"moved": ("drained", 5)})
        for moved, expected in zip(self.target.take("moved"), self.source.take("reference"), strict=True):
            self.assertEqual(moved[:3], expected[:3])
            self.assertTrue(moved[3] == expected[3])
        self.assertEqual(self.target.depth("reference"), 0)

    def test_moved_message_is_dead_lettered_by_its_own_routing_key(self):
        self.source.declare("retry")
        self.target.declare("retry", {"x-message-ttl": 1, "x-dead-letter-exchange": ""})
        self.target.declare("work")
        channel = self.source.channel()
        channel.confirm_delivery()
        channel.queue_bind("retry", "amq.fanout")
        channel.basic_publish("amq.fanout", "work", b"job")
        self.shovel("retry").finish()
        self.eventually(lambda: self.target.depth("work") == 1)

    def test_whole_broker_is_drained_except_queues_that_cannot_be(self):
        self.prepare("first", 3)
        self.source, self.target = self.new_vhost()
        self.prepare("second", 4, QUORUM)
        self.prepare("stream", 1, {"x-queue-type": "stream"})
        self.source.channel().queue_declare("exclusive", exclusive=True)
        self.source.channel().queue_declare("auto-delete", durable=True, auto_delete=True)
        self.source.fill("auto-delete", [0])
        self.source.declare("empty")
        expected = {"first": ("drained", 3), "second": ("drained", 4), "empty": ("drained", 0)}
        expected |= dict.fromkeys(("stream", "exclusive", "auto-delete"), ("skipped", 0))
        self.assertEqual(Run(self.source, self.target, ["--all"]).finish(), expected)
        self.assertEqual((self.target.numbers("second"), self.source.depth("auto-delete")), ([0, 1, 2, 3], 1))
        self.shovel("stream").finish(1, "it is a stream")
        self.shovel("typo").finish(1, "the source has no queue 'typo'")

    def test_missing_target_queue_fails_alone_and_takes_no_delivery(self):
        self.prepare("present", 2)
        self.source.declare("missing")
        self.source.fill("missing", [0])
        result = self.shovel("--all").finish(1, "the target has no such queue")
        self.assertEqual(result, {"present": ("drained", 2), "missing": ("failed", 0)})
        self.assertFalse(self.source.channel().basic_get("missing")[0].redelivered)

    def test_following_ends_without_loss_if_the_target_queue_is_deleted(self):
        self.prepare("jobs")
        run = self.shovel("jobs", "--follow")
        for count in 1, 2:
            self.source.fill("jobs", [count])
            self.eventually(lambda count=count: self.target.depth("jobs") == count)
        self.target.channel().queue_delete("jobs")
        self.source.fill("jobs", [3, 4])
        run.finish(1, "the target has no such queue")
        self.assertEqual(self.source.numbers("jobs"), [3, 4])

    def test_full_target_neither_reorders_nor_dead_letters(self):
        self.prepare("jobs", 0, QUORUM)
        self.source.fill("jobs", (f"{number:{60000 if number % 2 else 9}}" for number in range(60)))
        self.target.declare("dead")
        overflow = {"overflow": "reject-publish-dlx", "dead-letter-exchange": "", "dead-letter-routing-key": "dead"}
        self.target.limit("jobs", 60, **{"max-length-bytes": 1_000_000}, **overflow)
        run = self.shovel("jobs")
        run.wait_for_note("the target nacks")
        self.target.limit("jobs", 60)
        run.finish(0, "has resumed")
        self.assertEqual((self.target.numbers("jobs"), self.target.depth("dead")), (list(range(60)), 0))
        self.assertEqual(run.lines[0]["moved"] + run.lines[0]["remaining"], 60)
        self.assertIn("moved_per_second", run.lines[0])

    def test_default_delivery_limit_must_be_lifted_and_then_survives_many_runs(self):
        self.prepare("jobs", 50, {"x-queue-type": "quorum"})
        self.shovel("jobs").finish(1, "the lowest limit is 20")
        policy = {"pattern": ".*", "apply-to": "quorum_queues", "definition": {"delivery-limit": -1}}
        self.source.api("PUT", f"operator-policies/{self.source.vhost}/shovel", policy)
        self.target.limit("jobs", 5)
        # A cluster that has just started confirms late, and a run that gives up meanwhile leaves a duplicate.
        for timeout in "5s", *["100ms"] * 22:
            self.shovel("jobs", "--timeout", timeout).finish(1, "no progress")
        self.target.limit("jobs", 100)
        self.shovel("jobs").finish()
        moved = [(int(body), properties["headers"] or None) for *_, properties, body in self.target.take("jobs")]
        self.assertEqual(moved, [(number, None) for number in range(50)])

    def test_queue_whose_length_is_unknown_is_not_drained(self) -> None:
        """RabbitMQ reports no messages and no consumers if a quorum queue does not respond within 250 ms."""
        if SECURE:
            self.skipTest("the proxy cannot change encrypted frames")
        self.prepare("jobs", 3, QUORUM)
        run = Run(without_counts(self.source), self.target, ["--vhost", self.source.vhost, "jobs", "--timeout", "5s"])
        self.assertEqual(run.finish(1, "does not report the queue's length"), {"jobs": ("failed", 3)})

    def test_restart_of_the_target_uses_up_no_delivery(self):
        self.prepare("jobs", 50, QUORUM | {"x-delivery-limit": 0})
        self.target.limit("jobs", 5)
        run = self.shovel("jobs", "--allow-delivery-limit")
        run.wait_for_note("the target nacks")
        self.broker.nodes[0].stop()
        self.broker.start()
        self.target.limit("jobs", 100)
        run.finish()
        self.assertEqual(list(dict.fromkeys(self.target.numbers("jobs"))), list(range(50)))

    def test_oversize_message_stays_at_the_head_of_the_source(self):
        self.prepare("jobs", 5)
        self.source.fill("jobs", [" " * (16 << 20) + "5", 6])
        self.assertEqual(self.shovel("jobs").finish(1, "406"), {"jobs": ("failed", 5)})
        self.assertEqual((self.target.numbers("jobs"), self.source.numbers("jobs")), ([0, 1, 2, 3, 4], [5, 6]))

    def test_messages_of_another_consumer_are_not_overtaken(self):
        self.prepare("jobs", 5)
        channel = self.source.channel()
        channel.basic_qos(prefetch_count=1)
        channel.basic_consume("jobs", lambda *_: None)
        run = self.shovel("jobs")
        run.wait_for_note("1 other consumer")
        self.assertEqual(self.target.depth("jobs"), 0)
        self.source.api("DELETE", f"connections/username/{self.source.user}")
        run.finish()
        self.assertEqual(self.target.numbers("jobs"), [0, 1, 2, 3, 4])

    def test_target_user_must_be_an_impersonator(self):
        self.prepare("jobs", 2)
        self.target.use_new_user("")
        self.shovel("jobs").finish(1, "needs the tag impersonator")
        self.target.use_new_user("impersonator")
        self.assertEqual(self.shovel("jobs").finish(), {"jobs": ("drained", 2)})
        self.target.password = "wrong"
        self.shovel("jobs").finish(1, "403")

    def test_target_uses_the_common_credentials_but_never_without_their_tls(self):
        self.prepare("jobs", 2)
        command = ["amqp", "shovel", "jobs", "--vhost", self.source.vhost, *self.source.options("--from")]
        command += ["--from-management", self.rabbitmq.management_url, "--to"]
        self.assertIn("must start with amqps://", self.broker.cli(*command, "amqp://127.0.0.1", "--tls", check=False))
        self.assertIn("moved 2 messages", self.broker.cli(*command, self.broker.nodes[0].amqp_url))

    def test_source_must_differ_from_the_target(self):
        self.prepare("jobs", 1)
        for side in self.source, self.target:
            Run(side, side, ["--vhost", side.vhost, "jobs"]).finish(1, "the same broker")

    def test_rollback_to_a_full_rabbitmq_keeps_the_order(self):
        self.prepare("jobs")
        self.target.fill("jobs", range(50))
        self.source.limit("jobs", 20)
        run = Run(self.target, self.source, ["--vhost", self.source.vhost, "--all"])
        run.wait_for_note("the target nacks")
        self.source.limit("jobs", 50)
        run.finish()
        self.assertEqual((self.source.numbers("jobs"), self.target.depth("jobs")), (list(range(50)), 0))

    def test_interrupted_shovel_resumes_without_duplicates(self):
        run = self.shovel_halfway()
        run.process.send_signal(signal.SIGINT)
        run.process.send_signal(signal.SIGCONT)
        self.assertEqual(run.finish(130)["quorum"], ("interrupted", self.target.depth("quorum")))
        self.shovel("--all").finish()
        self.check_backlog(0)

    def test_killed_shovel_resumes(self):
        self.shovel_halfway().process.kill()
        self.shovel("--all").finish()
        self.check_backlog(PREFETCH)

    def test_killed_target_is_reconnected(self):
        run = self.shovel_halfway()
        self.broker.nodes[0].kill()
        run.process.send_signal(signal.SIGCONT)
        if len(self.broker.nodes) == 1:
            run.wait_for_note("cannot reach the target")
            self.broker.start()
        run.finish()
        self.check_backlog(PREFETCH)

    def test_silent_target_is_detected_by_heartbeats(self):
        run = self.shovel_halfway()
        self.broker.nodes[0].pause()
        run.process.send_signal(signal.SIGCONT)
        self.eventually(lambda: "missed heartbeats" in run.log.read_text(), run.log.read_text, 2 * TIMEOUT)
        self.broker.start()
        run.finish()
        self.check_backlog(PREFETCH)

    def test_killed_source_is_reconnected(self):
        run = self.shovel_halfway()
        # RabbitMQ registers a new quorum queue on disk lazily. If it is killed earlier, the queue never recovers.
        time.sleep(2)
        self.rabbitmq.kill()
        run.process.send_signal(signal.SIGCONT)
        self.rabbitmq.start()
        run.finish(0, "cannot reach the source")
        # A classic queue writes its acknowledgements lazily, so it can repeat any of the messages.
        self.check_backlog(BACKLOG)

    def test_example(self):
        if SECURE:
            self.skipTest("the example does not use TLS")
        ports = self.rabbitmq.amqp_port, self.rabbitmq.management_port, free_port(), free_port()
        environment = os.environ | {"PATH": f"{os.path.dirname(BINARY)}:{os.environ['PATH']}"}
        output = subprocess.check_output([ROOT / "examples/shovel.sh", *map(str, ports)], env=environment, text=True)
        self.assertRegex(output, r"(?s)moved 3 messages.*order\.placed.*order\.paid.*order\.shipped")


class OlderSources(BrokerTest):
    """Before 4.2.5, RabbitMQ reports delivery limits only in its statistics."""

    settings = {}

    def check(self, release, default_outcome):
        rabbitmq = LocalRabbitMq(secure=SECURE, release=release)
        self.addCleanup(rabbitmq.wipe)
        rabbitmq.start()
        vhost = unique("vhost")
        source, target = Side(self, rabbitmq, vhost), Side(self, self.broker, vhost)

        def await_outcome(queue, code, note):
            def has_outcome():
                run = Run(source, target, ["--vhost", vhost, queue])
                run.process.communicate(timeout=TIMEOUT)
                self.assertTrue(code == 0 or run.process.returncode, "the shovel did not refuse")
                return run.process.returncode == code and note in run.log.read_text()

            self.eventually(has_outcome, interval=0.5)

        source.api("PUT", f"policies/{vhost}/three", {"pattern": "^limited$", "definition": {"delivery-limit": 3}})
        for queue in "plain", "limited":
            for side in source, target:
                side.declare(queue, {"x-queue-type": "quorum"})
            source.fill(queue, range(5))
        await_outcome("plain", *default_outcome)
        await_outcome("limited", 1, "the lowest limit is 3")
        source.api("DELETE", f"policies/{vhost}/three")
        if default_outcome[0]:
            policy = {"pattern": ".*", "apply-to": "quorum_queues", "definition": {"delivery-limit": -1}}
            source.api("PUT", f"operator-policies/{vhost}/shovel", policy)
        await_outcome("limited", 0, "")
        self.assertEqual(target.numbers("limited"), list(range(5)))

        # The statistics still say that the queue has no limit. A user without further tags can read the policies.
        shovel_user = copy.copy(source)
        shovel_user.use_new_user("management")
        for kind, limit in ("policies", 4), ("operator-policies", 2):
            policy = {"pattern": "^limited$", "priority": 1, "definition": {"delivery-limit": limit}}
            source.api("PUT", f"{kind}/{vhost}/new", policy)
            Run(shovel_user, target, ["--vhost", vhost, "limited"]).finish(1, f"the lowest limit is {limit}")

    def test_rabbitmq_3_13_has_only_the_limits_of_policies(self):
        self.check("3.13.7", (0, ""))

    def test_rabbitmq_4_1_has_a_default_limit(self):
        self.check("4.1.3", (1, "the lowest limit is 20"))
