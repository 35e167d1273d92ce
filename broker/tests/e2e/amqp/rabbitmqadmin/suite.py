"""Everyday administration with rabbitmqadmin 2."""

import os
import shlex
import ssl
import subprocess
import tempfile
import unittest
import urllib.parse
import uuid

import pika

from testkit.polling import eventually

MANAGEMENT = urllib.parse.urlparse(os.environ["MANAGEMENT_URL"])
USER = os.environ["AMQP_USER"]
CA_FILE = os.environ.get("CA_FILE")
TIMEOUT_SECONDS = 30


class Administration(unittest.TestCase):
    def setUp(self):
        self.vhost = f"admin-{uuid.uuid4().hex}"
        self.admin(f"vhosts declare --name {self.vhost} --description test")
        self.addCleanup(self.admin, f"vhosts delete --name {self.vhost}")
        self.admin("queues declare --name orders --type quorum --durable true")

    def admin(self, command):
        """Runs a command in the test's virtual host, checks that it succeeds, and returns its output."""
        options = ["--host", MANAGEMENT.hostname, "--port", str(MANAGEMENT.port), "--vhost", self.vhost]
        options += ["--username", USER, "--password", os.environ["AMQP_PASSWORD"], "--non-interactive"]
        if CA_FILE:
            options += ["--use-tls", "--tls-ca-cert-file", CA_FILE]
        result = subprocess.run(["rabbitmqadmin", *options, *shlex.split(command)], capture_output=True, text=True)
        self.assertEqual(result.returncode, 0, f"{command}: {result.stdout}{result.stderr}")
        return result.stdout

    def assert_prints(self, command, text):
        """Repeats a command until it prints `text`, because RabbitMQ updates its listings periodically."""
        eventually(lambda: text in self.admin(command), lambda: f"{text} in: {self.admin(command)}", interval=0.2)

    def test_status_commands_succeed(self):
        checks = ["local_alarms", "cluster_wide_alarms"]
        listings = ["nodes", "deprecated_features", "operator_policies", "vhost_limits", "global_parameters"]
        commands = [f"health_check {check}" for check in checks] + [f"{listing} list" for listing in listings]
        for command in ["show overview", "show churn", *commands]:
            with self.subTest(command):
                self.admin(command)
        self.assert_prints("feature_flags list", "stream_queue")
        self.assert_prints("vhosts list", self.vhost)

    def test_queues_of_each_type_are_listed_until_they_are_deleted(self):
        for kind in ["classic", "quorum", "stream"]:
            self.admin(f"queues declare --name new-{kind} --type {kind} --durable true")
            self.assert_prints("queues list", f"new-{kind}")
            self.assert_prints(f"queues show --name new-{kind}", self.vhost)
            self.admin(f"queues delete --name new-{kind}")
            self.assertNotIn(f"new-{kind}", self.admin("queues list"))

    def test_a_binding_routes_messages_until_it_is_removed(self):
        binding = "--source events --destination-type queue --destination orders --routing-key order.#"
        publish = "publish message --exchange events --routing-key order.new --payload"
        self.admin("exchanges declare --name events --type topic --durable true")
        self.admin(f"exchanges bind {binding}")
        self.assert_prints("exchanges list", "events")
        self.assert_prints("bindings list", "order.#")
        self.admin(f"{publish} purged")
        self.admin("queues purge --name orders")
        self.admin(f"{publish} kept")
        self.admin(f"exchanges unbind {binding}")
        self.admin(f"{publish} unroutable")
        messages = self.admin("get messages --queue orders --count 5")
        self.assertEqual([body for body in ["purged", "kept", "unroutable"] if body in messages], ["kept"])

    def test_users_and_their_permissions_are_listed(self):
        name = f"user-{uuid.uuid4().hex}"
        self.admin(f"users declare --name {name} --password secret --tags monitoring")
        self.admin(f"permissions declare --username {name} --configure ^own --write .* --read .*")
        self.assert_prints("users list", name)
        self.assert_prints("permissions list", "^own")
        self.admin(f"users delete --name {name}")
        self.assertNotIn(name, self.admin("permissions list"))

    def test_an_import_restores_exported_definitions(self):
        self.admin(
            """policies declare --name bounded --pattern ^ord --apply-to queues --definition '{"max-length": 5}'"""
        )
        self.assert_prints("queues show --name orders", "bounded")
        # A transformation makes rabbitmqadmin parse the export.
        self.assert_prints("definitions export --stdout --transformations drop_empty_policies", "bounded")
        with tempfile.NamedTemporaryFile() as file:
            self.admin(f"definitions export_from_vhost --file {file.name}")
            self.admin("policies delete --name bounded")
            self.admin("queues delete --name orders")
            self.admin(f"definitions import_into_vhost --file {file.name}")
        self.assert_prints("policies list", "bounded")
        self.assert_prints("queues list", "orders")

    def test_a_consumer_is_listed_until_its_connection_is_closed(self):
        parameters = pika.URLParameters(f"{os.environ['AMQP_URL']}/{self.vhost}")
        if CA_FILE:
            parameters.ssl_options = pika.SSLOptions(ssl.create_default_context(cafile=CA_FILE))
        connection = pika.BlockingConnection(parameters)
        connection.channel().basic_consume("orders", print, consumer_tag="worker-1")
        self.assert_prints("connections list", USER)
        self.assert_prints(f"connections list_of_user --username {USER}", self.vhost)
        self.assert_prints("channels list", self.vhost)
        self.assert_prints("list consumers", "worker-1")
        self.admin(f"connections close_of_user --username {USER}")
        with self.assertRaises(pika.exceptions.ConnectionClosedByBroker):
            connection.sleep(TIMEOUT_SECONDS)
