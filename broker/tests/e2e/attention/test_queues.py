"""The symptoms of AMQP, JMS and STOMP queues, share groups and POP groups.

Each test plants its symptom in all protocols at once, because most of its time is spent waiting.
"""

import signal
import subprocess
import threading
import time

import pika

from testkit import amqp10, raw_stomp, remoting
from testkit.environment import BINARY
from testkit.offline_subscribers import JmsSubscription, StompSubscription

from cases import AFTER_SECONDS, AttentionCase

JMS = {"x-corelane-jms": True}
STREAM = {"x-queue-type": "stream"}
# Long enough for an entry: two passes more than the threshold, and a round of the monitor.
QUIET_SECONDS = AFTER_SECONDS + 9


def dead_letters_to(queue):
    return {"x-dead-letter-exchange": "", "x-dead-letter-routing-key": queue}


def ignore(*_):
    pass


def acknowledge(channel, method, *_):
    channel.basic_ack(method.delivery_tag)


class QueueSymptoms(AttentionCase):
    def setUp(self):
        super().setUp()
        self.publisher = self.channel(confirm=True)

    def queue(self, messages=0, arguments=None, body=b"m", durable=True):
        name = self.unique("queue")
        self.publisher.queue_declare(name, durable=durable, auto_delete=not durable, arguments=arguments)
        self.addCleanup(lambda: self.request("DELETE", f"queues/%2F/{name}"))
        self.publish(name, messages, body)
        return name

    def publish(self, queue, count, body=b"m", **properties):
        for _ in range(count):
            self.publisher.basic_publish("", queue, body, pika.BasicProperties(**properties))

    def repeat(self, action, interval=0.1):
        """Calls `action` in a thread until the test ends."""
        stop, errors = threading.Event(), []

        def run():
            try:
                while not stop.wait(interval):
                    action()
            except Exception as error:
                errors.append(error)

        (thread := threading.Thread(target=run, daemon=True)).start()
        self.addCleanup(lambda: (stop.set(), thread.join(30), self.assertEqual(errors, [])))

    def consume(self, queue, on_message=None, name="worker", prefetch=2, product="Pika", **options):
        """Starts a pika consumer. Without `on_message`, it never reads its socket."""
        channel = self.channel(client_properties={"connection_name": name, "product": product})
        channel.basic_qos(prefetch_count=prefetch)
        channel.basic_consume(queue, on_message or ignore, **options)
        if on_message:
            self.repeat(lambda: channel.connection.process_data_events(0), 0.02)

    def link(self, queue, credit=0, **source):
        connection = amqp10.Connection(self.cluster.next_node().amqp_port, self.cluster.secure)
        self.addCleanup(connection.abort)
        connection.login(self.cluster.user, self.cluster.password).open(container_id="jms-worker")
        return connection.session().receiver(amqp10.source(f"/queues/{queue}", **source), credit)

    def subscribe(self, queue):
        client = raw_stomp.Client(self.cluster.next_node().stomp_port, self.cluster.secure)
        self.addCleanup(client.close)
        login = {"login": self.cluster.user, "passcode": self.cluster.password}
        client.write("CONNECT", accept_version="1.2", client_id="stomp-worker", **login)
        client.expect("CONNECTED")
        return client.subscribe(f"/amq/queue/{queue}", ack="client-individual", prefetch_count=2)

    def rocketmq(self, node=None):
        login = {"user": self.cluster.user, "secret": self.cluster.password} if self.cluster.secure else {}
        client = remoting.Client((node or self.cluster.next_node()).rocketmq_port, self.cluster.secure, **login)
        self.addCleanup(client.close)
        return client

    def topic(self, records=0, partitions=1):
        self.cluster.cli("topic", "create", name := self.unique("topic"), "--partitions", partitions)
        self.produce(name, records)
        return name

    def produce(self, topic, records, value="m"):
        self.cluster.cli("produce", topic, stdin=f"{value}\n" * records)

    def share_group(self, topic, *options):
        self.cluster.cli("queue", "create", name := self.unique("share"), "--topic", topic, *options)
        return name

    def share_consumer(self, group, topic, *options, stdout=subprocess.DEVNULL):
        command = [BINARY, "consume", topic, "--share-group", group, *options]
        command += ["-s", self.cluster.address, *self.cluster.login_options()]
        process = self.enterContext(subprocess.Popen(map(str, command), stdout=stdout, stderr=subprocess.DEVNULL))
        self.addCleanup(process.kill)
        return process

    def assert_entry(self, symptom, name, protocol, client="", **fields):
        entry = self.await_entry(symptom, name)
        self.assertEqual(entry, entry | {"protocol": protocol} | fields)
        self.assertIn(client, entry["client"] or "")
        return entry

    def test_consumer_that_acknowledges_nothing_is_named_next_to_a_healthy_one(self):
        classic, quorum, temporary = self.queue(9), self.queue(9, {"x-queue-type": "quorum"}), self.queue(9, durable=False)
        source = self.queue(arguments={"x-source": self.topic(9, partitions=2), "x-stream-offset": "first"})
        for queue in classic, quorum, temporary, source:
            self.consume(queue, name="hung")
        jms, stomp, fetched = self.queue(9, JMS), self.queue(9), self.queue(1)
        delivery = self.link(jms, credit=1).receive()
        self.subscribe(stomp).receive()
        self.channel(client_properties={"connection_name": "getter"}).basic_get(fetched)
        self.consume(classic, acknowledge, name="healthy")
        # A Celery worker has room for more tasks while it holds one with a countdown.
        countdown, blocked = self.queue(1), self.queue(9)
        for queue in countdown, blocked:
            self.consume(queue, name="celery", product="py-amqp")

        origin = f"(user {self.cluster.user}, 127.0.0.1:"
        self.assert_entry("stuck", classic, "amqp", f"hung {origin}", kind="queue", vhost="/", count=2)
        self.assertEqual(len(self.entries(classic)), 1)
        for queue in quorum, temporary:
            self.assert_entry("stuck", queue, "amqp", f"hung {origin}", count=9)
        self.assert_entry("stuck", source, "amqp", f"hung {origin}")
        self.assert_entry("stuck", jms, "amqp", f"jms-worker {origin}")
        self.assert_entry("stuck", stomp, "stomp", f"stomp-worker {origin}")
        self.assert_entry("stuck", fetched, "amqp", f"getter {origin}", count=1)
        self.assert_entry("stuck", blocked, "amqp", "celery", count=9)
        self.assert_entry("unknown", countdown, "amqp", "celery", count=1)
        self.assertEqual(len(self.entries(countdown)), 1)

        consumers = {it["client"]: it for it in self.cluster.json("amqp", "consumer", "list") if it["queue"] == classic}
        self.assertEqual(consumers["hung"]["unacked"], 2)
        self.assertGreater(consumers["hung"]["seconds_since_ack"], 0)
        self.assertEqual((consumers["healthy"]["unacked"], consumers["healthy"]["user"]), (0, self.cluster.user))
        self.assertGreater(consumers["healthy"]["seconds_since_ack"], 0)
        for queue in quorum, temporary:
            self.assertGreaterEqual(self.api("GET", f"queues/%2F/{queue}")["lag_seconds"], AFTER_SECONDS)

        delivery.settle()
        self.consume(jms, acknowledge)
        self.await_no_entry(jms)

    def test_consumer_that_only_returns_its_messages_is_stuck(self):
        queue = self.queue(1)
        self.consume(queue, lambda channel, method, *_: channel.basic_nack(method.delivery_tag), name="looping")
        group = self.share_group(topic := self.topic(1), "--delivery-limit", 1000, "--backoff", "200ms")
        self.share_consumer(group, topic, "--ack", "release")
        polled, getter = self.queue(1), self.channel(client_properties={"connection_name": "getter"})
        self.repeat(lambda: (method := getter.basic_get(polled)[0]) and getter.basic_nack(method.delivery_tag))

        self.assertIn("returns", self.assert_entry("stuck", queue, "amqp", "looping", count=1)["detail"])
        self.assertIn("returns", self.assert_entry("stuck", polled, "amqp", "getter", count=1)["detail"])
        self.assertIn("returns", self.assert_entry("stuck", group, "kafka", "127.0.0.1", kind="share-group")["detail"])

    def test_consumer_in_a_crash_loop_is_stuck_but_one_with_a_long_timeout_is_not(self):
        queue, patient = self.queue(5), self.queue(1, {"x-consumer-timeout": 3_600_000})
        self.consume(patient)

        def receive_and_crash():
            with pika.BlockingConnection(self.broker.parameters()) as connection:
                connection.channel().basic_consume(queue, ignore)
                connection.sleep(1.5)

        self.repeat(receive_and_crash)
        self.assertIn("reconnecting", self.assert_entry("stuck", queue, "amqp", count=5)["detail"])
        self.assertEqual(self.entries(patient), [])

    def test_consumer_that_takes_nothing_is_stuck(self):
        unread, without_credit, stream = self.queue(), self.queue(3), self.queue(9, STREAM)
        self.consume(unread, name="deaf", auto_ack=True)
        self.publish(unread, 160, bytes(256 << 10))
        self.link(without_credit)
        self.consume(stream, name="reader", arguments={"x-stream-offset": "first"})
        group = self.share_group(topic := self.topic(1), "--lock-duration", "1s")
        member = self.share_consumer(group, topic, stdout=subprocess.PIPE)
        member.stdout.readline()
        member.send_signal(signal.SIGSTOP)
        self.produce(topic, 5)

        self.assertIn("stopped", self.assert_entry("stuck", unread, "amqp", "deaf")["detail"])
        self.assert_entry("stuck", without_credit, "amqp", "jms-worker", count=3)
        self.assert_entry("stuck", stream, "amqp", "reader", count=9)
        self.assertGreaterEqual(self.assert_entry("stuck", group, "kafka", "127.0.0.1")["count"], 5)

    def test_pop_consumer_whose_locks_keep_expiring_is_stuck(self):
        topic, expiring, proxied = self.topic(1), self.unique("expiring"), self.unique("proxied")
        failing, sender, receiving, acknowledging = (self.rocketmq() for _ in range(4))
        self.repeat(lambda: failing.pop(expiring, topic, invisibleTime=1500, maxMsgNums=1))
        held = []

        def consume_like_a_proxy():
            sender.send(topic).ok()
            held.extend(receiving.pop(proxied, topic).popped)
            while len(held) > 1:
                acknowledging.ack(proxied, held.pop(0))

        self.repeat(consume_like_a_proxy, 0.3)
        renewed, renewing = self.unique("renewed"), self.rocketmq()
        [message] = self.eventually(lambda: renewing.pop(renewed, topic, maxMsgNums=1).popped)

        def renew() -> None:
            response = renewing.ack(renewed, message, remoting.CHANGE_INVISIBLE_TIME, invisibleTime=60_000)
            message.handle = response.ok().handle(message)

        self.repeat(renew, 0.5)
        address = f"127.0.0.1:{failing.socket.getsockname()[1]}"
        self.assert_entry("stuck", expiring, "rocketmq", address, kind="group")
        self.assertNotIn("stuck", [entry["symptom"] for entry in self.entries(proxied)])
        self.assert_entry("unknown", renewed, "rocketmq", f":{renewing.socket.getsockname()[1]}", count=1)

    def test_backlog_without_consumers_is_reported_with_all_partitions(self):
        queue, jms, group = self.queue(3), self.queue(3, JMS), self.share_group(self.topic(12, partitions=3))
        self.subscribe(left := self.queue()).disconnect()
        self.publish(left, 3)

        for name in queue, jms:
            self.assert_entry("no-consumers", name, "amqp", count=3)
        self.assert_entry("no-consumers", left, "stomp", "stomp-worker", count=3)
        self.assert_entry("no-consumers", group, "kafka", count=12)

    def test_slow_consumers_fall_behind(self):
        amqp, jms, stomp, stream = self.queue(), self.queue(arguments=JMS), self.queue(), self.queue(arguments=STREAM)
        feeder = self.channel()
        self.repeat(lambda: [feeder.basic_publish("", queue, b"m") for queue in (amqp, jms, stomp, stream)], 0.05)
        for queue in amqp, stream:
            self.consume(queue, lambda *delivery: (time.sleep(0.3), acknowledge(*delivery)), name="slow")
        link, subscriber = self.link(jms), self.subscribe(stomp)
        self.repeat(lambda: link.receive().settle(), 0.3)
        self.repeat(lambda: subscriber.write("ACK", id=subscriber.receive().headers["ack"]), 0.3)
        group = self.share_group(topic := self.topic(), "--config", "share.partition.max.record.locks=100")
        member = self.share_consumer(group, topic, stdout=subprocess.PIPE)
        self.repeat(lambda: self.produce(topic, 500, "m" * 1000), 1)
        self.repeat(lambda: member.stdout.read(10_000))

        for queue in amqp, stream:
            self.assert_entry("falling-behind", queue, "amqp", "slow")
        self.assert_entry("falling-behind", jms, "amqp", "jms-worker")
        self.assert_entry("falling-behind", stomp, "stomp", "stomp-worker")
        self.assert_entry("falling-behind", group, "kafka", "127.0.0.1")

    def test_dead_letters_are_reported_with_their_source(self):
        parked, jms, stomp_parked = self.queue(), self.queue(arguments=JMS), self.queue()
        amqp, stomp = self.queue(arguments=dead_letters_to(parked)), self.queue(arguments=dead_letters_to(stomp_parked))
        feeder, link, subscriber = self.channel(), self.link(jms), self.subscribe(stomp)
        self.consume(amqp, lambda channel, method, *_: channel.basic_reject(method.delivery_tag, requeue=False))
        group = self.share_group(topic := self.topic())
        self.share_consumer(group, topic, "--ack", "reject")

        def reject_one_of_each():
            for queue in amqp, jms, stomp:
                feeder.basic_publish("", queue, b"m")
            link.receive().settle(amqp10.REJECTED)
            subscriber.write("NACK", id=subscriber.receive().headers["ack"], requeue="false")
            self.produce(topic, 1)

        self.repeat(reject_one_of_each, 1)
        for name, source in (parked, amqp), (f"amq.dlq.{jms}", jms), (stomp_parked, stomp):
            self.assert_entry("dead-letters", name, "amqp", detail=f"from queue {source}")
            self.assertEqual([entry["symptom"] for entry in self.entries(name) + self.entries(source)], ["dead-letters"])
        self.assert_entry("dead-letters", group, "kafka", command=f"corelane queue dead-letters {group}")

    def test_healthy_queues_have_no_entry(self):
        idle, selected, steady, batched = self.queue(), self.queue(1, JMS), self.queue(), self.queue(500)
        self.consume(idle)
        self.link(idle)
        # The selector leaves one message behind, which is a constant backlog.
        self.link(selected, credit=5, filter=amqp10.selector("color = 'red'"))
        self.consume(steady, acknowledge)
        single = self.queue(500, {"x-single-active-consumer": True})
        self.consume(single, lambda *delivery: (time.sleep(0.1), acknowledge(*delivery)))
        self.consume(single)
        # This consumer works on one partition for longer than the threshold, while it holds messages of the other.
        source = self.queue(arguments={"x-source": (topic := self.topic(partitions=2)), "x-stream-offset": "first"})
        for partition in range(2):
            self.cluster.cli("produce", topic, "--partition", partition, stdin="m\n" * 100)
        channel, tags = self.channel(), []
        channel.basic_consume(source, lambda _, method, *__: tags.append(method.delivery_tag))
        acknowledge_next = lambda: (channel.connection.process_data_events(0), tags and channel.basic_ack(tags.pop(0)))
        self.repeat(acknowledge_next, 0.3)

        def acknowledge_window(channel, method, *_):
            if method.delivery_tag % 10 == 0:
                time.sleep(1)
                channel.basic_ack(method.delivery_tag, multiple=True)

        self.consume(batched, acknowledge_window, prefetch=10)
        retry = self.unique("retry")
        retried = self.queue(3, dead_letters_to(retry))
        self.publisher.queue_declare(retry, durable=True, arguments=dead_letters_to(retried) | {"x-message-ttl": 7000})
        self.consume(retried, lambda channel, method, *_: channel.basic_reject(method.delivery_tag, requeue=False))
        self.publish(delaying := self.queue(arguments=dead_letters_to(idle)), 3, expiration="600000")
        unread_stream, feeder = self.queue(3, STREAM), self.channel()
        self.repeat(lambda: feeder.basic_publish("", steady, b"m"))
        backing_off = self.share_group(topic := self.topic(3), "--backoff", "10m")
        self.share_consumer(backing_off, topic, "--ack", "release")
        self.share_consumer(finished := self.share_group(topic), topic)

        names = {idle, selected, steady, batched, single, source, retry, retried, delaying, unread_stream}
        names |= {backing_off, finished}
        for kind in JmsSubscription, StompSubscription:
            self.addCleanup((offline := kind(self.cluster, topic := self.unique("offline"))).delete)
            self.publisher.basic_publish("amq.topic", topic, b"m")
            names.add(offline.queue)
        deadline = time.monotonic() + QUIET_SECONDS
        while time.monotonic() < deadline:
            found = [it for it in self.cluster.json("status")["attention"] if it["name"] in names]
            # On a busy machine, some messages have waited for their consumers to start.
            self.assertEqual([it for it in found if it["symptom"] not in ("no-consumers", "unknown")], [])
            time.sleep(0.5)
        self.assertEqual(found, [])
