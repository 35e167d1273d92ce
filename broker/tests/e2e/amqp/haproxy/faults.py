"""Injects faults into three nodes behind HAProxy while clients publish and consume, and checks what they saw.

ROUNDS   the number of faults; by default each kind once
FAULTS   the kinds to use, separated by commas; by default all
SEED     repeats the choice of faults and nodes, but not their timing
LOG_DIR  a directory that receives the logs of the nodes and of HAProxy
"""

import collections
import itertools
import random
import re
import sys
import time

import pika

from testkit.environment import unique
from testkit.haproxy import Deployment, choose_faults
from testkit.polling import eventually

from clients import Consumer, Publisher
from history import ACKNOWLEDGEMENT_SECONDS, QUEUES, SHARED_QUEUE, Fault, History

# How long clients may take to make progress again. It is far below their heartbeat timeout of two minutes, so they
# depend on HAProxy to close their connections to a silent node.
PROGRESS_SECONDS = 45
# The time between two faults. No message that is delivered in its first part may be delivered again.
QUIET_SECONDS = ACKNOWLEDGEMENT_SECONDS + 2
# Longer than the 30 s after which the broker nacks a message for an unreachable queue.
LONG_CUT_SECONDS = 35
FAULTS = (
    "kill-leader",
    "kill-other",
    "kill-all",
    "pause-leader",
    "pause-other",
    "isolate-leader",
    "isolate-other",
    "isolate-all",
    "cut-link",
    "cut-link-long",
)


class Run:
    def __init__(self, deployment, seed):
        self.deployment, self.random, self.history = deployment, random.Random(seed), History()
        credentials = pika.PlainCredentials("app", unique("password"))
        self.declare(credentials)
        parameters = pika.ConnectionParameters("127.0.0.1", deployment.amqp_port, "shop", credentials)
        self.publishers = [Publisher(f"publisher-{number}", parameters, self.history) for number in range(4)]
        self.consumers = [
            Consumer(queue, f"{queue}-{number}", parameters, self.history)
            for number, queue in enumerate((SHARED_QUEUE, *QUEUES))
        ]
        self.clients = self.publishers + self.consumers

    def declare(self, credentials):
        api = self.deployment.api
        api("PUT", "vhosts/shop")
        api("PUT", f"users/{credentials.username}", {"password": credentials.password, "tags": ""})
        api("PUT", f"permissions/shop/{credentials.username}", dict.fromkeys(("configure", "write", "read"), ".*"))
        for queue in QUEUES:
            arguments = {"x-queue-type": "classic" if queue == "copy-b" else "quorum"}
            arguments |= {"x-dead-letter-exchange": "dead-letters"} if queue == "rejected" else {}
            api("PUT", f"queues/shop/{queue}", {"durable": True, "arguments": arguments})
        for exchange, queues in (("copies", ("copy-a", "copy-b")), ("dead-letters", ("dead",))):
            api("PUT", f"exchanges/shop/{exchange}", {"type": "fanout", "durable": True})
            for queue in queues:
                api("POST", f"bindings/shop/e/{exchange}/q/{queue}", {})

    def run(self, faults):
        for client in self.clients:
            client.start()
        self.await_progress("the start")
        for number, name in enumerate(faults, 1):
            time.sleep(QUIET_SECONDS)
            print(f"round {number}: ", end="")
            self.run_round(name)
        time.sleep(QUIET_SECONDS)
        self.drain()

    def run_round(self, name):
        queue = self.random.choice(QUEUES)
        leader = self.leader_of(queue)
        others = [node for node in self.deployment.nodes if node is not leader]
        self.random.shuffle(others)
        connections = "/".join(server["scur"] for server in self.deployment.servers())
        print(f"{name} (node {leader.id} leads {queue}, other node {others[0].id}, connections {connections})")
        fault = Fault(name, time.monotonic())
        self.history.faults.append(fault)
        self.inject(name, leader, others)
        self.deployment.heal()
        self.await_progress(f"the end of {name}")
        pauses = self.history.longest_pauses(fault.started_at, time.monotonic())
        print("  longest pause: {:.1f} s for confirms, {:.1f} s for deliveries".format(*pauses))
        # Otherwise, the node that has just returned would have no clients in the next round.
        for client in self.random.sample(self.clients, len(self.clients) // 2):
            client.should_reconnect = True
        time.sleep(1)
        self.await_progress("a reconnection")
        fault.ended_at = time.monotonic()

    def inject(self, name, leader, others):
        """Starts a fault, and returns when it should end."""
        network, (kind, _, target) = self.deployment.network, name.partition("-")
        seconds = self.random.uniform(0, 5)
        if name == "kill-all":
            self.deployment.kill_all()
        elif kind == "cut":
            # Both nodes can remain ready, so they must reach each other through the third.
            network.cut(leader, others[0])
            self.await_progress(name)
            if name == "cut-link-long":
                time.sleep(LONG_CUT_SECONDS)
                self.await_progress(f"{LONG_CUT_SECONDS} s of {name}")
        elif name == "isolate-all":
            for pair in itertools.combinations(self.deployment.nodes, 2):
                network.cut(*pair)
            # Long enough for HAProxy to find that no node is ready.
            seconds += 10
        else:
            self.deployment.fail(leader if target == "leader" else others[0], kind)
            self.await_progress(f"{name}, with two nodes")
        time.sleep(seconds)

    def leader_of(self, queue):
        name = self.deployment.api("GET", f"queues/shop/{queue}")["node"]
        return self.deployment.nodes[int(re.search(r"\d+", name)[0]) - 1]

    def await_progress(self, after):
        """Waits until every client has had a confirm or a delivery for a message that was sent after this call."""
        started_at = time.monotonic()
        while stalled := [client.name for client in self.clients if client.progress <= started_at]:
            self.deployment.check_alive()
            assert all(client.is_alive() for client in self.clients), "a client has failed"
            waited = time.monotonic() - started_at
            assert waited < PROGRESS_SECONDS, f"no progress after {after}: {stalled}\n{self.describe_queues()}"
            time.sleep(0.1)

    def describe_queues(self):
        columns = "name,node,state,consumers,messages_ready,messages_unacknowledged"
        return "\n".join(map(str, self.deployment.api("GET", f"queues/shop?columns={columns}")))

    def drain(self):
        """Stops the publishers, and then the consumers once all queues are empty."""
        for publisher in self.publishers:
            publisher.is_publishing = False
        eventually(lambda: not any(publisher.unconfirmed for publisher in self.publishers), "all confirms")

        def is_empty():
            time.sleep(1)
            return all(queue.get("messages") == 0 for queue in self.deployment.api("GET", "queues/shop"))

        # The second time covers a dead letter that was between its queues.
        eventually(lambda: is_empty() and is_empty(), "empty queues", PROGRESS_SECONDS)
        assert all(client.is_alive() for client in self.clients), "a client has failed"

    def stop_and_report(self):
        """Prints the counts and any violations, and returns whether there were none."""
        for client in self.clients:
            client.is_stopping = True
        for client in self.clients:
            client.join(5)
        history, messages = self.history, self.history.messages.values()
        confirmed = sum(message.confirmed_at is not None for message in messages)
        nacked = sum(message.is_nacked for message in messages)
        print(f"{len(messages)} messages: {confirmed} confirmed, {nacked} nacked, the rest without a result")
        duplicates = collections.Counter(delivery.queue for _, delivery in history.duplicates())
        print(f"{len(history.deliveries)} deliveries, with these duplicates: {dict(duplicates)}")
        print(f"closed: {dict(sum((client.close_reasons for client in self.clients), collections.Counter()))}")
        violations = history.violations()
        for kind, count in collections.Counter(line.split(":")[0] for line in violations).items():
            print(f"VIOLATION, {count} times:", *[line for line in violations if line.startswith(kind)][:5], sep="\n  ")
        print(f"{len(history.faults)} faults, {len(violations)} violations")
        return not violations


def main():
    seed, faults = choose_faults(FAULTS)
    deployment = Deployment()
    try:
        deployment.start()
        run = Run(deployment, seed)
        run.run(faults)
        return 0 if run.stop_and_report() else 1
    finally:
        deployment.stop()


if __name__ == "__main__":
    sys.exit(main())
