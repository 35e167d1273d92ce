"""Exactly-once output of `corelane function run` under faults."""

import itertools
import json
import os
import random
import signal
import subprocess
import sys
import time
import unittest

import requests

from testkit.cases import BrokerTest
from testkit.certificates import authority
from testkit.environment import BINARY, QUICK, TIMEOUT, WORK
from testkit.polling import eventually
from testkit.ports import free_port

PARTITIONS = 4
RECOVERY_SECONDS = 120
WORKER = """
import json, sys
for line in sys.stdin:
    request = json.loads(line)
    number = json.loads(request["value"])["n"]
    print(json.dumps({"id": request["id"], "records": [{"value": number + 1}] * (number % 3)}), flush=True)
"""
# The options and the command of each function. All of them fail on POISON, and awk prints something first.
PROGRAMS = {
    "jq": ([], ["jq", "-c", "select(.n % 3 > 0) | .n += 1"]),
    "awk": ([], ["awk", "{ print toupper($0); if (/poison/) exit 1; print length($0) }"]),
    "python": (["--persistent"], [sys.executable, "-c", WORKER]),
}
POISON = '{"n":"poison"}'


def through_pipe(language, values):
    """Returns the output of a program for `values`, without any broker."""
    options, command = PROGRAMS[language]
    lines = [json.dumps({"id": 0, "value": value}) for value in values] if options else values
    output = subprocess.check_output(command, input="\n".join(lines) + "\n", text=True).splitlines()
    return [str(record["value"]) for line in output for record in json.loads(line)["records"]] if options else output


class FunctionTest(BrokerTest):
    settings = {"offsets.topic.num.partitions": 3, "transaction.state.log.num.partitions": 3}

    def setUp(self):
        super().setUp()
        self.source = self.topic()
        self.numbers = itertools.count()
        self.sent = {}
        self.log = WORK / f"{self.source}.log"

    def topic(self, name=None):
        name = name or self.unique()
        self.broker.cli("topic", "create", name, "--partitions", PARTITIONS)
        return name

    def feed(self, count, partitions=range(PARTITIONS)):
        for partition in partitions:
            values = [f'{{"n":{next(self.numbers)}}}' for _ in range(count)]
            self.broker.cli("produce", self.source, "--partition", partition, stdin="\n".join(values))
            self.sent.setdefault(partition, []).extend(values)

    def start(self, name, command, *options, source=None):
        """Starts a runner of the function `name`, which writes to the topic of the same name."""
        broker = self.broker
        arguments = ["function", "run", name, "--from", source or self.source, "--to", name, "-s", broker.address]
        if broker.secure:
            arguments += ["--tls-ca", authority(), "--sasl-user", broker.user]
            arguments += ["--sasl-password-file", broker.password_file]
        with open(self.log, "ab") as log:
            runner = subprocess.Popen([BINARY, *arguments, *options, "--", *command], stderr=log)
        self.addCleanup(lambda: (runner.kill(), runner.wait()))
        return runner

    def describe(self, name):
        output = self.broker.cli("function", "describe", name, "--json", check=False)
        return json.loads(output) if output.startswith("{") else {}

    def wait_until(self, condition, what):
        eventually(condition, lambda: f"{what}:\n{self.log.read_text()[-3000:]}", RECOVERY_SECONDS, 0.3)

    def wait_until_processed(self, name):
        total = sum(map(len, self.sent.values()))
        self.wait_until(lambda: self.describe(name).get("processed", 0) >= total, f"{name} to catch up")

    def wait_for_assignment(self, name, counts):
        def assignment():
            return [member["partitions"] for member in self.describe(name).get("members", [])]

        self.wait_until(lambda: assignment() == counts, f"the assignment {counts}")

    def open_transactions(self):
        return json.loads(self.broker.cli("transactions", "list", "--open", "--json"))

    def read(self, topic, isolation="read_committed"):
        """Returns the values in each partition."""
        self.wait_until(lambda: not self.open_transactions(), "all transactions to end")
        settings = self.broker.kafka_config() | {"isolation.level": isolation, "fetch.wait.max.ms": 10}
        command = ["kcat", "-Cqe", "-t", topic, "-f", "%p %s\n", *(f"-X{k}={v}" for k, v in settings.items())]
        values = {}
        for line in subprocess.check_output(command, text=True, timeout=RECOVERY_SECONDS).splitlines():
            partition, value = line.split(" ", 1)
            values.setdefault(int(partition), []).append(value)
        return values

    def gated_cat(self):
        """Returns a command that creates one file, waits for another and then copies its input, and those files."""
        entered, gate = (WORK / self.unique() for _ in range(2))
        script = f"touch {entered}; while [ -e {entered} ] && [ ! -e {gate} ]; do sleep 0.1; done; cat"
        return ["sh", "-c", script], entered, gate

    def test_recreated_source_is_read_from_its_beginning(self):
        def recreate(count):
            self.broker.cli("topic", "delete", self.source, "--yes")
            self.topic(self.source)
            self.sent = {}
            self.feed(count, [0])
            return self.sent[0]

        name, (command, entered, gate) = self.topic(), self.gated_cat()
        self.feed(5, [0])
        self.start(name, command)
        self.wait_until(entered.exists, "the program to start")
        while_running = recreate(8)
        gate.touch()
        self.wait_until_processed(name)
        while_idle = recreate(12)
        self.wait_until_processed(name)
        self.assertEqual(self.read(name), {0: while_running + while_idle})

    @unittest.skipIf(QUICK, "restarts the broker")
    def test_records_that_a_memory_topic_lost_are_reported(self):
        name, self.source = self.topic(), self.unique()
        self.broker.cli("topic", "create", self.source, "--partitions", 1, "--config", "durability=memory")
        self.assertEqual(self.start(name, ["cat"], "--exit").wait(RECOVERY_SECONDS), 0)
        self.feed(1, [0])
        for node in self.broker.nodes:
            node.kill()
        self.broker.start()
        self.feed(1, [0])
        self.assertEqual(self.start(name, ["cat"], "--exit").wait(RECOVERY_SECONDS), 0)
        self.assertIn("no longer exist", self.log.read_text())
        self.assertEqual(self.read(name), {0: self.sent[0][1:]})

    def test_runners_share_partitions_and_follow_added_ones(self):
        name, address = self.topic(), f"127.0.0.1:{free_port()}"
        self.start(name, ["cat"], "--metrics-listen", address)
        second = self.start(name, ["cat"])
        self.wait_for_assignment(name, [2, 2])
        self.feed(100)
        self.wait_until_processed(name)
        sample = f'corelane_function_written_records_total{{function="{name}"}} 200'
        self.wait_until(lambda: sample in requests.get(f"http://{address}/metrics", timeout=10).text, sample)
        for headers in {"Host": "a.example"}, {"Origin": "http://a.example"}:
            self.assertEqual(requests.get(f"http://{address}/metrics", headers=headers, timeout=10).status_code, 403)

        self.assertEqual(self.start(name, ["cat"], source=self.topic()).wait(TIMEOUT), 1)
        self.assertIn("different --from", self.log.read_text())

        for topic in (name, self.source):
            self.broker.cli("topic", "add-partitions", topic, 2)
        self.wait_for_assignment(name, [3, 3])
        second.terminate()
        self.assertEqual(second.wait(TIMEOUT), 143)
        self.feed(100, range(6))
        self.wait_until_processed(name)
        self.assertEqual(self.read(name), self.sent)

    def test_paused_runner_cannot_commit_after_losing_its_partition(self):
        name, (command, entered, gate) = self.topic(), self.gated_cat()
        self.feed(10)
        zombie = self.start(name, command, "--timeout", "5m")
        self.wait_until(entered.exists, "the program to start")
        zombie.send_signal(signal.SIGSTOP)
        gate.touch()
        self.start(name, ["cat"])
        self.wait_until_processed(name)
        zombie.send_signal(signal.SIGCONT)
        self.wait_for_assignment(name, [2, 2])
        self.assertEqual(self.read(name, "read_uncommitted"), self.sent)

    @unittest.skipIf(QUICK, "outlasts the session timeout")
    def test_rebalance_waits_for_a_slow_batch(self):
        name, (command, entered, gate) = self.topic(), self.gated_cat()
        self.feed(10, [0])
        self.start(name, command, "--timeout", "5m")
        self.wait_until(entered.exists, "the program to start")
        self.start(name, ["sed", "s/^/stolen/"])
        time.sleep(13)
        gate.touch()
        self.wait_until_processed(name)
        self.assertEqual(self.read(name), self.sent)

    @unittest.skipIf(QUICK, "waits for the transaction timeout")
    def test_output_of_a_runner_that_is_killed_in_a_transaction_stays_invisible(self):
        first, second = self.topic(), self.topic()
        # Small batches make the transaction long.
        self.broker.cli("topic", "alter", first, "--config", "max.message.bytes=500")
        self.feed(1, [0])
        runner = self.start(first, ["sh", "-c", "cat; seq 300000"])
        self.broker.cli("consume", first, "-n", 1)
        runner.kill()
        self.start(first, ["cat"])
        self.start(second, ["cat"], source=first)
        self.wait_until_processed(second)
        self.assertEqual(self.read(second), self.sent)
        self.assertGreater(len(self.read(first, "read_uncommitted")[0]), 1)

    def inject(self, fault, runners, launch, chance):
        """Applies a fault to a node, or to one runner of each function."""
        node, index = chance.choice(self.broker.nodes), chance.randrange(2)
        if fault in ("kill node", "pause node"):
            node.kill() if fault == "kill node" else node.pause()
            time.sleep(2 if fault == "kill node" else 12)
            self.broker.start()
            return
        for pair in runners.values():
            pair[index].send_signal(signal.Signals[fault])
        time.sleep(13 if fault == "SIGSTOP" else 0)
        for language, pair in runners.items():
            if fault == "SIGSTOP":
                pair[index].send_signal(signal.SIGCONT)
            else:
                pair[index] = launch(language)

    @unittest.skipIf(QUICK, "takes more than a minute")
    def test_output_equals_that_of_a_plain_pipe(self):
        seed = int(os.environ.get("SEED", time.time()))
        print(f"SEED={seed}", file=sys.stderr)
        chance, names = random.Random(seed), {language: self.topic() for language in PROGRAMS}
        dead_letters = {language: self.topic() for language in PROGRAMS}

        def launch(language):
            options, command = PROGRAMS[language]
            options = [*options, "--batch-records", "25", "--dead-letter", dead_letters[language]]
            return self.start(names[language], command, *options)

        runners = {language: [launch(language), launch(language)] for language in PROGRAMS}
        faults = ["SIGKILL", "SIGSTOP", "SIGTERM", "kill node", "pause node"] * int(os.environ.get("ROUNDS", "1"))
        chance.shuffle(faults)
        for fault in faults:
            for name in names.values():
                self.wait_for_assignment(name, [2, 2])
            self.broker.cli("produce", self.source, "--partition", 0, stdin=POISON)
            self.feed(500)
            time.sleep(chance.random() / 5)
            self.inject(fault, runners, launch, chance)
            for name in names.values():
                self.wait_until_processed(name)
        for language, name in names.items():
            expected = {partition: through_pipe(language, values) for partition, values in self.sent.items()}
            self.assertTrue(self.read(name) == expected, f"the output of {language} differs")
            self.assertEqual(self.read(dead_letters[language]), {0: [POISON] * len(faults)})
            self.assertEqual(self.describe(name)["written"], sum(map(len, expected.values())))
            self.assertEqual([runner.poll() for runner in runners[language]], [None, None], self.log.read_text())
