"""The record of what the clients have seen, and the checks on it. Times are seconds of the monotonic clock.

Publishers never repeat a message, so every duplicate comes from the broker.
"""

import collections
import dataclasses
import hashlib
import itertools

# The queues that must deliver the messages of each route. "rejected" has "dead" behind its dead-letter exchange.
ROUTES = {"direct": ("work",), "fanout": ("copy-a", "copy-b"), "reject": ("rejected", "dead")}
QUEUES = tuple(itertools.chain(*ROUTES.values()))
# The only queue with two consumers.
SHARED_QUEUE = "work"
# A fault can undo the acknowledgement of a message that was delivered at most this long before it. The
# broker writes acknowledgements within 100 ms, so this is too short only on a badly overloaded machine.
ACKNOWLEDGEMENT_SECONDS = 2


@dataclasses.dataclass
class Message:
    publisher: str
    number: int
    route: str
    sent_at: float
    confirmed_at: float | None = None
    is_nacked: bool = False

    @property
    def id(self):
        return f"{self.publisher}:{self.number}"

    def body(self):
        """Returns contents that follow from the ID. Some are larger than a frame."""
        size = 200_000 if self.number % 499 == 0 else 16 + self.number % 1000
        return hashlib.shake_128(self.id.encode()).digest(size)


@dataclasses.dataclass
class Delivery:
    queue: str
    consumer: str
    id: str
    checksum: bytes
    is_redelivered: bool
    at: float


@dataclasses.dataclass
class Fault:
    name: str
    started_at: float
    # The time at which the cluster and its clients had recovered.
    ended_at: float = float("inf")


def checksum(body):
    return hashlib.sha1(body).digest()


class History:
    def __init__(self):
        self.messages, self.deliveries, self.faults = {}, [], []

    def violations(self):
        """Returns a line for each broken guarantee. The clients must have stopped."""
        return [*self.lost(), *self.invented_or_corrupt(), *self.reordered(), *self.unexplained_duplicates()]

    def lost(self):
        delivered = {(delivery.queue, delivery.id) for delivery in list(self.deliveries)}
        for message in list(self.messages.values()):
            for queue in ROUTES[message.route]:
                # A message that a consumer has rejected must become a dead letter even if its confirm was lost.
                is_due = message.confirmed_at is not None or (queue == "dead" and ("rejected", message.id) in delivered)
                if is_due and (queue, message.id) not in delivered:
                    yield f"lost: {queue} never delivered {message}"

    def invented_or_corrupt(self):
        for delivery in self.deliveries:
            message = self.messages.get(delivery.id)
            if message is None or delivery.queue not in ROUTES[message.route]:
                yield f"invented: {delivery}"
            elif delivery.checksum != checksum(message.body()):
                yield f"corrupt: {delivery}"

    def reordered(self):
        """Checks the first deliveries of confirmed messages. An unconfirmed message can arrive after those of its
        publisher's next connection, and dead letters follow the order of their rejections.
        """
        seen, newest = set(), {}
        for delivery in self.deliveries:
            message, is_first = self.messages.get(delivery.id), (delivery.queue, delivery.id) not in seen
            seen.add((delivery.queue, delivery.id))
            is_confirmed = message is not None and message.confirmed_at is not None
            if not (is_confirmed and is_first) or delivery.is_redelivered or delivery.queue == "dead":
                continue
            number, at = newest.get((delivery.consumer, message.publisher), (0, 0))
            if message.number > number:
                newest[delivery.consumer, message.publisher] = message.number, delivery.at
            # A failover can forget that a message was on its way to another consumer, and then does not mark it.
            elif not (delivery.queue == SHARED_QUEUE and self.is_near_fault(at)):
                yield f"reordered: {delivery} follows number {number}"

    def duplicates(self):
        """Yields each delivery that repeats an earlier one, after that earlier one."""
        latest = {}
        for delivery in self.deliveries:
            if earlier := latest.get((delivery.queue, delivery.id)):
                yield earlier, delivery
            latest[delivery.queue, delivery.id] = delivery

    def unexplained_duplicates(self):
        for earlier, delivery in self.duplicates():
            if not self.is_near_fault(earlier.at):
                yield f"duplicate without a fault: {earlier}, then {delivery}"
            # A dead letter can be written twice, and its second copy is a new message.
            elif not (earlier.is_redelivered or delivery.is_redelivered or delivery.queue == "dead"):
                yield f"duplicate without redelivered: {earlier}, then {delivery}"

    def is_near_fault(self, at):
        return any(fault.started_at - ACKNOWLEDGEMENT_SECONDS <= at <= fault.ended_at for fault in self.faults)

    def longest_pauses(self, start, end):
        """Returns the longest time without a confirm for any publisher, and without a delivery for any queue."""
        confirms, deliveries = collections.defaultdict(list), collections.defaultdict(list)
        for message in list(self.messages.values()):
            if message.confirmed_at is not None:
                confirms[message.publisher].append(message.confirmed_at)
        for delivery in list(self.deliveries):
            deliveries[delivery.queue].append(delivery.at)

        def longest_gap(times):
            times = sorted([start, end, *(time for time in times if start < time < end)])
            return max(later - earlier for earlier, later in itertools.pairwise(times))

        return tuple(max(map(longest_gap, series.values())) for series in (confirms, deliveries))
