"""Moves partitions between shards while the soak test runs."""

import collections
import random
import subprocess
import time
from collections.abc import Callable

from testkit.cases import Broker
from testkit.environment import log

MOVE_SECONDS = 1


class Mover:
    """Calls `move` every second, unless the previous call is still running."""

    def __init__(self, broker: Broker, seed: int) -> None:
        self.broker, self.random, self.is_stopping = broker, random.Random(seed), False
        self.counts: collections.Counter[str] = collections.Counter()

    def run(self, move: Callable[[], None]) -> None:
        while not self.is_stopping:
            next_move = time.monotonic() + MOVE_SECONDS
            try:
                move()
                self.counts["completed"] += 1
            except (AssertionError, subprocess.TimeoutExpired) as error:
                self.counts["failed"] += 1
                log(f"  a move has failed: {str(error).strip():.300}")
            time.sleep(max(0, next_move - time.monotonic()))

    def topics(self) -> list[str]:
        return [it["topic"] for it in self.broker.json("topic", "list")]

    def move_replica(self) -> None:
        """Moves a random replica of a random topic."""
        topic = self.random.choice(self.topics())
        source = self.random.choice(self.broker.json("topic", "shards", topic)["shards"])
        self.move(topic, source, self.random.choice(source["partitions"]))

    def move_partition(self, topic: str) -> None:
        """Moves all replicas of a random partition, and so also its leader."""
        sources = self.broker.json("topic", "shards", topic)["shards"]
        partition = self.random.choice(self.random.choice(sources)["partitions"])
        for source in sources:
            if partition in source["partitions"]:
                self.move(topic, source, partition)

    def move(self, topic: str, source: dict, partition: int) -> None:
        target = (source["shard"] + 1) % source["node_shards"]
        self.broker.cli("topic", "move", topic, "--node", source["node"], "--partition", partition, "--shard", target)

    def shortfall(self, minutes: float, share: float) -> list[str]:
        """Returns a failure unless this share of the planned moves has completed."""
        is_enough = self.counts["completed"] >= share * minutes * 60 / MOVE_SECONDS
        return [] if is_enough else [f"too few moves have completed: {dict(self.counts)}"]

    def summary(self) -> str:
        return f"{self.counts['completed']:,} moves to another shard completed, and {self.counts['failed']:,} failed."
