"""Routes, queries and administrative requests. mqadmin.py runs the real tool."""

import json

import confluent_kafka

from testkit.cases import corelane_only, slow
from testkit.environment import TIMEOUT
from testkit.remoting import NO_PERMISSION, NO_TOPIC, NOT_SUPPORTED, QUERY_NOT_FOUND, SUCCESS, VIEW

from rocketmq_harness import RocketMqTest

TOPIC_CONFIGS, UPDATE_GROUP, GROUP_CONFIGS, TOPIC_STATUS, CONNECTIONS, TOPIC_LIST, DELETE_GROUP = 21, 200, 201, 202, 203, 206, 207
PROGRESS, DELETE_TOPIC, DELETE_ROUTE, RESET_OFFSET, GROUPS_OF_TOPIC, TOPIC_CONFIG = 208, 215, 216, 222, 300, 351


def offset_table(response):
    """Returns the entries of a response by topic and queue."""
    entries = [(json.loads(queue), value) for queue, value in response.ok().json()["offsetTable"].items()]
    return {(queue["topic"], queue["queueId"]): value for queue, value in entries}


@corelane_only
class Topics(RocketMqTest):
    def test_route_names_the_responding_node_in_compact_json(self):
        self.create_topic(queues=3)
        for node in self.broker.nodes:
            for topic, expected in (self.topic, (3, 6)), ("TBW102", (8, 7)):
                route = self.client(node).route(topic).ok()
                self.assertIn(b'"brokerAddrs":{"0":"127.0.0.1:%d"}' % node.rocketmq_port, route.body)
                self.assertEqual([(data["writeQueueNums"], data["perm"]) for data in route.json()["queueDatas"]], [expected])

    def test_setting_takes_effect_or_is_rejected(self):
        topic, client = self.create_topic(queues=2), self.client()
        for fields in {"queues": -1}, {"readQueueNums": 4}, {"perm": 4}, {"attributes": "+cleanup.policy=COMPACTION"}:
            self.assert_code(client.create_topic(topic, **{"queues": 3} | fields), NOT_SUPPORTED, topic)
        for queues in 2, 3:
            client.create_topic(topic, queues, attributes="+message.type=FIFO").ok()
            self.assertEqual(client.call(TOPIC_CONFIG, topic=topic).json()["readQueueNums"], queues)
        self.assert_code(client.call(UPDATE_GROUP, {"groupName": self.group, "retryQueueNums": 2}), NOT_SUPPORTED)

    def test_update_rejects_internal_topics_and_unavailable_message_types(self):
        client = self.client()
        for name in "__consumer_offsets", "__transaction_state", "__half_checks":
            self.assert_code(client.create_topic(name), NO_PERMISSION, "reserved")
        self.broker.cli("topic", "create", self.topic, "--partitions", "1")
        self.wait_for_route(self.topic)
        response = client.create_topic(self.topic, attributes="+message.type=DELAY")
        self.assert_code(response, NOT_SUPPORTED, "delay.enable=true")

    def test_listings_have_wire_names_and_no_internal_topics(self):
        topic, client = self.create_topic(f"shop%{self.topic}|eu"), self.client()
        client.call(UPDATE_GROUP, {"groupName": self.group}).ok()
        client.commit(self.group, topic, 0).ok()
        for code, field in (TOPIC_LIST, "topicList"), (TOPIC_CONFIGS, "topicConfigTable"):
            names = set(client.call(code).json()[field])
            self.assertEqual(names & {topic, self.retry_topic, "__consumer_offsets"}, {topic, self.retry_topic})
        self.assertIn(self.group, client.call(GROUP_CONFIGS).json()["subscriptionGroupTable"])
        self.assertEqual(client.call(GROUPS_OF_TOPIC, topic=topic).ok().json()["groupList"], [self.group])

    def test_only_the_request_to_the_broker_deletes_a_topic(self):
        topic, client = self.create_topic(), self.client()
        for code, route in (DELETE_ROUTE, SUCCESS), (DELETE_TOPIC, NO_TOPIC), (DELETE_TOPIC, NO_TOPIC):
            client.call(code, topic=topic).ok()
            self.assert_code(client.route(topic), route)

    def test_protection_rejects_deletions_and_purges(self):
        topic, client = self.create_topic(), self.client()
        client.send_batch(topic, "a", "b").ok()
        self.eventually(lambda: client.pop(self.group, topic, pollTime=1000).popped, "a pop")
        self.broker.cli("queue", "protect", self.group)
        for code, fields in [
            (DELETE_TOPIC, {"topic": topic}),
            (DELETE_GROUP, {"groupName": self.group, "cleanOffset": True}),
            (RESET_OFFSET, {"topic": topic, "group": self.group, "timestamp": -1, "isForce": True}),
        ]:
            self.assertIn("protected", client.call(code, **fields).remark)
        kafka = confluent_kafka.Consumer(self.broker.kafka_config() | {"group.id": self.group})
        self.addCleanup(kafka.close)
        with self.assertRaisesRegex(confluent_kafka.KafkaException, "POLICY_VIOLATION"):
            kafka.commit(offsets=[confluent_kafka.TopicPartition(topic, 0, 2)], asynchronous=False)
        self.assertEqual(client.query_offset(self.group, topic)["offset"], 0)
        later = self.create_topic(self.unique("later"))
        client.send(later).ok()
        self.eventually(lambda: client.pop(self.group, later, pollTime=1000).popped, "a pop")
        trim = lambda: self.broker.cli("topic", "alter", later, "-c", "retention.ms=1d", "--dry-run", check=False)
        self.eventually(lambda: "protected group" in trim(), "the protection of the second topic")

    def test_pending_timer_is_not_lag(self):
        topic, client = self.create_topic(), self.client()
        for properties in {}, {"DELAY": 18}:
            client.send(topic, properties=properties).ok()
        client.commit(self.group, topic, 1).ok()
        progress = offset_table(client.call(PROGRESS, consumerGroup=self.group))[topic, 0]
        self.assertEqual((progress["brokerOffset"], progress["consumerOffset"]), (2, 2))
        client.commit(self.group, topic, 0).ok()
        end = lambda: offset_table(client.call(PROGRESS, consumerGroup=self.group))[topic, 0]["brokerOffset"]
        self.eventually(lambda: end() == 1, "a lag of one message")

    def test_only_a_forced_reset_skips_messages(self):
        topic, client = self.create_topic(), self.client()
        client.send_batch(topic, "a", "b").ok()
        client.commit(self.group, topic, 1).ok()
        for timestamp, force, expected in (-1, False, 1), (-1, True, 2), (0, False, 0):
            reset = client.call(RESET_OFFSET, topic=topic, group=self.group, timestamp=timestamp, isForce=force)
            self.assertEqual(offset_table(reset), {(topic, 0): expected})
            self.assertEqual(client.query_offset(self.group, topic)["offset"], expected)


@corelane_only
class Queries(RocketMqTest):
    def test_query_returns_the_newest_matches_of_all_queues(self):
        topic, client = self.create_topic(queues=10), self.client()
        sent = [client.send(topic, queue, {"KEYS": f"all key-{queue}"}, queue).ok() for queue in range(10)]
        times = [message.store_ms for message in client.query(topic, "all").ok().messages]
        self.assertEqual((len(times), times), (10, sorted(times)))
        self.assertEqual([message.store_ms for message in client.query(topic, "all", maxNum=2).messages], times[-2:])
        self.assertEqual(client.query(topic, "key-9").bodies, [b"9"])
        self.assertEqual(client.query(topic, sent[4].fields["transactionId"], _UNIQUE_KEY_QUERY=True).bodies, [b"4"])
        self.assert_code(client.query(topic, "all", endTimestamp=times[0] - 1), QUERY_NOT_FOUND)

    @slow
    def test_result_fits_in_a_frame(self):
        topic, client = self.create_topic(), self.client()
        for _ in range(5):
            client.send(topic, bytes(4 << 20), {"KEYS": "large"}).ok()
        self.assertEqual([message.offset for message in client.query(topic, "large").ok().messages], [2, 3, 4])

    def test_id_of_a_delayed_message_finds_its_delivered_copy(self):
        topic, client = self.create_topic(), self.client()
        sent = client.send(topic, properties={"TIMER_DELAY_MS": 20, "KEYS": "k"}).ok()
        delivered = client.receive(self.group, topic)
        self.assertEqual(client.call(VIEW, offset=sent.locator).ok().messages, delivered)
        self.assertEqual(client.query(topic, "k").messages, delivered)

    def test_forged_id_finds_nothing(self):
        topic, client = self.create_topic(), self.client()
        locator = client.send(topic).ok().locator
        client.call(VIEW, offset=locator, topic=topic).ok()
        self.assert_code(client.call(VIEW, offset=locator, topic="other"), QUERY_NOT_FOUND)
        for forged in locator + 1, locator + 0x1FFF_FFFF, locator + (1 << 29), locator + (1 << 53), -1:
            self.assertNotEqual(client.call(VIEW, offset=forged).code, SUCCESS)

    def test_view_hides_the_records_that_its_filter_rejects(self):
        topic, view, client = self.create_topic(), self.unique("view"), self.client()
        self.broker.cli("topic", "create", view, "--view-of", topic, "--filter", "public")
        self.wait_for_route(view)
        for tag in "public", "secret":
            client.send(topic, tag, {"TAGS": tag, "KEYS": "k"}).ok()
        [found] = client.query(view, "k").messages
        self.assertEqual(client.call(VIEW, offset=found.locator).bodies, [b"public"])
        self.assert_code(client.call(VIEW, offset=found.locator + 1), QUERY_NOT_FOUND)

    @slow
    def test_aborted_records_and_markers_are_not_found(self):
        topic, client = self.create_topic(), self.client()
        locator = client.send(topic, "kept", {"KEYS": "k"}).ok().locator
        producer = confluent_kafka.Producer(self.broker.kafka_config() | {"transactional.id": self.unique()})
        producer.init_transactions(TIMEOUT)
        producer.begin_transaction()
        producer.produce(topic, b"aborted", b"k")
        producer.flush(TIMEOUT)
        producer.abort_transaction(TIMEOUT)
        self.eventually(lambda: offset_table(client.call(TOPIC_STATUS, topic=topic))[topic, 0]["maxOffset"] == 3)
        self.assertEqual(client.query(topic, "k").bodies, [b"kept"])
        for offset in 1, 2:
            self.assert_code(client.call(VIEW, offset=locator + offset), QUERY_NOT_FOUND)


@slow
class Permissions(RocketMqTest):
    secure = True

    def test_reader_of_one_topic_sees_and_changes_nothing_else(self):
        topic, other, admin, user = self.create_topic(), self.create_topic(self.unique()), self.client(), self.new_user()
        self.broker.cli("user", "grant", user, "read", "--topic", topic, "--group", self.group)
        client = self.client(user=user)
        self.eventually(lambda: client.route(topic).code == SUCCESS, "the grant")
        for group, name in (self.group, topic), (self.group, other), ("secret", topic):
            admin.commit(group, name, 0).ok()
        self.assertEqual(client.call(TOPIC_LIST).json()["topicList"], [topic])
        self.assertEqual(list(offset_table(client.call(PROGRESS, consumerGroup=self.group))), [(topic, 0)])
        self.assertEqual(client.call(GROUPS_OF_TOPIC, topic=topic).json()["groupList"], [self.group])
        pending = admin.send(topic, properties={"DELAY": 18}).ok().locator
        self.assertEqual([each.call(VIEW, offset=pending).code for each in (admin, client)], [SUCCESS, QUERY_NOT_FOUND])
        for response in (
            client.call(VIEW, offset=admin.send(other).ok().locator, topic=topic),
            client.query(other, "k"),
            client.create_topic(topic, 2),
            client.call(DELETE_TOPIC, topic=topic),
            client.call(DELETE_GROUP, groupName=self.group, cleanOffset=True),
            client.call(CONNECTIONS, consumerGroup="secret"),
            client.call(RESET_OFFSET, topic=topic, group="secret", timestamp=0),
        ):
            self.assert_code(response, NO_PERMISSION)
