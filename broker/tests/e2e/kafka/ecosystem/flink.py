"""Runs an Apache Flink job that copies a Corelane topic exactly once (src/flink/Copy.java).

While records are being produced, the test fails a task, kills the broker, kills Flink, and finally kills both
between a checkpoint and its commit. After each fault, a read_committed consumer must see every record exactly
once. The test covers both of Flink's transaction naming strategies. Requires JDK 17, Maven and kcat.
"""

import pathlib
import shutil
import subprocess
import sys
import tempfile
import threading
import time

from testkit import packages
from testkit.environment import BINARY
from testkit.ports import free_port
from testkit.servers import JAVA, Corelane

from steps import expect

FLINK, CONNECTOR = "2.2.1", "5.0.0-2.2"
ARTIFACTS = (f"flink-clients:{FLINK}", f"flink-connector-base:{FLINK}", f"flink-connector-kafka:{CONNECTOR}")

# Flink's default transaction timeout of one hour exceeds the broker's maximum. This value still exceeds
# that of a step, so a transaction that is left open fails the test.
CLIENT = """bootstrap.servers={server}
transaction.timeout.ms=900000
"""
JOB = """parallelism.default=2
execution.checkpointing.interval=1s
execution.checkpointing.min-pause=500ms
execution.checkpointing.dir={checkpoints}
restart-strategy.type=fixed-delay
restart-strategy.fixed-delay.attempts=20
jobmanager.bind-host=127.0.0.1
rest.bind-address=127.0.0.1
rest.bind-port={ports}
blob.server.port={ports}
"""


class Scenario:
    def __init__(self, work, naming):
        self.jars = packages.jars(*(f"org.apache.flink:{artifact}" for artifact in ARTIFACTS), packages.JAVA_LOGGER)
        self.classes = packages.javac(self.jars, "src/flink/Copy.java")
        self.work, self.naming = work, naming
        self.broker = Corelane(work / "corelane", free_port(), settings={"cores": 2})
        self.server = self.broker.address
        self.flink = self.producer = None
        self.sent, self.stop_feeding = 0, threading.Event()
        self.feeder = threading.Thread(target=self.feed, daemon=True)

    def feed(self):
        """Produces consecutive numbers, starting at 0, at 200 records per second."""
        with self.producer.stdin as lines:
            while not self.stop_feeding.wait(0.05):
                print(
                    *(f"{number}:{number}" for number in range(self.sent, self.sent + 10)),
                    sep="\n",
                    file=lines,
                    flush=True,
                )
                self.sent += 10

    def checkpoint(self):
        """Returns the directory of the latest completed checkpoint, or None."""
        dirs = (found.parent for found in self.work.glob("checkpoints/*/chk-*/_metadata"))
        return max(dirs, key=lambda path: int(path.name.removeprefix("chk-")), default=None)

    def start_flink(self):
        port = free_port(10)
        settings = JOB.format(checkpoints=(self.work / "checkpoints").as_uri(), ports=f"{port}-{port + 9}")
        if checkpoint := self.checkpoint():
            settings += f"execution.state-recovery.path={checkpoint.as_uri()}\n"
        (self.work / "flink.properties").write_text(settings)
        (self.work / "client.properties").write_text(CLIENT.format(server=self.server))
        command = [*JAVA, "-Xmx512m", f"-Djava.io.tmpdir={self.work}", "-cp", self.classes, "Copy", "copy", self.naming]
        with open(self.work / "flink.log", "ab") as log:
            self.flink = subprocess.Popen(command, cwd=self.work, stdout=log, stderr=log)

    def kill_flink(self):
        self.flink.kill()
        self.flink.wait()

    def inject_fault(self, fault):
        (self.work / fault).touch()
        expect(f"a task picks up the '{fault}' fault", lambda: not (self.work / fault).exists())

    def copied(self, isolation="read_committed"):
        command = [
            "kcat",
            "-Ceq",
            "-b",
            self.server,
            "-t",
            "copy-out",
            "-X",
            f"isolation.level={isolation}",
            "-X",
            "fetch.wait.max.ms=10",
        ]
        return sorted(map(int, subprocess.run(command, capture_output=True, check=True, timeout=60).stdout.split()))

    def has_each_once(self, count):
        if self.flink.poll() is not None:
            raise RuntimeError("Flink exited")
        copied = self.copied()
        if duplicates := len(copied) - len(set(copied)):
            raise RuntimeError(f"{duplicates} duplicate records")
        return copied[:count] == list(range(count))

    def check(self, when):
        """Checks for exactly-once delivery, including of records not yet produced, so that the job must be
        running.
        """
        count = self.sent + 200
        expect(f"every record is copied exactly once {when}", lambda: self.has_each_once(count))

    def kill_both_before_a_commit(self):
        """Leaves transactions that the restarted Flink must commit on the restarted broker.

        Their records are covered by a completed checkpoint, so Flink will not write them again.
        """
        self.inject_fault("hold")
        # Give the sinks time to flush.
        time.sleep(5)
        before = self.checkpoint()
        self.broker.kill()
        (self.work / "held").unlink()
        expect("the checkpoint completes without the broker", lambda: self.checkpoint() not in (before, None))
        self.kill_flink()

    def run(self):
        self.broker.start()
        for topic in ("copy-in", "copy-out"):
            subprocess.run([BINARY, "topic", "create", topic, "--partitions", "4", "--server", self.server], check=True)
        command = [BINARY, "produce", "copy-in", "--key-separator", ":", "--server", self.server]
        self.producer = subprocess.Popen(command, stdin=subprocess.PIPE, text=True)
        self.feeder.start()
        self.start_flink()
        self.check("before any fault")
        for _ in range(2):
            self.inject_fault("fail")
            self.check("after the failure of a task")
            self.broker.kill()
            self.broker.start()
            self.check("after a kill of the broker")
        self.kill_flink()
        self.start_flink()
        self.check("after a kill of Flink")
        self.kill_both_before_a_commit()
        self.broker.start()
        self.start_flink()
        self.check("after a kill of both between a checkpoint and its commit")
        self.stop_feeding.set()
        self.feeder.join()
        expect("every record is copied exactly once at the end", lambda: self.has_each_once(self.sent))
        aborted = len(self.copied("read_uncommitted")) - self.sent
        if not aborted:
            raise RuntimeError("no fault hit an open transaction")
        print(f"{self.sent} records, and {aborted} aborted")

    def close(self):
        self.stop_feeding.set()
        for process in filter(None, (self.flink, self.producer)):
            process.kill()
            process.wait()
        self.broker.wipe()


def main():
    for naming in ("INCREMENTING", "POOLING"):
        print(f"=== Flink with {naming} transactional ids", flush=True)
        work = pathlib.Path(tempfile.mkdtemp(prefix="flink-"))
        scenario = Scenario(work, naming)
        try:
            scenario.run()
        except RuntimeError as error:
            sys.exit(f"FAIL {error}; the logs are in {work}")
        finally:
            scenario.close()
        print(*(line[:300] for line in (work / "flink.log").read_text().splitlines() if " ERROR " in line), sep="\n")
        shutil.rmtree(work)


if __name__ == "__main__":
    main()
