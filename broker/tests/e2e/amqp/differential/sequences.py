"""Generates random sequences of operations. An operation is the name of a method of Client, and its arguments.

Numbers in comments refer to the intended differences in test_differential.py.
"""

import itertools
import random

from client import DEAD, QUEUES

EXCHANGES = ("direct", "fanout", "topic")
KEYS = ("a", "b", "a.b")
HOUR_MS = 3_600_000
WEIGHTS = {"publish": 36, "get": 24, "settle": 16, "fail": 3, "policy": 6, "declare": 4, "route": 8, "disrupt": 4}


class Generator:
    """The operations of one seed. They do not depend on any result, so a seed always has the same ones."""

    def __init__(self, seed):
        self.random, self.numbers = random.Random(seed), itertools.count()
        self.choose = lambda *values: self.random.choice(values)
        self.kinds = {queue: self.choose("classic", "classic", "quorum", "quorum", "exclusive") for queue in QUEUES}
        # Messages either expire or overtake each other (4). They expire at once or never.
        self.has_expiry = self.random.random() < 0.3
        # The name and value of every argument and policy setting that each queue may have had.
        self.past_settings = {queue: set() for queue in QUEUES}
        self.arguments = {queue: self.new_arguments(queue) for queue in QUEUES}

    def operations(self, count):
        """Returns the declarations with which an application starts, and `count` random operations."""
        operations = [("declare_queue", queue, self.kinds[queue], self.arguments[queue]) for queue in QUEUES]
        operations += [("declare_exchange", name, name, name != "fanout") for name in EXCHANGES]
        for name in self.random.choices(list(WEIGHTS), WEIGHTS.values(), k=count):
            operations += getattr(self, name)(self.choose(*QUEUES))
        return operations

    def some_of(self, choices):
        return {key: self.choose(*values) for key, values in choices.items() if self.random.random() < 0.35}

    def settings(self, queue):
        choices = {"max-length": (0, 1, 3, 5, 8), "max-length-bytes": (10, 40, 80), "expires": (HOUR_MS,)}
        choices |= {"dead-letter-exchange": (DEAD,), "message-ttl": (0, HOUR_MS) if self.has_expiry else (HOUR_MS,)}
        if self.kinds[queue] == "quorum":
            choices["delivery-limit"] = (0, 1, 3) if self.has_expiry else (-1, -1, 0, 1, 3)
        settings = self.some_of(choices)
        if settings.get("message-ttl") == 0:  # (4)
            settings["dead-letter-exchange"] = DEAD
        if "dead-letter-exchange" in settings:
            settings |= self.some_of({"dead-letter-routing-key": KEYS})
        self.past_settings[queue].update(settings.items())
        return settings

    def may_have_length_limit(self, queue):
        return any(name.startswith("max-length") for name, _ in self.past_settings[queue])

    def new_arguments(self, queue):
        settings = self.settings(queue)
        if self.kinds[queue] != "quorum":  # (2), and not in a policy (6)
            settings |= self.some_of({"overflow": ("drop-head", "reject-publish", "reject-publish-dlx")})
        if self.kinds[queue] != "quorum" and not self.has_expiry and self.choose(True, False):
            settings["max-priority"] = self.choose(1, 5, 40, 255)
        return {f"x-{key}": value for key, value in settings.items()}

    def publish(self, queue):
        route = ("", queue) if self.random.random() < 0.8 else (self.choose(*EXCHANGES), self.choose(*KEYS))
        body = f"m{next(self.numbers)}" + "." * self.choose(0, 0, 3, 9)
        if self.has_expiry:
            yield "publish", *route, body, self.some_of({"expiration": ("0", str(HOUR_MS))})
        else:
            yield "publish", *route, body, {"priority": self.choose(None, 0, 1, 2, 4, 5, 6, 254, 255)}

    def get(self, queue):
        yield "get", queue, self.random.random() < 0.15

    def settle(self, _queue):
        outcome = self.choose("ack", "reject", "requeue", "requeue")
        yield "settle", outcome, self.random.randrange(8), self.random.random() < 0.25

    def fail(self, queue):
        """Requeues the next message repeatedly. Only with a dead-letter exchange does it reach the limit (1)."""
        has_default_limit = self.kinds[queue] == "quorum" and "x-dead-letter-exchange" in self.arguments[queue]
        may_be_unlimited = ("delivery-limit", -1) in self.past_settings[queue]
        attempts = self.choose(2, 21 if has_default_limit and not may_be_unlimited else 2)
        return [("get", queue, False), ("settle", "requeue", -1, False)] * attempts

    def policy(self, queue):
        name, settings = f"{queue}-{(priority := self.choose(0, 1))}", self.settings(queue)
        if settings and self.random.random() < 0.7:
            yield "set_policy", name, f"^{queue}$", priority, settings
        else:
            yield "delete_policy", name

    def declare(self, queue):
        arguments = self.choose(self.arguments[queue], self.new_arguments(queue))
        if self.random.random() < 0.3:
            self.arguments[queue] = arguments
            yield ("close_channel",)  # (8)
            yield "delete_queue", queue
        yield "declare_queue", queue, self.kinds[queue], arguments

    def route(self, queue):
        exchange = self.choose(*EXCHANGES)
        bind = ("bind", queue, exchange, self.choose(*KEYS, "#", "a.*"))
        declare = ("declare_exchange", exchange, self.choose(*EXCHANGES), self.choose(True, False))
        yield self.choose(*[bind] * 6, ("unbind", *bind[1:]), declare, ("delete_exchange", exchange))

    def disrupt(self, queue):
        yield self.choose(("purge", queue), ("close_channel",), ("close_channel",))
