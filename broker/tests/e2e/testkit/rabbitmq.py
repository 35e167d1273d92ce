"""Installs RabbitMQ from conda-forge and runs it, for tests and benchmarks."""

import atexit
import functools
import shutil
import subprocess

from . import packages
from .certificates import authority, trusted_certificate
from .environment import CACHE
from .polling import eventually
from .ports import free_port, is_listening
from .servers import START_SECONDS, Server, properties_text

RELEASE = "4.2.5"


class RabbitMq(Server):
    """A node that uses `port` for AMQP and the next one for Erlang distribution.

    `settings` has the keys of rabbitmq.conf. Changes to it and to `plugins` take effect at the next start.
    """

    name = "rabbitmq"

    def __init__(self, work, port, settings=None, plugins=(), release=RELEASE, cache=CACHE):
        super().__init__(work, port)
        self.release, self.cache, self.plugins = release, cache, list(plugins)
        self.settings = {"listeners.tcp.1": self.address} | (settings or {})
        self.node_name, self.home = f"rabbit{port}@localhost", self.work / f"rabbitmq-{port}-home"
        self.erlang_options = "-setcookie testkit -kernel inet_dist_use_interface {127,0,0,1}"

    def set_up(self):
        """Installs RabbitMQ unless it is present, and returns its directory."""
        return packages.conda(self.cache, "rabbitmq-server", self.release)

    def join(self, nodes):
        """Makes this node form a cluster with `nodes`, which include it."""
        self.settings["cluster_formation.peer_discovery_backend"] = "classic_config"
        for number, node in enumerate(nodes, 1):
            self.settings[f"cluster_formation.classic_config.nodes.{number}"] = node.node_name

    def prepare(self):
        port_mapper(self.set_up())
        self.home.mkdir(parents=True, exist_ok=True)
        (self.home / "rabbitmq.conf").write_text(properties_text(self.settings))
        (self.home / "plugins").write_text(f"[{','.join(self.plugins)}].\n")

    def command(self):
        files = self.set_up()
        variables = {
            "PATH": f"{files}/bin:/usr/bin:/bin",
            "HOME": self.home,
            "LANG": "C.UTF-8",
            "ERL_EPMD_PORT": port_mapper(files),
            # The start script then replaces itself with the Erlang VM, so that signals reach the server.
            "RUNNING_UNDER_SYSTEMD": "true",
            "RABBITMQ_NODENAME": self.node_name,
            "RABBITMQ_DIST_PORT": self.port + 1,
            "RABBITMQ_MNESIA_BASE": self.data,
            "RABBITMQ_LOG_BASE": self.home,
            "RABBITMQ_LOGS": "-",
            "RABBITMQ_CONFIG_FILE": self.home / "rabbitmq.conf",
            "RABBITMQ_CONF_ENV_FILE": self.home / "none",
            "RABBITMQ_ENABLED_PLUGINS_FILE": self.home / "plugins",
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": self.erlang_options,
        }
        assignments = [f"{name}={value}" for name, value in variables.items()]
        return ["env", "-i", *assignments, str(files / "lib/rabbitmq/sbin/rabbitmq-server")]

    def wait_until_ready(self, timeout=START_SECONDS):
        # RabbitMQ needs far more CPU time to start than the other servers.
        super().wait_until_ready(4 * timeout)

    def is_ready(self):
        return "Server startup complete" in self.log_since_start()

    def wipe(self):
        super().wipe()
        shutil.rmtree(self.home, ignore_errors=True)

    def version(self):
        return f"RabbitMQ {self.release}"


def listener_settings(amqp_port, management_port, secure):
    """Returns the settings for one AMQP listener and one management listener, which use TLS if `secure`."""
    if not secure:
        return {"management.tcp.ip": "127.0.0.1", "management.tcp.port": management_port}
    pem = trusted_certificate("rabbitmq")
    files = {"cacertfile": authority(), "certfile": pem, "keyfile": pem}
    return {
        "listeners.tcp.1": None,
        "listeners.tcp": "none",
        "listeners.ssl.1": f"127.0.0.1:{amqp_port}",
        "management.ssl.ip": "127.0.0.1",
        "management.ssl.port": management_port,
    } | {f"{prefix}.{key}": file for prefix in ("ssl_options", "management.ssl") for key, file in files.items()}


@functools.cache
def port_mapper(files):
    """Starts Erlang's port mapper and returns its port. A node would otherwise start one that outlives the run."""
    port = free_port()
    command = [files / "bin/epmd", "-address", "127.0.0.1", "-port", str(port)]
    atexit.register(subprocess.Popen(command, stderr=subprocess.DEVNULL).kill)
    eventually(lambda: is_listening(port), "the start of epmd")
    return port
