#!/usr/bin/env python3
"""Runs an Apache Flink job that copies a Corelane topic exactly once (src/flink/Copy.java).

Usage: flink [REPOSITORY_ROOT]

While records are being produced, the test fails a task, kills the broker, kills Flink, and finally kills both
between a checkpoint and its commit. After each fault, a read_committed consumer must see every record exactly
once. The test covers both of Flink's transaction naming strategies. Requires JDK 17, Maven and kcat.

  CORELANE_BIN  the binary to test; by default target/release/corelane
  JARS          the cache directory for jars (default: target/programs)
  PORTS         the range of ports to use (default: 20000-29999)
"""

import os
import pathlib
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time

HERE = pathlib.Path(__file__).resolve().parent
ROOT = pathlib.Path(sys.argv[1]) if sys.argv[1:] else HERE.parents[2]
sys.path.insert(0, str(ROOT / "perf-reports/compare"))

from comparing.brokers import Corelane  # noqa: E402
from comparing.peers import packages  # noqa: E402

FLINK, CONNECTOR = "2.2.1", "5.0.0-2.2"
ARTIFACTS = (f"flink-clients:{FLINK}", f"flink-connector-base:{FLINK}", f"flink-connector-kafka:{CONNECTOR}")
JAVA = (
    "java",
    "-XX:TieredStopAtLevel=1",
    "-XX:+UseSerialGC",
    "-Xmx512m",
    "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn",
)
TIMEOUT_SECONDS = 120
PORTS = os.environ.get("PORTS", "20000-29999")
# Flink's default transaction timeout of one hour exceeds the broker's maximum. This value still exceeds
# TIMEOUT_SECONDS, so a transaction that is left open fails the test.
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


def free_port():
    first, last = map(int, PORTS.split("-"))
    for _ in range(100):
        port = random.randrange(first, last)
        try:
            with socket.create_server(("127.0.0.1", port)):
                return port
        except OSError:
            continue
    raise RuntimeError(f"no free port from {first} to {last}")


def eventually(what, condition):
    started_at, last = time.monotonic(), "timed out"
    while time.monotonic() - started_at < TIMEOUT_SECONDS:
        try:
            if condition():
                print(f"ok   {what} ({time.monotonic() - started_at:.0f} s)", flush=True)
                return
        except (OSError, subprocess.SubprocessError) as error:
            last = error
        time.sleep(1)
    raise RuntimeError(f"{what}: {last}")


class Scenario:
    def __init__(self, work, binary, naming):
        cache = pathlib.Path(os.environ.get("JARS", ROOT / "target/programs")).resolve()
        self.jars = packages.maven(
            cache / f"flink-{FLINK}",
            [*(f"org.apache.flink:{artifact}" for artifact in ARTIFACTS), "org.slf4j:slf4j-simple:1.7.36"],
        )
        self.work, self.binary, self.naming = work, binary, naming
        self.broker = Corelane(work / "corelane", free_port(), binary, ["--cores", "2"])
        self.server = f"127.0.0.1:{self.broker.port}"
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
        settings = JOB.format(checkpoints=(self.work / "checkpoints").as_uri(), ports=PORTS)
        if checkpoint := self.checkpoint():
            settings += f"execution.state-recovery.path={checkpoint.as_uri()}\n"
        (self.work / "flink.properties").write_text(settings)
        (self.work / "client.properties").write_text(CLIENT.format(server=self.server))
        command = [*JAVA, f"-Djava.io.tmpdir={self.work}", "-cp", f"classes:{self.jars}/*", "Copy", "copy", self.naming]
        with open(self.work / "flink.log", "ab") as log:
            self.flink = subprocess.Popen(command, cwd=self.work, stdout=log, stderr=log)

    def kill_flink(self):
        self.flink.kill()
        self.flink.wait()

    def inject_fault(self, fault):
        (self.work / fault).touch()
        eventually(f"a task picks up the '{fault}' fault", lambda: not (self.work / fault).exists())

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
        eventually(f"every record is copied exactly once {when}", lambda: self.has_each_once(count))

    def kill_both_before_a_commit(self):
        """Leaves transactions that the restarted Flink must commit on the restarted broker.

        Their records are covered by a completed checkpoint, so Flink will not write them again.
        """
        self.inject_fault("hold")
        # Give the sinks time to flush.
        time.sleep(5)
        before = self.checkpoint()
        self.broker.kill9()
        (self.work / "held").unlink()
        eventually("the checkpoint completes without the broker", lambda: self.checkpoint() not in (before, None))
        self.kill_flink()

    def run(self):
        subprocess.run(
            ["javac", "-proc:none", "-cp", f"{self.jars}/*", "-d", self.work / "classes", HERE / "src/flink/Copy.java"],
            check=True,
        )
        self.broker.start()
        for topic in ("copy-in", "copy-out"):
            subprocess.run(
                [self.binary, "topic", "create", topic, "--partitions", "4", "--server", self.server], check=True
            )
        command = [self.binary, "produce", "copy-in", "--key-separator", ":", "--server", self.server]
        self.producer = subprocess.Popen(command, stdin=subprocess.PIPE, text=True)
        self.feeder.start()
        self.start_flink()
        self.check("before any fault")
        for _ in range(2):
            self.inject_fault("fail")
            self.check("after the failure of a task")
            self.broker.kill9()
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
        eventually("every record is copied exactly once at the end", lambda: self.has_each_once(self.sent))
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
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    # Remove the variable, because the broker would read it as a setting.
    binary = os.environ.pop("CORELANE_BIN", ROOT / "target/release/corelane")
    for naming in ("INCREMENTING", "POOLING"):
        print(f"=== Flink with {naming} transactional ids", flush=True)
        work = pathlib.Path(tempfile.mkdtemp(prefix="flink-"))
        scenario = Scenario(work, binary, naming)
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
