"""Dead letters and delayed messages whose targets are missing, full or unavailable, or lead back to their source."""

import time

from confluent_kafka import Consumer, TopicPartition
from confluent_kafka.admin import AdminClient
from pika import BasicProperties
from pika.exceptions import NackError

from testkit.cases import ClusterTest, corelane_only, slow
from testkit.environment import TIMEOUT, unique
from testkit.polling import eventually

from test_publish import Pipeline, PublishTest

AT_LEAST_ONCE = {"x-queue-type": "quorum", "x-dead-letter-strategy": "at-least-once", "x-overflow": "reject-publish"}
EXPIRING = {"x-message-ttl": 0}


def to(key, exchange=""):
    return {"x-dead-letter-exchange": exchange, "x-dead-letter-routing-key": key}


def rejecting(length):
    return {"x-max-length": length, "x-overflow": "reject-publish"}


class ForwardingTest(PublishTest):
    def full_queue(self, exchange=None):
        queue = self.queue(exchange, arguments=rejecting(1))
        self.publish("", queue, "full")
        return queue

    def await_waiting(self, queue, count):
        eventually(lambda: self.api("GET", f"queues/%2F/{queue}")["messages_dlx"] == count, f"{count} dead letters")

    def discarded(self, reason):
        series = f'corelane_discarded_messages_total{{reason="{reason}"'
        return sum(node.metric(series) for node in self.broker.nodes)

    def bodies(self, queue, count):
        return [self.get(queue)[2].decode() for _ in range(count)]


class Cycles(ForwardingTest):
    def test_history_that_a_client_republishes_is_no_cycle(self):
        for temporary in (False, True):
            work, headers = self.queue(), None
            second = self.queue(arguments=to(work) | EXPIRING, temporary=temporary)
            first = self.queue(arguments=to(second) | EXPIRING, temporary=temporary)
            for _ in range(3):
                self.publish("", first, headers=headers)
                headers = self.get(work)[1].headers

    @corelane_only
    def test_cycle_through_stored_and_temporary_queues_is_counted(self):
        first, before = unique("ring"), self.discarded("dead_letter_cycle")
        second = self.queue(arguments=to(first) | EXPIRING, temporary=True)
        self.queue(name=first, arguments=to(second) | EXPIRING)
        self.publish("", first, headers={"x-death": [{"queue": second, "reason": "rejected", "count": 1}]})
        eventually(lambda: self.discarded("dead_letter_cycle") == before + 1)

    @corelane_only
    def test_dead_letter_is_no_duplicate_of_itself(self):
        topic, work = unique("topic"), unique("work")
        self.broker.cli("topic", "create", topic, "--partitions", 1, "--config", "dedup.window.ms=600000")
        self.queue(name=work, arguments={"x-source": topic} | to(self.queue(arguments=to(work) | EXPIRING)))
        for body in ("original", "duplicate"):
            self.publish("", work, body, headers={"x-msg-id": "1"})
        self.main.basic_reject(self.get(work, auto_ack=False)[0].delivery_tag, requeue=False)
        _, properties, body = self.get(work)
        self.assertEqual((body, properties.headers["x-msg-id"]), (b"original", "1"))


@corelane_only
class Waiting(ForwardingTest):
    def test_drop_head_discards_the_oldest_waiting_dead_letters(self):
        for temporary, limit in [(False, {"x-max-length": 2}), (True, {"x-max-length-bytes": 2})]:
            target = self.full_queue()
            queue = self.queue(arguments=to(target) | EXPIRING | limit, temporary=temporary)
            for body in "abcde":
                self.publish("", queue, body)
            self.await_waiting(queue, 2)
            self.assertEqual(self.bodies(target, 3), ["full", "d", "e"])

    def test_waiting_dead_letters_fill_their_source_until_it_is_purged(self):
        def is_rejected(queue):
            try:
                self.publish("", queue, "old")
            except NackError:
                return True
            return False

        for temporary in (False, True):
            target = self.full_queue()
            queue = self.queue(arguments=to(target) | EXPIRING | rejecting(2), temporary=temporary)
            eventually(lambda queue=queue: is_rejected(queue), "a nack")
            self.main.queue_purge(queue)
            self.publish("", queue, "new")
            self.assertEqual(self.bodies(target, 2), ["full", "new"])

    def test_retry_loop_of_two_full_queues_makes_progress(self):
        work = unique("work")
        wait = self.queue(arguments=to(work) | EXPIRING | rejecting(1))
        self.queue(name=work, arguments=to(wait) | rejecting(1))
        tags = []
        for body in "ab":
            self.publish("", work, body)
            tags.append(self.get(work, auto_ack=False)[0].delivery_tag)
        self.publish("", work, "c")
        for tag, queue in zip(tags, (wait, work)):
            self.main.basic_reject(tag, requeue=False)
            self.await_waiting(queue, 1)
        self.assertEqual(self.bodies(work, 3), ["c", "a", "b"])

    def test_purge_spares_a_dead_letter_on_its_way_to_a_healthy_target(self):
        target = self.queue()
        queue = self.queue(arguments=to(target))
        self.publish("", queue, "rejected")
        self.main.basic_reject(self.get(queue, auto_ack=False)[0].delivery_tag, requeue=False)
        self.main.queue_purge(queue)
        self.assertEqual(self.bodies(target, 1), ["rejected"])

    def test_only_at_least_once_dead_letters_wait_for_a_route(self):
        exchange, before = unique("exchange"), self.discarded("forward_unroutable")
        for body, strategy in [("kept", AT_LEAST_ONCE), ("dropped", {})]:
            self.publish("", self.queue(arguments=to("", exchange) | EXPIRING | strategy), body)
        eventually(lambda: self.discarded("forward_unroutable") == before + 1)
        self.main.exchange_declare(exchange, "fanout")
        self.assertEqual(self.bodies(self.queue(exchange), 1), ["kept"])

    def test_waiting_dead_letter_follows_new_bindings(self):
        exchange = self.exchange("fanout")
        full, queue = self.full_queue(exchange), self.queue(arguments=to("", exchange) | EXPIRING)
        self.publish("", queue, "moved")
        self.await_waiting(queue, 1)
        other = self.queue(exchange)
        self.main.queue_unbind(full, exchange, "")
        self.assertEqual(self.bodies(other, 1), ["moved"])

    def test_full_target_among_several_gets_its_copies_only_at_least_once(self):
        for strategy, kept in [(AT_LEAST_ONCE, ["a", "b"]), ({}, [])]:
            exchange = self.exchange("fanout")
            full, healthy = self.full_queue(exchange), self.queue(exchange)
            queue = self.queue(arguments=to("", exchange) | EXPIRING | strategy)
            for body in "ab":
                self.publish("", queue, body)
            self.assertEqual(self.bodies(healthy, 2), ["a", "b"])
            self.await_waiting(queue, len(kept))
            self.assertEqual(self.bodies(full, 1 + len(kept)), ["full", *kept])
            self.await_waiting(queue, 0)
            self.assertEqual(self.drain(healthy) + self.drain(full), [])

    def test_dead_letter_that_can_never_fit_does_not_block_the_others(self):
        target = self.queue(arguments={"x-max-length-bytes": 5, "x-overflow": "reject-publish"})
        queue = self.queue(arguments=to(target) | EXPIRING)
        for body in ("too large", "small"):
            self.publish("", queue, body)
        self.assertEqual(self.bodies(target, 1), ["small"])
        self.await_waiting(queue, 1)

    @slow
    def test_delayed_backlog_is_reported(self):
        exchange = self.delayed_exchange("fanout")
        self.full_queue(exchange)
        for delay in (3_600_000, 1, 3_600_000):
            self.publish(exchange, "", headers={"x-delay": delay})

        def gauges():
            labels = f'{{vhost="/",queue="amq.delayed.{exchange}"'
            names = [f"corelane_amqp_queue_{name}_messages{labels}" for name in ("delayed", "dead_letter_waiting")]
            return [sum(node.metric(name) for node in self.broker.nodes) for name in names]

        eventually(lambda: gauges() == [3, 1])
        self.assertEqual(self.broker.json("amqp", "exchange", "describe", exchange)["delayed"], 3)


@slow
@corelane_only
class Order(ForwardingTest):
    def test_dead_letters_keep_their_order_while_a_full_target_drains(self):
        target, bodies = self.full_queue(), [str(number) for number in range(100)]
        queue = self.queue(arguments=to(target) | EXPIRING | AT_LEAST_ONCE)
        for body in bodies:
            self.publish("", queue, body)
        self.assertEqual(self.bodies(target, 101), ["full", *bodies])

    def test_later_batches_do_not_overtake_the_first_failure_of_a_target_without_a_limit(self):
        # A round has several batches. The compacted topic rejects the whole one that has the message without a key.
        topic, configs = unique("compacted"), ("cleanup.policy=compact", "max.message.bytes=20000")
        self.broker.cli("topic", "create", topic, "--partitions", 1, *(f"--config={config}" for config in configs))
        target = self.queue(arguments={"x-source": topic})
        queue, channel = self.queue(arguments=to(target)), self.channel(confirm=True)
        for number in range(30):
            headers = None if number == 1 else {"x-message-group": str(number)}
            channel.basic_publish("", queue, str(number).ljust(3000), BasicProperties(headers=headers))
            tag = channel.basic_get(queue)[0].delivery_tag
        channel.basic_nack(tag, multiple=True, requeue=False)
        self.assertEqual([int(body) for body in self.bodies(target, 29)], [0, *range(2, 30)])


@slow
@corelane_only
class Restarts(ForwardingTest):
    settings = {"cores": 1}

    def test_restart_of_a_source_with_a_stalled_target_repeats_nothing_at_another(self):
        exchange = unique("exchange")
        self.main.exchange_declare(exchange, "fanout", durable=True)
        full, healthy = self.full_queue(exchange), self.queue(exchange)
        queue = self.queue(arguments=to("", exchange) | EXPIRING | AT_LEAST_ONCE)
        for body in "abc":
            self.publish("", queue, body)
            self.assertEqual(self.bodies(healthy, 1), [body])
            if body != "c":
                # Only the messages of the last second may be repeated.
                time.sleep(2)
                for node in self.broker.nodes:
                    node.stop()
                self.broker.start()
                self.main = self.channel(confirm=True)
        self.assertEqual(self.bodies(full, 4), ["full", *"abc"])
        self.await_waiting(queue, 0)
        self.assertEqual(self.drain(healthy), [])


class UnavailableTarget(ForwardingTest, ClusterTest):
    def test_backlog_for_an_offline_queue_neither_delays_nor_duplicates_the_messages_of_another(self):
        topic, count = unique("topic"), 300
        self.broker.cli("topic", "create", topic, "--partitions", 1, "--replication-factor", 1)
        offline = self.queue(arguments={"x-source": topic})
        admin = AdminClient(self.broker.kafka_config() | {"log_level": 0})
        self.broker.nodes[admin.list_topics(topic, TIMEOUT).topics[topic].partitions[0].leader - 1].stop()
        # The sources start on the other nodes, because a source that moves repeats its messages in transit.
        self.main = self.channel(confirm=True)
        exchange = self.delayed_exchange("fanout")
        self.main.queue_bind(offline, exchange)
        healthy, expiring = self.queue(exchange), self.queue(arguments=to("", exchange) | EXPIRING)

        pipeline, bodies = Pipeline(self.connect()), [b"%04d" % number * 500 for number in range(count)]
        for body in bodies[::2]:
            pipeline.publish("", expiring, body)
        for body in bodies[1::2]:
            pipeline.publish(exchange, "", body, headers={"x-delay": 1})
        self.assertTrue(all(pipeline.flush()))
        self.assertEqual(sorted(self.consume(healthy, count)), bodies)
        self.await_waiting(expiring, count // 2)
        self.broker.start()
        self.assertEqual(sorted(self.consume(offline, count)), bodies)
        self.await_waiting(expiring, 0)
        consumer = Consumer(self.broker.kafka_config() | {"group.id": unique()})
        self.addCleanup(consumer.close)
        self.assertEqual(consumer.get_watermark_offsets(TopicPartition(healthy, 0), TIMEOUT)[1], count)
