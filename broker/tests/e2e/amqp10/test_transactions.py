"""Local transactions: all sends and outcomes take effect or none, and none after a reported rollback."""

import contextlib

from testkit.amqp10 import ACCEPTED, Ended, in_transaction, source, target
from testkit.amqp10_types import Composite, frame, message
from testkit.cases import corelane_only, slow
from testkit.cluster import leader_of
from testkit.environment import TIMEOUT

from amqp10_harness import like_artemis
from test_publishing import ONE_MESSAGE, PublishTest, due_in

QUEUE = {"capabilities": ["queue"]}


class Relay:
    """An open transaction that has received a new message from `input`, and sent it to `output`."""

    def __init__(self, session, input_address, output_address, control=None, settled=True):
        self.input, self.output = source(input_address, **QUEUE), source(output_address, **QUEUE)
        self.session, self.coordinator = session, (control or session).coordinator()
        session.sender(target(input_address, **QUEUE)).send(b"work")
        self.receiver, self.sender = session.receiver(self.input), session.sender(target(output_address, **QUEUE))
        self.id = self.coordinator.declare()
        self.delivery = self.receiver.receive().settle(transaction=self.id, settled=settled)
        self.sender.send(b"work", transaction=self.id)

    def start_commit(self):
        """Sends the discharge and, like Qpid JMS, the next declare. Returns the ID of the former."""
        number = self.coordinator.start(Composite("discharge", txn_id=self.id, fail=False))
        self.coordinator.start(Composite("declare"))
        return number

    def commit(self):
        return self.coordinator.outcome(self.start_commit())


class TransactionTest(PublishTest):
    def relay(self, session=None, **options):
        return Relay(session or self.session(), f"{self.name}-in", f"{self.name}-out", **options)

    def assert_contents(self, relay, inputs, outputs):
        """Closes the connection, so that it holds nothing, and empties both queues."""
        relay.session.connection.close()
        if inputs:
            # The input may be waiting for its redelivery.
            self.assertEqual((receiver := self.session().receiver(relay.input)).bodies(inputs), [b"work"] * inputs)
            receiver.connection.close()
        self.assertEqual((self.drain(relay.input), self.drain(relay.output)), ([], [b"work"] * outputs))

    def assert_commit_rolls_back(self, relay, condition="transaction:rollback"):
        self.assert_rejected(condition, relay.commit())
        self.assertEqual(relay.receiver.receive().count, 1)
        self.assert_contents(relay, 1, 0)

    def assert_unknown(self, relay, number):
        ended = self.refused("internal-error", relay.coordinator.outcome, number)
        self.assertEqual(ended.kind, "detach")
        self.assertIn("outcome unknown", ended.description)
        relay.coordinator.detach()
        coordinator = relay.session.coordinator()
        self.assertEqual(coordinator.discharge(coordinator.declare()), ACCEPTED)
        self.assertNotIn(number, relay.session.outcomes)

    def declare_with_topic(self, topic):
        return self.declare(topic)

    def hosted(self, node):
        """Returns the address of a new queue that `node` leads."""
        for _ in range(30):
            address = self.declare_with_topic(topic := self.unique())
            if leader_of(self.broker, topic) is node:
                return address
        self.fail("the node leads no new queue")


@like_artemis
class Transactions(TransactionTest):
    def test_work_takes_effect_at_the_commit_and_outlives_its_links(self):
        session = self.session()
        relay = self.relay(session, control=session.connection.session())
        relay.receiver.detach()
        relay.sender.detach()
        self.assertEqual((self.drain(relay.input), self.drain(relay.output)), ([], []))
        self.assertEqual(relay.commit(), ACCEPTED)
        self.assert_contents(relay, 0, 1)

    def test_rollback_redelivers_and_leaves_other_transactions_open(self):
        relay = self.relay()
        relay.sender.send(b"other", transaction=(other := relay.coordinator.declare()))
        self.assertEqual(relay.coordinator.discharge(relay.id, fail=True), ACCEPTED)
        self.assertEqual(relay.receiver.receive().count, 1)
        self.assertEqual(relay.coordinator.discharge(other), ACCEPTED)
        self.assertEqual(self.drain(relay.output), [b"other"])

    @slow
    def test_lost_connection_rolls_back(self):
        (relay := self.relay()).session.connection.abort()
        self.assertEqual(self.session().receiver(relay.input).bodies(1), [b"work"])
        self.assertEqual(self.drain(relay.output), [])

    @slow
    def test_commit_includes_pipelined_and_delayed_sends(self):
        session, queue = self.session(), source(self.name, **QUEUE)
        coordinator, sender = session.coordinator(), session.sender(target(self.name, **QUEUE))
        for first in range(0, 600, 20):
            transaction = coordinator.declare()
            for number in range(first, first + 20):
                sender.start(number, transaction=transaction, settled=number % 2 == 0)
            self.assertEqual(coordinator.discharge(transaction), ACCEPTED)
        self.assertEqual((receiver := session.receiver(queue)).bodies(600), list(range(600)))
        sender.start(b"late", transaction=(transaction := coordinator.declare()), annotations=due_in(1))
        self.assertEqual(coordinator.discharge(transaction), ACCEPTED)
        self.assert_not_early(receiver.receive())


@corelane_only
class Failures(TransactionTest):
    def test_rejected_send_makes_the_commit_a_rollback(self):
        for product, condition in (("other", "transaction:rollback"), ("QpidJMS", "precondition-failed")):
            relay = self.relay(self.session(properties={"product": product}))
            self.assert_rejected("precondition-failed", relay.sender.attempt(transaction=relay.id, user_id=b"another"))
            self.assert_commit_rolls_back(relay, condition)

    @slow
    def test_send_that_does_not_arrive_makes_the_commit_a_rollback(self):
        for fault in ({"more": True}, {"message_format": 1}):
            relay = self.relay()
            relay.sender.transfer(message(b"lost"), state=in_transaction(relay.id), **fault)
            self.assert_commit_rolls_back(relay)

    def test_send_in_a_session_that_has_just_failed_makes_the_commit_a_rollback(self):
        relay = self.relay()
        session = relay.session.connection.session()
        sender = session.sender(target(f"{self.name}-out", **QUEUE))
        session.wait(lambda: sender.credit)

        def transfer(number, **fields):
            fields |= {"handle": sender.handle, "delivery_id": number, "delivery_tag": b"%d" % number}
            return frame("transfer", session.channel, message(b"lost"), **fields)

        # The broker reads all frames before it ends the links of the session.
        frames = transfer(0, more=True), frame("detach", session.channel, handle=99), transfer(0)
        session.connection.socket.sendall(b"".join(frames) + transfer(1, state=in_transaction(relay.id)))
        self.assert_commit_rolls_back(relay)

    @slow
    def test_commit_omits_an_aborted_send_and_creates_queues(self):
        relay = self.relay()
        relay.sender.transfer(message(b"aborted"), state=in_transaction(relay.id), more=True)
        relay.sender.transfer(is_first=False, aborted=True)
        relay.session.sender().start(b"new", to=self.name, transaction=relay.id)
        self.assertEqual(relay.commit(), ACCEPTED)
        self.assert_contents(relay, 0, 1)
        self.assertEqual(self.drain(self.name), [b"new"])

    @slow
    def test_commit_checks_destinations_and_permissions_again(self):
        relay = self.relay()
        relay.session.sender(self.declare()).send(b"a", transaction=relay.id)
        self.api("DELETE", f"queues/%2F/{self.name}")
        self.assert_commit_rolls_back(relay)
        relay = self.relay(self.session(**(login := self.create_user())))
        self.api("PUT", f"permissions/%2F/{login['user']}", {"configure": "", "write": "", "read": ".*"})
        self.assert_commit_rolls_back(relay)

    @slow
    def test_commit_rolls_back_if_a_received_message_has_returned(self):
        session = self.session()
        relay = self.relay(session, control=session.connection.session())
        session.end()
        self.assert_rejected("transaction:rollback", relay.commit())
        self.assert_contents(relay, 1, 0)

    @slow
    def test_unsettled_delivery_stays_with_its_link_after_a_rollback(self):
        relay = self.relay(settled=False)
        relay.coordinator.discharge(relay.id, fail=True)
        self.assertEqual(self.drain(relay.input), [])
        relay.delivery.settle(transaction=(second := relay.coordinator.declare()), settled=False)
        self.assertEqual((relay.coordinator.discharge(second), relay.delivery.settlement().state), (ACCEPTED, ACCEPTED))
        self.assert_contents(relay, 0, 0)

    @slow
    def test_end_of_the_coordinator_rolls_back_but_completes_a_commit(self):
        (relay := self.relay()).coordinator.detach()
        self.assert_rejected("transaction:unknown-id", relay.sender.attempt(transaction=relay.id))
        relay.receiver.receive().settle(transaction=relay.id)
        self.assertEqual(relay.session.error().condition, "amqp:transaction:unknown-id")
        self.assert_contents(relay, 1, 0)
        (relay := self.relay()).start_commit()
        self.assert_contents(relay, 0, 1)

    def test_full_queue_makes_the_commit_a_rollback(self):
        relay = self.relay()
        relay.session.sender(full := self.declare(**ONE_MESSAGE)).send(b"first").send(b"second", transaction=relay.id)
        self.assert_commit_rolls_back(relay)
        self.assertEqual(self.drain(full), [b"first"])

    def test_invalid_requests_are_rejected(self):
        coordinator = self.session().coordinator()
        self.assert_rejected("not-implemented", coordinator.attempt(Composite("declare", global_id=b"xid")))
        self.assert_rejected("decode-error", coordinator.attempt("commit"))
        first, *_ = [coordinator.declare() for _ in range(16)]
        self.assert_rejected("resource-limit-exceeded", coordinator.attempt(Composite("declare")))
        self.assertEqual(coordinator.discharge(first), ACCEPTED)
        self.assert_rejected("transaction:unknown-id", coordinator.discharge(first))
        coordinator.declare()

    @slow
    def test_oversized_transaction_rolls_back_while_others_commit(self):
        relay = self.relay()
        states = (relay.sender.attempt(bytes(8 << 20), transaction=relay.id) for _ in range(25))
        self.assert_rejected("resource-limit-exceeded", next(it for it in states if it.outcome != ACCEPTED))
        self.assertEqual(Relay(relay.session, self.unique(), self.unique()).commit(), ACCEPTED)
        self.assert_commit_rolls_back(relay)


class Failover(TransactionTest):
    nodes = 3

    def setUp(self):
        super().setUp()
        self.declare()
        self.host = leader_of(self.broker, self.name)
        self.gateway = next(node for node in self.broker.nodes if node is not self.host)
        self.open_relay = Relay(self.session(self.gateway), self.hosted(self.host), self.hosted(self.host))

    def test_commit_and_delay_survive_the_host(self):
        relay = self.open_relay
        relay.session.sender(self.name).send(b"late", annotations=due_in(2))
        self.host.pause()
        number = relay.start_commit()
        self.host.kill()
        self.assertEqual(relay.coordinator.outcome(number), ACCEPTED)
        self.assert_not_early(relay.session.receiver(self.name).receive())
        self.assert_contents(relay, 0, 1)

    def test_gateway_that_dies_before_storing_the_output_consumes_nothing(self):
        relay = Relay(self.open_relay.session, self.hosted(self.gateway), self.hosted(self.host))
        self.host.pause()
        number = relay.start_commit()
        relay.session.connection.poll(0.5)
        self.assertNotIn(number, relay.session.outcomes, "the commit has ended although its output is unavailable")
        self.gateway.kill()
        self.host.resume()
        for each in (relay, self.open_relay):
            self.assertEqual(self.session().receiver(each.input).bodies(1), [b"work"])
        self.assertEqual(self.drain(self.open_relay.output), [])

    def test_commit_fails_after_another_consumer_got_the_input(self):
        relay = self.open_relay
        self.gateway.pause()
        self.assertEqual(self.session(self.host).receiver(relay.input).bodies(1), [b"work"])
        number = relay.start_commit()
        self.gateway.resume()
        # A gateway that notices its isolation first closes the connection instead.
        with contextlib.suppress(Ended):
            self.assert_rejected("transaction:rollback", relay.coordinator.outcome(number))
        self.broker.cli("cluster", "wait", "--timeout", TIMEOUT)
        self.assertEqual(self.drain(relay.output), [])


class UnavailableQueues(TransactionTest):
    nodes, settings = 3, {"default.replication.factor": 1}

    def declare_with_topic(self, topic):
        """A queue's own topic is always replicated, and would fail over."""
        self.broker.cli("topic", "create", topic, "-p", 1)
        return self.declare(self.unique(), source=topic)

    def test_commit_rolls_back_without_its_target_and_has_an_unknown_outcome_without_its_source(self):
        gateway, _, host = self.broker.nodes
        session = self.session(gateway)
        unstored = Relay(session, self.hosted(gateway), self.hosted(host))
        unsettled = Relay(session, self.hosted(host), self.hosted(gateway))
        healthy = Relay(session, self.hosted(gateway), self.hosted(gateway))
        host.pause()
        storing, settling, plain = unstored.start_commit(), unsettled.start_commit(), unstored.sender.start(b"plain")
        session.connection.poll(0.5)
        host.kill()
        self.assertEqual(healthy.commit(), ACCEPTED)

        session.connection.socket.settimeout(2 * TIMEOUT)
        self.assert_rejected("transaction:rollback", unstored.coordinator.outcome(storing))
        self.assert_unknown(unsettled, settling)
        self.assert_rejected("resource-limit-exceeded", unstored.sender.outcome(plain))
        self.assertEqual(unstored.receiver.receive().count, 1)
        self.eventually(lambda: gateway.metric("corelane_amqp10_commits_in_doubt_total") == 1)
        # The host has read neither commit.
        self.broker.start()
        session.connection.abort()
        for relay in unstored, unsettled:
            self.assertEqual(self.session().receiver(relay.input).bodies(1), [b"work"])
            self.assertEqual(self.drain(relay.output), [])
