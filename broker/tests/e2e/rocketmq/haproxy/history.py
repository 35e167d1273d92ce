"""Checks the events of Workload.java and pop_faults.py. A message is a stream's name and a number that counts from 0."""

import collections

STREAMS = (*(f"ordered-{queue}" for queue in range(4)), "plain", "retried", "delayed", "half", "batch", "async", "one-way")
DELAY_MS = 5000


class History:
    streams = STREAMS

    def __init__(self):
        # For each kind of event, the time at which it first happened to each message.
        self.times = collections.defaultdict(dict)
        self.counts, self.errors = collections.Counter(), []
        # For each stream: when its newest consumed message was sent, its running listeners, and its next new number.
        self.progress, self.listeners, self.expected = (collections.Counter() for _ in range(3))

    def add(self, time_ms, kind, stream, number):
        self.times[kind].setdefault((stream, number), time_ms)
        self.counts[kind] += 1
        if kind == "entered":
            self.listeners[stream] += 1
            self.check(self.listeners[stream] == 1, "two listeners at once", stream, number)
            # A producer's retry or a rebalance may repeat earlier messages, but nothing may skip one.
            self.check(number <= self.expected[stream], "out of order", stream, number)
            self.expected[stream] = max(self.expected[stream], number + 1)
        elif kind == "consumed":
            self.listeners[stream] -= 1
            sent_ms = self.times["sent"].get((stream, number), 0)
            self.progress[stream] = max(self.progress[stream], sent_ms)
            self.check(sent_ms, "never sent", stream, number)
            self.check(stream != "delayed" or time_ms >= sent_ms + DELAY_MS, "early", stream, number)
            self.check(stream != "half" or (stream, number) in self.times["committed"], "not committed", stream, number)

    def check(self, holds, problem, stream, number):
        if not holds:
            self.errors.append(f"{problem}: {stream} {number}")

    def stalled(self, since_ms):
        """Returns the streams that have consumed no message that was sent after `since_ms`."""
        return [stream for stream in self.streams if self.progress[stream] <= since_ms]

    def missing(self):
        """Returns the messages that must be consumed and have not been."""
        return sorted(set(self.times["acknowledged"]) - set(self.times["rolled-back"]) - set(self.times["consumed"]))

    def violations(self):
        return self.errors + [f"lost: {stream} {number}" for stream, number in self.missing()]


class PopHistory(History):
    """A message is consumed when a consumer tries to acknowledge it, so every earlier delivery must be repeated."""

    streams = ("prompt", "abandoned", "extended")

    def __init__(self):
        super().__init__()
        # For each message, when a lock was confirmed and its earliest end.
        self.locks = collections.defaultdict(list)

    def add_delivery(self, requested_ms, received_ms, message):
        """A response can be late, so only the events before its request constrain it."""
        self.add(received_ms, "delivered", *message)
        is_finished = self.times["confirmed"].get(message, requested_ms) < requested_ms
        self.check(not is_finished, "delivered after its acknowledgement", *message)
        is_locked = any(since_ms < requested_ms and received_ms < until_ms for since_ms, until_ms in self.locks[message])
        self.check(not is_locked, "delivered while invisible", *message)
