#!/usr/bin/env python3
"""Runs Kafka ecosystem programs against Corelane and a live Apache Kafka, and compares the results.

Usage: broker/tests/programs/run [NAME...]

  connect       distributed Kafka Connect with a file source and sink, killed while copying
  streams       a Kafka Streams word count on RocksDB, killed and restored from its compacted changelog
  exactly-once  the word count with exactly_once_v2, while the application and the broker are killed
  streams-groups      the word count with group.protocol=streams and standby tasks; kafka-streams-groups
  streams-groups-eos  the same with exactly_once_v2, while instances and the broker are killed
  verifiable    Kafka's verifiable producer and consumer, and kafka-metadata-quorum
  mirror        MirrorMaker 2 from Kafka into the broker under test
  groups        a group of Java consumers migrates between protocols across a broker kill; group tools
  share-groups  kafka-share-groups, and Kafka's console, performance and verifiable share consumers
  acls          kafka-acls, and Java clients with the permissions that it grants
  permissions   every request with and without each permission (src/permissions.txt)
  heartbeats    the consumer group protocol (KIP-848) request by request, and its coordinator records
  registry      the calls that a schema registry makes on its compacted topic
  consoles      the admin calls of kafka-ui and AKHQ
  tools         Kafka's command-line tools
  compacted     the contents of a log after compaction
  transactions  every request of a transactional producer in every state, and kafka-transactions
  quick         all programs from acls down, which start no additional JVM

Each program gets a fresh broker, makes its own assertions and records the broker's responses in a transcript.
The transcript is compared with the one in kafka-transcripts/. Kafka must match it exactly, which keeps the files
accurate. Corelane must match it except as listed in differences.txt. Requires JDK 17 and Maven.

  BROKERS       "corelane kafka" (the default), or one of the two
  CORELANE_BIN  the binary to test; by default the release build
  KEEP=1        rewrites kafka-transcripts/ from Kafka's responses
  JARS          the cache directory for Kafka's jars (default: target/programs)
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
ROOT = HERE.parents[2]
sys.path[:0] = [str(HERE), str(ROOT / "perf-reports/compare")]

import transcript  # noqa: E402
from comparing.brokers import Corelane  # noqa: E402
from comparing.peers import packages  # noqa: E402
from comparing.peers.kafka import ConfiguredKafka  # noqa: E402
from comparing.peers.peer import PeerError  # noqa: E402

RELEASE = "4.3.1"
ARTIFACTS = ("kafka_2.13", "kafka-tools", "kafka-streams", "connect-runtime", "connect-file", "connect-mirror")
WITH_ACLS = ("acls", "permissions")
QUICK = (*WITH_ACLS, "compacted", "registry", "consoles", "tools", "transactions", "heartbeats")
WITH_STREAMS_GROUPS = ("streams-groups", "streams-groups-eos")
PROGRAMS = (
    *QUICK,
    "groups",
    "share-groups",
    "connect",
    "streams",
    "exactly-once",
    *WITH_STREAMS_GROUPS,
    "verifiable",
    "mirror",
)
# A program that exceeds this timeout is considered hung.
PROGRAM_SECONDS = 900
TARGET = pathlib.Path(os.environ.get("CARGO_TARGET_DIR", ROOT / "target"))
# Applied to both brokers, so that they report the same configs and skip delays that tests do not need.
SETTINGS = (
    "node.id=1",
    "log.cleaner.backoff.ms=200",
    "log.segment.delete.delay.ms=1000",
    "group.initial.rebalance.delay.ms=0",
    "offsets.topic.num.partitions=4",
    "share.coordinator.state.topic.num.partitions=4",
    "share.coordinator.state.topic.replication.factor=1",
    "share.coordinator.state.topic.min.isr=1",
    "transaction.state.log.num.partitions=4",
)
# Lets the coordinator notice a killed Streams instance within seconds.
STREAMS_GROUP_SETTINGS = (
    "group.streams.min.session.timeout.ms=10000",
    "group.streams.session.timeout.ms=10000",
    "group.streams.min.heartbeat.interval.ms=1000",
    "group.streams.heartbeat.interval.ms=1000",
)
# These JVMs are short-lived, so favor startup time.
JAVA = ("java", "-XX:TieredStopAtLevel=1", "-XX:+UseSerialGC", "-Dorg.slf4j.simpleLogger.defaultLogLevel=warn")


class SmallKafka(ConfiguredKafka):
    def __init__(self, work, jars, settings=SETTINGS):
        overrides = "".join(f"{line}\n" for line in (*settings, "log.cleaner.dedupe.buffer.size=16777216"))
        super().__init__(work, free_port(), RELEASE, overrides)
        self.jars, self.heap = jars, "512m"

    def java(self, heap, main, *arguments):
        return [*JAVA, f"-Xmx{heap}", "-cp", f"{self.jars}/*", main, *arguments]


def free_port():
    """Returns a free port whose successor is also free."""
    first, last = map(int, os.environ.get("PORTS", "20000-29999").split("-"))
    for _ in range(100):
        port = random.randrange(first, last)
        try:
            with socket.create_server(("127.0.0.1", port)), socket.create_server(("127.0.0.1", port + 1)):
                return port
        except OSError:
            continue
    raise RuntimeError(f"no free port from {first} to {last}")


def enforce_acls(broker):
    """Enables the authorizer and returns the port of a new SASL listener for the user ann.

    Clients of the first listener are superusers.
    """
    while (port := free_port()) in (broker.port, broker.port + 1):
        pass
    listeners = f"PLAINTEXT://127.0.0.1:{broker.port},SASL_PLAINTEXT://127.0.0.1:{port}"
    lines = [
        "authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users=User:ANONYMOUS",
        "sasl.enabled.mechanisms=PLAIN",
        'listener.name.sasl_plaintext.plain.sasl.jaas.config=org.apache.kafka.common.security.plain.PlainLoginModule required user_ann="secret";',
        f"advertised.listeners={listeners}",
    ]
    if broker.name == "kafka":
        lines.append(f"listeners={listeners},CONTROLLER://127.0.0.1:{broker.port + 1}")
        lines.append(
            "listener.security.protocol.map=CONTROLLER:PLAINTEXT,PLAINTEXT:PLAINTEXT,SASL_PLAINTEXT:SASL_PLAINTEXT"
        )
        broker.extra_properties += "".join(f"{line}\n" for line in lines)
    else:
        broker.listen = listeners
        broker.options += [arg for line in lines for arg in ("--set", line)]
    return port


def corelane_binary():
    if "CORELANE_BIN" in os.environ:
        # Remove the variable, because the broker would read it as a setting.
        return os.environ.pop("CORELANE_BIN")
    subprocess.run(
        ["cargo", "build", "--quiet", "--release", "-p", "broker", "--bin", "corelane"], cwd=ROOT, check=True
    )
    return TARGET / "release/corelane"


def build():
    """Downloads Kafka's jars and compiles src/. Returns the jar directory and the class directory."""
    cache = pathlib.Path(os.environ.get("JARS", TARGET / "programs")).resolve()
    coordinates = [f"org.apache.kafka:{artifact}:{RELEASE}" for artifact in ARTIFACTS]
    jars = packages.maven(cache / f"kafka-{RELEASE}", [*coordinates, "org.slf4j:slf4j-simple:1.7.36"])
    sources = sorted(HERE.glob("src/*.java"))
    classes, stamp = cache / "classes", cache / "classes/sources"
    text = b"".join(source.read_bytes() for source in sources)
    if not stamp.exists() or stamp.read_bytes() != text:
        shutil.rmtree(classes, ignore_errors=True)
        jvm_options = [f"-J{option}" for option in JAVA[1:3]]
        subprocess.run(["javac", *jvm_options, "-proc:none", "-cp", f"{jars}/*", "-d", classes, *sources], check=True)
        stamp.write_bytes(text)
    return jars, classes


def run_program(command, broker, work):
    """Runs a program, restarting the broker whenever it requests that. Returns whether it passed."""
    with open(work / "program.log", "wb") as log:
        pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": log}
        process = subprocess.Popen(command, **pipes, text=True, cwd=work, start_new_session=True)

    def kill_process_group():
        """Kills the program and all its child processes."""
        try:
            os.killpg(process.pid, signal.SIGKILL)
        except ProcessLookupError:
            pass

    deadline = threading.Timer(PROGRAM_SECONDS, kill_process_group)
    deadline.start()
    try:
        for line in process.stdout:
            if line == "? kill and start the broker\n":
                broker.kill9()
                broker.start()
                print(file=process.stdin, flush=True)
            else:
                print(line, end="", flush=True)
        return process.wait() == 0
    finally:
        deadline.cancel()
        kill_process_group()


def matches_kafka(name, kind, actual_path):
    expected_path = HERE / f"kafka-transcripts/{name}.txt"
    if kind == "kafka" and os.environ.get("KEEP"):
        shutil.copy(actual_path, expected_path)
    known_differences = transcript.read_differences(HERE / "differences.txt", name) if kind == "corelane" else []
    actual = transcript.read_steps(actual_path)
    failures = transcript.compare(transcript.read_steps(expected_path), actual, known_differences)
    compared = [lines for lines in actual.values() if lines != transcript.UNSUPPORTED]
    print(
        "\n".join(failures)
        or f"ok   {len(compared)} responses match Kafka {RELEASE}, {len(known_differences)} known differences"
    )
    return not failures


def run_one(name, kind, work, built, binary):
    jars, classes = built
    settings = SETTINGS + (STREAMS_GROUP_SETTINGS if name in WITH_STREAMS_GROUPS else ())
    options = ["--cores", "2", *(arg for line in settings for arg in ("--set", line))]
    brokers = []
    try:
        broker = (
            SmallKafka(work / kind, jars, settings)
            if kind == "kafka"
            else Corelane(work / kind, free_port(), binary, options)
        )
        brokers.append(broker)
        context = {"sasl.port": enforce_acls(broker), "sources": HERE / "src"} if name in WITH_ACLS else {}
        broker.start()
        context |= {"broker": kind, "bootstrap": f"127.0.0.1:{broker.port}", "log.dir": broker.data}
        if name == "mirror":
            brokers.append(SmallKafka(work / "source", jars))
            context["source"] = f"127.0.0.1:{brokers[-1].start().port}"
        context["port"] = free_port()
        properties = [f"-Dprograms.{key}={value}" for key, value in context.items()]
        properties.append("-Dorg.slf4j.simpleLogger.cacheOutputStream=true")
        passed = run_program(
            [*JAVA, "-Xmx384m", *properties, "-cp", f"{classes}:{jars}/*", "programs.Main", name], broker, work
        )
        if broker.process.poll() is not None:
            raise RuntimeError(f"{kind} exited unexpectedly")
        return passed and matches_kafka(name, kind, work / "transcript.txt")
    except RuntimeError as error:
        print(f"FAIL {error}")
        return False
    finally:
        for started in brokers:
            started.wipe()


def main():
    names = [name for arg in sys.argv[1:] or PROGRAMS for name in (QUICK if arg == "quick" else [arg])]
    kinds = os.environ.get("BROKERS", "corelane kafka").split()
    if not kinds or set(names) - set(PROGRAMS) or set(kinds) - {"corelane", "kafka"}:
        sys.exit(__doc__)
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    binary = corelane_binary() if "corelane" in kinds else None
    built, failed = build(), []
    for name in names:
        for kind in sorted(kinds, reverse=True):
            print(f"=== {name} against {kind}", flush=True)
            work, started_at = pathlib.Path(tempfile.mkdtemp(prefix=f"{name}-{kind}-")), time.monotonic()
            if run_one(name, kind, work, built, binary):
                print(f"=== {name} against {kind} passed in {time.monotonic() - started_at:.0f} s")
                shutil.rmtree(work)
                continue
            failed.append(f"{name} against {kind}")
            for log in sorted(work.glob(f"{kind}/*.log")):
                print(
                    "--- end of the broker log",
                    *(line[:300] for line in log.read_text(errors="replace").splitlines()[-8:]),
                    sep="\n",
                )
            print(f"=== {failed[-1]} FAILED after {time.monotonic() - started_at:.0f} s; its logs are in {work}")
    print(
        f"programs: {len(names) * len(kinds) - len(failed)} passed, {len(failed)} failed{''.join(f'; {failure}' for failure in failed)}"
    )
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main())
    except (PeerError, RuntimeError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"programs: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
