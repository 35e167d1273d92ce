"""Runs Kafka ecosystem programs against Corelane and a live Apache Kafka, and compares the results.

Usage: broker/tests/e2e/run kafka/ecosystem [-- NAME...]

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
  KEEP=1        rewrites kafka-transcripts/ from Kafka's responses
"""

import os
import pathlib
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time

from testkit import packages
from testkit.ports import free_port
from testkit.servers import JAVA, Corelane, ReferenceKafka, kafka_distribution, parse_settings

import transcript

HERE = pathlib.Path(__file__).resolve().parent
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


def enforce_acls(broker):
    """Enables the authorizer and returns the port of a new SASL listener for the user ann.

    Clients of the first listener are superusers.
    """
    broker.add_listener("SASL_PLAINTEXT", port := free_port())
    login = 'org.apache.kafka.common.security.plain.PlainLoginModule required user_ann="secret";'
    broker.settings |= {
        "authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
        "super.users": "User:ANONYMOUS",
        "sasl.enabled.mechanisms": "PLAIN",
        "listener.name.sasl_plaintext.plain.sasl.jaas.config": login,
    }
    if isinstance(broker, Corelane):
        broker.settings["unrestricted.access"] = "loopback"
    return port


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
                broker.kill()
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
        or f"ok   {len(compared)} responses match Kafka {packages.KAFKA_RELEASE}, {len(known_differences)} known differences"
    )
    return not failures


def run_one(name, kind, work, classes):
    settings = parse_settings(SETTINGS + (STREAMS_GROUP_SETTINGS if name in WITH_STREAMS_GROUPS else ()))
    brokers = []
    try:
        if kind == "kafka":
            broker = ReferenceKafka(work / kind, free_port(2), settings)
        else:
            broker = Corelane(work / kind, free_port(), settings=settings | {"cores": 2})
        brokers.append(broker)
        context = {"sasl.port": enforce_acls(broker), "sources": HERE / "src"} if name in WITH_ACLS else {}
        broker.start()
        context |= {"broker": kind, "bootstrap": f"127.0.0.1:{broker.port}", "log.dir": broker.data}
        if name == "mirror":
            brokers.append(ReferenceKafka(work / "source", free_port(2), settings))
            context["source"] = f"127.0.0.1:{brokers[-1].start().port}"
        context["port"] = free_port(2)
        properties = [f"-Dprograms.{key}={value}" for key, value in context.items()]
        properties.append("-Dorg.slf4j.simpleLogger.cacheOutputStream=true")
        passed = run_program([*JAVA, "-Xmx384m", *properties, "-cp", classes, "programs.Main", name], broker, work)
        broker.check_alive()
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
    classes, failed = packages.javac(kafka_distribution(), *HERE.glob("src/*.java")), []
    for name in names:
        for kind in sorted(kinds, reverse=True):
            print(f"=== {name} against {kind}", flush=True)
            work, started_at = pathlib.Path(tempfile.mkdtemp(prefix=f"{name}-{kind}-")), time.monotonic()
            if run_one(name, kind, work, classes):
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
    except (RuntimeError, OSError, subprocess.SubprocessError) as error:
        sys.exit(f"programs: {error}")
    except KeyboardInterrupt:
        sys.exit(130)
