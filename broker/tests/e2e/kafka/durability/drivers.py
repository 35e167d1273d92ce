"""Runs the workloads of real clients, and reads their output."""

import subprocess
import sys

from testkit.certificates import authority
from testkit.environment import TIMEOUT, WORK
from testkit.polling import eventually

JAVA = ["java", "-XX:TieredStopAtLevel=1", "-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "Workload"]
PYTHON = [sys.executable, "workload.py"]
PARTITIONS = range(3)
# With `latest`, a consumer whose offset was reset would skip the first records after a restart.
SETTINGS = {"enable.idempotence": "true", "auto.offset.reset": "latest", "reconnect.backoff.max.ms": 500}


def java_config(broker):
    login = f'username="{broker.user}" password="{broker.password}"'
    security = {
        "ssl.truststore.type": "PEM",
        "ssl.truststore.location": authority(),
        "sasl.jaas.config": f"org.apache.kafka.common.security.scram.ScramLoginModule required {login};",
    }
    return broker.kafka_config() | (security if broker.secure else {})


class Workload:
    """A running workload.py, or its counterpart for another client."""

    def __init__(self, command, topic, settings):
        self.topic, self.output = topic, WORK / topic
        arguments = [f"{name}={value}" for name, value in (settings | SETTINGS | {"group.id": topic}).items()]
        with open(self.output, "w") as output:
            self.process = subprocess.Popen([*command, topic, *arguments], stdout=output)

    def events(self, kind, partition, start=0):
        """Returns the offset and the number of each event from offset `start` on."""
        assert self.process.poll() is None, f"the workload of {self.topic} has exited"
        lines = [line.split() for line in self.output.read_text().split("\n")[:-1]]
        assert not (errors := [" ".join(line) for line in lines if line[0] == "error"]), errors[0]
        events = [(int(line[2]), int(line[3])) for line in lines if line[:2] == [kind, str(partition)]]
        return [event for event in events if event[0] >= start]

    def await_event(self, kind, partition, start):
        what = f"'{kind}' at {self.topic}-{partition}@{start}"
        return eventually(lambda: self.events(kind, partition, start), what, 3 * TIMEOUT)

    def check(self, partition, start):
        """Checks that the group reads all of a recreated partition, and that no offset was used twice."""
        self.await_event("acked", partition, start + 20)
        acked = self.events("acked", partition, start)
        self.await_event("read", partition, acked[-1][0])
        read = sorted(set(self.events("read", partition, start)))
        assert read[: len(acked)] == acked, f"{self.topic}-{partition}: acknowledged {acked}, but read {read}"
        numbers = [number for _, number in read]
        assert numbers == sorted(set(numbers)), f"duplicated or reordered records: {read}"
        everything = {*self.events("acked", partition), *self.events("read", partition)}
        assert len(dict(everything)) == len(everything), "an offset was reused"
