"""Access rules across the upgrade to cluster version 17, restarts, exports and backups."""

import tempfile

from pika.exceptions import ChannelClosedByBroker

from testkit.cases import Broker, BrokerTest
from testkit.environment import WORK, unique

from drivers import PASSWORD

ANN = {"user": "ann", "password": PASSWORD}
DEAD_LETTERS = {"x-dead-letter-exchange": "amq.fanout"}


class LifecycleTest(BrokerTest):
    secure = True

    def add_ann(self):
        self.api("PUT", "users/ann", {"password": PASSWORD, "tags": ""})
        self.api("PUT", "permissions/%2F/ann", dict.fromkeys(("configure", "write", "read"), ".*"))

    def restart(self):
        for node in self.broker.nodes:
            node.stop()
            self.broker.start()


class Upgrade(LifecycleTest):
    settings = {"cluster.version.max": 16}

    def test_deny_reaches_queues_only_at_the_new_version_as_reported(self):
        self.add_ann()
        self.broker.cli("acl", "deny", "ann", "read", "--topic", "pay")
        for name in ("pay", "jobs"):
            self.channel().queue_declare(name, durable=True, arguments=DEAD_LETTERS)
        self.channel(**ANN).basic_get("pay")
        for words in (["grant", "ann", "read", "--queue", "pay"], ["disable", "ann"]):
            self.assertIn("requires cluster version 17", self.broker.cli("user", *words, check=False))
        report = self.broker.json("user", "upgrade-report")
        lost = {(row["user"], row["object"]["name"], row["operation"]) for row in report}
        self.assertEqual(lost, {("ann", "pay", "read"), ("ann", "pay", "purge")})

        for node in self.broker.nodes:
            del node.settings["cluster.version.max"]
        self.restart()
        if len(self.broker.nodes) > 1:
            self.eventually(lambda: "upgraded" in self.broker.cli("cluster", "upgrade", check=False), "the upgrade")
        for node in self.broker.nodes:
            self.eventually(lambda: 'upgrade-report users=1 first="ann"' in node.log_text(), "the summary")
            self.channel(node).queue_declare("jobs", durable=True, arguments=DEAD_LETTERS)
            self.channel(node, **ANN).basic_get("jobs")
            self.assertRaisesRegex(ChannelClosedByBroker, "ACCESS_REFUSED", self.channel(node, **ANN).basic_get, "pay")
        self.assertEqual(self.broker.json("user", "upgrade-report"), report)
        self.assertEqual([row["state"] for row in self.broker.json("forward", "list")], ["unowned"] * 2)


class Backups(LifecycleTest):
    settings = {"remote.log.storage.url": f"file://{tempfile.mkdtemp(dir=WORK)}"}

    def test_grants_disabled_users_and_owners_are_preserved(self):
        self.add_ann()
        self.broker.cli("user", "grant", "bob", "read,write", "--topic", "t", "--queue", "q", "--mqtt-topic", "a/#")
        channel = self.channel(**ANN)
        channel.queue_declare("jobs", durable=True, arguments=DEAD_LETTERS)
        channel.queue_bind("jobs", "amq.topic", "a.#")
        channel.exchange_declare("in", durable=True, arguments={"alternate-exchange": "amq.fanout"})
        for user in ("ann", "CN=stolen"):
            self.broker.cli("user", "disable", user)
        self.restart()

        def state(broker):
            return [broker.json("user", "describe", user) for user in ("ann", "bob", "CN=stolen")]

        ann, bob, stolen = expected = state(self.broker)
        self.assertEqual((ann["disabled"], stolen["disabled"], len(bob["rights"])), (True, True, 3))
        self.assertEqual([row["state"] for row in ann["forwards"]].count("paused"), 2)
        self.broker.cli("backup", "export", file := WORK / unique("definitions"))
        self.broker.cli("backup", "create", "--cluster")
        for words in (["import", file], ["restore", "--cluster"]):
            self.addCleanup((copy := Broker(1, self.settings, secure=True)).destroy)
            copy.start().cli("backup", *words)
            self.assertEqual(state(copy), expected, words)
        self.broker.cli("user", "enable", "ann")
        self.broker.cli("backup", "import", file)
        self.assertEqual(state(self.broker), expected)
