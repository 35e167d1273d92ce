"""The jars of Apache RocketMQ's clients and tools, a small RocketMQ for tests, and its gRPC proxy."""

import json

from . import packages
from .certificates import authority, trusted_certificate
from .environment import E2E, ROOT, WORK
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
    security, options = {}, ()

    def require_keys(self, user, secret):
        """Turns on authentication and authorization with one superuser, and offers TLS with a trusted certificate."""
        provider = "org.apache.rocketmq.auth.{0}.provider.Local{1}MetadataProvider"
        self.security = {
            "initAuthenticationUser": json.dumps({"username": user, "password": secret}),
            "innerClientAuthenticationCredentials": json.dumps({"accessKey": user, "secretKey": secret}),
        }
        for step in "authentication", "authorization":
            self.security |= {f"{step}Enabled": "true", f"{step}MetadataProvider": provider.format(step, step.title())}
        pem = trusted_certificate("broker")
        self.options = "-Dtls.test.mode.enable=false", f"-Dtls.server.certPath={pem}", f"-Dtls.server.keyPath={pem}"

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
            "recallMessageEnable": "true",
            "traceTopicEnable": "true",
            "transactionCheckInterval": 3000,
            # A busy machine must not make the broker reject requests.
            "brokerFastFailureEnable": "false",
            "osPageCacheBusyTimeOutMills": 30_000,
        }
        (self.work / "broker.conf").write_text(properties_text(settings | self.security))
        (self.work / "names.conf").write_text(properties_text({"bindAddress": self.host, "listenPort": self.port}))

    def command(self):
        libraries = packages.jars(*(f"org.apache.rocketmq:rocketmq-{name}:{RELEASE}" for name in ("broker", "namesrv")))
        classes = packages.javac(libraries, E2E / "testkit/RocketMq.java")
        return java(classes, "RocketMq", "names.conf", "broker.conf", options=self.options)

    def is_ready(self):
        return "RocketMQ is ready" in self.log_since_start()


class Proxy(Server):
    """Apache's gRPC proxy, which deploy/rocketmq-proxy/start runs with further `options`."""

    name = "rocketmq-proxy"

    def __init__(self, work, port, options):
        super().__init__(work, port)
        self.options = options

    def command(self):
        libraries = packages.jars(f"org.apache.rocketmq:rocketmq-proxy:{RELEASE}")
        variables = f"PROXY_JARS={libraries}", f"JAVA_OPTS={' '.join(JAVA[1:])} -Xmx512m"
        script = ROOT / "deploy/rocketmq-proxy/start"
        return ["env", *variables, script, "--dir", self.data, "--listen", self.address, *self.options]

    def is_ready(self):
        return "the proxy is ready" in self.log_since_start()
