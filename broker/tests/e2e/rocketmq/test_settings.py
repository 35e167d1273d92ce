"""System topics, topic types, group settings, assignments by the broker, and resets of running groups."""

from testkit.cases import corelane_only, slow
from testkit.remoting import BROKER_NAME, NO_PERMISSION, NOT_SUPPORTED, OFFSET_MOVED, SUCCESS

from rocketmq_harness import RocketMqTest

UPDATE_GROUP, DELETE_GROUP, RESET_OFFSET, UPDATE_GROUPS, TOPIC_CONFIG, GROUP_CONFIG = 200, 207, 222, 225, 351, 352
QUERY_ASSIGNMENT, SET_REQUEST_MODE = 400, 401


class Topics(RocketMqTest):
    def test_cluster_and_broker_have_routes(self):
        for name, queues in ("DefaultCluster", 16), (BROKER_NAME, 1):
            [data] = self.client().route(name).ok().json()["queueDatas"]
            self.assertEqual((data["writeQueueNums"], data["perm"]), (queues, 7))

    @corelane_only
    def test_request_for_fewer_queues_succeeds_and_removes_none(self):
        client = self.client()
        for queues in 4, 2:
            client.create_topic(self.topic, queues).ok()
        [data] = client.route(self.topic).ok().json()["queueDatas"]
        self.assertEqual(data["writeQueueNums"], 4)

    @corelane_only
    def test_message_type_is_stored_and_defaults_to_mixed(self):
        client = self.client()
        for attribute, expected in ("+message.type=FIFO", "FIFO"), (None, "FIFO"), ("-message.type", "MIXED"):
            client.create_topic(self.topic, attributes=attribute).ok()
            attributes = client.call(TOPIC_CONFIG, topic=self.topic).ok().json()["attributes"]
            self.assertEqual(attributes, {"message.type": expected})
        self.assert_code(client.create_topic(self.topic, attributes="+message.type=LITE"), NOT_SUPPORTED, "LITE")


@corelane_only
class Groups(RocketMqTest):
    def setUp(self):
        super().setUp()
        self.create_topic(queues=3)
        self.admin = self.client()

    def configure(self, **settings):
        return self.admin.call(UPDATE_GROUP, {"groupName": self.group} | settings)

    def group_settings(self):
        return self.admin.call(GROUP_CONFIG, group=self.group).ok().json()

    def assignment(self, client, strategy="AVG", model="CLUSTERING"):
        query = dict(topic=self.topic, consumerGroup=self.group, clientId=client.id, strategyName=strategy)
        response = client.call(QUERY_ASSIGNMENT, query | dict(messageModel=model))
        if response.code != SUCCESS:
            return response.code
        return [(each["messageQueue"]["queueId"], each["mode"]) for each in response.json()["messageQueueAssignments"]]

    def test_settings_are_stored_until_the_group_is_deleted(self):
        defaults = self.group_settings()
        exponential = {"type": "EXPONENTIAL", "exponentialRetryPolicy": {"initial": 1, "max": 9, "multiplier": 3}}
        for policy in exponential, {"type": "CUSTOMIZED", "customizedRetryPolicy": {"next": [5, 5, 7]}}:
            changed = defaults | dict(consumeMessageOrderly=True, retryMaxTimes=2, groupRetryPolicy=policy)
            self.admin.call(UPDATE_GROUPS, {"groupConfigList": [changed]}).ok()
            self.assertEqual(self.group_settings(), changed)
        self.assert_code(self.configure(attributes={"+lite.bind.topic": "t"}), NOT_SUPPORTED, "lite")
        self.admin.call(DELETE_GROUP, groupName=self.group).ok()
        self.assertEqual(self.group_settings(), defaults)

    def test_settings_restrict_pulls_and_retries(self):
        client = self.admin
        client.send(self.topic).ok()
        client.heartbeat(self.group, {self.topic: "*"}, messageModel="BROADCASTING").ok()
        for setting in "consumeEnable", "consumeBroadcastEnable":
            self.configure(**{setting: False}).ok()
            self.assert_code(client.pull(self.group, self.topic, expression=None), NO_PERMISSION, "enable=false")
        self.configure(retryMaxTimes=0).ok()
        [message] = client.receive(self.group, self.topic)
        client.send_back(self.group, message, maxReconsumeTimes=None).ok()
        self.assertEqual(len(client.receive(self.group, self.dead_letter_topic)), 1)

    def test_broker_assigns_queues_in_the_mode_of_the_topic(self):
        first, second = sorted((self.admin, self.client()), key=lambda client: client.id)
        for client in first, second:
            client.heartbeat(self.group, {self.topic: "*"}).ok()
        self.eventually(lambda: self.assignment(first) == [(0, "PULL"), (1, "PULL")], "the assignment")
        self.assertEqual(self.assignment(second, "AVG_BY_CIRCLE"), [(1, "PULL")])
        self.assertEqual(len(self.assignment(second, model="BROADCASTING")), 3)
        self.assertEqual(self.assignment(second, "CONSISTENT_HASH"), NOT_SUPPORTED)
        for mode, expected in ("POP", -1), ("PULL", 2):
            self.admin.call(SET_REQUEST_MODE, dict(topic=self.topic, consumerGroup=self.group, mode=mode)).ok()
            self.eventually(lambda: self.assignment(second) == [(expected, mode)], mode)

    def test_reset_moves_a_running_consumer_despite_its_commits(self):
        consumer, group, topic = self.client(), self.group, self.topic
        consumer.send_batch(topic, "a", "b", "c").ok()
        consumer.heartbeat(group, {topic: "*"}).ok()
        self.assertEqual(consumer.lock(group, topic, 0), [0])
        consumer.pull(group, topic, 3, commit=3)
        self.admin.call(RESET_OFFSET, topic=topic, group=group, timestamp=0, queueId=0, offset=1).ok()
        consumer.commit(group, topic, 3).ok()
        self.assertEqual(self.admin.query_offset(group, topic)["offset"], 1)
        self.eventually(lambda: consumer.pull(group, topic, 3, commit=3).code == OFFSET_MOVED, "the redirection")
        self.assertEqual(consumer.pull(group, topic, 3, commit=3)["nextBeginOffset"], 1)
        self.assertEqual(self.admin.lock(group, topic, 0), [])
        self.assertEqual(consumer.pull(group, topic, 1, maxMsgNums=1).bodies, [b"b"])
        for offset, expected in (3, 1), (2, 2), (3, 3):
            consumer.commit(group, topic, offset).ok()
            self.assertEqual(self.admin.query_offset(group, topic)["offset"], expected)

    def test_reset_of_a_broadcasting_group_is_rejected(self):
        self.admin.heartbeat(self.group, {self.topic: "*"}, messageModel="BROADCASTING").ok()
        self.eventually(lambda: self.admin.members(self.group), "the member")
        response = self.admin.call(RESET_OFFSET, topic=self.topic, group=self.group, timestamp=0)
        self.assert_code(response, NOT_SUPPORTED, "broadcast")


@slow
@corelane_only
class Permissions(RocketMqTest):
    secure = True

    def test_reader_finds_the_broker_and_creates_its_group_but_changes_no_setting(self):
        topic, user = self.create_topic(), self.new_user()
        client = self.client(user=user)
        client.route("DefaultCluster").ok()
        self.broker.cli("user", "grant", user, "read", "--topic", topic, "--group", self.group)
        self.eventually(lambda: client.call(UPDATE_GROUP, {"groupName": self.group}).code == SUCCESS, "the grant")
        self.assert_code(client.call(UPDATE_GROUP, {"groupName": self.group, "retryMaxTimes": 1}), NO_PERMISSION)
        mode = dict(topic=topic, consumerGroup=self.group, mode="POP")
        self.assert_code(client.call(SET_REQUEST_MODE, mode), NO_PERMISSION)
