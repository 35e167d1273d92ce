"""Kills three nodes behind HAProxy while POP consumers work, and checks what the consumers saw.

Every stored message must be delivered until a consumer acknowledges it, never after a confirmed acknowledgement, and
never during a confirmed invisible time. The variables are those of faults.py.
"""

import contextlib
import itertools
import sys
import threading
import time

from testkit.cluster import coordinator_of
from testkit.haproxy import Deployment, choose_faults
from testkit.polling import TimedOut, eventually
from testkit.remoting import CHANGE_INVISIBLE_TIME, SUCCESS, Client, now_ms

import faults
from history import PopHistory

FAULTS = ("kill-any", "kill-coordinator", "kill-all")
NAME, QUEUES, CONSUMERS = "popped", 6, 3
# The longer time outlasts a failover.
INVISIBLE_MS, EXTENDED_MS = 3000, 15_000
# For the rounding of deadlines.
TOLERANCE_MS = 100


class Application:
    """One producer, and consumers of one group.

    The consumers acknowledge "prompt" messages at once. At its first delivery, they ignore an "abandoned" message,
    and prolong the invisible time of an "extended" one.
    """

    name = NAME

    def __init__(self, connect):
        self.connect, self.history, self.lock = connect, PopHistory(), threading.Lock()
        self.is_sending, self.is_consuming, self.numbers, self.replacements = True, True, itertools.count(), 0
        self.producer = self.repeat(self.send, lambda: self.is_sending)
        self.consumers = [self.repeat(self.consume, lambda: self.is_consuming) for _ in range(CONSUMERS)]

    def repeat(self, step, should_continue):
        """Starts a thread that calls `step` with a connection, which it replaces after a failure."""

        def run():
            while should_continue():
                with contextlib.suppress(OSError), contextlib.closing(self.connect()) as client:
                    replacements = self.replacements
                    while should_continue() and replacements == self.replacements:
                        step(client)
                time.sleep(0.1)

        (thread := threading.Thread(target=run, daemon=True)).start()
        return thread

    def record(self, kind, message):
        with self.lock:
            self.history.add(now_ms(), kind, *message)

    def record_lock(self, message, requested_ms, invisible_ms):
        with self.lock:
            self.history.locks[message].append((now_ms(), requested_ms + invisible_ms - TOLERANCE_MS))

    def send(self, client):
        """Never repeats a send, so that each message is stored at most once."""
        number = next(self.numbers)
        for stream in PopHistory.streams:
            self.record("sent", (stream, number))
            response = client.send(NAME, f"{stream} {number}", queue=number % QUEUES)
            self.record("acknowledged" if response.code == SUCCESS else "failed", (stream, number))
        time.sleep(0.05)

    def consume(self, client):
        started_ms = now_ms()
        response = client.pop(NAME, NAME, maxMsgNums=16, invisibleTime=INVISIBLE_MS, pollTime=1000)
        received_ms = now_ms()
        if response.code != SUCCESS:
            time.sleep(0.1)
            return
        for stored in response.popped:
            stream, number = stored.body.decode().split()
            message = stream, int(number)
            with self.lock:
                is_first = message not in self.history.times["delivered"]
                self.history.add_delivery(started_ms, received_ms, message)
            self.record_lock(message, started_ms, INVISIBLE_MS)
            if stream == "prompt" or not is_first:
                self.record("consumed", message)
                if client.ack(NAME, stored).code == SUCCESS:
                    self.record("confirmed", message)
            elif stream == "extended":
                changed_ms = now_ms()
                if client.ack(NAME, stored, CHANGE_INVISIBLE_TIME, invisibleTime=EXTENDED_MS).code == SUCCESS:
                    self.record_lock(message, changed_ms, EXTENDED_MS)

    def command(self, line):
        """Takes the commands of Workload.java. Locks must outlive the connections that "replace" closes."""
        self.replacements += line == "replace"
        self.is_sending &= line != "finish"

    def check_alive(self):
        assert all(thread.is_alive() for thread in (self.producer, *self.consumers)), "a client has failed"

    def missing(self):
        with self.lock:
            return self.history.missing()

    def report(self):
        self.producer.join()
        with contextlib.suppress(TimedOut):
            eventually(lambda: not self.missing(), timeout=faults.PROGRESS_SECONDS, interval=1)
        # A lost acknowledgement shows when its lock ends.
        time.sleep(2 * INVISIBLE_MS / 1000)
        self.is_consuming = False
        for thread in self.consumers:
            thread.join()
        violations = self.history.violations()
        print(f"{dict(self.history.counts)}, {len(violations)} violations")
        for violation in violations[:20]:
            print(f"  VIOLATION {violation}")
        return not violations and self.history.counts["confirmed"] > 0


class Run(faults.Run):
    def node_of(self, role):
        """Every node leads some of the queues."""
        return coordinator_of(self.deployment, NAME) if role == "coordinator" else self.random.choice(self.deployment.nodes)


def main():
    seed, kinds = choose_faults(FAULTS)
    deployment = Deployment()

    def connect(user="app"):
        return Client(deployment.rocketmq_port, user=user, secret=deployment.password)

    try:
        deployment.start()
        with contextlib.closing(connect("admin")) as admin:
            admin.create_topic(NAME, QUEUES).ok()
        deployment.cli("user", "grant", "app", "read,write", "--topic", NAME, "--group", NAME)
        return 0 if Run(deployment, [Application(connect)], seed).run(kinds) else 1
    finally:
        deployment.stop()


if __name__ == "__main__":
    sys.exit(main())
