"""Sends, automatic topic creation, delays, retries and dead letters."""

import concurrent.futures
import itertools
import threading
import time
import zlib

from rocketmq_harness import RocketMqTest
from testkit import remoting
from testkit.cases import corelane_only, slow
from testkit.remoting import COMPRESSED, MESSAGE_ILLEGAL, NO_TOPIC, NOT_AVAILABLE, SUCCESS, SYSTEM_ERROR

RECALL, ILLEGAL_OPERATION = 370, 604

MIB = 1 << 20


class Sends(RocketMqTest):
    def test_every_form_of_send_keeps_its_order_and_reports_its_position(self):
        client, topic = self.client(), self.create_topic(queues=2)
        sent = [client.send(topic, "a", queue=1, code=remoting.SEND), client.send_batch(topic, "b", "c", queue=1)]
        sent.append(client.send(topic, "d", {"UNIQ_KEY": None}, queue=1, flag=7, bornTimestamp=123))
        client.send(topic, "e", queue=1, one_way=True)
        messages = client.receive(self.group, topic, 5, queue=1)
        self.assertEqual(b"".join(message.body for message in messages), b"abcde")
        self.assertEqual([(each.ok()["queueId"], each["queueOffset"]) for each in sent], [(1, 0), (1, 1), (1, 3)])
        locators = [int(text[-16:], 16) for each in sent for text in each.fields["msgId"].split(",")]
        self.assertEqual(locators, [message.locator for message in messages[:4]])
        last = messages[3]
        self.assertEqual((last.flag, last.born_ms, last.born_host), (7, 123, client.socket.getsockname()))
        self.assertEqual(last.properties["UNIQ_KEY"], sent[2].fields["transactionId"])
        self.assertLessEqual(remoting.SYSTEM_PROPERTIES.items(), last.properties.items())
        self.assertEqual({each.fields["MSG_REGION"] for each in sent}, {"DefaultRegion"})

    def test_first_send_creates_at_most_eight_queues(self):
        client = self.client()
        self.assertIn(client.send(self.topic, queue=-1, defaultTopicQueueNums=100).ok()["queueId"], range(8))
        client.send(self.topic, properties={"DELAY": 1}, queue=7).ok()
        self.assertNotEqual(client.send(self.topic, queue=8).code, SUCCESS)

    @corelane_only
    def test_invalid_sends_do_not_fail_their_neighbors(self):
        client, topic = self.client(), self.create_topic()
        half = {"TRAN_MSG": True, "PGROUP": "producers"}
        invalid = {
            "DELAY": dict(properties={"DELAY": "soon"}),
            "delay.ms.max": dict(properties={"TIMER_DELAY_SEC": 2**62}),
            "looks like seconds": dict(properties={"TIMER_DELIVER_MS": int(time.time()) + 60}),
            "cannot be delayed": dict(properties=half | {"DELAY": 1}),
            "a batch cannot": dict(body=remoting.encode_batch("a", ("b", {"DELAY": 1})), code=remoting.SEND_BATCH),
            "corrupt": dict(sysFlag=COMPRESSED),
            "32767": dict(properties={"long": "x" * 40_000}),
        }
        pairs = [(client.send(topic, wait=False, **each), client.send(topic, wait=False)) for each in invalid.values()]
        for offset, (remark, (bad, good)) in enumerate(zip(invalid, pairs)):
            self.assert_code(client.response(bad), MESSAGE_ILLEGAL, remark)
            self.assertEqual(client.response(good).ok()["queueOffset"], offset)

    @corelane_only
    def test_settings_of_a_kafka_topic_apply(self):
        configs = ["--config=cleanup.policy=compact", "--config=max.message.bytes=200000"]
        self.broker.cli("topic", "create", self.topic, *configs)
        self.wait_for_route(self.topic)
        client, topic, keyed = self.client(), self.topic, {"KEYS": "key"}
        self.assert_code(client.send(topic), MESSAGE_ILLEGAL, "needs a key")
        self.assert_code(client.send(topic, properties=keyed | {"DELAY": 1}), MESSAGE_ILLEGAL, "delay.enable=true")
        self.assert_code(client.send_half(topic, "producers", properties=keyed), MESSAGE_ILLEGAL, "delay.enable=true")
        self.assert_code(client.send(topic, bytes(200_000), keyed), MESSAGE_ILLEGAL, "max.message.bytes")
        bomb, fitting = zlib.compress(bytes(MIB)), zlib.compress(bytes(199_000))
        for body in fitting, bomb, zlib.compress(bytes(199_999)):
            client.send(topic, body, keyed, sysFlag=COMPRESSED).ok()
        plain, *compressed = self.kafka_receive(topic, 3)
        self.assertEqual((plain.key(), plain.value()), (b"key", bytes(199_000)))
        self.assertEqual([len(zlib.decompress(record.value())) for record in compressed], [MIB, 199_999])
        self.assertIn(("content-encoding", b"deflate"), compressed[0].headers())

    @corelane_only
    def test_connections_that_share_batches_get_their_own_offsets(self):
        topic, clients = self.create_topic(), [self.client(self.broker.nodes[0]) for _ in range(4)]
        bodies = [(client, f"{client.id}-{number}".encode()) for number in range(50) for client in clients]
        pending = [(client, body, client.send_batch(topic, body, "second", wait=False)) for client, body in bodies]
        expected = {client.response(opaque).ok()["queueOffset"]: body for client, body, opaque in pending}
        stored = clients[0].receive(self.group, topic, 400)
        self.assertEqual({message.offset: message.body for message in stored[::2]}, expected)

    @slow
    def test_delayed_messages_are_never_early(self):
        client, topic, due_ms = self.client(), self.create_topic(), remoting.now_ms() + 1000
        # RocketMQ rounds timers down to a whole second.
        delays = {"DELAY": 1, "TIMER_DELAY_SEC": 2, "TIMER_DELAY_MS": 2000, "TIMER_DELIVER_MS": due_ms + 1000}
        for name, value in delays.items():
            client.send(topic, name, {name: value}).ok()
        messages = client.receive(self.group, topic, len(delays))
        self.assertCountEqual([message.body.decode() for message in messages], delays)
        self.assertGreaterEqual(min(message.store_ms for message in messages), due_ms)

    @corelane_only
    def test_forwarded_timer_does_not_wait_again(self):
        client, topic = self.client(), self.create_topic()
        client.send(topic, properties={"TIMER_DELAY_MS": 20}).ok()
        [due] = client.receive(self.group, topic)
        self.assertLess(int(due.properties["TIMER_OUT_MS"]), int(due.properties["TIMER_DEQUEUE_MS"]))
        forwarded = client.send(topic, "forwarded", due.properties | {"TIMER_DELAY_MS": 600_000}).ok()
        self.assertEqual(client.receive(self.group, topic, 2)[1].offset, forwarded["queueOffset"])

    @corelane_only
    def test_timer_can_be_recalled_until_it_is_delivered(self):
        client, topic, other = self.client(), self.create_topic(), self.create_topic(self.unique())
        pending, due = (client.send(topic, properties={"TIMER_DELAY_MS": ms}).ok().fields for ms in (600_000, 1))
        client.receive(self.group, topic)
        for _ in range(2):
            recalled = client.call(RECALL, topic=topic, recallHandle=pending["recallHandle"]).ok()
            self.assertEqual(recalled.fields["msgId"], pending["transactionId"])
        self.assert_code(client.call(RECALL, topic=topic, recallHandle=due["recallHandle"]), ILLEGAL_OPERATION, "delivered")
        self.assert_code(client.call(RECALL, topic=other, recallHandle=pending["recallHandle"]), ILLEGAL_OPERATION)
        self.assertNotIn("recallHandle", client.send(topic, properties={"DELAY": 18}).ok().fields)


class Retries(RocketMqTest):
    def failed_message(self, client, **fields):
        client.send(self.create_topic(), properties={"TAGS": "tag", "color": "red"}, **fields).ok()
        return client.receive(self.group, self.topic)[0]

    def dead_letters(self, client, count=1):
        self.wait_for_route(self.dead_letter_topic)
        return client.receive(self.group, self.dead_letter_topic, count)

    @slow
    def test_sixteenth_retry_is_the_last(self):
        client = self.client()
        original = self.failed_message(client, reconsumeTimes=15)
        # The C++ client sends only the group, the offset and the level.
        bare = dict(originTopic=None, originMsgId=None, maxReconsumeTimes=None)
        client.send_back(self.group, original, level=1, **bare).ok()
        [retried] = client.receive(self.group, self.retry_topic)
        self.assertGreaterEqual(retried.store_ms, original.store_ms + 1000)
        client.send_back(self.group, retried, level=1, maxReconsumeTimes=None).ok()
        [dead] = self.dead_letters(client)
        self.assertEqual((retried.reconsume_times, dead.reconsume_times, dead.body), (16, 17, original.body))
        kept = {name: original.properties[name] for name in ("TAGS", "color", "UNIQ_KEY")} | {"RETRY_TOPIC": self.topic}
        self.assertLessEqual(kept.items(), dead.properties.items())
        self.assertEqual(int(dead.properties["ORIGIN_MESSAGE_ID"][-16:], 16), original.locator)

    @corelane_only
    def test_delay_grows_with_each_retry(self):
        client = self.client()
        client.send_back(self.group, self.failed_message(client, reconsumeTimes=2)).ok()
        # The next offset reveals the locator of the hidden copy, which only an operator can view.
        locator = client.send(self.retry_topic, "undelayed").ok().locator - 1
        self.assertEqual(client.call(remoting.VIEW, offset=locator).ok().messages[0].properties["DELAY"], "5")
        self.assertEqual([message.body for message in client.receive(self.group, self.retry_topic)], [b"undelayed"])

    @corelane_only
    def test_interleaved_rejections_find_their_messages_in_large_batches(self):
        client, topic = self.client(), self.create_topic()
        bodies = [b"%500d" % number for number in range(200)]
        client.send_batch(topic, *bodies[:100]).ok()
        self.kafka_send(topic, *bodies[100:], config={"compression.type": "zstd", "linger.ms": 100})
        messages, order = client.receive(self.group, topic, 200), (50, 199, 0, 100, 99, 150)
        for index in order:
            client.send_back(self.group, messages[index], level=-1).ok()
        self.assertEqual([each.body for each in self.dead_letters(client, len(order))], [bodies[index] for index in order])

    def test_topics_with_similar_names_do_not_interfere_with_dead_letters(self):
        client = self.client()
        for suffix in "_DLQ", "%DLQ":
            client.send(self.create_topic(self.group + suffix), "unrelated").ok()
        message = self.failed_message(client)
        client.send_back(self.group, message, level=-1).ok()
        self.assertEqual([each.body for each in self.dead_letters(client)], [message.body])

    def test_negative_level_and_own_limit_skip_the_retries(self):
        client = self.client()
        message = self.failed_message(client)
        client.send_back(self.group, message, level=-1).ok()
        client.send_back(self.group, message, maxReconsumeTimes=0).ok()
        self.assertEqual([each.reconsume_times for each in self.dead_letters(client, 2)], [1, 1])

    def test_direct_send_is_a_dead_letter_after_the_limit_or_under_a_lock(self):
        client, topic = self.client(), self.create_topic()
        client.heartbeat(self.group, {topic: "*", self.retry_topic: "*"}).ok()

        def retry(body, times):
            client.send(self.retry_topic, body, {"DELAY": 18}, reconsumeTimes=times, maxReconsumeTimes=3).ok()

        retry("retried", 3)
        retry("exhausted", 4)
        self.eventually(lambda: client.lock(self.group, topic, 0), "the lock")
        retry("orderly", 3)
        self.assertEqual([message.body for message in self.dead_letters(client, 2)], [b"exhausted", b"orderly"])

    @corelane_only
    def test_half_message_can_be_sent_back_only_after_its_commit(self):
        client = self.client()
        sent = client.send_half(self.create_topic(), "producers").ok()
        self.assertNotEqual(client.call(remoting.SEND_BACK, group=self.group, offset=sent.locator, delayLevel=-1).code, 0)
        client.end_transaction("producers", sent).ok()
        client.send_back(self.group, client.receive(self.group, self.topic)[0], level=-1).ok()
        self.assertEqual(len(self.dead_letters(client)), 1)

    def test_body_that_is_too_large_to_decompress_stays_compressed_as_a_dead_letter(self):
        client, body = self.client(), zlib.compress(bytes(7 * MIB))
        message = self.failed_message(client, body=body, sysFlag=COMPRESSED)
        client.send_back(self.group, message, level=-1).ok()
        for each in message, *self.dead_letters(client):
            self.assertEqual((each.body, each.sys_flag & COMPRESSED), (body, COMPRESSED))

    @slow
    @corelane_only
    def test_largest_message_can_become_a_dead_letter(self):
        client = self.client()
        client.send_back(self.group, self.failed_message(client, body=bytes(4 * MIB)), level=-1).ok()
        self.assertEqual(len(self.dead_letters(client)[0].body), 4 * MIB)


@slow
class Settings(RocketMqTest):
    nodes, settings = 1, {"auto.create.topics.enable": "false", "durability": "async"}

    def test_only_the_topics_of_groups_are_created_automatically(self):
        self.assert_code(self.client().send(self.topic), NO_TOPIC)
        self.assertEqual(self.client().send(self.retry_topic, queue=3).ok()["queueId"], 0)

    def test_trace_topic_has_a_route_and_is_created_by_its_first_message(self):
        self.client().route("RMQ_SYS_TRACE_TOPIC").ok()
        self.assertEqual(self.client().send("RMQ_SYS_TRACE_TOPIC").ok()["queueId"], 0)

    def test_async_durability_spares_half_messages_and_retries(self):
        client, topic = self.client(), self.create_topic()

        def early_acks():
            return self.broker.nodes[0].metric("corelane_async_batches_total")

        self.eventually(lambda: client.send(topic).ok() and early_acks(), "an early acknowledgement")
        before = early_acks()
        client.send_half(topic, "producers").ok()
        client.send_back(self.group, client.receive(self.group, topic)[0], level=-1).ok()
        client.send(self.retry_topic).ok()
        self.assertEqual(early_acks(), before)

    def test_quotas_of_a_namespace_apply(self):
        self.broker.cli("namespace", "create", "acme", "--storage", "1KiB", "--produce", "1KiB/s")
        client, topic = self.client(), self.create_topic("acme%orders")
        client.send(topic, bytes(100_000)).ok()
        self.assertGreater(self.broker.nodes[0].metric("corelane_client_throttle"), 0)
        self.eventually(lambda: self.client().send(topic).code == NOT_AVAILABLE, "the storage quota")
        self.assert_code(self.client().send("%RETRY%acme"), remoting.NO_PERMISSION, "another namespace")


class Failover(RocketMqTest):
    nodes = 3

    def flood(self, client, acknowledged, stop):
        """Pipelines numbered messages to all queues, without retries. Maps their positions to their bodies."""
        numbers = itertools.count()
        while not stop.is_set():
            bodies = [f"{client.id} {next(numbers):08}".encode() for _ in range(24)]
            pending = [client.send(self.topic, body, queue=index % 3, wait=False) for index, body in enumerate(bodies)]
            for body, response in zip(bodies, map(client.response, pending)):
                if response.code != SYSTEM_ERROR:
                    self.assertNotIn(position := (response.ok()["queueId"], response["queueOffset"]), acknowledged)
                    acknowledged[position] = body

    def test_leader_changes_neither_lose_nor_repeat_nor_reorder_sends(self):
        self.create_topic(queues=3)
        acknowledged, stop, nodes = {}, threading.Event(), self.broker.nodes

        def wait_for_progress():
            for queue in range(3):
                self.eventually(lambda: self.client(nodes[0]).send(self.topic, "", queue=queue).code == 0, "a leader")
            count = len(acknowledged)
            self.eventually(lambda: len(acknowledged) > count + 200, "more acknowledgements")

        with concurrent.futures.ThreadPoolExecutor() as threads:
            floods = [threads.submit(self.flood, self.client(node), acknowledged, stop) for node in nodes[:2]]
            try:
                # The paused node is a gateway with pipelined batches, and the killed one serves only calls.
                for fault in (nodes[1].pause, nodes[2].kill):
                    wait_for_progress()
                    fault()
                    wait_for_progress()
                    self.broker.start()
                wait_for_progress()
            finally:
                stop.set()
        for flood in floods:
            flood.result()
        client, stored = self.client(), {}
        for queue in range(3):
            count = client.send(self.topic, "", queue=queue).ok()["queueOffset"]
            messages = client.receive(self.group, self.topic, count, queue=queue, maxMsgNums=1000)
            stored |= {(queue, message.offset): message.body for message in messages}
            by_sender = sorted((each.body for each in messages if each.body), key=lambda body: body.split()[0])
            self.assertEqual([pair for pair in itertools.pairwise(by_sender) if pair[0] >= pair[1]], [])
        self.assertEqual(acknowledged.items() - stored.items(), set())
