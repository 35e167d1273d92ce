"""A cluster of large nodes answers completely, and its sockets do not grow with the square of the shards."""

import collections
import contextlib
import itertools
import json
import os
import pathlib
import subprocess

import confluent_kafka

from testkit.adapters import LISTENERS, Amqp091, declare_queue
from testkit.cases import BrokerTest
from testkit.environment import BINARY, TIMEOUT, log

ROUNDS, CONNECTIONS, PARTITIONS = 100, 200, 1000
SOCKETS_PER_SHARD_AND_PEER_MAX = 8
# The time in which three nodes on a small machine must create and replicate all partitions.
SETUP_SECONDS = 180
ESTABLISHED = "01"


def tcp_connections(node):
    """Returns the local and remote address of each established connection of a node."""
    sockets = set()
    for entry in os.scandir(f"/proc/{node.pid}/fd"):
        with contextlib.suppress(FileNotFoundError):
            sockets.add(os.readlink(entry.path))
    rows = map(str.split, pathlib.Path(f"/proc/{node.pid}/net/tcp").read_text().splitlines()[1:])
    return {(row[1], row[2]) for row in rows if row[3] == ESTABLISHED and f"socket:[{row[9]}]" in sockets}


class LargeCluster(BrokerTest):
    nodes, secure, protocols = 3, False, LISTENERS
    # New topics are spread over all shards.
    settings = {"auto.shard.balance.enable": "false"}

    def nodes_in_turn(self, count):
        return itertools.islice(itertools.cycle(self.broker.nodes), count)

    def ask(self, node, command):
        """Returns the output of a command, which must not warn of missing parts."""
        arguments = [BINARY, command, "--json", "-s", node.address]
        result = subprocess.run(arguments, capture_output=True, text=True, timeout=TIMEOUT)
        self.assertEqual((result.returncode, result.stderr), (0, ""), result.stdout)
        return json.loads(result.stdout)

    def assert_few_sockets(self):
        connections = {node: tcp_connections(node) for node in self.broker.nodes}
        for node, peer in itertools.permutations(self.broker.nodes, 2):
            count = sum((remote, local) in connections[peer] for local, remote in connections[node])
            shards = node.settings["cores"]
            log(f"node {node.settings['node.id']} with {shards} shards has {count} sockets to {peer.address}")
            self.assertTrue(0 < count <= SOCKETS_PER_SHARD_AND_PEER_MAX * shards, f"{count} for {shards} shards")

    def test_status_is_complete(self):
        def summary(node):
            status = self.ask(node, "status")
            states = [broker["state"] for broker in status["brokers"]]
            return status["health"], status["missing_nodes"], states, len(status["cores"])

        expected = "healthy", [], ["up"] * 3, sum(node.settings["cores"] for node in self.broker.nodes)
        for node in self.broker.nodes:
            # A shard's load is known only after its second sample.
            self.eventually(lambda: summary(node) == expected, lambda: f"{expected} instead of {summary(node)}")
        for node in self.nodes_in_turn(ROUNDS):
            self.assertEqual(summary(node), expected)

    def test_discards_are_complete(self):
        # Each channel's shard counts one unroutable message.
        self.api("PUT", f"exchanges/%2F/{(exchange := self.unique())}", {"type": "fanout", "durable": True})
        for node in self.nodes_in_turn(CONNECTIONS):
            with self.connect(node) as connection:
                (channel := connection.channel()).confirm_delivery()
                channel.basic_publish(exchange, "", b"")

        def discarded(node):
            return sum(row["messages"] for row in self.ask(node, "discards") if exchange in row["resource"])

        self.eventually(lambda: discarded(self.broker.nodes[0]) == CONNECTIONS, "all discards to be counted")
        for node in self.nodes_in_turn(ROUNDS):
            self.assertEqual(discarded(node), CONNECTIONS)

    def test_connection_list_is_complete(self):
        name = self.unique()
        for node in self.nodes_in_turn(CONNECTIONS):
            self.connect(node, heartbeat=0, client_properties={"connection_name": name})
        for node in self.nodes_in_turn(ROUNDS):
            listed = self.api("GET", "connections", node=node)
            self.assertEqual(sum(it["client_properties"].get("connection_name") == name for it in listed), CONNECTIONS)
        self.assert_few_sockets()

    def test_sockets_stay_few_with_replication_and_forwarding(self):
        topic, shards = self.unique(), [node.settings["cores"] for node in self.broker.nodes]
        self.broker.cli("topic", "create", topic, "--partitions", PARTITIONS)
        self.addCleanup(self.broker.cli, "topic", "delete", topic, "--yes")
        self.eventually(lambda: self.broker.cli("cluster", "wait"), "all replicas", SETUP_SECONDS, 1, AssertionError)
        used = collections.Counter(row["node"] for row in self.broker.json("topic", "shards", topic)["shards"])
        self.assertEqual([used[number] for number in (1, 2, 3)], shards)
        self.produce_to_every_partition(topic)

        # The queues are spread over the shards of all nodes, and each connection's shard publishes to all of them.
        self.api("PUT", f"exchanges/%2F/{(exchange := self.unique())}", {"type": "fanout", "durable": True})
        queues = [self.unique() for _ in range(max(shards))]
        for queue in queues:
            declare_queue(self.broker, queue, {"x-queue-type": "quorum"})
            self.addCleanup(self.api, "DELETE", f"queues/%2F/{queue}")
            self.api("POST", f"bindings/%2F/e/{exchange}/q/{queue}", {})
        for node in self.nodes_in_turn(sum(shards)):
            self.channel(node, confirm=True, heartbeat=0).basic_publish(exchange, "", b"", mandatory=True)
        for queue, node in zip(queues, self.nodes_in_turn(len(queues)), strict=True):
            self.addCleanup((consumer := Amqp091(self.broker, node, queue)).close)
            received = itertools.count(1)
            consumer.consume(lambda *_: next(received) < sum(shards))
        self.assert_few_sockets()

    def produce_to_every_partition(self, topic):
        producer, errors = confluent_kafka.Producer(self.broker.kafka_config() | {"acks": "all"}), []
        for partition in range(PARTITIONS):
            producer.produce(topic, b"", partition=partition, on_delivery=lambda error, _: errors.append(error))
        producer.flush(SETUP_SECONDS)
        self.assertEqual(errors, [None] * PARTITIONS)
