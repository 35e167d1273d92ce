"""Selectors and browsers in each kind of store, across restarts, and at their memory limit."""

import pika
from testkit.amqp10 import FAILED, selector, source
from testkit.cases import corelane_only, slow
from testkit.cluster import leader_of

from amqp10_harness import Amqp10Test

STORED = {"classic": {}, "priority": {"max_priority": 9}, "quorum": {"queue_type": "quorum"}}


def numbers(deliveries):
    return [int(delivery.body) for delivery in deliveries]


def accept(receiver):
    return numbers(delivery.settle() for delivery in receiver.drain(10_000))


class SelectorTest(Amqp10Test):
    def queues(self, **arguments):
        """Yields the address of a new stored queue of each kind, and of a temporary one."""
        for kind, options in STORED.items():
            yield self.declare(self.unique(kind), **options, **arguments)
        yield self.declare_temporary(**arguments)

    def declare_temporary(self, **arguments):
        name = self.unique("temporary")
        arguments = {f"x-{key.replace('_', '-')}": value for key, value in arguments.items()}
        self.channel().queue_declare(name, auto_delete=True, arguments=arguments)
        # A consumer without credit keeps the queue from being deleted.
        self.session().receiver(f"/queues/{name}")
        return f"/queues/{name}"

    def fill(self, queue, values, priorities=(0,), **properties):
        """Publishes messages whose body and header `n` are the values. The header `odd` is a Boolean."""
        channel = self.channel()
        channel.tx_select()
        for n in values:
            fields = {"headers": {"n": n, "odd": n % 2 == 1}, "priority": priorities[n % len(priorities)]}
            channel.basic_publish("", queue.split("/")[-1], str(n), pika.BasicProperties(**fields, **properties))
        channel.tx_commit()
        channel.connection.close()

    def select(self, queue, text, node=None, **fields):
        return self.session(node).receiver(source(queue, filter=selector(text), **fields))

    def rest(self, queue):
        return [int(body) for body in self.drain(queue)]


@corelane_only
class Selectors(SelectorTest):
    def test_selector_finds_new_and_returned_messages_and_leaves_the_others_in_order(self):
        for queue in self.queues():
            self.fill(queue, range(6))
            held = self.select(queue, "n = 1").receive()
            receiver = self.select(queue, "odd")
            self.assertEqual(accept(receiver), [3, 5], queue)
            held.settle(FAILED)
            again = receiver.receive().settle()
            self.assertEqual((again.body, again.count), (b"1", 1), queue)
            receiver.echo(1)
            self.fill(queue, [6, 7])
            self.assertEqual(receiver.bodies(1), [b"7"], queue)
            self.assertEqual(self.rest(queue), [0, 2, 4, 6], queue)

    @slow
    def test_higher_priority_goes_first_also_behind_the_search(self):
        for queue in (self.declare(max_priority=9), self.declare_temporary(max_priority=9)):
            self.fill(queue, range(12), (0, 4, 9))
            receiver = self.select(queue, "odd")
            self.assertEqual(numbers(receiver.drain(3)), [5, 11, 1])
            self.fill(queue, [13], (9,))
            self.assertEqual(accept(receiver), [13, 7, 3, 9])

    @slow
    def test_browser_lists_a_backlog_without_changing_it(self):
        for queue in self.queues():
            self.fill(queue, range(1200))
            self.assertEqual(accept(self.select(queue, "n < 2 OR n > 1198", distribution_mode="copy")), [0, 1, 1199])
            self.assertEqual(self.rest(queue), list(range(1200)), queue)

    @slow
    def test_next_consumer_of_a_selector_gets_the_messages_that_the_last_one_returned(self):
        for queue in self.queues():
            self.fill(queue, range(1200))
            for expected in (1191, 1193, 1195):
                receiver = self.select(queue, "odd AND n > 1190")
                self.assertEqual(numbers([receiver.drain()[0].settle()]), [expected], queue)
                receiver.connection.close()

    @slow
    def test_waiting_selector_does_not_suspend_expiry(self):
        letters = self.session().receiver(self.declare())
        for queue in self.queues(dead_letter_exchange="", dead_letter_routing_key=self.name):
            self.select(queue, "odd").echo(10)
            self.fill(queue, [0], expiration="100")
            self.assertEqual(letters.bodies(1), [b"0"], queue)

    @slow
    def test_expired_match_behind_the_head_is_not_delivered(self):
        for queue in self.queues():
            self.fill(queue, [0])
            self.fill(queue, [1], expiration="0")
            self.fill(queue, [3])
            self.assertEqual((accept(self.select(queue, "odd")), self.rest(queue)), ([3], [0]), queue)

    @slow
    def test_length_limit_and_purge_apply_to_skipped_messages(self):
        for queue in self.queues(max_length_bytes=4):
            self.fill(queue, range(4))
            self.assertEqual(accept(self.select(queue, "odd")), [1, 3], queue)
            self.fill(queue, [4, 6, 8])
            self.assertEqual(accept(self.select(queue, "n >= 0", distribution_mode="copy")), [2, 4, 6, 8], queue)
            self.assertEqual(self.channel().queue_purge(queue.split("/")[-1]).method.message_count, 4, queue)
            self.assertEqual(self.rest(queue), [], queue)

    def test_stream_applies_the_selector(self):
        queue = self.declare(queue_type="stream")
        receiver = self.select(queue, "odd")
        self.fill(queue, range(4))
        self.assertEqual(receiver.bodies(2), [b"1", b"3"])


@slow
class SmallNode(SelectorTest):
    nodes, settings = 1, {"queues.bytes": 1 << 20}

    def test_skipped_messages_and_committed_acknowledgements_survive_a_crash(self):
        queues = [self.declare(self.unique(kind), **options) for kind, options in STORED.items()]
        for queue in queues:
            self.fill(queue, range(1200), (0, 4, 9))
            deliveries = self.select(queue, "odd").drain()
            coordinator = deliveries[0].session.coordinator()
            transaction = coordinator.declare()
            for delivery in deliveries:
                delivery.settle(transaction=transaction)
            coordinator.discharge(transaction)
        self.broker.nodes[0].kill()
        self.broker.start()
        for queue in queues:
            self.assertEqual(sorted(self.rest(queue)), list(range(0, 1200, 2)), queue)

    def test_search_waits_at_the_memory_limit_until_another_consumer_frees_some(self):
        # Each of the 256 levels needs ten pages.
        queue = self.declare(max_priority=255)
        self.fill(queue, range(5120), range(256))
        receiver = self.select(queue, "n = 0")
        receiver.flow(1)
        self.eventually(lambda: self.metric("corelane_amqp_stalled_searches_total") > 0)
        self.refused("resource-limit-exceeded", lambda: self.select(queue, "n = 0", distribution_mode="copy").drain())
        self.session().receiver(queue).bodies(2500)
        self.assertEqual(receiver.bodies(1), [b"0"])


@slow
class Failover(SelectorTest):
    nodes = 3

    def test_selector_and_browser_continue_at_the_next_host(self):
        queue = self.declare(max_priority=9)
        self.fill(queue, range(1200))
        host = leader_of(self.broker, self.name)
        gateway = next(node for node in self.broker.nodes if node is not host)
        receiver = self.select(queue, "odd", gateway)
        browser = self.select(queue, "NOT odd", gateway, distribution_mode="copy")
        held, seen = receiver.drain(300), browser.drain(500)
        for delivery in held[::2]:
            delivery.settle()
        host.kill()
        self.assertEqual(accept(receiver), list(range(601, 1200, 2)))
        self.assertEqual(numbers(seen) + accept(browser), list(range(0, 1200, 2)))
        receiver.connection.close()
        self.assertEqual(self.rest(queue), sorted(numbers(held[1::2]) + list(range(0, 1200, 2))))
