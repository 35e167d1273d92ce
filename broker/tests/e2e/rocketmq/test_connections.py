"""Bad input, the limits of a connection, and what stops and isolation do to it."""

import contextlib
import random
import select
import socket
import struct
import time

from testkit import remoting
from testkit.cases import corelane_only, slow
from testkit.ports import free_port
from testkit.relay import in_background
from testkit.remoting import CLUSTER, NOT_SUPPORTED, PULL_NOT_FOUND, RESPONSE, SUCCESS, SYSTEM_ERROR
from testkit.remoting import encode, sized

from rocketmq_harness import RocketMqTest

UNKNOWN_CODE = 9999


def read_until_closed(client):
    client.wait_until_closed()
    return {frame.opaque: frame for frame in client.received if frame.flag & RESPONSE}


class ConnectionTest(RocketMqTest):
    def metric(self, name):
        return sum(node.metric(f"corelane_rocketmq_{name}") for node in self.broker.nodes)

    def assert_serves(self, node=None):
        """Checks that a new client, whose address is that of all others, gets a long poll and a send served."""
        client, topic = self.client(node), self.create_topic(self.unique("topic"))
        pull = client.pull(self.group, topic, wait_ms=20_000, wait=False)
        client.send(topic, b"served").ok()
        self.assertEqual(client.response(pull).ok().bodies, [b"served"])


@corelane_only
class BadInput(ConnectionTest):
    def test_unsupported_request_gets_a_reason_in_its_own_encoding(self):
        client, before = self.client(), self.metric("unsupported_requests_total")
        for client.binary, code in [(False, 200_052), (True, 26), (False, 307), (True, -1), (False, UNKNOWN_CODE)]:
            self.assert_code(response := client.call(code), NOT_SUPPORTED, str(code))
            self.assertEqual(response.binary, client.binary)
        self.eventually(lambda: self.metric("unsupported_requests_total") == before + 5)

    def test_responses_and_failed_one_way_requests_get_no_response(self):
        client, before = self.client(), self.metric("failed_oneway_requests_total")
        client.socket.sendall(encode(SUCCESS, {}, flag=RESPONSE))
        client.send("no spaces allowed", one_way=True)
        self.eventually(lambda: self.metric("failed_oneway_requests_total") == before + 1)
        client.call(CLUSTER).ok()
        self.assertEqual(client.received, [])

    def test_broken_frame_closes_the_connection_after_earlier_responses(self):
        self.create_topic()
        frames = {
            "negative length": struct.pack(">i", -1),
            "no header": sized(4, b""),
            "above 16 MiB": struct.pack(">i", 17 << 20),
            "gRPC": b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            "header beyond the frame": sized(4, b"\0\0\1\0{}"),
            "unknown encoding": sized(4, b"\7" + sized(3, b"{}")),
            "truncated JSON": sized(4, b"\0" + sized(3, b'{"code":')),
            "truncated binary header": sized(4, b"\1" + sized(3, bytes(5))),
            "large header": encode(CLUSTER, {"a": "x" * (300 << 10)}),
            "many fields": encode(CLUSTER, {f"f{number}": "" for number in range(1000)}),
        }
        for name, frame in frames.items():
            with self.subTest(name):
                client = self.client()
                send = client.send(self.topic, wait=False)
                client.socket.sendall(frame)
                self.assertEqual({key: each.code for key, each in read_until_closed(client).items()}, {send: SUCCESS})

    def test_invalid_field_is_named_and_keeps_the_connection(self):
        client, topic = self.client(), self.create_topic()
        for offset in (None, "soon", 2**64):
            self.assert_code(client.pull(self.group, topic, offset), SYSTEM_ERROR, "queueOffset")
        self.assertLess(len(client.route("é" * 20_000).remark.encode()), 2000)

    def test_every_request_with_extreme_fields_gets_a_response(self):
        client, topic, group = self.client(), self.create_topic(), self.group
        client.version = remoting.VERSION_5_0
        client.send(topic, properties={"KEYS": "key"}).ok()
        [message], half = client.receive(group, topic), client.send_half(topic, group).ok()
        numbers = "queueId queueOffset commitOffset maxMsgNums maxMsgBytes subVersion timestamp beginTimestamp "
        numbers += "endTimestamp maxNum delayLevel maxReconsumeTimes reconsumeTimes bornTimestamp sysFlag flag"
        valid = dict.fromkeys(numbers.split(), 0) | dict(topic=topic, consumerGroup=group, group=group, key="key")
        valid |= dict(maxMsgNums=1, maxNum=1, endTimestamp=2**62, subscription="*", offset=message.locator)
        valid |= dict(producerGroup=group, commitLogOffset=half.locator, tranStateTableOffset=1, commitOrRollback=8)
        valid |= dict(msgId="other", clientID=client.id, isForce=True)
        extremes = [None, "", -1, 1, 4, 7, 2**31 - 1, -(2**31), 2**63 - 1, -(2**63), "%RETRY%", "é"]
        generator = random.Random(seed := random.randrange(2**32))
        for code in [10, 11, 12, 14, 15, *range(29, 43), 46, 105, 200, 202, 203, 208, 222, 300, 320, 351, 361, 400, 401] * 12:
            changed = {name: generator.choice(extremes) for name in generator.sample(sorted(valid), 4)}
            client.call(code, b"{}", wait=False, **valid | changed, suspendTimeoutMillis=0)
        with self.subTest(seed=seed):
            for opaque in range(half.opaque + 1, next(client.opaques)):
                client.response(opaque)


@slow
class Limits(ConnectionTest):
    nodes, secure, settings = 1, False, {"cores": 1, "memory.bytes": "512MiB"}

    def unread_bytes(self):
        return self.broker.nodes[0].metric('corelane_memory_used_bytes{shard="0",kind="messaging_unread"')

    def test_half_closed_client_gets_its_responses(self):
        client, topic = self.client(), self.create_topic(queues=2)
        pull = client.pull(self.group, topic, queue=1, wait_ms=30_000, wait=False)
        send = client.send(topic, wait=False)
        client.socket.shutdown(socket.SHUT_WR)
        self.assert_code(client.response(pull, timeout=10), PULL_NOT_FOUND)
        client.response(send).ok()

    def test_partial_frames_do_not_block_others(self):
        frame = encode(remoting.SEND_V2, {}, bytes(15 << 20))
        for length in [2, 6, 100, 100_000] * 10:
            self.client().socket.sendall(frame[:length])
        self.assert_serves()

    def test_excess_pulls_poll_and_leave_room_for_others(self):
        client, topic = self.client(), self.create_topic()
        while not (failed := [frame for frame in client.received if frame.flag & RESPONSE]):
            for _ in range(100):
                client.pull(self.group, topic, wait_ms=30_000, wait=False)
            client.route(topic).ok()
        self.assert_code(failed[0], SYSTEM_ERROR, "messaging_consumers")
        client.send(other := self.create_topic(self.unique("topic"))).ok()
        client.heartbeat(group := self.unique("group"), {other: "*"}).ok()
        for pull in [client.pull(group, other, wait_ms=30_000, commit=0, wait=False) for _ in range(1000)]:
            self.assertEqual(client.response(pull).ok().bodies, [b"body"])
        self.eventually(lambda: self.metric("waiting_pulls") > 100)
        self.assert_serves()
        client.close()
        self.eventually(lambda: self.metric("waiting_pulls") == 0, timeout=10)

    def test_excess_late_errors_close_the_connection_without_a_response(self):
        client = self.client(language="GO")
        client.socket.sendall(encode(remoting.SEND_BACK, {}, binary=True, language="GO") * 2000)
        self.assertEqual(read_until_closed(client), {})
        self.assert_serves()

    def test_pipelined_sends_beyond_the_limit_keep_their_order(self):
        client, topic, count = self.client(), self.create_topic(), 10_000
        sender = in_background(lambda: [client.send(topic, wait=False) for _ in range(count)])
        offsets = {frame.opaque: frame.ok()["queueOffset"] for frame in (client.read() for _ in range(count))}
        sender.join()
        self.assertEqual(offsets, {offset + 1: offset for offset in range(count)})

    def test_client_that_does_not_read_is_paused(self):
        client, requests = self.client(), encode(UNKNOWN_CODE, {}) * 100
        for _ in range(10_000):
            if not select.select([], [client.socket], [], 2)[1]:
                return self.assert_serves()
            client.socket.sendall(requests)
        self.fail("the broker buffered a million responses")

    def test_stalled_consumer_holds_little_memory_and_can_resume(self):
        client, topic, body = self.client(), self.create_topic(), bytes(200_000)
        client.send(topic, body).ok()
        pulls = [client.pull(self.group, topic, wait=False) for _ in range(200)]
        # The socket's send buffer can take nearly all of the 4 MiB that a connection queues.
        self.eventually(lambda: self.unread_bytes() > 0)
        self.assert_serves()
        for _ in range(10):
            time.sleep(0.1)
            self.assertLess(self.unread_bytes(), 10 << 20)
        for pull in pulls:
            self.assertEqual(client.response(pull).bodies, [body])

    def test_many_stalled_consumers_are_closed_and_others_continue(self):
        topic, [node] = self.create_topic(), self.broker.nodes
        self.client().send(topic, bytes(200_000)).ok()
        for client in [self.client() for _ in range(20)]:
            with contextlib.suppress(ConnectionError):
                for _ in range(60):
                    client.pull(self.group, topic, wait=False)
        self.eventually(lambda: "client is not reading its response" in node.log_text())
        self.assert_serves()


@slow
class Stop(ConnectionTest):
    secure = False

    def test_stop_leaves_no_request_waiting(self):
        """Java 4.9 would wait for its timeout. The client pulls again after every response that is not an error."""
        node, topic = self.broker.nodes[0], self.create_topic()
        client = self.client(node)
        client.send(topic).ok()
        pull = client.pull(self.group, topic, 1, wait_ms=30_000, wait=False)
        client.route(topic).ok()
        self.addCleanup(in_background(node.stop).join)
        while (response := client.pull(self.group, topic)).code == SUCCESS:
            pass
        for each in response, client.response(pull):
            self.assert_code(each, SYSTEM_ERROR, "closing")

    def test_stop_completes_requests_and_stores_offsets(self):
        node, topic = self.broker.nodes[0], self.create_topic(queues=2)
        consumer, producer = self.client(node), self.client(node)
        consumer.heartbeat(self.group, {topic: "*"}).ok()
        consumer.commit(self.group, topic, 0).ok()
        producer.send(topic).ok()

        def produce():
            with contextlib.suppress(OSError):
                for _ in range(5000):
                    producer.send(topic, wait=False)

        sender = in_background(produce)
        producer.received.append(producer.read())
        pull = consumer.pull(self.group, topic, queue=1, wait_ms=30_000, wait=False)
        consumer.commit(self.group, topic, 1, one_way=True)
        consumer.route(topic).ok()
        stopping = in_background(node.stop)
        responses = read_until_closed(producer).values()
        stopping.join()
        sender.join()
        self.assert_code(read_until_closed(consumer)[pull], SYSTEM_ERROR, "closing")
        self.assertEqual({response.code for response in responses}, {SUCCESS})

        self.broker.start()
        client = self.client()
        self.assertEqual(client.call(remoting.MAX_OFFSET, topic=topic, queueId=0)["offset"], 1 + len(responses))
        self.assertEqual(client.query_offset(self.group, topic)["offset"], 1)


class Drain(ConnectionTest):
    """The nodes also have the listener for the VIP channel, as in the migration guide."""

    nodes, secure, settings = 3, False, {"rocketmq.drain.interval.ms": 3000}

    @classmethod
    def configure(cls, nodes):
        for node in nodes:
            node.rocketmq_port = node.name_server_port = free_port(3) + 2
            main, vip = f"127.0.0.1:{node.rocketmq_port}", f"127.0.0.1:{node.rocketmq_port - 2}"
            node.settings["listeners"] = f"PLAINTEXT://{node.address},ROCKETMQ://{main},VIP://{vip}"
            node.settings["advertised.listeners"] = f"VIP://{main}"
            node.settings["listener.security.protocol.map"] = "PLAINTEXT:PLAINTEXT,VIP:ROCKETMQ"

    def routed_port(self, client):
        [broker] = client.route(self.topic).ok().json()["brokerDatas"]
        return int(broker["brokerAddrs"]["0"].split(":")[1])

    def test_stopping_node_names_another_and_serves_until_its_clients_have_left(self):
        (node, *others), topic = self.broker.nodes, self.create_topic()
        client, vip = self.client(node), remoting.Client(node.rocketmq_port - 2)
        self.addCleanup(vip.close)
        self.assertEqual([self.routed_port(client), self.routed_port(vip)], [node.rocketmq_port] * 2)
        client.heartbeat(self.group, {topic: "*"}).ok()
        vip.send(topic).ok()
        self.addCleanup((stopping := in_background(node.stop)).join)

        ports = [other.rocketmq_port for other in others]
        self.eventually(lambda: self.routed_port(client) in ports and self.routed_port(vip) in ports)
        [broker] = client.call(CLUSTER).json()["brokerAddrTable"].values()
        self.assertEqual(broker["brokerAddrs"]["0"], f"127.0.0.1:{self.routed_port(client)}")
        for each in client, vip:
            each.send(topic).ok()
        verdict = self.broker.cli("cluster", "may-stop", others[0].settings["node.id"], check=False)
        self.assertIn("cannot be stopped safely", verdict)
        moved = self.client(others[0])
        moved.id = client.id
        moved.heartbeat(self.group, {topic: "*"}).ok()
        stopping.join()
        self.assertNotIn("may not have moved", node.log_text())
        self.assertEqual(self.eventually(lambda: moved.members(self.group)), [client.id])


class Isolation(ConnectionTest):
    nodes = 3

    def test_isolated_node_sends_clients_away_until_it_rejoins(self):
        node, *others = self.broker.nodes
        (client := self.client(node)).call(CLUSTER).ok()
        for other in others:
            other.pause()
        client.wait_until_closed()
        self.assertRaises(OSError, lambda: self.client(node).call(CLUSTER))
        self.broker.start()
        self.eventually(lambda: self.client(node).call(CLUSTER), tolerate=OSError)


class OneListener(ConnectionTest):
    nodes = 3

    @classmethod
    def configure(cls, nodes):
        for node in nodes[1:]:
            node.settings["listeners"] = node.settings["listeners"].split(",")[0]

    def test_one_listener_serves_all_nodes(self):
        self.broker.cli("topic", "create", self.topic, "--partitions", 3)
        for queue in range(3):
            self.kafka_send(self.topic, b"before", partition=queue)
        client = self.client(self.broker.nodes[0])
        self.eventually(lambda: client.route(self.topic).code == SUCCESS)
        for queue in range(3):
            client.send(self.topic, b"after", queue=queue).ok()
            messages = client.receive(self.group, self.topic, 2, queue=queue)
            self.assertEqual([message.body for message in messages], [b"before", b"after"])
