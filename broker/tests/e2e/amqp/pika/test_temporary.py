"""Temporary queues and direct reply-to, on one node and across nodes."""

import concurrent.futures
import threading

from pika import BasicProperties
from pika.exceptions import AMQPConnectionError, ChannelClosedByBroker, NackError, UnroutableError

from testkit.cases import BrokerTest, ClusterTest, corelane_only, quote

DIRECT_REPLY_TO = "amq.rabbitmq.reply-to"


class Helpers:
    def temporary(self, channel, **arguments):
        """Declares an exclusive queue. Underscores in the names of arguments stand for hyphens."""
        arguments = {name.replace("_", "-"): value for name, value in arguments.items()}
        return channel.queue_declare("", exclusive=True, arguments=arguments).method.queue

    def listen(self, channel, queue):
        """Starts a consumer, and returns a function that waits until it has received that many messages."""
        received = []
        channel.basic_consume(queue, lambda _, *delivery: received.append(delivery), auto_ack=True)

        def wait_for(count):
            self.eventually(lambda: channel.connection.process_data_events() or len(received) >= count, "deliveries")
            return received

        return wait_for

    def drain(self, channel, queue):
        return list(iter(lambda: channel.basic_get(queue, auto_ack=True)[2], None))

    def reply_code(self, action, node=None):
        """Runs `action` on a new channel, and returns the code with which that is closed, or 200."""
        connection = self.connect(node)
        try:
            action(connection.channel())
            return 200
        except ChannelClosedByBroker as error:
            return error.reply_code
        finally:
            connection.close()

    def queue_code(self, queue, node=None):
        return self.reply_code(lambda channel: channel.queue_declare(queue, passive=True), node)

    def exchange_code(self, exchange, node=None):
        return self.reply_code(lambda channel: channel.exchange_declare(exchange, passive=True), node)

    def is_routed(self, channel, exchange, key):
        try:
            channel.basic_publish(exchange, key, b"probe", mandatory=True)
            return True
        except UnroutableError:
            return False


class TemporaryQueueTest(Helpers, BrokerTest):
    def check_rpc(self, client, reply_queue):
        server = self.channel()
        requests = self.temporary(server)
        requested, replied = self.listen(server, requests), self.listen(client, reply_queue)
        for number in range(50):
            client.basic_publish("", requests, b"", BasicProperties(reply_to=reply_queue, correlation_id=str(number)))
        for _, properties, _ in requested(50):
            server.basic_publish("", properties.reply_to, properties.correlation_id)
        self.assertEqual([int(body) for _, _, body in replied(50)], list(range(50)))
        return requested(50)[0][1].reply_to

    def test_rpc_with_an_exclusive_reply_queue(self):
        client = self.channel()
        self.check_rpc(client, self.temporary(client))

    def test_rpc_with_direct_reply_to(self):
        client = self.channel()
        address = self.check_rpc(client, DIRECT_REPLY_TO)
        self.assertEqual(self.queue_code(address), 200)
        client.close()
        self.eventually(lambda: self.queue_code(address) == 404)

    @corelane_only
    def test_forged_reply_addresses_are_harmless(self):
        channel = self.channel(confirm=True)
        for suffix in ["", "x", "1.0.0", "1.999.0", "2.999.0", "-1.0.0", "1.0." + "f" * 40]:
            channel.basic_publish("", f"{DIRECT_REPLY_TO}.{suffix}", b"")
            self.assertEqual(self.queue_code(f"{DIRECT_REPLY_TO}.{suffix}"), 404)

    def test_exclusive_queue_is_locked_until_its_connection_closes(self):
        owner = self.channel()
        queue = self.temporary(owner)
        self.assertEqual([self.queue_code(queue) for _ in range(3)], [405] * 3)
        owner.connection.close()
        self.eventually(lambda: self.queue_code(queue) == 404)

    def test_binding_takes_effect_everywhere_before_its_confirmation(self):
        owner, publishers = self.channel(), [self.channel(confirm=True) for _ in range(3)]
        queue = self.temporary(owner)
        for number in range(30):
            key, publisher = f"{queue}.{number}", publishers[number % 3]
            owner.queue_bind(queue, "amq.topic", key, {"a": 1, "b": 2})
            self.assertTrue(self.is_routed(publisher, "amq.topic", key))
            owner.queue_unbind(queue, "amq.topic", key, {"b": 2, "a": 1})
            self.assertFalse(self.is_routed(publisher, "amq.topic", key))
        self.assertEqual(len(self.drain(owner, queue)), 30)

    def test_auto_delete_queue_is_shared_and_takes_its_exchange_along(self):
        queue, exchange = self.unique(), self.unique()
        self.channel().queue_declare(queue, auto_delete=True)
        other = self.channel(confirm=True)
        other.exchange_declare(exchange, "fanout", auto_delete=True)
        other.queue_bind(queue, exchange)
        other.basic_publish(exchange, "", b"a")
        consumer = self.channel()
        self.assertEqual(self.listen(consumer, queue)(1)[0][2], b"a")
        consumer.close()
        self.eventually(lambda: (self.queue_code(queue), self.exchange_code(exchange)) == (404, 404))

    def test_recreated_exchange_has_no_bindings(self):
        owner, other, exchange = self.channel(), self.channel(confirm=True), self.unique()
        other.exchange_declare(exchange, "fanout")
        owner.queue_bind(self.temporary(owner), exchange)
        other.exchange_delete(exchange)
        other.exchange_declare(exchange, "fanout")
        self.assertFalse(self.is_routed(other, exchange, ""))
        other.exchange_delete(exchange)

    def test_one_concurrent_declaration_wins(self):
        connections, barrier = [self.connect() for _ in range(3)], threading.Barrier(3)

        def declare(connection, queue):
            channel = connection.channel()
            barrier.wait()
            try:
                channel.queue_declare(queue, exclusive=True)
                return 200
            except ChannelClosedByBroker as error:
                return error.reply_code

        with concurrent.futures.ThreadPoolExecutor(3) as pool:
            for _ in range(20):
                self.assertEqual(sorted(pool.map(declare, connections, [self.unique()] * 3)), [200, 405, 405])

    def test_requeue_keeps_order_and_priority(self):
        channel = self.channel(confirm=True)
        queue = self.temporary(channel, x_max_priority=5)
        for body, priority in [(b"a", 0), (b"b", 0), (b"c", 9), (b"d", 5)]:
            channel.basic_publish("", queue, body, BasicProperties(priority=priority))
        other = channel.connection.channel()
        self.assertEqual([other.basic_get(queue)[2] for _ in range(3)], [b"c", b"d", b"a"])
        other.close()
        self.eventually(lambda: channel.queue_declare(queue, passive=True).method.message_count == 4)
        received = [(body, method.redelivered) for method, _, body in self.listen(channel, queue)(4)]
        self.assertEqual(received, [(b"c", True), (b"d", True), (b"a", True), (b"b", False)])

    def test_dead_letters(self):
        channel = self.channel(confirm=True)
        dead = self.temporary(channel)
        routing = {"x_dead_letter_exchange": "", "x_dead_letter_routing_key": dead}
        received = self.listen(channel, dead)
        queue = self.temporary(channel, x_max_length=1, **routing)
        channel.basic_publish("", queue, b"maxlen")
        channel.basic_publish("", queue, b"rejected")
        channel.basic_reject(channel.basic_get(queue)[0].delivery_tag, requeue=False)
        channel.basic_publish("", queue, b"expired", BasicProperties(expiration="50"))
        channel.basic_publish("", self.temporary(channel, x_message_ttl=0, **routing), b"expired")
        full = self.temporary(channel, x_max_length=0, x_overflow="reject-publish-dlx", **routing)
        self.assertRaises(NackError, channel.basic_publish, "", full, b"maxlen")
        for _, properties, body in received(5):
            self.assertEqual(properties.headers["x-death"][0]["reason"], body.decode())

    def test_waiting_consumer_receives_messages_without_time_to_live(self):
        channel, publisher = self.channel(), self.channel(confirm=True)
        queue = self.temporary(channel, x_message_ttl=0)
        publisher.basic_publish("", queue, b"early")
        received = self.listen(channel, queue)
        publisher.basic_publish("", queue, b"awaited")
        self.assertEqual([body for _, _, body in received(1)], [b"awaited"])

    def test_purge_makes_room_in_a_full_queue(self):
        channel = self.channel(confirm=True)
        queue = self.temporary(channel, x_max_length_bytes=4, x_overflow="reject-publish")
        channel.basic_publish("", queue, b"abc")
        self.assertRaises(NackError, channel.basic_publish, "", queue, b"de")
        self.assertEqual(channel.queue_purge(queue).method.message_count, 1)
        channel.basic_publish("", queue, b"fg")
        self.assertEqual(self.drain(channel, queue), [b"fg"])

    def test_policy_applies_to_an_existing_queue(self):
        channel, queue = self.channel(confirm=True), self.unique()
        channel.queue_declare(queue, exclusive=True)
        for body in [b"a", b"b"]:
            channel.basic_publish("", queue, body)
        self.api("PUT", f"policies/%2F/{queue}", {"pattern": queue, "definition": {"max-length": 1}})
        self.addCleanup(self.api, "DELETE", f"policies/%2F/{queue}")
        self.eventually(lambda: channel.queue_declare(queue, passive=True).method.message_count == 1)
        self.assertEqual(self.drain(channel, queue), [b"b"])

    def test_recreated_vhost_has_no_queues(self):
        vhost, everything = self.unique(), dict.fromkeys(["configure", "write", "read"], ".*")
        for _ in range(2):
            self.api("PUT", f"vhosts/{vhost}")
            self.api("PUT", f"permissions/{vhost}/{quote(self.broker.user)}", everything)
            channel = self.channel(vhost=vhost, confirm=True)
            self.assertEqual(channel.queue_declare("queue", auto_delete=True).method.message_count, 0)
            channel.basic_publish("", "queue", b"")
            self.api("DELETE", f"vhosts/{vhost}")


class TemporaryQueueClusterTest(Helpers, ClusterTest):
    def declare_on(self, node):
        """Returns a channel, its exclusive queue, and an auto-delete exchange that is bound to it."""
        channel, queue, exchange = self.channel(node), self.unique(), self.unique()
        channel.queue_declare(queue, exclusive=True)
        channel.exchange_declare(exchange, "fanout", auto_delete=True)
        channel.queue_bind(queue, exchange)
        return channel, queue, exchange

    def test_direct_reply_is_not_confirmed_unless_it_reaches_the_node_of_its_requester(self):
        victim, survivor = self.broker.nodes[:2]
        client, server = self.channel(victim), self.channel(survivor, confirm=True)
        requests = self.temporary(server)
        self.listen(client, DIRECT_REPLY_TO)
        client.basic_publish("", requests, b"", BasicProperties(reply_to=DIRECT_REPLY_TO))
        address = self.listen(server, requests)(1)[0][1].reply_to
        server.basic_publish("", address, b"arrives")
        victim.pause()
        self.addCleanup(victim.kill)
        with self.assertRaises(NackError):
            server.basic_publish("", address, b"is lost")

    def test_changes_write_no_metadata(self):
        def metadata_version():
            return max(node.metric("corelane_metadata_version") for node in self.broker.nodes)

        channels = [self.channel(node) for node in self.broker.nodes]

        def writes_nothing():
            before = metadata_version()
            self.assertGreater(before, 0)
            for channel in channels:
                queue = self.temporary(channel)
                channel.queue_bind(queue, "amq.fanout")
                channel.queue_delete(queue)
            return metadata_version() == before

        # The cluster writes metadata of its own, such as the progress of its nodes.
        self.eventually(writes_nothing)

    def test_queues_end_with_their_node_and_a_restarted_node_learns_the_others(self):
        for victim, survivor in zip(self.broker.nodes, self.broker.nodes[1:] + self.broker.nodes[:1]):
            _, lost, lost_exchange = self.declare_on(victim)
            channel, kept, kept_exchange = self.declare_on(survivor)
            victim.kill()
            # This waits until the dead node is fenced.
            self.temporary(channel)
            self.assertEqual(self.queue_code(lost, survivor), 404)
            self.eventually(lambda: self.exchange_code(lost_exchange, survivor) == 404)
            victim.start()
            self.assertTrue(self.is_routed(self.channel(victim, confirm=True), kept_exchange, ""))
            self.assertEqual(self.drain(channel, kept), [b"probe"])
            self.broker.cli("cluster", "wait")

    def test_paused_node_gives_up_its_queues_and_connections(self):
        paused, other, _ = self.broker.nodes
        old_owner, queue, _ = self.declare_on(paused)
        shared, canceled = self.unique(), []
        old_owner.queue_declare(shared, auto_delete=True)
        new_owner = self.channel(other)
        new_owner.add_on_cancel_callback(canceled.append)
        self.listen(new_owner, shared)
        paused.pause()
        self.eventually(lambda: new_owner.connection.process_data_events() or canceled, "basic.cancel")
        new_owner.queue_declare(queue, exclusive=True)
        paused.resume()
        with self.assertRaises(AMQPConnectionError) as caught:
            self.eventually(old_owner.connection.process_data_events, "the connection to close")
        self.assertIn("320", repr(caught.exception))
        self.assertTrue(self.is_routed(self.channel(paused, confirm=True), "", queue))
        self.assertEqual(self.drain(new_owner, queue), [b"probe"])
        self.assertEqual(self.queue_code(shared, paused), 404)

    def test_node_without_a_majority_closes_its_connections(self):
        alone, *others = self.broker.nodes
        channel, queue, _ = self.declare_on(alone)
        for node in others:
            node.pause()
        with self.assertRaises(AMQPConnectionError):
            self.eventually(channel.connection.process_data_events, "the connection to close")
        self.broker.start()
        self.eventually(lambda: [self.queue_code(queue, node) for node in self.broker.nodes] == [404] * 3)
