"""Installs and runs RabbitMQ for the `amqp` and `mqtt` scripts."""

import os
import shutil
import signal
import subprocess

from testkit import packages


class RabbitNode:
    """A RabbitMQ node. It uses `port` for AMQP and the next one for Erlang distribution."""

    def __init__(self, args, port, cluster_ports, plugins=(), settings=()):
        self.args, self.port, self.cluster_ports, self.process = args, port, cluster_ports, None
        self.plugins, self.settings = plugins, settings
        self.directory = args.work.resolve() / f"rabbitmq-{port}"

    def spawn(self):
        self.directory.mkdir(parents=True)
        settings = ["cluster_formation.peer_discovery_backend = classic_config", *self.settings]
        for index, port in enumerate(self.cluster_ports, 1):
            settings.append(f"cluster_formation.classic_config.nodes.{index} = rabbit{port}@localhost")
        (self.directory / "rabbitmq.conf").write_text("\n".join(settings) + "\n", encoding="ascii")
        (self.directory / "plugins").write_text(f"[{','.join(self.plugins)}].\n", encoding="ascii")
        environment = {
            "PATH": f"{self.args.rabbitmq_dir}/bin:/usr/bin:/bin",
            "HOME": str(self.directory),
            "ERL_EPMD_PORT": str(self.args.port),
            "RABBITMQ_NODENAME": f"rabbit{self.port}@localhost",
            "RABBITMQ_NODE_IP_ADDRESS": "127.0.0.1",
            "RABBITMQ_NODE_PORT": str(self.port),
            "RABBITMQ_DIST_PORT": str(self.port + 1),
            "RABBITMQ_MNESIA_BASE": str(self.directory / "data"),
            "RABBITMQ_LOG_BASE": str(self.directory),
            "RABBITMQ_CONFIG_FILE": str(self.directory / "rabbitmq.conf"),
            "RABBITMQ_ENABLED_PLUGINS_FILE": str(self.directory / "plugins"),
            "RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS": "-setcookie compare -kernel inet_dist_use_interface {127,0,0,1}",
        }
        server = self.args.rabbitmq_dir / "lib/rabbitmq/sbin/rabbitmq-server"
        with open(self.directory / "output.log", "wb") as log:
            self.process = subprocess.Popen([server], env=environment, stdout=log, stderr=log, start_new_session=True)

    def wipe(self):
        if self.process:
            os.killpg(self.process.pid, signal.SIGKILL)
            self.process.wait()
        self.process = None
        shutil.rmtree(self.directory, ignore_errors=True)


def install_rabbitmq(args):
    """Installs RabbitMQ, and returns Erlang's running port mapper, which the caller must kill."""
    args.rabbitmq_dir = packages.conda(args.work.resolve(), "rabbitmq-server", args.rabbitmq)
    # A server would otherwise start it as a daemon that outlives the run.
    return subprocess.Popen([args.rabbitmq_dir / "bin/epmd", "-address", "127.0.0.1", "-port", str(args.port)])
