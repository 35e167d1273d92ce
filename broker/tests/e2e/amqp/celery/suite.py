"""Tests with real Celery workers and the rpc result backend. Each class has its own virtual host."""

import datetime
import functools
import os
import pathlib
import signal
import subprocess
import sys
import tempfile
import time
import unittest
import uuid

import requests

from testkit import polling

import tasks

# How long anything may take before a test fails, in seconds. It is generous because machines can be busy.
TIMEOUT = 90
# A countdown that does not end during the tests.
DISTANT = 3000
eventually = functools.partial(polling.eventually, timeout=TIMEOUT)


def api(method, path, body=None):
    response = requests.request(
        method,
        f"{os.environ['MANAGEMENT_URL']}/api/{path}",
        json=body,
        auth=(os.environ["AMQP_USER"], os.environ["AMQP_PASSWORD"]),
        verify=os.environ.get("CA_FILE", True),
        timeout=TIMEOUT,
    )
    response.raise_for_status()
    return response.json() if response.content else None


class Worker:
    """A worker with one pool process, and therefore a prefetch count of four."""

    def __init__(self, vhost, queue_type):
        self.name = f"{uuid.uuid4().hex[:8]}@test"
        self.log = pathlib.Path(tempfile.gettempdir(), self.name)
        variables = {"VHOST": vhost, "QUEUE_TYPE": queue_type, "NAME": self.name, "C_FORCE_ROOT": "1"}
        with open(self.log, "wb") as log:
            command = [sys.executable, "-c", "import tasks; tasks.run_worker()"]
            self.process = subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log)
        try:
            # With quorum queues, the first worker creates over a hundred definitions.
            eventually(lambda: f"{self.name} ready" in self.log.read_text(), "the worker to start", timeout=3 * TIMEOUT)
        except AssertionError as error:
            self.kill()
            raise AssertionError(f"{error}:\n{self.log.read_text()}") from None

    def kill(self):
        """Kills the worker and its pool process, like kill -9."""
        if self.process.poll() is None:
            pid = self.process.pid
            children = pathlib.Path(f"/proc/{pid}/task/{pid}/children").read_text().split()
            for process in (pid, *map(int, children)):
                os.kill(process, signal.SIGKILL)
            self.process.wait()


class CommonTests:
    """The tests for both queue types. They share `worker`."""

    queue_type = None

    @classmethod
    def setUpClass(cls):
        cls.vhost = f"celery-{uuid.uuid4().hex[:12]}"
        api("PUT", f"vhosts/{cls.vhost}")
        cls.addClassCleanup(api, "DELETE", f"vhosts/{cls.vhost}")
        permissions = dict.fromkeys(("configure", "write", "read"), ".*")
        api("PUT", f"permissions/{cls.vhost}/{os.environ['AMQP_USER']}", permissions)
        cls.app = tasks.create_app(cls.vhost, cls.queue_type)
        cls.app.set_default()
        cls.addClassCleanup(cls.app.close)
        cls.start_worker()

    @classmethod
    def start_worker(cls):
        cls.worker = Worker(cls.vhost, cls.queue_type)
        cls.addClassCleanup(cls.worker.kill)

    def inspect(self, command):
        """Returns the worker's reply to `celery inspect COMMAND`."""
        inspector = self.app.control.inspect([self.worker.name], timeout=TIMEOUT)
        return getattr(inspector, command)()[self.worker.name]

    def test_tasks_return_their_results(self):
        results = [tasks.echo.delay(number) for number in range(100)]
        self.assertEqual([result.get(TIMEOUT) for result in results], list(range(100)))

    def test_large_argument_and_result(self):
        value = "0123456789" * 200_000
        self.assertTrue(tasks.echo.delay(value).get(TIMEOUT) == value)

    def test_exception_reaches_the_caller(self):
        with self.assertRaisesRegex(ValueError, "expected"):
            tasks.fail.delay("expected").get(TIMEOUT)

    def test_chain_passes_results_on(self):
        self.assertEqual((tasks.echo.s(7) | tasks.echo.s() | tasks.echo.s()).delay().get(TIMEOUT), 7)

    def test_countdown_delays_a_task(self):
        due = time.time() + 3
        self.assertGreaterEqual(tasks.clock.apply_async(countdown=3).get(TIMEOUT), due - 0.01)

    def test_eta_delays_a_task(self):
        due = time.time() + 4
        eta = datetime.datetime.fromtimestamp(due, datetime.timezone.utc)
        # Native delayed delivery rounds the delay down to whole seconds.
        self.assertGreaterEqual(tasks.clock.apply_async(eta=eta).get(TIMEOUT), due - 1)

    def test_task_is_retried(self):
        self.assertEqual(tasks.succeed_after.delay(retries=2).get(TIMEOUT), 2)

    def test_late_acknowledged_task_survives_a_killed_worker(self):
        marker = os.path.join(tempfile.mkdtemp(), "started")
        result = tasks.hang_once.delay(marker)
        eventually(lambda: os.path.exists(marker), "the task to start")
        self.worker.kill()
        self.start_worker()
        self.assertIs(result.get(TIMEOUT), True)

    def test_remote_control_reaches_every_worker(self):
        self.assertEqual(self.inspect("ping"), {"ok": "pong"})
        second = Worker(self.vhost, self.queue_type)
        self.addCleanup(second.kill)
        replies = self.app.control.ping(timeout=TIMEOUT, limit=2)
        self.assertCountEqual(replies, [{worker.name: {"ok": "pong"}} for worker in (self.worker, second)])
        self.app.control.shutdown(destination=[second.name])
        second.process.wait(TIMEOUT)

    def test_monitor_receives_task_events(self):
        events = []
        with self.app.connection() as connection:
            receiver = self.app.events.Receiver(connection, {"task-succeeded": events.append})
            with receiver.consumer_context(wakeup=False) as (consuming, _, _):
                result = tasks.echo.delay(1)
                while result.id not in [event["uuid"] for event in events]:
                    consuming.drain_events(timeout=TIMEOUT)
        self.assertEqual(result.get(TIMEOUT), 1)

    def test_scheduled_tasks_do_not_hold_back_an_ordinary_task(self):
        if self.queue_type == "classic" and "BOOTSTRAP" not in os.environ:
            self.skipTest("RabbitMQ 4 does not raise the prefetch count of a running consumer")
        for _ in range(8):
            tasks.clock.apply_async(countdown=DISTANT)
        self.assertEqual(tasks.echo.delay("ordinary").get(TIMEOUT), "ordinary")
        self.check_scheduled(8)


class ClassicQueueTest(CommonTests, unittest.TestCase):
    queue_type = "classic"

    def check_scheduled(self, count):
        """The worker holds scheduled tasks as unacknowledged messages."""
        eventually(lambda: len(self.inspect("scheduled")) == count, "the worker to hold the tasks")


class QuorumQueueTest(CommonTests, unittest.TestCase):
    """With quorum queues, Celery delays tasks in the broker, in 28 queues with TTLs and dead-letter exchanges."""

    queue_type = "quorum"

    def test_task_is_retried_five_times_through_two_delay_queues(self):
        self.assertEqual(tasks.succeed_after.delay(retries=5, countdown=3).get(TIMEOUT), 5)

    def check_scheduled(self, count):
        with self.app.connection() as connection:
            first_level = f"celery_delayed_{DISTANT.bit_length() - 1}"
            declare = connection.default_channel.queue_declare
            eventually(lambda: declare(first_level, passive=True).message_count == count, "the delayed messages")
        self.assertEqual(self.inspect("scheduled"), [])
