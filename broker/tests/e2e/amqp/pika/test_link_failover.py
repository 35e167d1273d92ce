"""The backlogs of share groups in a standby cluster, and its health."""

from testkit.cases import Broker, BrokerTest, slow


@slow
class LinkFailover(BrokerTest):
    settings = {"link.sync.interval.ms": 200}

    def setUp(self):
        super().setUp()
        self.source, self.topic, self.link = Broker(nodes=1, secure=False), self.unique(), self.unique()
        self.addCleanup(self.source.destroy)
        self.source.start()

    def create_link(self):
        self.broker.cli("link", "create", self.link, "--from", self.source.address)
        self.addCleanup(self.broker.cli, "link", "failover", self.link)

    def consume(self, cluster, group, *options):
        return cluster.cli("consume", self.topic, "--share-group", group, *options).split()

    def await_status(self, **states):
        def is_reached():
            status = self.broker.json("link", "status", self.link)
            return status["lag"] == 0 and {row["group"]: row["state"] for row in status["groups"]} == states

        self.eventually(is_reached)

    def await_ready_records(self, group, count):
        self.eventually(lambda: self.broker.json("queue", "describe", group)["partitions"][0]["ready"] == count)

    def test_every_share_group_continues_with_its_own_backlog(self):
        self.source.cli("topic", "create", self.topic, "-p", "1", "--config", "retention.consumed=true")
        for group in ("early", "late", "tried"):
            self.source.cli("queue", "create", group, "--topic", self.topic)
        self.source.cli("produce", self.topic, stdin="a\nb\nc\nd\n")
        self.create_link()
        self.await_status(early="synced", late="synced", tried="synced")
        # A new coordinator must not mistake a copied group for one that is used here.
        for node in self.broker.nodes:
            node.stop()
        self.broker.start()
        self.consume(self.broker, "tried", "--count", "1")
        for group, count in (("tried", "3"), ("late", "1"), ("early", "2")):
            self.consume(self.source, group, "--count", count)
        self.await_ready_records("early", 2)
        self.await_status(early="synced", late="synced", tried="local")
        self.source.nodes[0].kill()
        self.broker.cli("link", "failover", self.link)
        for group, backlog in (("early", "cd"), ("tried", "bcd"), ("late", "bcd")):
            self.assertEqual(self.consume(self.broker, group, "--exit"), list(backlog), group)
        self.eventually(lambda: not self.broker.cli("consume", self.topic, "--exit"))
        self.assertEqual([row for row in self.broker.json("discards") if row["needs_attention"]], [])

    def test_stopped_mirror_and_lost_source_degrade_the_standby(self):
        def await_health(text):
            self.eventually(lambda: text in self.broker.cli("status", check=False))

        self.source.cli("topic", "create", self.topic, "-p", "1")
        self.source.cli("produce", self.topic, stdin="copied")
        self.create_link()
        self.await_status()
        self.broker.cli("link", "pause", self.link)
        self.source.cli("produce", self.topic, stdin="lost\nkept\n")
        self.source.cli("topic", "trim", self.topic, "--before", "2", "--yes")
        self.source.cli("queue", "create", "waiting", "--topic", self.topic)
        self.broker.cli("link", "resume", self.link)
        await_health("a link has stopped copying")
        # The group gets its queue although no offsets can be copied.
        self.eventually(lambda: self.topic in self.broker.cli("queue", "describe", "waiting", check=False))
        self.broker.cli("link", "resume", self.link, "--skip-gap")
        await_health("health: healthy")
        self.source.nodes[0].kill()
        await_health("a link has stopped copying")
        self.broker.cli("link", "failover", self.link)
        await_health("health: healthy")
