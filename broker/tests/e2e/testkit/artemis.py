"""Runs ActiveMQ Artemis, the reference for JMS, from its Maven artifacts."""

from . import packages
from .environment import E2E
from .servers import JAVA, Server

RELEASE = "2.57.0"


class Artemis(Server):
    """A broker that serves AMQP 1.0 on `port`."""

    name = "artemis"

    def command(self):
        artifacts = (f"org.apache.artemis:artemis-{name}:{RELEASE}" for name in ("server", "amqp-protocol"))
        classes = packages.javac(packages.jars(*artifacts, packages.JAVA_LOGGER_2), E2E / "testkit/Artemis.java")
        return [*JAVA, "-Xmx1g", "-cp", classes, "Artemis", self.address, str(self.data)]

    def is_ready(self):
        return "Artemis is ready" in self.log_since_start()
