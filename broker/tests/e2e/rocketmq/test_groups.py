"""Consumer groups: members, notifications, committed offsets and the locks of orderly consumers."""

import time

import confluent_kafka

from testkit.cases import corelane_only, slow
from testkit.cluster import coordinator_of
from testkit.remoting import LOCK, MEMBERS_CHANGED, NO_PERMISSION, OFFSET_MOVED, QUERY_NOT_FOUND, SYSTEM_ERROR

from rocketmq_harness import RocketMqTest


class GroupTest(RocketMqTest):
    def setUp(self):
        super().setUp()
        self.create_topic(queues=3)

    def member(self, node=None, **consumer):
        """Joins the group, and takes the notification that this causes."""
        client = self.client(node)
        client.heartbeat(self.group, {self.topic: "*"}, **consumer).ok()
        client.pushed(MEMBERS_CHANGED)
        return client

    def offset(self, client, queue=0):
        return client.query_offset(self.group, self.topic, queue).ok()["offset"]

    def assert_rebalance(self, client, *members):
        self.assertEqual(client.pushed(MEMBERS_CHANGED).fields["consumerGroup"], self.group)
        self.assertEqual(client.members(self.group), sorted(member.id for member in members))


class Members(GroupTest):
    def test_joining_leaving_and_disconnecting_notify_the_others(self):
        first, second = self.member(), self.member()
        self.assert_rebalance(first, first, second)
        third = self.member()
        self.assert_rebalance(first, first, second, third)
        second.unregister(self.group).ok()
        self.assert_rebalance(first, first, third)
        third.close()
        self.assert_rebalance(first, first)
        self.wait_for_route(self.retry_topic)

    def test_empty_group_is_an_error(self):
        self.assertIsNone(self.client().members(self.group))

    @corelane_only
    def test_client_with_two_connections_is_one_member(self):
        first, second = self.member(), self.client()
        second.id = first.id
        second.heartbeat(self.group, {self.topic: "*"}).ok()
        self.assertEqual(second.members(self.group), [first.id])
        first.unregister(self.group).ok()
        self.assertEqual(second.members(self.group), [first.id])

    @slow
    @corelane_only
    def test_connection_that_pulls_without_a_heartbeat_is_notified(self):
        member, reconnected = self.member(), self.client()
        reconnected.pull(self.group, self.topic)
        self.assert_rebalance(reconnected, member)

    @corelane_only
    def test_oversized_client_id_is_rejected(self):
        client = self.client()
        client.id = "x" * 1025
        self.assert_code(client.heartbeat(self.group), SYSTEM_ERROR, "limit of 1024")

    @corelane_only
    def test_group_with_members_is_listed_and_cannot_be_deleted(self):
        client = self.member()
        client.commit(self.group, self.topic, 2).ok()
        self.assertIn(client.id, self.broker.cli("group", "describe", self.group, "--json"))
        self.assertIn("member", self.broker.cli("group", "delete", self.group, check=False))
        self.assertEqual(self.offset(client), 2)
        client.unregister(self.group).ok()
        self.broker.cli("group", "delete", self.group)
        self.assertEqual(self.offset(client), 0)

    @slow
    @corelane_only
    def test_group_of_kafka_consumers_is_available_once_they_have_left(self):
        self.kafka_send(self.topic, b"first")
        config = {"group.id": self.group, "auto.offset.reset": "earliest"}
        consumer, client = confluent_kafka.Consumer(self.broker.kafka_config() | config), self.client()
        consumer.subscribe([self.topic])
        self.eventually(lambda: consumer.poll(0.1))
        self.assert_code(client.heartbeat(self.group, {self.topic: "*"}), NO_PERMISSION, "Kafka consumers")
        self.assert_code(client.commit(self.group, self.topic, 0), NO_PERMISSION, "Kafka consumers")
        consumer.close()
        self.assert_rebalance(client, client)
        self.assertEqual(self.offset(client), 1)


class Offsets(GroupTest):
    def test_commit_can_rewind(self):
        writer, reader = self.member(), self.client()
        for offset in 5, 2:
            writer.commit(self.group, self.topic, offset, queue=1).ok()
            self.assertEqual(self.offset(reader, queue=1), offset)

    @corelane_only
    def test_one_way_commits_apply_in_order(self):
        client = self.client()
        for offset in *range(50, 0, -1), -1:
            client.commit(self.group, self.topic, offset, one_way=True)
        self.assertEqual(self.offset(client), 1)

    @corelane_only
    def test_pull_without_an_offset_moves_to_the_committed_one(self):
        client = self.client()
        client.send_batch(self.topic, b"a", b"b", b"c").ok()
        client.commit(self.group, self.topic, 2).ok()
        pulled = client.pull(self.group, self.topic, -1)
        self.assertEqual((pulled.code, pulled["nextBeginOffset"]), (OFFSET_MOVED, 2))

    def test_commit_of_a_pull_is_stored_before_the_others_rebalance(self):
        staying, leaving = self.member(), self.member()
        self.assert_rebalance(staying, staying, leaving)
        leaving.send(self.topic).ok()
        leaving.receive(self.group, self.topic, commit=1)
        leaving.close()
        self.assert_rebalance(staying, staying)
        self.assertEqual(self.offset(staying), 1)

    @corelane_only
    def test_start_from_a_time_applies_to_a_connection_without_a_heartbeat(self):
        self.member(consumeFromWhere="CONSUME_FROM_TIMESTAMP").send(self.topic).ok()
        self.assert_code(self.client().query_offset(self.group, self.topic), QUERY_NOT_FOUND)

    @corelane_only
    def test_new_group_starts_at_zero_unless_it_asks_otherwise(self):
        client, timed = self.member(), self.member(consumeFromWhere="CONSUME_FROM_TIMESTAMP")
        client.send(self.topic).ok()
        self.wait_for_route(self.retry_topic)
        # A lock stores a placeholder, which must not count as an offset.
        self.assertEqual(client.lock(self.group, self.topic, 0), [0])
        self.assertEqual(self.offset(client), 0)
        self.assert_code(client.query_offset(self.group, self.topic, setZeroIfNotFound=False), QUERY_NOT_FOUND)
        self.assert_code(timed.query_offset(self.group, self.topic), QUERY_NOT_FOUND)
        self.assertEqual(timed.query_offset(self.group, self.retry_topic).ok()["offset"], 0)

    def test_queue_that_filled_after_a_commit_in_its_topic_is_read_from_the_start(self):
        client = self.member(consumeFromWhere="CONSUME_FROM_TIMESTAMP")
        client.commit(self.group, self.topic, 0).ok()
        time.sleep(0.01)
        client.send(self.topic, queue=1).ok()
        self.assertEqual(self.offset(client, queue=1), 0)


class Locks(GroupTest):
    def test_queue_has_one_holder_until_it_unlocks(self):
        first, second = self.member(), self.member()
        self.assertEqual(first.lock(self.group, self.topic, 0, 1), [0, 1])
        first.commit(self.group, self.topic, 4).ok()
        second.unlock(self.group, self.topic, 0, 1).ok()
        self.assertEqual(second.lock(self.group, self.topic, 0, 1, 2), [2])
        self.assertEqual(second.lock(self.unique("group"), self.topic, 0), [0])
        first.unlock(self.group, self.topic, 0).ok()
        first.close()
        self.eventually(lambda: second.members(self.group) == [second.id])
        self.assertEqual(second.lock(self.group, self.topic, 0, 1, 2), [0, 2])
        self.assertEqual(self.offset(second), 4)

    @corelane_only
    def test_unlock_stores_the_last_commit_and_notifies_the_next_holder(self):
        first, second = self.member(), self.member()
        self.assertEqual(first.lock(self.group, self.topic, 0, 99), [0])
        first.pull(self.group, self.topic, commit=3)
        first.unlock(self.group, self.topic, 0).ok()
        second.pushed(MEMBERS_CHANGED)
        self.assertEqual(self.offset(second), 3)

    @slow
    def test_lock_expires_unless_it_is_renewed(self):
        first, second, started_at = self.client(), self.client(), time.monotonic()
        self.assertEqual(first.lock(self.group, self.topic, 0, 1), [0, 1])

        def taken():
            self.assertEqual(first.lock(self.group, self.topic, 0), [0])
            return second.lock(self.group, self.topic, 0, 1)

        self.assertEqual(self.eventually(taken, timeout=90, interval=1), [1])
        self.assertGreaterEqual(time.monotonic() - started_at, 60)


class Failover(GroupTest):
    nodes = 3

    def roles(self):
        """Returns the group's coordinator, followed by the other nodes."""
        self.eventually(lambda: self.client().commit(self.group, self.topic, 7).code == 0)
        coordinator = coordinator_of(self.broker, self.group)
        return coordinator, *(node for node in self.broker.nodes if node is not coordinator)

    def test_holder_keeps_its_lock_after_losing_gateway_and_coordinator(self):
        coordinator, second, third = self.roles()
        holder, rival, other = self.member(coordinator), self.member(second), self.member(third)
        self.assertEqual(holder.lock(self.group, self.topic, 0, 1), [0, 1])
        coordinator.kill()
        self.assertEqual(self.eventually(lambda: rival.lock(self.group, self.topic, 0, 1, 2)), [2])
        self.assertEqual(self.eventually(lambda: rival.members(self.group)), sorted([rival.id, other.id]))
        reconnected = self.client(third)
        reconnected.id = holder.id
        self.assertEqual(reconnected.lock(self.group, self.topic, 0, 1, 2), [0, 1])
        self.assertEqual(self.offset(reconnected), 7)

    def test_lock_request_fails_instead_of_waiting_for_a_failover(self):
        coordinator, second, _ = self.roles()
        client = self.member(second)
        coordinator.pause()
        self.assert_code(client.call(LOCK, client.lock_body(self.group, self.topic, [0])), SYSTEM_ERROR, "in time")
        client.pushed(MEMBERS_CHANGED)
        self.assertEqual(client.lock(self.group, self.topic, 0), [0])

    def test_members_of_a_crashed_gateway_expire(self):
        _, second, third = self.roles()
        self.member(second)
        survivor = self.member(third)
        second.kill()
        self.assert_rebalance(survivor, survivor)

    def test_planned_restart_keeps_members_and_buffered_commits(self):
        _, second, third = self.roles()
        moving, staying = self.member(second), self.member(third)
        moving.pull(self.group, self.topic, commit=9)
        second.stop()
        self.assertEqual(staying.members(self.group), sorted([moving.id, staying.id]))
        self.assertEqual(self.offset(staying), 9)
