"""Corelane and ActiveMQ Artemis, driven by JMS transactions of clients/JmsCommits.java."""

import functools
from collections.abc import Iterator

from testkit import artemis, packages
from testkit.servers import ONLY_WARNINGS

from . import clients, parse, probes
from .deployments import CorelaneCluster
from .kafka import Corelane
from .measurement import until_compiled
from .peer import JMS, JMS_CLUSTER, KIB, Load, Peer, PeerConfig

AMQP_PORT_OFFSET = 2
WARM_UP_COMMITS = {1: 5000, 16: 30_000}


@functools.cache
def client() -> clients.ResidentClient:
    libraries = packages.jars(packages.QPID_JMS, packages.JAVA_LOGGER_2)
    classes = packages.javac(libraries, clients.CLIENTS_DIR / "JmsCommits.java")
    return clients.ResidentClient(["java", "-Xmx1g", ONLY_WARNINGS, "-cp", classes, "JmsCommits"])


class JmsPeer(Peer):
    """A broker that serves AMQP 1.0 on `amqp_ports`."""

    deployment = JMS
    java_only = True
    amqp_ports: list[int]

    def commits(self, sessions: int, count: int, ports: list[int]) -> Load:
        """Returns a load in which each transaction acknowledges one message and sends one."""
        arguments = [sessions, self.scaled(count), *ports]
        load, check = (
            Load(["JmsCommits", mode, *arguments], lambda text: parse.bundled_client(text, KIB), KIB, client=client())
            for mode in ("commit", "drain")
        )
        load.check = check
        return load

    def warm_ups(self, workloads: object) -> Iterator[Load]:
        return (self.commits(sessions, count, self.amqp_ports) for sessions, count in WARM_UP_COMMITS.items())

    def client_warm_ups(self, workloads: object) -> list[Load]:
        return [] if client().process else list(JmsPeer.warm_ups(self, workloads))


class CorelaneJms(JmsPeer, Corelane):
    def __init__(self, config: PeerConfig) -> None:
        super().__init__(config)
        self.amqp_ports = [node.port + AMQP_PORT_OFFSET for node in self.nodes]
        for node, port in zip(self.nodes, self.amqp_ports, strict=True):
            node.add_listener("AMQP", port)

    def send_first_message(self) -> None:
        super().send_first_message()
        for port in self.amqp_ports:
            probes.Amqp(port).close()


class CorelaneJmsCluster(CorelaneJms, CorelaneCluster):
    deployment = JMS_CLUSTER


class Artemis(JmsPeer):
    name = "artemis"
    recommended_settings = "the configuration of `artemis create`: syncs its journal before each commit"
    is_durable_by_default = True

    def __init__(self, config: PeerConfig) -> None:
        super().__init__(config)
        self.broker, self.amqp_ports = artemis.DefaultArtemis(config.work, config.port), [config.port]
        self.broker.data, self.broker.log = self.data / "instance", self.log

    def set_up(self) -> None:
        self.broker.cli()

    def version(self) -> str:
        return f"ActiveMQ Artemis {artemis.RELEASE}"

    def prepare(self) -> None:
        self.broker.prepare()

    def spawn(self) -> None:
        self.launch(self.broker.command())

    def send_first_message(self) -> None:
        """Only waits for the broker, because its startup is not measured."""
        if not self.broker.is_ready():
            raise OSError("not active yet")

    def warm_ups(self, workloads: object) -> Iterator[Load]:
        return until_compiled(self.pids(), lambda: JmsPeer.warm_ups(self, workloads))


CORELANE_JMS_DEPLOYMENTS = (CorelaneJms, CorelaneJmsCluster)
