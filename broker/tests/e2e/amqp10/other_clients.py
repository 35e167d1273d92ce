"""Runs the tests of go-amqp and rhea. Each uses its own queue, whose address is QUEUE and a number below 6."""

import os
import subprocess

from testkit import packages
from testkit.certificates import authority

from amqp10_harness import IS_RABBITMQ, Amqp10Test, like_rabbitmq


@like_rabbitmq
class Clients(Amqp10Test):
    def run_tests(self, *command, **variables):
        for number in range(6):
            self.declare(f"{self.name}{number}", queue_type="quorum")
        variables |= {"URL": self.broker.next_node().amqp_url, "QUEUE": f"/queues/{self.name}"}
        variables |= {"AMQP_USER": self.broker.user, "AMQP_PASSWORD": self.broker.password}
        if self.broker.secure:
            variables["CA_FILE"] = authority()
        code = subprocess.call(command, env=os.environ | variables, timeout=500)
        self.assertEqual(code, 0, "a test failed; see the output above")

    def test_go_amqp(self):
        self.run_tests("go", "test", "-C", "go", "-count=1", "-vet=off", "-v", HAS_SETTLE_MODE_SECOND=str(not IS_RABBITMQ))

    def test_rhea(self):
        self.run_tests("node", "rhea_client.js", NODE_PATH=packages.npm("rhea@3.0.5"))
