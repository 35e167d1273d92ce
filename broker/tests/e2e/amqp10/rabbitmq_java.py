"""Runs the scenarios in rabbitmq/. SCENARIOS is a regular expression that selects them by name."""

import subprocess

from testkit import packages
from testkit.environment import E2E
from testkit.servers import JAVA

from amqp10_harness import Amqp10Test, like_rabbitmq

LIBRARIES = ("com.rabbitmq.client:amqp-client:1.7.0", packages.JAVA_LOGGER)


def command(main, **properties):
    """Returns the command that runs a class of rabbitmq/ with the system properties suite.NAME."""
    sources = sorted((E2E / "amqp10/rabbitmq").glob("*.java"))
    classes = packages.javac(packages.jars(*LIBRARIES), E2E / "testkit/Scenarios.java", *sources)
    return [*JAVA, "-Xmx512m", *(f"-Dsuite.{name}={value}" for name, value in properties.items()), "-cp", classes, main]


@like_rabbitmq
class RabbitMqJavaClient(Amqp10Test):
    def test_scenarios(self):
        properties = {"urls": ",".join(node.amqp_url for node in self.broker.nodes), "prefix": self.name}
        properties |= self.create_user(configure=f"^({self.name}|client\\.gen-)")
        code = subprocess.call(command("ClientScenarios", **properties), timeout=500)
        self.assertEqual(code, 0, "a scenario failed; see the output above")
