"""The topic, progress and query commands of the real mqadmin, in releases 5.x and 4.9."""

import json
import pathlib
import re
import subprocess
import time

from testkit import packages, rocketmq
from testkit.cases import corelane_only
from testkit.environment import WORK
from testkit.remoting import BROKER_NAME, NO_TOPIC, SUCCESS

from rocketmq_harness import RocketMqTest

SHELL = pathlib.Path(__file__).with_name("java") / "mqadmin/MqAdminShell.java"
CLUSTER = "DefaultCluster"


def rows(output, first):
    """Returns the other columns of the lines whose first column is `first`."""
    return [columns[1:] for columns in map(str.split, output.splitlines()) if columns[:1] == [first]]


class MqAdmin5(RocketMqTest):
    release = rocketmq.RELEASE

    @classmethod
    def setUpClass(cls):
        super().setUpClass()
        (conf := WORK / "conf").mkdir(exist_ok=True)
        (conf / "logback_tools.xml").write_text('<configuration><root level="OFF"/></configuration>')
        if cls.broker.secure:
            (conf / "tools.yml").write_text(f"accessKey: {cls.broker.user}\nsecretKey: {cls.broker.password}\n")
        classes = packages.javac(rocketmq.jars(cls.release), SHELL)
        command = rocketmq.java(classes, SHELL.stem, secure=cls.broker.secure, binary=cls.binary)
        cls.shell = cls.enterClassContext(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True))
        cls.addClassCleanup(cls.shell.kill)

    @property
    def name_servers(self):
        """A single node, because mqadmin tracks only messages whose store host is the broker that it knows."""
        return f"127.0.0.1:{self.broker.nodes[0].name_server_port}"

    def mqadmin(self, command, fails=False):
        """Runs a command and returns its output. mqadmin reports a failure only by printing a stack trace."""
        print(*command.split(), "-n", self.name_servers, sep="\t", file=self.shell.stdin, flush=True)
        output = ""
        while (line := self.shell.stdout.readline()) != "END OF COMMAND\n":
            self.assertTrue(line, f"mqadmin has exited: {output}")
            output += line
        self.assertEqual("\tat " in output, fails, f"{command}\n{output}")
        return output

    def fill(self):
        """Sends three messages to queue 0 of two, of which the group has consumed one. Returns the messages."""
        self.create_topic(queues=2)
        self.consumer = client = self.client()
        for number in range(3):
            client.send(self.topic, f"body-{number}", {"TAGS": "paid", "KEYS": f"all key-{number}"}).ok()
            time.sleep(0.002)  # The timestamps must differ.
        client.heartbeat(self.group, {self.topic: "paid"}).ok()
        self.wait_for_route(self.retry_topic)
        messages = client.receive(self.group, self.topic, 3)
        client.commit(self.group, self.topic, 1).ok()
        self.eventually(lambda: client.members(self.group), "the member")
        return messages

    def wait_for_queues(self, topic, count):
        self.wait_for_route(topic)
        for client in map(self.client, self.broker.nodes):
            self.eventually(lambda: client.route(topic).json()["queueDatas"][0]["writeQueueNums"] == count)

    def test_topic_is_created_grown_listed_and_deleted(self):
        topic = self.topic
        self.assertIn("success", self.mqadmin(f"updateTopic -c {CLUSTER} -t {topic} -r 2 -w 2 -o true"))
        self.wait_for_queues(topic, 2)
        self.mqadmin(f"updateTopic -b 127.0.0.1:{self.broker.nodes[0].rocketmq_port} -t {topic} -r 3 -w 3")
        self.wait_for_queues(topic, 3)
        self.assertRegex(self.mqadmin(f"topicRoute -t {topic}"), r'"readQueueNums": ?3')
        self.assertIn(topic, self.mqadmin("topicList").split())
        self.assertIn(CLUSTER, self.mqadmin(f"topicClusterList -t {topic}").split())
        self.assertEqual(self.mqadmin(f"allocateMQ -t {topic} -i a,b").count("queueId"), 3)
        self.mqadmin(f"deleteTopic -c {CLUSTER} -t {topic}")
        self.eventually(lambda: self.client().route(topic).code == NO_TOPIC, "the deletion")

    def test_topics_are_created_with_a_type_and_from_a_file(self):
        if self.release == rocketmq.OLDER_RELEASE:
            self.skipTest("needs mqadmin 5")
        self.mqadmin(f"updateTopic -c {CLUSTER} -t {self.topic} -a +message.type=FIFO")
        self.wait_for_queues(self.topic, 8)
        configs = [{"topicName": f"{self.topic}-{n}", "readQueueNums": n, "writeQueueNums": n} for n in (1, 2)]
        (WORK / "topics.json").write_text(json.dumps(configs))
        self.mqadmin(f"updateTopicList -c {CLUSTER} -f {WORK}/topics.json")
        for config in configs:
            self.wait_for_queues(config["topicName"], config["writeQueueNums"])

    def test_cluster_has_one_broker(self):
        self.assertEqual([row[:2] for row in rows(self.mqadmin("clusterList"), CLUSTER)], [[BROKER_NAME, "0"]])

    def test_status_and_progress(self):
        topic, group, _ = self.topic, self.group, self.fill()
        status = rows(self.mqadmin(f"topicStatus -t {topic}"), BROKER_NAME)
        self.assertEqual([row[:3] for row in status], [["0", "0", "3"], ["1", "0", "0"]])
        self.assertEqual([len(row) for row in status], [5, 3], "only queue 0 has a date and time")
        progress = rows(self.mqadmin(f"consumerProgress -g {group}"), topic)
        self.assertEqual([row[1:5] for row in progress], [["0", "3", "1", "2"], ["1", "0", "0", "0"]])
        [summary] = rows(self.mqadmin("consumerProgress"), group)
        self.assertEqual(summary[:4] + summary[5:], ["1", "V4_9_8", "PUSH", "CLUSTERING", "2"])
        connection = self.mqadmin(f"consumerConnection -g {group}")
        self.assertIn(self.consumer.id, connection)
        self.assertRegex(connection, f"{topic} .*paid")
        self.assertIn([topic, group], rows(self.mqadmin("topicList -c"), CLUSTER))
        self.assertEqual(rows(self.mqadmin(f"statsAll -t {topic}"), topic)[0][:2], [group, "2"])

    def test_queries(self):
        topic, messages = self.topic, self.fill()
        ids = [message.properties["UNIQ_KEY"] for message in messages]
        for key, expected in ("all", ids), ("key-1", ids[1:2]):
            self.assertCountEqual(re.findall(r"^\w{32}", self.mqadmin(f"queryMsgByKey -t {topic} -k {key}"), re.M), expected)
        self.assertIn("no message", self.mqadmin(f"queryMsgByKey -t {topic} -k missing", fails=True))
        offset_id = f"7F000001{self.broker.nodes[0].rocketmq_port:08X}{messages[0].locator:016X}"
        found = self.mqadmin(f"queryMsgById -i {offset_id}" + f" -t {topic}" * (self.release == rocketmq.RELEASE))
        self.assertIn("[all key-0]", found)
        self.assertIn(f"consumerGroup={self.group}, trackType=CONSUMED,", found)
        found = self.mqadmin(f"queryMsgByOffset -t {topic} -b {BROKER_NAME} -i 0 -o 2")
        self.assertIn("[all key-2]", found)
        self.assertIn("trackType=NOT_CONSUME_YET", found)
        for command in "printMsg", f"printMsgByQueue -a {BROKER_NAME} -i 0 -p true -d true", "consumeMessage":
            self.assertEqual(re.findall(r"body-(\d)", self.mqadmin(f"{command} -t {topic}")), ["0", "1", "2"], command)

    def test_sent_message_is_found_by_its_id(self):
        topic = self.create_topic()
        [[_, status, message_id]] = rows(self.mqadmin(f"sendMessage -t {topic} -p hello -k order-1"), BROKER_NAME)
        self.assertEqual(status, "SEND_OK")
        self.eventually(lambda: self.client().query(topic, "order-1").code == SUCCESS, "the index")
        self.assertIn("[order-1]", self.mqadmin(f"queryMsgByUniqueKey -t {topic} -i {message_id}"))

    def test_offsets_of_a_stopped_group_are_reset(self):
        messages, client = self.fill(), self.consumer
        client.unregister(self.group).ok()
        self.eventually(lambda: not client.members(self.group), "an empty group")
        commands = {f"resetOffsetByTime -s {messages[2].store_ms}": 2, "resetOffsetByTime -s 1": 0, "skipAccumulatedMessage": 3}
        if self.release == rocketmq.RELEASE:
            commands[f"resetOffsetByTime -s 1 -b 127.0.0.1:{self.broker.nodes[0].rocketmq_port} -q 0 -o 1"] = 1
        for command, offset in commands.items():
            self.mqadmin(f"{command} -g {self.group} -t {self.topic}")
            self.assertEqual(client.query_offset(self.group, self.topic)["offset"], offset, command)

    def test_group_is_created_and_deleted(self):
        self.assertIn("success", self.mqadmin(f"updateSubGroup -c {CLUSTER} -g {self.group}"))
        self.fill()
        self.assertRegex(self.mqadmin(f"getConsumerConfig -g {self.group}"), r"retryMaxTimes\s*=\s*16")
        (client := self.consumer).unregister(self.group).ok()
        self.eventually(lambda: not client.members(self.group), "an empty group")
        self.mqadmin(f"deleteSubGroup -c {CLUSTER} -g {self.group} -r true")
        self.assertEqual(client.query_offset(self.group, self.topic)["offset"], 0)
        self.eventually(lambda: client.route(self.retry_topic).code == NO_TOPIC, "the deletion of the retry topic")

    @corelane_only
    def test_unsupported_commands_explain_themselves(self):
        self.fill()
        for command, reason in {
            f"updateTopic -c {CLUSTER} -t {self.topic} -r 1 -w 2": "must be equal",
            f"updateTopicPerm -c {CLUSTER} -t {self.topic} -p 4": "corelane user grant",
            f"updateBrokerConfig -c {CLUSTER} -k a -v b": "not supported",
        }.items():
            self.assertIn(reason, self.mqadmin(command, fails=True))


class MqAdmin4(MqAdmin5):
    release = rocketmq.OLDER_RELEASE
    # RocketMQ 5 has renamed fields that these commands use.
    test_cluster_has_one_broker = corelane_only(MqAdmin5.test_cluster_has_one_broker)
    test_group_is_created_and_deleted = corelane_only(MqAdmin5.test_group_is_created_and_deleted)
