"""faults: a rolling restart, and then kills, pauses and partitions.

In a run of 60 minutes (other durations scale):

  0-10   Kafka, AMQP 0-9-1, MQTT and STOMP, while the nodes restart one at a time
  10     RocketMQ, a transacted AMQP 1.0 relay with selectors, and a topic that all six protocols share
  10-60  a kill, pause, partition or planned restart every 90 seconds
  20-60  node 1 is no longer restarted, because restarts hide leaks
  36-60  its median resource use may grow by at most 10% from the first half of this period to the second

Throughout, a random replica moves to another shard every second, unless a fault holds up the previous move.

The run also fails if few moves complete. Runs below 30 minutes report growth without failing, since retention and
caches need time to settle.
"""

import itertools
import time

from testkit.adapters import LISTENERS
from testkit.network import Network
from testkit.ports import free_port
from testkit.relay import in_background

from mover import Mover
from scenario import Scenario, table

FAULTS = ("kill", "pause", "isolate", "restart", "cut a link of")
SURVIVOR = 1
# The share of the planned moves that must complete. Faults and elections prevent the others.
MOVES_COMPLETED_MIN = 0.2


class Faults(Scenario):
    def __init__(self, options):
        super().__init__(options, protocols=[it for it in LISTENERS if it != "ROCKETMQ"])
        self.network, self.levels = Network(self.broker.nodes), []
        self.mover = Mover(self.broker, options.seed)
        proxies = {number: free_port() for number in self.nodes}
        for number, node in self.nodes.items():
            self.network.add_proxy(node, proxies[number])
            node.settings["advertised.listeners"] = f"PLAINTEXT://127.0.0.1:{proxies[number]}"
            node.settings["cluster"] = ",".join(f"127.0.0.1:{port}" for port in proxies.values())

    def run(self):
        minutes = self.options.minutes
        self.heal()
        in_background(self.sample)
        self.start_first_flows()
        self.heal()
        in_background(self.mover.run, self.mover.move_replica)
        for number, node in self.nodes.items():
            self.wait_until(minutes * number / 24)
            self.note(f"restart node {number}")
            self.stop(node)
            node.add_listener("ROCKETMQ", node.rocketmq_port)
            self.heal()
        self.wait_until(minutes / 6)
        self.start_later_flows()
        self.heal()
        for fault in itertools.cycle(self.random.sample(FAULTS, len(FAULTS))):
            next_minute = self.minute + min(1.5, minutes / 10)
            self.inject(fault, spares_survivor=self.minute > minutes / 3)
            self.heal()
            self.wait_until(min(next_minute, minutes))
            if self.minute >= minutes:
                break
        self.levels = list(self.resources.levels(SURVIVOR, self.minute * 0.6, self.minute))
        self.failures += self.mover.shortfall(self.minute, MOVES_COMPLETED_MIN)
        if minutes >= 30:
            self.failures += [f"{title} does not level off" for title, *_, is_level in self.levels if not is_level]

    def inject(self, fault, spares_survivor):
        spared = SURVIVOR if spares_survivor and fault in ("kill", "restart") else None
        number, seconds = self.random.choice([it for it in self.nodes if it != spared]), self.random.randint(2, 20)
        self.broker.check_alive()
        self.note(f"{fault} node {number} for {seconds} s")
        node = self.nodes[number]
        match fault:
            case "kill":
                node.kill()
            case "pause":
                node.pause()
            case "restart":
                self.stop(node)
            case _:
                others = [other for other in self.broker.nodes if other is not node]
                for other in self.random.sample(others, 2 if fault == "isolate" else 1):
                    self.network.cut(node, other)
        time.sleep(seconds)

    def heal(self):
        self.network.heal()
        super().heal()

    def drain(self):
        self.mover.is_stopping = True
        super().drain()

    def findings(self):
        return [
            self.mover.summary(),
            table((f"Median of node {SURVIVOR}", "Fourth fifth of the run", "Last fifth", "Level"), *self.levels),
        ]
