"""The calls between shards follow the work, and the limits of a node do not depend on its number of shards."""

import contextlib
import socket
import time

from testkit import remoting
from testkit.adapters import LISTENERS, Amqp091, CleanSubscriberQos0, declare_queue
from testkit.cases import BrokerTest
from testkit.protocol import Client

SHARDS = 16
WAKES = "corelane_reactor_wakes_sent_total"


class Replies(BrokerTest):
    nodes, secure, protocols, settings = 3, False, LISTENERS, {"cores": SHARDS}

    def client(self, node):
        self.addCleanup((client := remoting.Client(node.rocketmq_port)).close)
        return client

    def test_rocketmq_reply_wakes_only_the_shards_of_its_requester(self):
        replies, nodes = 300, self.broker.nodes
        responder, requesters = self.client(nodes[0]), [self.client(node) for node in nodes[:2]]
        for requester in requesters:
            requester.id = requesters[0].id
            requester.heartbeat(producers=[self.unique()]).ok()

        def wakes_during(action):
            before = sum(node.metric(WAKES) for node in nodes)
            action()
            return sum(node.metric(WAKES) for node in nodes) - before

        def reply():
            for _ in range(replies):
                responder.reply(f"{requesters[0].id};user=ANONYMOUS").ok()
                for requester in requesters:
                    requester.pushed(remoting.PUSH_REPLY)

        started = time.monotonic()
        busy = wakes_during(reply)
        idle = wakes_during(lambda: time.sleep(time.monotonic() - started))
        # An offer to each other shard of the responder's node alone would take more.
        self.assertLess((busy - idle) / replies, SHARDS - 1)


class AcceptRate(BrokerTest):
    nodes, secure, settings = 1, False, {"cores": SHARDS, "max.connection.creation.rate": 4}

    def test_client_below_the_rate_never_waits(self):
        # A shard's share of the rate would be one connection in four seconds, and these are too many to avoid a repeat.
        node = self.broker.nodes[0]
        for _ in range(SHARDS + 1):
            time.sleep(0.25)
            with Client(node.port) as client:
                client.call(18, 0, b"")
        self.assertLess(node.metric("corelane_accept_throttle_seconds_total"), 0.25)


class ConnectionLimit(BrokerTest):
    nodes, secure, settings = 1, False, {"cores": SHARDS, "max.connections": 1}

    def test_waiting_shards_share_their_search_for_a_connection_to_evict(self):
        node = self.broker.nodes[0]
        with contextlib.ExitStack() as cleanup:
            cleanup.enter_context(Client(node.port)).call(18, 0, b"")
            for _ in range(4 * SHARDS):
                cleanup.enter_context(socket.create_connection((node.host, node.port)))
            started, before = time.monotonic(), node.metric(WAKES)
            time.sleep(2)
            rate = (node.metric(WAKES) - before) / (time.monotonic() - started)
        # Each shard tries 50 times per second, with two calls, each of which takes up to two wake-ups.
        self.assertLess(rate, 1.5 * SHARDS * 50 * 2 * 2)


class Node(BrokerTest):
    nodes, secure, protocols, settings = 1, False, LISTENERS, {"cores": SHARDS}

    def test_mqtt_statistics_count_the_clients_of_all_shards(self):
        node, count = self.broker.nodes[0], 2 * SHARDS
        for _ in range(count):
            self.addCleanup(CleanSubscriberQos0(self.broker, node, self.unique()).close)
        self.addCleanup((reader := CleanSubscriberQos0(self.broker, node, "$SYS/broker/clients/connected")).close)
        self.assertEqual(int(reader.client.receive().payload), count + 1)

    def test_stop_keeps_the_acknowledgements_of_all_shards(self):
        node, queue, count = self.broker.nodes[0], self.unique(), 2 * SHARDS
        declare_queue(self.broker, queue, {})
        with contextlib.closing(Amqp091(self.broker, node, queue)) as publisher:
            publisher.send([(b"%d" % number, {}) for number in range(count + 1)])
        for _ in range(count):
            channel = self.channel(node)
            channel.basic_ack(channel.basic_get(queue)[0].delivery_tag)
            channel.basic_qos(prefetch_count=1)
        self.assertEqual(node.stop(), 0)
        self.broker.start()
        method, _, body = self.channel(node).basic_get(queue)
        self.assertEqual((body, method.message_count, method.redelivered), (b"%d" % count, 0, False))
