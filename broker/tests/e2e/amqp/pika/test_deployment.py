"""RabbitMQ deployments: rabbitmq.conf, the default user, definitions at startup, health checks and the console."""

import json
import os
import subprocess
import unittest

import pika
import requests

from testkit.cases import Broker, corelane_only, slow
from testkit.certificates import authority, trusted_certificate
from testkit.environment import BINARY, ROOT, TIMEOUT
from testkit.polling import eventually
from testkit.servers import start_all

from test_management import EVERYTHING, ManagementTest, rabbitmq_hash

ANN = ("ann", "secret")
ACCESS = {
    "vhosts": [{"name": "shop"}],
    "users": [{"name": "ann", "password_hash": rabbitmq_hash("secret"), "tags": "administrator"}],
    "permissions": [{"user": "ann", "vhost": "shop"} | EVERYTHING],
}
QUEUES = {"queues": [{"vhost": "shop", "name": "orders"}]}


@slow
@corelane_only
class Startup(unittest.TestCase):
    def deploy(self, conf, *documents, **options):
        """Returns stopped nodes that read `conf`, and import `documents` from the directory `self.definitions`."""
        broker = Broker(settings={"cores": 1} if options.get("nodes") == 3 else {}, **options)
        self.addCleanup(broker.destroy)
        self.conf, self.definitions = broker.nodes[0].work / "rabbitmq.conf", broker.nodes[0].work / "definitions"
        (self.definitions / "..data").mkdir(parents=True)
        for number, document in enumerate(documents):
            (self.definitions / f"{number}.json").write_text(json.dumps(document))
        self.conf.write_text(f"{conf}\nload_definitions = {self.definitions if documents else 'none'}\n")
        for node in broker.nodes:
            node.options += ["--config", self.conf]
            node.settings["unrestricted.access"] = None if broker.secure else "loopback"
        return broker

    def diagnose(self, node, *words):
        """Returns the exit code of the container's rabbitmq-diagnostics."""
        if not (node.work / "corelane").exists():
            (node.work / "corelane").symlink_to(BINARY)
        env = {"PATH": f"{node.work}:{os.environ['PATH']}", "CORELANE_ADMIN_LISTENER": node.settings["admin.listener"]}
        command = [ROOT / "deploy/container/rabbitmq/rabbitmq-diagnostics", "-q", *map(str, words)]
        return subprocess.run(command, env=env, capture_output=True, timeout=TIMEOUT).returncode

    def test_default_user_is_created_only_once(self):
        broker = self.deploy("default_permissions.write = ^ann\nchannel_max = 7\ncluster_name = east")

        def restart(password):
            for node in broker.nodes:
                node.kill()
            variables = ["USER=ann", f"PASS={password}", "VHOST=shop"]
            start_all(broker.nodes, ["env", *(f"RABBITMQ_DEFAULT_{it}" for it in variables)])
            return [broker.request("GET", "whoami", auth=it).ok for it in (ANN, ("ann", "other"), ("guest", "guest"))]

        self.assertEqual(restart("secret"), [True, False, False])
        self.assertEqual(broker.request("GET", "permissions/shop/ann", auth=ANN).json()["write"], "^ann")
        self.assertEqual(broker.request("GET", "cluster-name", auth=ANN).json(), {"name": "east"})
        with pika.BlockingConnection(broker.parameters(vhost="shop", user="ann", password="secret")):
            self.assertEqual(broker.request("GET", "connections", auth=ANN).json()[0]["channel_max"], 7)
        self.assertEqual(restart("other"), [True, False, False])
        broker.request("DELETE", "users/ann", auth=ANN).raise_for_status()
        self.assertEqual(restart("secret"), [False, False, False])

    def test_definitions_are_imported_at_every_start_unless_skipped(self):
        broker = self.deploy("definitions.skip_if_unchanged = true", ACCESS, QUEUES).start()
        node = broker.nodes[0]

        def restores_the_queue():
            broker.request("DELETE", "queues/shop/orders", auth=ANN)
            node.restart()
            return broker.request("GET", "queues/shop/orders", node=node, auth=ANN).ok

        self.assertFalse(broker.request("GET", "whoami", auth=("guest", "guest")).ok)
        self.assertFalse(restores_the_queue())
        (self.definitions / "2.json").write_text("{}")
        self.assertTrue(restores_the_queue())
        node.settings["amqp.definitions.skip.if.unchanged"] = "false"
        self.assertTrue(restores_the_queue())

    def test_console_admits_a_remote_guest_only_at_an_ip_address(self):
        node = self.deploy("loopback_users = none", nodes=1, secure=False).start().nodes[0]
        call = {"login": {"user": "guest", "password": "guest"}, "remember": True}
        url = f"{node.management_url}/console/call"
        for host, status in (("192.0.2.1", 200), ("rebound.example", 403)):
            self.assertEqual(requests.post(url, json=call, headers={"Host": host}, timeout=TIMEOUT).status_code, status)

    def test_invalid_definitions_stop_the_start(self):
        node = self.deploy("", QUEUES, nodes=1).nodes[0]
        for reason in ("the virtual host is not given, or does not exist", "line 1 column"):
            node.spawn()
            self.assertEqual(node.process.wait(TIMEOUT), 78)
            self.assertRegex(node.log_since_start(), f"0.json.*{reason}")
            (self.definitions / "0.json").write_text("{")

    def test_new_cluster_serves_clients_once_its_queues_have_three_replicas(self):
        broker = self.deploy("default_queue_type = quorum", ACCESS, QUEUES, nodes=3)
        first = broker.nodes[0]
        for node in broker.nodes[:2]:
            node.spawn()
        eventually(lambda: "waiting for" in first.log_text())
        self.assertEqual(self.diagnose(first, "ping"), 69)
        broker.nodes[2].spawn()

        def first_response():
            try:
                return broker.request("GET", "queues/shop/orders", node=first, auth=ANN).json()
            except requests.ConnectionError:
                return None

        queue = eventually(first_response)
        self.assertEqual((queue["type"], queue["durable"], len(queue["members"])), ("quorum", True, 3))
        for node in broker.nodes:
            node.wait_until_ready()

    def test_health_checks_distinguish_a_full_disk_from_a_stopped_node(self):
        node = self.deploy("", ACCESS, QUEUES, nodes=1, secure=False).start().nodes[0]
        checks = [["ping"], ["check_local_alarms"], ["check_port_listener", node.amqp_port]]
        checks += [["check_protocol_listener", "http"], ["check_protocol_listener", "mqtt"], ["add_user"]]
        self.assertEqual([self.diagnose(node, *check) for check in checks], [0, 0, 0, 0, 69, 64])
        node.kill()
        self.assertEqual(self.diagnose(node, "ping"), 69)
        self.conf.write_text(self.conf.read_text() + "disk_free_limit.absolute = 1000TB")
        node.start()
        eventually(lambda: self.diagnose(node, "check_local_alarms") == 69)
        self.assertEqual(self.diagnose(node, "ping"), 0)

    def test_consumer_timeout_applies_to_queues_without_their_own(self):
        broker = self.deploy("consumer_timeout = 200", ACCESS, QUEUES).start()
        with pika.BlockingConnection(broker.parameters(vhost="shop", user="ann", password="secret")) as connection:
            channel = connection.channel()
            channel.basic_consume("orders", lambda *_: None)
            channel.basic_publish("", "orders", b"job")
            with self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "consumer timeout"):
                eventually(lambda: connection.process_data_events(0.05))

    def test_client_certificates_are_required_and_log_in_only_if_enabled(self):
        broker = self.deploy("", ACCESS, nodes=1, secure=False, protocols=("MANAGEMENT",))
        node, pem = broker.nodes[0], trusted_certificate("broker")
        node.amqp_url = node.amqp_url.replace("amqp", "amqps")
        tls = {"certfile": pem, "keyfile": pem, "cacertfile": authority(), "verify": "verify_peer"}
        lines = [self.conf.read_text(), "listeners.tcp = none", f"listeners.ssl.1 = 127.0.0.1:{node.amqp_port}"]
        lines += [f"ssl_options.{key} = {value}" for key, value in tls.items()] + ["ssl_cert_login_from = common_name"]
        certificate = {"client_certificate": trusted_certificate("ann")}
        external = certificate | {"credentials": pika.credentials.ExternalCredentials()}

        def connects(options):
            try:
                parameters = broker.parameters(vhost="shop", user="ann", password="secret", **options)
                pika.BlockingConnection(parameters).close()
                return True
            except (pika.exceptions.AMQPError, OSError):
                return False

        for more in ([], ["auth_mechanisms.1 = PLAIN", "auth_mechanisms.2 = EXTERNAL"]):
            self.conf.write_text("\n".join(lines + more))
            node.restart()
            self.assertEqual([connects(it) for it in ({}, certificate, external)], [False, True, bool(more)])


@corelane_only
class Console(ManagementTest):
    def send(self, path, body=None, token=None, host="localhost"):
        url, headers = self.broker.nodes[0].management_url + path, {"Host": host, "X-Console-Session": token}
        options = {"verify": self.broker.secure and authority(), "timeout": TIMEOUT}
        return requests.request("POST" if body else "GET", url, json=body, headers=headers, **options)

    def log_in(self, user, password):
        login = {"user": user, "password": password, "mechanism": "SCRAM-SHA-256"}
        return self.send("/console/call", {"login": login, "remember": True})

    def test_only_the_page_is_public(self):
        self.assertIn("console/main.js", self.send("/").text)
        for token, status in ((None, 403), ("guess", 401)):
            for path, body in (("health", None), ("history", None), ("call", {"words": ["topic", "list"]})):
                self.assertEqual(self.send(f"/console/{path}", body, token).status_code, status)
        self.assertEqual(self.send("/metrics").status_code, 401)
        for login in (self.user("monitoring"), (self.broker.user, "wrong")):
            self.assertEqual(self.log_in(*login).status_code, 403)

    def test_remote_browsers_are_refused_by_default(self):
        self.assertIn("console=management", self.send("/", host="broker.example").text)

    def test_session_lasts_while_its_user_is_an_administrator(self):
        name, password = self.user("administrator")
        token = json.loads(self.log_in(name, password).text.splitlines()[0])["session"]
        call = {"words": ["amqp", "vhost", "list"], "session": token}
        self.assertIn(self.vhost, self.send("/console/call", call, token).text)
        self.api("PUT", f"users/{name}", {"tags": "management"})
        self.assertEqual(self.send("/console/call", call, token).status_code, 401)


class Tools(ManagementTest):
    """The fields and requests of monitoring and provisioning tools."""

    def test_durable_defaults_to_true_only_in_an_import(self):
        for kind, entry in (("queues", {}), ("exchanges", {"type": "direct"})):
            entries = [entry | {"name": "a"}, entry | {"name": "b", "durable": False}]
            self.api("POST", f"definitions/{self.vhost}", {kind: entries})
            self.api("PUT", f"{kind}/{self.vhost}/c", entry)
            durable = [self.api("GET", f"{kind}/{self.vhost}/{name}")["durable"] for name in "abc"]
            self.assertEqual(durable, [True, False, False])

    def test_queues_report_their_delivery_limit_and_sizes(self):
        for limit, reported in ((3, 3), (-1, "unlimited")):
            path = self.queue(f"q{limit}", **{"x-queue-type": "quorum", "x-delivery-limit": limit})
            self.eventually(lambda: self.api("GET", path).get("delivery_limit") == reported)
        self.publish("q-1", "x" * 100)
        self.eventually(lambda: self.api("GET", path)["message_bytes_ready"] >= 100)
        self.assertEqual(self.api("GET", path)["messages_persistent"], 1)

    def test_nodes_report_their_resources(self):
        for node in self.api("GET", "nodes"):
            for low, high in (("mem_used", "mem_limit"), ("fd_used", "fd_total"), ("disk_free_limit", "disk_free")):
                self.assertTrue(0 < node[low] < node[high], node)
            self.assertGreater(self.api("GET", f"nodes/{node['name']}/memory")["memory"]["total"]["rss"], 1 << 20)

    def test_permissions_of_the_first_administrator_are_listed(self):
        user = self.broker.user
        expected = {"user": user, "vhost": self.vhost} | EVERYTHING
        self.assertEqual(self.api("GET", f"permissions/{self.vhost}/{user}"), expected)
        for path in ("permissions", f"users/{user}/permissions", f"vhosts/{self.vhost}/permissions"):
            self.assertEqual(self.api("GET", path).count(expected), 1)

    def test_global_parameters_are_stored(self):
        parameter = {"name": self.unique("parameter"), "value": {"team": "shop"}}
        path = f"global-parameters/{parameter['name']}"
        self.api("POST", "definitions", {"global_parameters": [parameter]})
        self.assertEqual(self.api("GET", path), parameter)
        self.assertIn(parameter, self.api("GET", "definitions")["global_parameters"])
        statuses = [self.status(method, path, parameter) for method in ("PUT", "DELETE", "DELETE", "PUT", "DELETE")]
        self.assertEqual(statuses, [204, 204, 404, 201, 204])

    def test_requests_for_no_restriction_succeed(self):
        user = self.user("")[0]
        for path, body in (
            (f"vhost-limits/{self.vhost}/max-queues", {"value": -1}),
            (f"user-limits/{user}/max-channels", {"value": -1}),
            (f"topic-permissions/{self.vhost}/{user}", {"exchange": "amq.topic"} | EVERYTHING),
        ):
            self.api("PUT", path, body)
            self.api("DELETE", path)
        self.assertEqual(self.status("DELETE", "vhost-limits/missing/max-queues"), 404)

    @corelane_only
    def test_restrictions_without_effect_are_rejected(self):
        for path, body in (
            (f"vhost-limits/{self.vhost}/max-connections", {"value": 0}),
            (f"topic-permissions/{self.vhost}/{self.broker.user}", {"exchange": "e", "read": "^a", "write": ".*"}),
            ("global-parameters/mqtt_port_to_vhost_mapping", {"value": {"1883": self.vhost}}),
        ):
            self.assertEqual(self.status("PUT", path, body), 400)
