"""Decisions about half messages, and check-backs."""

from testkit.cases import corelane_only, slow
from testkit.cluster import leader_of
from testkit.remoting import CHECK_TRANSACTION, COMMIT, END_TRANSACTION, MESSAGE_ILLEGAL, NO_PERMISSION, ROLLBACK, SUCCESS

from rocketmq_harness import RocketMqTest

UNDELIVERED = "corelane_rocketmq_undelivered_checks_total"
LATE = "corelane_rocketmq_late_commits_total"


class TransactionTest(RocketMqTest):
    def create_checked_topic(self):
        settings = "delay.enable=true", "half.check.after.ms=50", "half.check.interval.ms=100", "half.check.max=1000"
        self.broker.cli("topic", "create", self.topic, *(f"--config={setting}" for setting in settings))
        self.wait_for_route(self.topic)

    def decide(self, client, check, decision=COMMIT):
        """Responds to a check-back with the fields that every client echoes."""
        fields = {name: check.fields[name] for name in ("tranStateTableOffset", "commitLogOffset", "msgId")}
        return client.call(END_TRANSACTION, producerGroup=self.group, commitOrRollback=decision, **fields)

    def abandoned(self, client, body="body"):
        """Sends a half message, and rolls it back like the response to a check-back."""
        sent = client.send_half(self.topic, self.group, body).ok()
        client.end_transaction(self.group, sent, ROLLBACK, fromTransactionCheck=True).ok()
        return sent

    def delivered(self, count=1):
        return [message.body for message in self.client().receive(self.group, self.topic, count)]


class Decisions(TransactionTest):
    def test_only_a_committed_message_is_delivered(self):
        topic, client = self.create_topic(), self.client()
        for body, decision in ("unknown", 0), ("rolled back", ROLLBACK), ("committed", COMMIT):
            client.end_transaction(self.group, client.send_half(topic, self.group, body).ok(), decision, one_way=True)
        self.assertEqual(self.delivered(), [b"committed"])

    @corelane_only
    def test_first_decision_wins_and_may_be_repeated(self):
        topic, client = self.create_topic(), self.client()
        for body, first, other in ("a", COMMIT, ROLLBACK), ("b", ROLLBACK, COMMIT), ("c", COMMIT, ROLLBACK):
            sent = client.send_half(topic, self.group, body).ok()
            for _ in range(2):
                self.client().end_transaction(self.group, sent, first).ok()
            self.assert_code(client.end_transaction(self.group, sent, other), MESSAGE_ILLEGAL, "already")
        self.assertEqual(self.delivered(2), [b"a", b"c"])

    @corelane_only
    def test_forged_fields_decide_nothing(self):
        topic, other_topic, client = self.create_topic(), self.create_topic(self.unique()), self.client()
        sent, other = (client.send_half(name, self.group).ok() for name in (topic, other_topic))
        for forged in (
            {"producerGroup": "other"},
            {"msgId": other.fields["transactionId"]},
            {"commitLogOffset": other.locator},
            {"commitLogOffset": sent.locator + 1},
            {"tranStateTableOffset": 1 << 32},
            {"tranStateTableOffset": -(1 << 63)},
        ):
            self.assert_code(client.end_transaction(self.group, sent, ROLLBACK, **forged), MESSAGE_ILLEGAL, "no half message")
        client.end_transaction(self.group, sent, transactionId=other.fields["transactionId"]).ok()
        client.end_transaction(self.group, other).ok()


@corelane_only
class CheckBacks(TransactionTest):
    def test_sender_is_asked_until_it_decides(self):
        self.create_checked_topic()
        client = self.client()
        sent = client.send_half(self.topic, self.group, "order", {"color": "red"}).ok()
        first, second = client.pushed(CHECK_TRANSACTION), client.pushed(CHECK_TRANSACTION)
        [message] = first.messages
        self.assertEqual((message.topic, message.body, message.locator), (self.topic, b"order", sent.locator))
        self.assertEqual((message.properties["PGROUP"], message.properties["color"]), (self.group, "red"))
        self.assertLess(*(int(check.messages[0].properties["TRANSACTION_CHECK_TIMES"]) for check in (first, second)))
        self.decide(client, second).ok()
        self.assertEqual(self.delivered(), [b"order"])

    def test_commit_overrides_the_rollback_of_a_check_back(self):
        self.create_checked_topic()
        client = self.client()
        slow_sent = client.send_half(self.topic, self.group, "slow").ok()
        # Like several gRPC SDKs, this response omits fromTransactionCheck.
        self.decide(client, client.pushed(CHECK_TRANSACTION), ROLLBACK).ok()
        withdrawn = self.abandoned(client, "withdrawn")
        client.end_transaction(self.group, withdrawn, ROLLBACK).ok()
        self.assert_code(client.end_transaction(self.group, withdrawn), MESSAGE_ILLEGAL, "already")
        client.end_transaction(self.group, slow_sent).ok()
        self.assertEqual(self.delivered(), [b"slow"])

    def test_abandoned_message_is_rolled_back_instead_of_parked(self):
        self.create_checked_topic()
        client, late = self.client(), lambda: sum(node.metric(LATE) for node in self.broker.nodes)
        sent, late_before = self.abandoned(client), late()
        self.broker.cli("topic", "alter", self.topic, "--config=half.check.max=1")
        # The third record is the broker's rollback.
        self.eventually(lambda: client.pull(self.group, self.topic)["maxOffset"] == 3, "the final rollback")
        self.assert_code(client.end_transaction(self.group, sent), MESSAGE_ILLEGAL, "already")
        self.assertNotIn(f"{self.topic}-half-parked", self.broker.cli("topic", "list"))
        self.eventually(lambda: late() == late_before + 1, "the count of late commits")

    def test_heartbeat_outranks_a_send_as_the_proxy_needs(self):
        self.create_checked_topic()
        sender, checker = self.client(), self.client()
        checker.heartbeat(producers=[self.group]).ok()
        sender.send_half(self.topic, self.group).ok()
        checks = [checker.pushed(CHECK_TRANSACTION) for _ in range(3)]
        self.decide(checker, checks[-1]).ok()
        self.assertRaises(TimeoutError, sender.pushed, CHECK_TRANSACTION, 0)

    def test_successor_of_a_vanished_producer_resolves_its_backlog(self):
        self.create_checked_topic()
        sender, successor, bodies = self.client(), self.client(), {b"%d" % number for number in range(150)}
        for opaque in [sender.send_half(self.topic, self.group, body, wait=False) for body in bodies]:
            sender.response(opaque).ok()
        sender.close()
        successor.heartbeat(producers=[self.group]).ok()
        checks = {}
        while len(checks) < len(bodies):
            check = successor.pushed(CHECK_TRANSACTION)
            checks[check["commitLogOffset"]] = check
        for check in checks.values():
            self.decide(successor, check).ok()
        self.assertCountEqual(self.delivered(len(bodies)), bodies)

    def test_immune_and_kafka_half_messages_are_not_pushed(self):
        self.create_checked_topic()
        client = self.client()
        client.send_half(self.topic, self.group, "immune", {"CHECK_IMMUNITY_TIME_IN_SECONDS": 10_000}).ok()
        self.kafka_send(self.topic, b"kafka", headers={"x-half": self.group, "x-msg-id": "1"})
        client.send_half(self.topic, self.group, "due").ok()
        self.assertEqual(client.pushed(CHECK_TRANSACTION).bodies, [b"due"])
        self.broker.cli("topic", "delete", self.topic, "--yes")


@slow
class Permissions(TransactionTest):
    secure = True

    def producer(self, user):
        client = self.client(user=user)
        client.heartbeat(producers=[self.group]).ok()
        return client

    def test_claiming_a_producer_group_reveals_nothing(self):
        self.create_checked_topic()
        sender, writer, reader = users = [self.new_user() for _ in range(3)]
        for user, access in zip(users, ("write", "write", "read")):
            self.broker.cli("user", "grant", user, access, "--topic", self.topic)
        thieves, client = [self.producer(writer), self.producer(reader)], self.producer(sender)
        self.eventually(lambda: client.route(self.topic).code == SUCCESS, "the grant")
        sent = client.send_half(self.topic, self.group).ok()
        client.close()
        self.eventually(lambda: sum(node.metric(UNDELIVERED) for node in self.broker.nodes) >= 3, "three check-backs")
        self.assert_code(thieves[1].end_transaction(self.group, sent, ROLLBACK), NO_PERMISSION)
        restarted = self.producer(sender)
        self.decide(restarted, restarted.pushed(CHECK_TRANSACTION)).ok()
        for thief in thieves:
            self.assertRaises(TimeoutError, thief.pushed, CHECK_TRANSACTION, 0)


class Failover(TransactionTest):
    nodes = 3

    def test_one_way_decision_outlasts_an_outage(self):
        self.broker.cli("topic", "create", self.topic, "--replication-factor=1", "--config=delay.enable=true")
        self.wait_for_route(self.topic)
        leader = leader_of(self.broker, self.topic)
        client = self.client(next(node for node in self.broker.nodes if node is not leader))
        sent = client.send_half(self.topic, self.group).ok()
        leader.kill()
        client.end_transaction(self.group, sent, one_way=True)
        # This takes as long as a two-way request is retried.
        self.assertNotEqual(client.send(self.topic).code, SUCCESS)
        self.broker.start()
        self.assertEqual(self.eventually(lambda: client.pull(self.group, self.topic).bodies), [b"body"])

    def test_abandoned_message_can_be_committed_after_a_failover(self):
        self.create_checked_topic()
        leader = leader_of(self.broker, self.topic)
        client = self.client(next(node for node in self.broker.nodes if node is not leader))
        sent = self.abandoned(client)
        leader.kill()
        client.end_transaction(self.group, sent, one_way=True)
        self.assertEqual(self.eventually(lambda: client.pull(self.group, self.topic).bodies), [b"body"])

    def test_check_backs_continue_after_their_leader_is_killed(self):
        self.create_checked_topic()
        sender = self.client()
        sender.send_half(self.topic, self.group).ok()
        sender.pushed(CHECK_TRANSACTION)
        sender.close()
        leader = self.broker.json("topic", "describe", "__half_checks")["partitions"][0]["leader"]
        self.broker.nodes[leader - 1].kill()
        successor = self.client()
        successor.heartbeat(producers=[self.group]).ok()
        self.eventually(lambda: self.decide(successor, successor.pushed(CHECK_TRANSACTION)).code == SUCCESS)
        self.assertEqual(self.delivered(), [b"body"])
