"""Kafka clients read the messages of RocketMQ clients, and the reverse."""

import zlib

import confluent_kafka

from testkit import remoting
from testkit.cases import corelane_only, slow
from testkit.environment import TIMEOUT

from rocketmq_harness import RocketMqTest


@corelane_only
class ToKafka(RocketMqTest):
    def test_message_becomes_a_plain_record(self):
        body, properties = b"order " * 1000, {"TAGS": "paid", "KEYS": "a b", "UNIQ_KEY": "ID", "région": "été"}
        properties |= {"__SHARDINGKEY": "customer", "x-delay": "60000", "amqp": "forged"}
        client, before = self.client(), remoting.now_ms()
        fields = dict(queue=1, sysFlag=remoting.COMPRESSED, flag=7, bornTimestamp=1234)
        client.send(self.create_topic(queues=2), zlib.compress(body), properties, **fields).ok()
        [record] = self.kafka_receive(self.topic, partition=1)
        self.assertEqual((record.key(), record.value()), (b"customer", body))
        self.assertGreater(record.timestamp()[1], before - 1000)
        expected = {"x-tag": "paid", "x-keys": "a b", "x-msg-id": "ID", "région": "été", "__SHARDINGKEY": "customer"}
        expected |= {"rocketmq.x-delay": "60000", "rocketmq": "1,7,1234,0,%s:%d" % client.socket.getsockname()}
        expected |= {"rocketmq.amqp": "forged"}
        self.assertEqual({name: value.decode() for name, value in record.headers()}, expected)

        self.kafka_send(self.topic, record.value(), key=record.key(), headers=record.headers())
        [copy] = client.receive(self.group, self.topic)
        properties |= remoting.SYSTEM_PROPERTIES
        self.assertEqual((copy.body, copy.properties, copy.flag, copy.born_ms), (body, properties, 7, 1234))

    def test_only_due_and_committed_messages_are_visible(self):
        client = self.client()
        client.send(self.create_topic(), "pending", {"DELAY": 18}).ok()
        client.send_half(self.topic, self.group, "undecided").ok()
        for body, decision in ("rolled back", remoting.ROLLBACK), ("committed", remoting.COMMIT):
            client.end_transaction(self.group, client.send_half(self.topic, self.group, body).ok(), decision).ok()
        client.send(self.topic, "due", {"TIMER_DELAY_MS": 20}).ok()
        client.send_batch(self.topic, "a", "b").ok()
        values = [record.value() for record in self.kafka_receive(self.topic, 4)]
        self.assertCountEqual(values, [b"committed", b"due", b"a", b"b"])


@corelane_only
class FromKafka(RocketMqTest):
    def setUp(self):
        super().setUp()
        self.create_topic()
        self.consumer = self.client()

    def receive(self, count=1, **options):
        return self.consumer.receive(self.group, self.topic, count, **options)

    def test_record_becomes_a_message_that_can_be_filtered_and_retried(self):
        created = remoting.now_ms() - 5000
        self.kafka_send(self.topic, None)
        self.kafka_send(self.topic, "value", key="order-1", headers={"x-tag": "paid", "amount": "7"}, timestamp=created)
        tombstone, message = self.receive(2)
        self.assertEqual((tombstone.body, message.body, message.reconsume_times), (b"", b"value", 0))
        self.assertEqual((message.born_ms, message.store_ms), (created, created))
        stored = {"TAGS": "paid", "KEYS": "order-1", "amount": "7"}
        self.assertEqual(message.properties, stored | remoting.SYSTEM_PROPERTIES)
        self.assertEqual(self.receive(expression="paid"), [message])
        self.assertEqual(self.receive(expression="KEYS = 'order-1' AND amount > 5", expressionType="SQL92"), [message])
        self.assertEqual(self.consumer.query(self.topic, "order-1").ok().bodies, [b"value"])

        self.consumer.send_back(self.group, message, level=-1).ok()
        self.wait_for_route(self.dead_letter_topic)
        [dead] = self.kafka_receive(f"{self.group}.DLQ")
        self.assertEqual((dead.value(), dict(dead.headers())["x-keys"]), (b"value", b"order-1"))

    def test_compressed_batches_are_paged_in_order(self):
        sent = []
        for codec in "none", "gzip", "snappy", "lz4", "zstd":
            values = [f"{codec} {number} ".encode() * 10 for number in range(100)]
            self.kafka_send(self.topic, *values, config={"compression.type": codec, "linger.ms": 1000})
            sent += values
        self.assertEqual([(each.offset, each.body) for each in self.receive(500)], list(enumerate(sent)))

    def test_headers_that_clients_cannot_decode_are_omitted(self):
        invalid = [("binary", b"\xff"), ("forged", b"a\2TAGS\1other"), ("a\1b", b"c"), ("null", None), ("", b"v")]
        invalid += [("long", b"x" * 40_000), ("rocketmq", b"1,not an envelope")]
        self.kafka_send(self.topic, "first", key=b"\xfe", headers=[*invalid, ("kept", b"yes")])
        many = [(f"header-{number}", b"x" * 100) for number in range(500)]
        self.kafka_send(self.topic, "second", headers=[*many, ("x-tag", b"last")])
        first, second = self.receive(2)
        self.assertEqual(first.properties, {"kept": "yes"} | remoting.SYSTEM_PROPERTIES)
        self.assertEqual(second.properties["TAGS"], "last")

    @slow
    def test_only_committed_transactions_are_delivered(self):
        producer = confluent_kafka.Producer(self.broker.kafka_config() | {"transactional.id": self.unique()})
        producer.init_transactions(TIMEOUT)

        def begin(*values):
            producer.begin_transaction()
            for value in values:
                producer.produce(self.topic, value, partition=0)
                producer.flush(TIMEOUT)

        begin("aborted", "aborted")
        producer.abort_transaction(TIMEOUT)
        begin("committed")
        self.consumer.send(self.topic, "behind").ok()
        skipped = self.consumer.pull(self.group, self.topic)
        self.assertEqual((skipped.code, skipped["nextBeginOffset"], skipped["maxOffset"]), (remoting.PULL_RETRY, 3, 3))
        # An offset beyond the last stable offset is not out of range.
        self.assert_code(self.consumer.pull(self.group, self.topic, 4), remoting.PULL_NOT_FOUND)
        opaque = self.consumer.pull(self.group, self.topic, 3, wait_ms=30_000, wait=False)
        producer.commit_transaction(TIMEOUT)
        self.assertEqual(self.consumer.response(opaque).bodies, [b"committed", b"behind"])
        self.assertEqual([each.body for each in self.receive(2, offset=1, maxMsgNums=1)], [b"committed", b"behind"])


@slow
class OversizedRecord(RocketMqTest):
    settings = {"commit.log.bytes": 64 << 20}

    def test_record_above_the_frame_limit_is_reported_and_never_skipped(self):
        self.consumer = self.client()
        self.broker.cli("topic", "create", self.topic, "--partitions", 1, "--config", "max.message.bytes=20000000")
        self.wait_for_route(self.topic)
        self.kafka_send(self.topic, bytes(15 << 20), bytes(16 << 20), "after", config={"message.max.bytes": 20_000_000})
        pulled = self.consumer.pull(self.group, self.topic).ok()
        self.assertEqual((list(map(len, pulled.bodies)), pulled["nextBeginOffset"]), ([15 << 20], 1))
        self.assert_code(self.consumer.pull(self.group, self.topic, 1), remoting.SYSTEM_ERROR, "offset 1")
        self.assertEqual(self.consumer.pull(self.group, self.topic, 2).bodies, [b"after"])
