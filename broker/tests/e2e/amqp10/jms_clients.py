"""Runs the scenarios in jms/. SCENARIOS is a regular expression that selects them by name."""

import pathlib
import subprocess

from testkit import packages
from testkit.amqp10 import TRACE
from testkit.certificates import authority
from testkit.environment import E2E, IS_REFERENCE
from testkit.servers import JAVA

from amqp10_harness import Amqp10Test, like_artemis

LIBRARIES = (packages.QPID_JMS, *packages.SPRING_JMS, packages.JAVA_LOGGER_2)


def command(main, directories=("jms",), libraries=LIBRARIES, java_options=(), **properties):
    """Returns the command that runs a class of these directories with the system properties suite.NAME."""
    sources = [source for name in directories for source in pathlib.Path(__file__).with_name(name).glob("*.java")]
    classes = packages.javac(packages.jars(*libraries), E2E / "testkit/Scenarios.java", *sources)
    options = [*java_options, *(f"-Dsuite.{name}={value}" for name, value in properties.items())]
    # The scenarios provoke errors, which the client would log.
    options += ["-Dorg.slf4j.simpleLogger.log.org.apache.qpid=error"]
    options += ["-Dorg.slf4j.simpleLogger.log.org.apache.qpid.jms.provider.amqp.FRAMES=trace"] * TRACE
    return [*JAVA, "-Xmx1500m", *options, "-cp", classes, main]


def login_properties(broker):
    """Returns the properties with which JmsSuite connects as the administrator."""
    urls = ",".join(f"{node.amqp_url}?amqp.traceFrames={TRACE}" for node in broker.nodes)
    trust = {"authority": authority()} if broker.secure else {}
    return {"urls": urls, "user": broker.user, "password": broker.password} | trust


@like_artemis
class JmsClients(Amqp10Test):
    def test_scenarios(self):
        # With more threads, logins can time out on a busy machine.
        properties = {"threads": 6, "prefix": self.name, "reference": IS_REFERENCE} | login_properties(self.broker)
        if not IS_REFERENCE:
            sender = self.session().sender(self.declare(max_length=1, overflow="reject-publish"))
            self.eventually(lambda: sender.attempt().kind == "rejected", "a full queue")
        if self.broker.secure:
            properties |= self.create_user()
            reader = self.create_user(configure="^$", write="^$")
            properties |= {f"reader.{key}": value for key, value in reader.items()}
        code = subprocess.call(command("JmsSuite", **properties), timeout=500)
        self.assertEqual(code, 0, "a scenario failed; see the output above")
