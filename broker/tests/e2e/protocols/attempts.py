"""Accounts for transactions that take orders, and send one output for each of them to every target."""

import collections
import dataclasses
import math
import threading
import time
from collections.abc import Iterator

TARGETS = ("payments", "shipments")
# The outcomes of a transaction, as its worker knows them. An abandoned one has ended before its commit.
COMMITTED, ROLLED_BACK, ABANDONED, UNKNOWN = "committed", "rolled-back", "abandoned", "unknown"


@dataclasses.dataclass
class Attempt:
    """One transaction. `started_at` is a Unix time in seconds, and `error` says how its commit has failed."""

    worker: str
    started_at: float
    orders: list[int]
    outcome: str = UNKNOWN
    error: str = ""


class Attempts:
    """The orders, the transactions that have taken them, and the outputs, whose bodies are "ORDER ATTEMPT".

    Transactions that start before the Unix time `atomic_since` may take effect in part, and may repeat an order.
    """

    def __init__(self, atomic_since: float = math.inf) -> None:
        self.lock, self.atomic_since = threading.RLock(), atomic_since
        self.acknowledged: set[int] = set()
        self.taken: set[int] = set()
        self.attempts: dict[str, Attempt] = {}
        # The copies of each output, by its target, order and attempt.
        self.outputs: collections.Counter[tuple[str, int, str]] = collections.Counter()
        # When each worker has started its latest committed transaction.
        self.progress: dict[str, float] = collections.defaultdict(float)

    def acknowledge(self, orders: list[int]) -> None:
        with self.lock:
            self.acknowledged.update(orders)

    def begin(self, name: str, worker: str, orders: list[int], started_at: float | None = None) -> None:
        with self.lock:
            self.attempts[name] = Attempt(worker, started_at or time.time(), orders)
            self.taken.update(orders)

    def end(self, name: str, outcome: str, error: str = "") -> None:
        with self.lock:
            attempt = self.attempts[name]
            attempt.outcome, attempt.error = outcome, error
            if outcome == COMMITTED:
                self.progress[attempt.worker] = max(self.progress[attempt.worker], attempt.started_at)

    def record(self, target: str, body: bytes) -> None:
        order, name = body.decode().split()
        with self.lock:
            self.outputs[target, int(order), name] += 1

    def missing(self) -> list[str]:
        """Describes the outputs that an acknowledged or delivered order still lacks."""
        with self.lock:
            present = {(target, order) for target, order, _ in self.outputs}
            orders = sorted(self.acknowledged | self.taken)
            return [f"order {order} in {it}" for order in orders for it in TARGETS if (it, order) not in present]

    def copies(self, name: str) -> list[int]:
        return [self.outputs[target, order, name] for order in self.attempts[name].orders for target in TARGETS]

    def violations(self) -> list[str]:
        problems: dict[str, list[str]] = collections.defaultdict(list, {"lost outputs": self.missing()})
        completions: dict[int, list[str]] = collections.defaultdict(list)
        with self.lock:
            for target, order, name in self.outputs:
                if name not in self.attempts or order not in self.attempts[name].orders:
                    problems["outputs that no worker has sent"].append(f"{order} {name} in {target}")
            for name, attempt in self.attempts.items():
                copies = self.copies(name)
                if attempt.outcome == COMMITTED and not all(copies):
                    problems["successful commits that lack outputs"].append(name)
                if attempt.outcome in (ROLLED_BACK, ABANDONED) and any(copies):
                    problems["rollbacks that have taken effect"].append(f"{name} ({attempt.error})")
                if attempt.started_at >= self.atomic_since and any(copies):
                    if set(copies) != {1}:
                        problems["commits with missing or repeated outputs"].append(f"{name} has {copies}")
                    for order in attempt.orders:
                        completions[order].append(f"{name} ({attempt.outcome})")
        repeated = [f"{order} by {' and '.join(names)}" for order, names in completions.items() if len(names) > 1]
        problems["orders that were processed more than once"] = repeated
        return [f"{len(cases)} {problem}: {'; '.join(cases[:10])}" for problem, cases in problems.items() if cases]

    def rows(self) -> Iterator[tuple[object, ...]]:
        """Yields a table of what the workers were told, and of how many of those transactions have an output."""
        yield "Worker", "Atomic", "Outcome", "Error", "Transactions", "Took effect"
        groups: dict[tuple[str, ...], list[bool]] = collections.defaultdict(list)
        with self.lock:
            for name, attempt in self.attempts.items():
                atomic = "yes" if attempt.started_at >= self.atomic_since else "no"
                groups[attempt.worker, atomic, attempt.outcome, attempt.error].append(any(self.copies(name)))
        for key, effects in sorted(groups.items()):
            yield *key, len(effects), sum(effects)
