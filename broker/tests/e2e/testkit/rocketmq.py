"""The jars of Apache RocketMQ's clients and tools, and a small RocketMQ for tests."""

from . import packages
from .certificates import authority
from .environment import E2E, WORK
from .remoting import BROKER_NAME
from .servers import JAVA, Server, properties_text

RELEASE, OLDER_RELEASE = "5.5.0", "4.9.8"


def jars(release=RELEASE):
    """Returns a directory with rocketmq-client, its hook that signs requests, and mqadmin."""
    return packages.jars(f"org.apache.rocketmq:rocketmq-tools:{release}")


def java(class_path, main, *arguments, secure=False, binary=False, options=()):
    """Returns the command for a client, optionally with TLS or binary headers. It logs below WORK/logs."""
    properties = {
        "user.home": WORK,
        "rocketmq.home.dir": WORK,
        "rocketmq.serialize.type": "ROCKETMQ" if binary else "JSON",
    }
    if secure:
        properties |= {"tls.enable": "true", "tls.test.mode.enable": "false", "tls.client.authServer": "true"}
        properties["tls.client.trustCertPath"] = authority()
    defines = [f"-D{name}={value}" for name, value in properties.items()]
    return [*JAVA, "-Xmx512m", *defines, *options, "-cp", str(class_path), main, *map(str, arguments)]


class RocketMq(Server):
    """A name server on `port` and a broker on the next three ports, in one JVM."""

    name = "rocketmq"

    def prepare(self):
        settings = {
            "brokerName": BROKER_NAME,
            "brokerIP1": self.host,
            "brokerIP2": self.host,
            "bindAddress": self.host,
            "listenPort": self.port + 3,
            "namesrvAddr": self.address,
            "storePathRootDir": self.data,
            "mappedFileSizeCommitLog": 64 << 20,
            "mappedFileSizeConsumeQueue": 200_000,
            "maxHashSlotNum": 10_000,
            "maxIndexNum": 100_000,
            "enablePropertyFilter": "true",
            "traceTopicEnable": "true",
            "transactionCheckInterval": 3000,
            # A busy machine must not make the broker reject requests.
            "brokerFastFailureEnable": "false",
            "osPageCacheBusyTimeOutMills": 30_000,
        }
        (self.work / "broker.conf").write_text(properties_text(settings))
        (self.work / "names.conf").write_text(properties_text({"bindAddress": self.host, "listenPort": self.port}))

    def command(self):
        libraries = packages.jars(*(f"org.apache.rocketmq:rocketmq-{name}:{RELEASE}" for name in ("broker", "namesrv")))
        return java(packages.javac(libraries, E2E / "testkit/RocketMq.java"), "RocketMq", "names.conf", "broker.conf")

    def is_ready(self):
        return "RocketMQ is ready" in self.log_since_start()
