"""The procedures of docs/operate/changing-cluster-security.md, on three nodes under acks=all traffic."""

import threading
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import Producer

from testkit.certificates import certificate
from testkit.ports import free_port
from testkit.sasl_client import RawClient
from testkit.security import (
    CA_CERT,
    NODE_PORTS,
    SECRET,
    SETTINGS,
    BrokerTestCase,
    Node,
    eventually,
    run_cli,
    write_file,
)
from testkit.servers import setting_options

OWN_SECRET = "cluster.secret.file"
ALTERNATE_SECRET = "cluster.secret.alternate.file"
OPTIONAL_SECRET = "cluster.secret.optional"
LISTENER = "inter.broker.listener.name"
ALTERNATE_LISTENER = "inter.broker.alternate.listener.name"
OLD, NEW = (write_file(f"{name}.secret", f"{name}-{SECRET}") for name in ("old", "new"))
PEER_MAGIC = b"\xc0\x1aPR"
PARTITIONS = range(3)


class Rotation(BrokerTestCase):
    def start_cluster(self, settings):
        """Starts three nodes and a producer. Port NODES is a TLS listener that is open only while nodes use it."""
        self.nodes, self.rounds, self.stopping = [], 0, threading.Event()
        for port in (free_port(NODE_PORTS) for _ in range(3)):
            common = {
                "listeners": f"PLAINTEXT://127.0.0.1:{port},NODES://127.0.0.1:{port + 1},SSL://127.0.0.1:{port + 2}",
                "advertised.listeners": None,
                "listener.security.protocol.map": "PLAINTEXT:PLAINTEXT,NODES:SSL,SSL:SSL",
                "controller.listener.names": "NODES",
                "transaction.state.log.num.partitions": 1,
                "cores": 1,
                "unrestricted.access": None,
                **dict.fromkeys(name for name in SETTINGS if "sasl" in name),
            }
            self.addCleanup((node := Node(common, port)).destroy)
            node.ports["NODES"] = port + 1
            self.nodes.append(node)
        for node in self.nodes:
            self.restart(node, settings, self.nodes)
        self.nodes[0].cli("cluster", "wait")
        for topic in ("orders", "transactions"):
            self.nodes[0].cli("topic", "create", topic, "--partitions", len(PARTITIONS))
        self.traffic = self.enterContext(ThreadPoolExecutor()).submit(self.produce_rounds)
        self.addCleanup(self.stopping.set)

    def producer(self, settings):
        servers = ",".join(node.address("PLAINTEXT") for node in self.nodes)
        retries = {"reconnect.backoff.max.ms": 200, "retry.backoff.max.ms": 200, "message.timeout.ms": 50_000}
        return Producer({"bootstrap.servers": servers, "acks": "all", "log_level": 0, **retries, **settings})

    def produce_rounds(self):
        """Writes one record to every partition per round, and fails if any is not acknowledged."""
        producer = self.producer({"enable.idempotence": True})
        while not self.stopping.wait(0.02):
            errors = []
            for partition in PARTITIONS:
                value = f"{partition}-{self.rounds}"
                producer.produce("orders", value, partition=partition, on_delivery=lambda e, _: errors.append(e))
            producer.flush(60)
            self.assertEqual(errors, [None] * len(PARTITIONS))
            self.rounds += 1

    def assert_serving(self):
        target = self.rounds + 2
        eventually(lambda: self.rounds >= target or self.traffic.done())
        if self.traffic.done():
            self.traffic.result()

    def restart(self, node, settings, listed=None):
        """By default the first node does not list the last, as if that one had been added to the cluster later."""
        listed = listed or (self.nodes[:2] if node is self.nodes[0] else self.nodes)
        cluster = ",".join(other.address(settings.get(LISTENER, "PLAINTEXT")) for other in listed)
        node.broker.stop()
        node.broker.options[2:] = setting_options({"cluster": cluster, **settings})
        node.broker.spawn()

    def roll(self, settings):
        """Restarts each node with `settings`. Every pair of nodes must serve while the third is down."""
        for node in self.nodes:
            node.broker.stop()
            self.assert_serving()
            self.restart(node, settings)
            node.cli("cluster", "wait", "--timeout", 60)
            self.commit_transaction()
        self.assert_reported(settings.keys() & {ALTERNATE_SECRET, OPTIONAL_SECRET, ALTERNATE_LISTENER})

    def commit_transaction(self):
        """Transactions use RPC connections, which are separate from those of the quorum and of replication."""
        self.nodes[0].cli("cluster", "balance")
        producer = self.producer({"transactional.id": "rotation"})
        producer.list_topics("transactions", 60)
        producer.init_transactions(60)
        producer.begin_transaction()
        for partition in PARTITIONS:
            producer.produce("transactions", "value", partition=partition)
        producer.commit_transaction(60)

    def assert_reported(self, transitional):
        node = self.nodes[0]
        expected = [f"{name} is set on nodes 1, 2, 3" for name in transitional]
        expected.append("health: degraded" if transitional else "health: healthy")
        eventually(lambda: all(text in run_cli("status", "-s", node.address("PLAINTEXT"))[1] for text in expected))
        metric = 'corelane_cluster_problems{reason="security_transition"}'
        eventually(lambda: bool(node.metric(metric)) == bool(transitional))
        for name in transitional:
            self.assertIn(f"{name} is set on this node", node.log_text())

    def assert_refused(self, outdated, reason, current):
        """Restarts one node with `outdated` settings until it has logged `reason`, and then with `current` ones."""
        node = self.nodes[2]
        node.broker.stop()
        start = len(node.log_text())
        self.restart(node, outdated)
        eventually(lambda: reason in node.log_text()[start:])
        self.assert_serving()
        self.assertEqual(run_cli("cluster", "wait", "--timeout", 2, "-s", self.nodes[0].address("PLAINTEXT"))[0], 1)
        self.restart(node, current)
        node.cli("cluster", "wait", "--timeout", 60)

    def assert_nothing_lost(self):
        self.stopping.set()
        self.traffic.result()
        values = self.nodes[0].cli("consume", "orders", "--exit").split()
        for partition in PARTITIONS:
            received = [value for value in values if value.startswith(f"{partition}-")]
            self.assertEqual(received, [f"{partition}-{number}" for number in range(self.rounds)])

    def test_secret_is_rotated(self):
        self.start_cluster({OWN_SECRET: OLD})
        self.assert_refused({OWN_SECRET: NEW, ALTERNATE_SECRET: OLD}, "the cluster secrets differ", {OWN_SECRET: OLD})
        self.roll(first_step := {OWN_SECRET: OLD, ALTERNATE_SECRET: NEW})
        self.assert_refused({}, "only one of the two nodes has", first_step)
        self.roll({OWN_SECRET: NEW, ALTERNATE_SECRET: OLD})
        self.roll({OWN_SECRET: NEW})
        self.assert_refused({OWN_SECRET: OLD}, "the cluster secrets differ", {OWN_SECRET: NEW})
        self.assert_nothing_lost()

    def test_secret_and_tls_are_introduced_and_removed(self):
        secured = {OWN_SECRET: NEW, LISTENER: "NODES"}
        first_step = {ALTERNATE_SECRET: NEW, ALTERNATE_LISTENER: "NODES"}
        second_step = secured | {OPTIONAL_SECRET: "true", ALTERNATE_LISTENER: "PLAINTEXT"}
        self.start_cluster({})
        self.roll(first_step)
        self.roll(second_step)
        self.assert_refused(second_step | {OWN_SECRET: OLD}, "the cluster secrets differ", second_step)
        self.roll(secured)
        for node in self.nodes:
            self.assertIsNone(RawClient(node, "PLAINTEXT").exchange(PEER_MAGIC))
        self.assert_refused(first_step, "only one of the two nodes has", secured)
        for settings in (second_step, first_step, {}):
            self.roll(settings)
        self.assert_nothing_lost()

    def test_node_that_is_not_listed_is_reached_on_the_alternate_listener(self):
        first_step = {OWN_SECRET: NEW, ALTERNATE_LISTENER: "SSL"}
        self.start_cluster(first_step)
        # Neither of the other nodes announces the TLS address of the last one.
        self.restart(self.nodes[0], {OWN_SECRET: NEW, LISTENER: "SSL", ALTERNATE_LISTENER: "PLAINTEXT"})
        self.nodes[0].cli("cluster", "wait", "--timeout", 60)
        self.nodes[1].broker.kill()
        self.assert_serving()
        self.assert_nothing_lost()

    def test_certificate_authority_is_replaced(self):
        authority = certificate("new-authority")
        new_root = authority.with_suffix(".crt")
        old = {OWN_SECRET: NEW, LISTENER: "SSL", "ssl.client.auth": "required", "unrestricted.access": "loopback"}
        both = old | {"ssl.truststore.location": write_file("both.crt", CA_CERT.read_text() + new_root.read_text())}
        reissued = both | {"ssl.keystore.location": certificate("reissued", authority)}
        new = reissued | {"ssl.truststore.location": new_root}
        self.start_cluster(old)
        for settings in (both, reissued, new):
            self.roll(settings)
        self.assert_refused(both, "peer does not trust our certificate", new)
        self.assert_nothing_lost()
