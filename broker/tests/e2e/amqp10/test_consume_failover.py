"""Credit, drains and browsers while the node of their queue fails or restarts."""

import time
from concurrent.futures import ThreadPoolExecutor

from confluent_kafka import ElectionType
from confluent_kafka.admin import AdminClient

from testkit.amqp10 import ACCEPTED, selector, source
from testkit.cases import slow
from testkit.cluster import Node, leader_of
from testkit.environment import TIMEOUT

from test_consume import SECOND, ConsumeTest, bodies, browser, counts, from_offset

DRAIN_TIMEOUT = 30


class Failover(ConsumeTest):
    nodes = 3

    def setUp(self):
        super().setUp()
        self.declare()
        self.host = leader_of(self.broker, self.name)
        self.gateway = next(node for node in self.broker.nodes if node is not self.host)
        self.remote = self.session(self.gateway)

    def tearDown(self):
        self.assertEqual(self.gateway.metric("corelane_amqp10_drain_timeouts_total"), 0)

    def hosted(self, count=0, **arguments):
        """Returns a queue on `self.host` with the numbers below `count`, each also in the property `n`."""
        for _ in range(30):
            address = self.declare(name := self.unique(), **arguments)
            if leader_of(self.broker, name) is self.host:
                sender = self.remote.sender(address)
                for number in range(count):
                    sender.send(number, headers={"n": number})
                return address
        self.fail("the node leads no new queue")

    def check_host_failure(self, fail):
        session = self.remote
        plain = session.receiver(self.hosted(4), rcv_settle_mode=SECOND)
        selecting = session.receiver(source(self.hosted(6), filter=selector("n = 1 OR n > 3")))
        stream = session.receiver(from_offset(self.hosted(3, queue_type="stream"), "first"))
        listing, idle = browser(session, self.hosted(3)), session.receiver(empty := self.hosted(), 2)
        receivers = (plain, selecting, stream, listing)
        held = [receiver.receive() for receiver in receivers]
        self.assertEqual(bodies(held), [0, 1, 0, 0])

        # The drains are pending at the host when it fails.
        self.host.pause()
        held[0].settle(settled=False)
        for receiver in receivers:
            receiver.flow(10, drain=True)
        idle.echo()
        fail(self.host)
        session.wait(lambda: all(receiver.credit == 0 for receiver in receivers))
        self.assertEqual([bodies(it.deliveries) for it in receivers], [[1, 2, 3], [4, 5], [1, 2], [1, 2]])
        self.assertEqual(held[0].settlement().state, ACCEPTED)

        session.sender(empty).send(0, 1, 2)
        self.assertEqual(counts([idle.receive(), idle.receive()]), [(0, 0), (1, 0)])
        self.assertEqual(counts(session.receiver(empty).drain()), [(2, 0)])

    def test_drains_finish_after_their_host_is_killed(self):
        self.check_host_failure(Node.kill)

    def test_drains_finish_after_their_host_is_paused(self):
        self.check_host_failure(lambda _: None)

    def test_only_confirmed_outcomes_survive_their_gateway(self):
        confirmed, _ = self.remote.receiver(queue := self.hosted(2), rcv_settle_mode=SECOND).drain()
        confirmed.settle(settled=False).settlement()
        self.gateway.kill()
        self.gateway = self.host
        survivor = self.session(self.host).receiver(queue)
        self.assertEqual(counts([survivor.receive(), *survivor.drain()]), [(1, 1)])

    def test_sole_consumer_that_loses_its_queue_is_made_to_reconnect(self):
        """Clients restore their consumers after a `close`, but not after a `detach`."""
        deleted, queue = (self.hosted(1, single_active_consumer=True) for _ in range(2))
        (receiver := self.remote.receiver(deleted)).receive()
        self.api("DELETE", deleted.replace("/queues/", "queues/%2F/"), node=self.host)
        self.assertEqual(receiver.error().condition, "amqp:resource-deleted")

        (receiver := self.remote.receiver(queue)).receive()
        # The gateway gives up on the host before it considers itself isolated.
        for node in self.broker.nodes:
            if node is not self.gateway:
                node.pause()
                self.addCleanup(node.resume)
        self.assertEqual((receiver.error().kind, receiver.error().condition), ("close", "amqp:connection:forced"))

    def test_queue_moves_while_its_session_accepts_no_transfers(self):
        queue, session = self.hosted(2), self.client(self.gateway).session(incoming_window=0)
        session.receiver(source(dynamic=True), 1)
        (receiver := session.receiver(queue)).echo(2)
        self.host.stop()
        # The new host serves this link only after the gateway has resumed.
        self.remote.receiver(queue)
        session.flow(10)
        self.assertEqual(receiver.bodies(2), [0, 1])

    def test_planned_restart_neither_hides_nor_repeats_a_message(self):
        def restart():
            self.host.stop()
            self.broker.start()
            admin = AdminClient(self.broker.kafka_config())
            admin.elect_leaders(ElectionType.PREFERRED).result(TIMEOUT)

        def work(queue, **fields):
            session, number, held = self.session(self.gateway), 0, None
            sender, receiver = session.sender(queue), session.receiver(source(queue, **fields))
            while not restarted.done() or number % 20:
                sender.send(number, headers={"n": number})
                deliveries = receiver.drain(1 + number % 2)
                self.assertEqual(counts(deliveries), [(number, 0)])
                if held:
                    held.settle()
                number, held = number + 1, deliveries[0]

        queues = [self.hosted(queue_type=kind) for kind in ("classic", "quorum", "stream")]
        selected = self.hosted(max_priority=9)
        with ThreadPoolExecutor(5) as pool:
            restarted = pool.submit(restart)
            workers = [pool.submit(work, queue) for queue in queues]
            for task in (restarted, pool.submit(work, selected, filter=selector("n >= 0")), *workers):
                task.result()


@slow
class UnavailableQueue(ConsumeTest):
    nodes = 3

    def test_drain_times_out_unless_it_has_a_selector(self):
        self.broker.cli("topic", "create", topic := self.unique(), "--partitions", 1, "--replication-factor", 1)
        searched = self.declare(self.unique(), source=topic)
        queue, host = self.filled(1, source=topic), leader_of(self.broker, topic)
        gateway = next(node for node in self.broker.nodes if node is not host)
        receiver = self.session(gateway).receiver(queue)
        receiver.connection.socket.settimeout(DRAIN_TIMEOUT + TIMEOUT)
        searching = self.session(gateway).receiver(source(searched, filter=selector("missing IS NULL")))
        host.kill()
        searching.flow(1, drain=True)
        started = time.monotonic()
        self.assertEqual(receiver.drain(), [])
        self.assertGreater(time.monotonic() - started, DRAIN_TIMEOUT - 1)
        self.eventually(lambda: gateway.metric("corelane_amqp10_drain_timeouts_total") == 2)
        self.broker.start()
        self.assertEqual(receiver.bodies(1), [0])
        searching.wait(lambda: searching.credit <= 0 and not searching.partial)
        self.assertEqual(bodies(searching.deliveries), [0])
