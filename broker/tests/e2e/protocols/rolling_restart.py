"""rolling-restart: each of the three nodes restarts in turn, with clients on all of them.

Clients reconnect and may receive a message twice. Unlike planned-restarts, this mode therefore does not depend on how
long a handover takes, and suits nodes with far more shards than the machine has cores.
"""

import itertools

from testkit.relay import in_background

from scenario import Scenario


class RollingRestart(Scenario):
    def run(self):
        self.heal()
        in_background(self.sample)
        self.start_first_flows()
        self.start_later_flows()
        self.heal()
        for count, number in enumerate(itertools.cycle(self.nodes), 1):
            self.retry("cluster", "may-stop", number)
            self.note(f"restart node {number}")
            self.stop(self.nodes[number])
            self.heal()
            if count >= len(self.nodes) and self.minute >= self.options.minutes:
                break
