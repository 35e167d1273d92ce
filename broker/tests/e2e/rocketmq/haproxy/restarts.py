"""Restarts three nodes in quick succession while both Java clients run Workload.java without the load balancer.

The nodes and the clients have their default intervals, so each stop can take a minute.
"""

import sys
import time

from testkit import rocketmq
from testkit.haproxy import Deployment

from faults import Application, Run
from history import STREAMS

# The messages of one stream in one commit interval: Workload.java sends five per second, and commits every 5 s.
COMMIT_INTERVAL_MESSAGES = 25
DOWN_SECONDS = 10


class Direct(Deployment):
    """Each node advertises its own RocketMQ address, and clients list all of them."""

    def __init__(self):
        super().__init__()
        self.name_servers = ";".join(self.localize(f"10.0.0.1{node.id}:9876") for node in self.nodes)
        for node in self.nodes:
            node.settings["advertised.listeners"] = node.settings["advertised.listeners"].split(",")[0]


class Restarts(Run):
    def run_rounds(self, faults):
        self.await_progress("the start")
        for node in faults:
            started = time.monotonic()
            assert node.stop() == 0, node.log_tail()
            print(f"node {node.id} stopped after {time.monotonic() - started:.1f} s")
            time.sleep(DOWN_SECONDS)
            self.deployment.heal()
        self.await_progress("the restarts")


def disruptions(history, restarts):
    """Describes what a crash may cause, but a planned restart may not."""
    times = history.times
    unconsumed = set(times["sent"]) - set(times["rolled-back"]) - set(times["consumed"])
    problems = [f"failed: {stream} {number}" for stream, number in times["failed"]]
    problems += [f"not consumed: {stream} {number}" for stream, number in sorted(unconsumed)]
    # The workload decides these transactions at once.
    problems += [f"lost decision: {number}" for _, number in times["checked"] if number % 4 < 2]
    if (repeated := history.counts["consumed"] - len(times["consumed"])) > restarts * len(STREAMS) * COMMIT_INTERVAL_MESSAGES:
        problems.append(f"{repeated} redeliveries")
    return problems


def main():
    deployment, applications = Direct(), []
    try:
        deployment.start()
        for release in rocketmq.OLDER_RELEASE, rocketmq.RELEASE:
            applications.append(Application(deployment, release, "direct"))
        is_correct = Restarts(deployment, applications, seed=0).run(deployment.nodes)
        problems = [f"{each.name} {problem}" for each in applications for problem in disruptions(each.history, 3)]
        for problem in problems[:20]:
            print(f"  VIOLATION {problem}")
        return 0 if is_correct and not problems else 1
    finally:
        for application in applications:
            application.process.kill()
        deployment.stop()


if __name__ == "__main__":
    sys.exit(main())
