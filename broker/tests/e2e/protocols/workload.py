"""The clients of the soak test, and the journals that account for their messages.

A client reconnects by itself, each time to a random node. A client with a *gateway* instead keeps one connection to
that node. It must never lose that connection, and must receive no message twice.
"""

import collections
import contextlib
import hashlib
import itertools
import math
import random
import threading
import time

from testkit.adapters import REDELIVERED
from testkit.environment import TIMEOUT, log
from testkit.relay import in_background

# The log of MQTT sessions is trimmed every 16 MiB, which must happen many times before its size can be judged.
BODY_BYTES = 8192
# The range of times after which a client replaces a healthy connection.
CONNECTION_SECONDS = (20, 200)


def body_of(number):
    return (b"%d " % number + hashlib.shake_128(b"%d" % number).digest(BODY_BYTES))[:BODY_BYTES]


class Journal:
    """The numbered messages of one flow. Each consumer must receive every acknowledged one that it selects."""

    def __init__(self, name):
        self.name, self.lock, self.sent, self.acknowledged = name, threading.Lock(), 0, set()
        self.received, self.parities, self.invalid, self.exactly_once = {}, {}, [], []
        self.redelivered: list[str] = []

    def add_consumer(self, consumer, parity=None, is_exactly_once=False):
        if is_exactly_once:
            self.exactly_once.append(consumer)
        self.received[consumer] = collections.Counter()
        self.parities[consumer] = (0, 1) if parity is None else (parity,)

    def send(self, send, count):
        with self.lock:
            numbers, self.sent = range(self.sent, self.sent + count), self.sent + count
        send([(body_of(number), {"parity": number % 2}) for number in numbers])
        with self.lock:
            self.acknowledged.update(numbers)

    def record(self, consumer, body, headers):
        digits = body.partition(b" ")[0]
        number = int(digits) if digits.isdigit() else -1
        is_intact = body == body_of(number) and str(headers.get("parity")) == str(number % 2)
        with self.lock:
            if is_intact and number in range(self.sent) and number % 2 in self.parities[consumer]:
                self.received[consumer][number] += 1
                if headers.get(REDELIVERED) is True and len(self.redelivered) < 20:
                    self.redelivered.append(f"{consumer} received message {number} with a wrong delivery count")
            else:
                self.invalid.append(f"{consumer} received the wrong message {body[:20]} with {headers}")

    def expected(self, consumer):
        with self.lock:
            return {number for number in self.acknowledged if number % 2 in self.parities[consumer]}

    def missing(self, consumer):
        return sorted(number for number in self.expected(consumer) if number not in self.received[consumer])

    def repeated(self, consumer):
        with self.lock:
            return sorted(number for number, count in self.received[consumer].items() if count > 1)

    def reordered(self, by_parity: bool = False) -> list[str]:
        """Describes the messages that have arrived after a later one, or after a later one with their parity."""
        lines = []
        with self.lock:
            for consumer, received in self.received.items():
                # A counter keeps the order of the first arrivals.
                keys = sorted(received, key=lambda number: by_parity and number % 2)
                pairs = [(a, b) for a, b in itertools.pairwise(keys) if b < a and not (by_parity and (a - b) % 2)]
                if pairs:
                    lines.append(f"{consumer} received {len(pairs)} messages out of order: {pairs[:20]}")
        return lines

    def violations(self):
        missing = {consumer: self.missing(consumer) for consumer in self.received}
        lost = [f"{name} lacks {len(numbers)} messages: {numbers[:20]}" for name, numbers in missing.items() if numbers]
        repeated = {consumer: numbers for consumer in self.exactly_once if (numbers := self.repeated(consumer))}
        twice = [f"{name} received {len(numbers)} messages twice: {numbers[:20]}" for name, numbers in repeated.items()]
        return lost + twice + self.invalid[:20]


class Client:
    """A thread that calls `work(client, connection)` with one connection after another."""

    def __init__(self, broker, name, adapter, address, work, gateway):
        self.name, self.failures, self.longest_pause, self.progress_at = name, 0, 0, time.monotonic()
        self.is_stopping, self.reconnect_at, self.gateway, self.has_connected = False, 0, gateway, threading.Event()
        nodes = [gateway] if gateway else broker.nodes
        self.thread = in_background(self.run, lambda: adapter(broker, random.choice(nodes), address), work)

    def progress(self):
        """Records an acknowledgement or a delivery. Returns whether to keep the connection."""
        now = time.monotonic()
        self.longest_pause, self.progress_at = max(self.longest_pause, now - self.progress_at), now
        return now < self.reconnect_at and not self.is_stopping

    def run(self, connect, work):
        while not self.is_stopping:
            seconds = math.inf if self.gateway else random.uniform(*CONNECTION_SECONDS)
            connection, self.reconnect_at = None, time.monotonic() + seconds
            try:
                connection = connect()
                self.has_connected.set()
                work(self, connection)
            # Each library has its own exceptions. A lasting failure shows as a lack of progress.
            except Exception as error:
                if self.is_stopping:
                    return
                self.failures += 1
                log(f"  {self.name}: {error!r:.300}")
                time.sleep(1)
            if connection:
                with contextlib.suppress(Exception):
                    connection.close()


class Workload:
    """`gateway` applies to all clients that are added without one of their own."""

    def __init__(self, broker, gateway=None):
        self.broker, self.gateway, self.journals, self.publishers, self.clients = broker, gateway, [], [], {}

    def add_journal(self, name):
        self.journals.append(Journal(name))
        return self.journals[-1]

    def unused_name(self, name):
        names = itertools.chain([name], (f"{name} ({number})" for number in itertools.count(2)))
        return next(it for it in names if it not in self.clients)

    def add_client(self, name, adapter, address, work, gateway=None):
        name = self.unused_name(name)
        self.clients[name] = client = Client(self.broker, name, adapter, address, work, gateway or self.gateway)
        # A clean session receives only what is published after its SUBACK.
        assert not client.gateway or client.has_connected.wait(TIMEOUT), f"{name} cannot connect"
        return client

    def add_publisher(self, journal, adapter, address, batch, interval_seconds, gateway=None):
        def publish(client, connection):
            more = True
            while more:
                time.sleep(interval_seconds * random.uniform(0.5, 1.5))
                journal.send(connection.send, batch)
                more = client.progress()

        name = f"{journal.name} from {adapter.name}"
        self.publishers.append(self.add_client(name, adapter, address, publish, gateway))

    def add_consumer(self, journal, adapter, address, parity=None, gateway=None, members=1):
        """Adds a consumer, which consists of `members` clients that share its messages."""
        selector = [] if parity is None else [f"parity = {parity}"]
        name = self.unused_name(", ".join([f"{journal.name} to {adapter.name}", *selector]))
        journal.add_consumer(name, parity, is_exactly_once=bool(gateway or self.gateway))

        def consume(client, connection):
            connection.consume(lambda *message: journal.record(name, *message) or client.progress(), *selector)

        for _ in range(members):
            self.add_client(name, adapter, address, consume, gateway)

    def stalled_since(self, instant):
        return [name for name, client in self.clients.items() if client.progress_at <= instant]

    def lost_connections(self):
        clients = [client for client in self.clients.values() if client.gateway and client.failures]
        return [f"{client.name} lost {client.failures} connections" for client in clients]

    def is_delivered(self):
        return not any(journal.missing(consumer) for journal in self.journals for consumer in journal.received)

    def violations(self):
        return [line for journal in self.journals for line in journal.violations()]

    def rows(self):
        """Yields a table with a row for each consumer."""
        yield "Flow", "Acknowledged", "Lost", "Duplicates", "Failed connections", "Longest pause (s)"
        for journal in self.journals:
            for name, received in journal.received.items():
                counts = len(journal.expected(name)), len(journal.missing(name)), received.total() - len(received)
                yield name, *counts, self.clients[name].failures, round(self.clients[name].longest_pause)
