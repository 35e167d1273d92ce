"""Runs ActiveMQ Artemis, the reference for JMS, from its Maven artifacts."""

import platform
import zipfile

from . import packages
from .environment import E2E
from .servers import JAVA, ONLY_WARNINGS, Server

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


class DefaultArtemis(Server):
    """For benchmarks: a broker with the configuration and the JVM options that `artemis create` generates."""

    name = "artemis"

    def cli(self, *arguments: str) -> list[str]:
        artifacts = (f"org.apache.artemis:artemis-{name}:{RELEASE}" for name in ("cli", "amqp-protocol"))
        jars, home = packages.jars(*artifacts, packages.JAVA_LOGGER_2), self.work / "artemis-home"
        [native] = jars.glob("activemq-artemis-native-*.jar")
        with zipfile.ZipFile(native) as archive:
            archive.extractall(home, [name for name in archive.namelist() if name.endswith(".so")])
        properties = {
            "artemis.home": home,
            "java.library.path": home / f"lib/linux-{platform.machine()}",
            "java.security.auth.login.config": self.data / "etc/login.config",
            "org.slf4j.simpleLogger.log.org.apache.activemq.artemis.core.server": "info",
        }
        if self.data.exists():
            properties["artemis.instance"] = self.data
        options = "-XX:AutoBoxCacheMax=20000 -XX:+UseG1GC -XX:+UseStringDeduplication -Xms512M -Xmx2G".split()
        options += ["--add-opens", "java.base/jdk.internal.misc=ALL-UNNAMED", ONLY_WARNINGS]
        options += [f"-D{name}={value}" for name, value in properties.items()]
        return ["java", *options, "-cp", f"{jars}/*", "org.apache.activemq.artemis.cli.Artemis", *arguments]

    def prepare(self) -> None:
        if not self.data.exists():
            options = f"--silent --user guest --password guest --require-login --no-web --host {self.host}".split()
            options += ["--default-port", str(self.port)]
            options += [f"--no-{protocol}-acceptor" for protocol in ("amqp", "mqtt", "stomp", "hornetq")]
            packages.run(self.cli("create", *options, str(self.data)))

    def command(self) -> list[str]:
        return self.cli("run")

    def is_ready(self) -> bool:
        if "Server is now active" not in (log := self.log_since_start()):
            return False
        # The journal that Artemis would use instead is slower.
        assert "Using AIO Journal" in log, f"Artemis cannot use libaio; install it (Debian: libaio1): {self.log_tail()}"
        return True
