"""Workers that take orders from two queues, and send each to a queue and a topic in the same transaction.

They use pika and stomp.py here, and Qpid JMS and Spring in TransactedWorkers.java. A queue always has orders waiting,
so that a fault is likely to interrupt a commit.
"""

import collections
import contextlib
import itertools
import logging
import queue
import random
import re
import subprocess
import time
from pathlib import Path
from typing import Any

import pika
import stomp

from testkit import packages
from testkit.adapters import Amqp10, Stomp, declare_queue
from testkit.cluster import Node
from testkit.environment import TIMEOUT, unique
from testkit.polling import TimedOut, eventually
from testkit.relay import in_background
from testkit.servers import JAVA

from attempts import ABANDONED, COMMITTED, ROLLED_BACK, TARGETS, UNKNOWN, Attempts
from scenario import LINGER_SECONDS, RECOVERY_SECONDS, Scenario
from workload import Client

# The type of each queue of orders.
SOURCES = {"urgent-orders": "quorum", "other-orders": "classic"}
JAVA_WORKERS = ("jms", "jms-failover", "spring")
PREFETCH = 10
# A publisher adds a batch of orders while fewer than this have yet to reach a worker.
BACKLOG, BATCH = 400, 50
ROLLBACK_SHARE = 0.05

# An order, and what acknowledges it.
Delivery = tuple[int, Any]


class PikaWorker:
    name = "pika"

    def __init__(self, scenario: Scenario, node: Node) -> None:
        self.connection = pika.BlockingConnection(scenario.broker.parameters(node))
        self.channel = self.connection.channel()
        self.arrived: collections.deque[Delivery] = collections.deque()
        self.channel.basic_qos(prefetch_count=PREFETCH)
        self.channel.tx_select()
        self.channel.add_on_cancel_callback(lambda _: self.channel.close())
        for source in SOURCES:
            self.channel.basic_consume(source, self.on_message)

    def on_message(self, _channel: object, method: Any, _properties: object, body: bytes) -> None:
        self.arrived.append((int(body), method.delivery_tag))

    def receive(self, count: int) -> list[Delivery]:
        self.connection.process_data_events(0 if self.arrived else 1)
        assert self.channel.is_open, "the channel is closed"
        return [self.arrived.popleft() for _ in range(min(count, len(self.arrived)))]

    def stage(self, name: str, deliveries: list[Delivery]) -> None:
        for order, tag in deliveries:
            for exchange, key in ("", "payments"), ("amq.topic", "shipments"):
                self.channel.basic_publish(exchange, key, f"{order} {name}", pika.BasicProperties(delivery_mode=2))
            self.channel.basic_ack(tag)

    def commit(self, _name: str) -> None:
        self.channel.tx_commit()

    def roll_back(self, _name: str) -> None:
        self.channel.tx_rollback()

    def close(self) -> None:
        self.connection.close()


class StompWorker(stomp.ConnectionListener):
    name = "stomp.py"

    def __init__(self, scenario: Scenario, node: Node) -> None:
        self.arrived: queue.Queue[Delivery] = queue.Queue()
        # Receipts, as None, and errors.
        self.responses: queue.Queue[Exception | None] = queue.Queue()
        self.connection = stomp.Connection12([("127.0.0.1", node.stomp_port)], reconnect_attempts_max=1)
        self.connection.set_listener("worker", self)
        self.connection.connect(scenario.broker.user, scenario.broker.password)
        self.await_response()
        for source in SOURCES:
            headers = {"prefetch-count": PREFETCH}
            self.connection.subscribe(f"/amq/queue/{source}", source, "client-individual", headers)

    def on_connected(self, _frame: Any) -> None:
        self.responses.put(None)

    def on_receipt(self, _frame: Any) -> None:
        self.responses.put(None)

    def on_message(self, frame: Any) -> None:
        self.arrived.put((int(frame.body), frame.headers["ack"]))

    def on_error(self, frame: Any) -> None:
        self.responses.put(RuntimeError(f"{frame.headers['message']}: {frame.body}"))

    def on_disconnected(self) -> None:
        self.responses.put(ConnectionError("the connection has ended"))

    def await_response(self) -> None:
        if error := self.responses.get(timeout=RECOVERY_SECONDS):
            raise error

    def receive(self, count: int) -> list[Delivery]:
        if not self.responses.empty():
            self.await_response()
        deliveries: list[Delivery] = []
        with contextlib.suppress(queue.Empty):
            while len(deliveries) < count:
                deliveries.append(self.arrived.get(block=not deliveries, timeout=1))
        return deliveries

    def stage(self, name: str, deliveries: list[Delivery]) -> None:
        self.connection.begin(name)
        for order, ack_id in deliveries:
            for destination in "/amq/queue/payments", "/topic/shipments":
                self.connection.send(destination, f"{order} {name}", transaction=name, persistent="true")
            self.connection.ack(ack_id, transaction=name)

    def commit(self, name: str) -> None:
        self.connection.commit(name, receipt=name)
        self.await_response()

    def roll_back(self, name: str) -> None:
        self.connection.abort(name)

    def close(self) -> None:
        self.connection.transport.disconnect_socket()


def describe(error_type: str, text: str) -> str:
    """Returns an error without the names and numbers that differ between its instances."""
    return f"{error_type}: {re.sub(r'[-:.0-9a-f]*[0-9][-:.0-9a-f]*', 'N', ' '.join(text.split())):.160}"


class TransactedWorkers:
    """Each worker sleeps for `pause_ms` after a transaction."""

    def __init__(self, scenario: Scenario, attempts: Attempts, pause_ms: int) -> None:
        self.scenario, self.attempts, self.pause_ms = scenario, attempts, pause_ms
        self.numbers = itertools.count()
        self.publishers: list[Client] = []
        self.workers: list[Client] = []
        self.java: subprocess.Popen[str] | None = None

    def start(self) -> None:
        broker, workload = self.scenario.broker, self.scenario.workload
        # stomp.py logs a traceback for each refused connection.
        logging.getLogger("stomp.py").disabled = True
        for name, kind in (SOURCES | {"payments": "quorum"}).items():
            declare_queue(broker, name, {"x-queue-type": kind})
        subscriber = Stomp(broker, broker.next_node(), "").client
        subscriber.subscribe("/topic/shipments", durable="true", x_queue_name="shipments").disconnect()
        self.start_java()
        for source in SOURCES:
            self.publishers.append(workload.add_client(f"{source} from AMQP 1.0", Amqp10, source, self.publish))
        for kind in (PikaWorker, StompWorker) * 2:
            self.workers.append(
                workload.add_client(kind.name, lambda _, node, kind: kind(self.scenario, node), kind, self.work)
            )

    def start_java(self) -> None:
        libraries = packages.jars(packages.QPID_JMS, *packages.SPRING_JMS, packages.JAVA_LOGGER_2)
        classes = packages.javac(libraries, Path(__file__).with_name("TransactedWorkers.java"))
        ports = [str(node.amqp_port) for node in self.scenario.broker.nodes]
        command = [*JAVA, "-Xmx256m", "-cp", classes, "TransactedWorkers", str(self.pause_ms), *ports]
        with open(self.scenario.options.out / "java.log", "wb") as log:
            self.java = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=log, text=True)
        self.java_reader = in_background(self.read_events, self.java.stdout)

    def read_events(self, lines: list[str]) -> None:
        for line in lines:
            match line.split():
                case "begin", name, worker, started_ms, *orders:
                    self.attempts.begin(name, worker, list(map(int, orders)), int(started_ms) / 1000)
                case "end", name, outcome:
                    self.attempts.end(name, outcome)
                case "end", name, outcome, error_type, *words:
                    self.attempts.end(name, outcome, describe(error_type, " ".join(words)))

    def publish(self, client: Client, connection: Amqp10) -> None:
        """Never sends an order again, so that each is in its queue at most once."""
        while client.progress():
            if len(self.attempts.acknowledged) - len(self.attempts.taken) >= BACKLOG:
                time.sleep(0.02)
                continue
            orders = [next(self.numbers) for _ in range(BATCH)]
            connection.send([(b"%d" % order, {}) for order in orders])
            self.attempts.acknowledge(orders)

    def work(self, client: Client, worker: PikaWorker | StompWorker) -> None:
        deliveries: list[Delivery] = []
        while client.progress():
            # After a rollback, the worker still holds its deliveries.
            if not (deliveries := deliveries or worker.receive(random.randint(1, 3))):
                continue
            self.attempts.begin(name := unique(worker.name), worker.name, [order for order, _ in deliveries])
            self.attempts.end(name, ABANDONED)
            worker.stage(name, deliveries)
            if random.random() < ROLLBACK_SHARE:
                worker.roll_back(name)
                continue
            self.attempts.end(name, UNKNOWN)
            try:
                worker.commit(name)
            except Exception as error:
                outcome = ROLLED_BACK if "rolled back" in str(error) else UNKNOWN
                self.attempts.end(name, outcome, describe(type(error).__name__, str(error)))
                raise
            self.attempts.end(name, COMMITTED)
            deliveries = []
            time.sleep(self.pause_ms / 1000)

    def await_progress(self) -> None:
        """Waits until every kind of worker has committed a transaction that started after this call."""
        now = time.time()

        def stalled() -> list[str]:
            self.scenario.broker.check_alive()
            assert self.java and self.java.poll() is None, "the Java workers have exited; see java.log"
            names = (*JAVA_WORKERS, PikaWorker.name, StompWorker.name)
            return [name for name in names if self.attempts.progress[name] <= now]

        eventually(lambda: not stalled(), lambda: f"commits of {stalled()}", RECOVERY_SECONDS)

    def finish(self) -> list[str]:
        """Lets the workers empty their queues, reads all outputs, and returns the violations.

        Nothing reads the outputs earlier, because a redelivery after a fault would look like a repeated output.
        """
        for client in self.publishers:
            client.is_stopping = True
        for client in self.publishers:
            client.thread.join(RECOVERY_SECONDS)
        failures = []
        try:
            eventually(lambda: not self.backlogs(), lambda: f"the end of {self.backlogs()}", RECOVERY_SECONDS, 0.5)
        except TimedOut as error:
            failures.append(str(error))
        with contextlib.suppress(TimedOut):
            eventually(lambda: self.read_outputs() or not self.attempts.missing(), timeout=TIMEOUT)
        time.sleep(LINGER_SECONDS)
        self.stop()
        self.read_outputs()
        return failures + self.attempts.violations()

    def backlogs(self) -> dict[str, int | None]:
        counts = {it: self.scenario.broker.request("GET", f"queues/%2F/{it}").json().get("messages") for it in SOURCES}
        return {source: count for source, count in counts.items() if count != 0}

    def read_outputs(self) -> None:
        with pika.BlockingConnection(self.scenario.broker.parameters()) as connection:
            for target in TARGETS:
                channel = connection.channel()
                channel.basic_qos(prefetch_count=1000)
                for method, _, body in channel.consume(target, inactivity_timeout=0.3):
                    if method:
                        self.attempts.record(target, body)
                        channel.basic_ack(method.delivery_tag)
                    elif not channel.queue_declare(target, passive=True).method.message_count:
                        break
                channel.close()

    def stop(self) -> None:
        for client in self.publishers + self.workers:
            client.is_stopping = True
        if self.java:
            self.java.kill()
            self.java.wait()
            self.java_reader.join()
