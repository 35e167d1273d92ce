"""The command line clients mosquitto_pub, mosquitto_sub and mosquitto_rr, and a mosquitto bridge."""

import concurrent.futures
import getpass
import itertools
import shutil
import subprocess
import unittest

from testkit.cases import corelane_only
from testkit.certificates import authority
from testkit.environment import TIMEOUT, WORK
from testkit.ports import free_port
from testkit.servers import Mosquitto

from mqtt_harness import Client, MqttTest, numbers


class MosquittoClients(MqttTest):
    def run_tool(self, tool, *args, stdin=""):
        command = [f"mosquitto_{tool}", "-h", "127.0.0.1", "-p", self.broker.next_node().mqtt_port, *args]
        command += ["-u", self.broker.user, "-P", self.broker.password]
        command += ["--cafile", authority()] if self.broker.secure else []
        result = subprocess.run(map(str, command), input=stdin, capture_output=True, text=True, timeout=TIMEOUT)
        self.assertEqual((result.returncode, result.stderr), (0, ""))
        return result.stdout.splitlines()

    def test_persistent_session_receives_published_lines(self):
        for version, qos in itertools.product(("31", "311", "5"), (1, 2)):
            common, session = ("-V", version, "-q", qos, "-t", self.unique()), ("-c", "-i", self.unique())
            self.run_tool("sub", *common, *session, "-E")
            self.run_tool("pub", *common, "-l", stdin="\n".join(numbers(15)) + "\n")
            self.assertEqual(self.run_tool("sub", *common, *session, "-C", 15), numbers(15))

    def test_retained_message_reaches_a_wildcard_subscription(self):
        self.run_tool("pub", "-t", f"{self.topic}/a", "-r", "-q", 1, "-m", "21.5")
        lines = self.run_tool("sub", "-t", f"{self.topic}/#", "-C", 1, "-F", "%t %r %p")
        self.assertEqual(lines, [f"{self.topic}/a 1 21.5"])

    def test_request_gets_its_response(self):
        server = self.client().subscribe(self.topic)
        with concurrent.futures.ThreadPoolExecutor() as pool:
            output = pool.submit(self.run_tool, "rr", "-t", self.topic, "-e", f"{self.topic}/reply", "-m", "ping")
            server.publish(server.receive().properties.ResponseTopic, "pong")
            self.assertEqual(output.result(), ["pong"])


# CI does not install the server, because its package starts a service on the MQTT port.
@unittest.skipUnless(shutil.which("mosquitto"), "needs the mosquitto server")
class MosquittoBridge(MqttTest):
    def check_bridge(self, login, *lines):
        """Starts a bridge, checks that each side gets every message once, and returns its server."""
        client = self.client().publish(f"{self.topic}/ready", "ready", retain=True).subscribe(self.topic)
        lines = [f"user {getpass.getuser()}", "allow_anonymous true", "connection edge", *lines]
        lines += [f"address 127.0.0.1:{self.broker.next_node().mqtt_port}", f"topic {self.topic}/# both 2"]
        lines += [f"remote_username {login[0]}", f"remote_password {login[1]}"]
        lines += [f"bridge_cafile {authority()}"] * self.broker.secure
        self.addCleanup((edge := Mosquitto(WORK, free_port(), lines)).kill)
        edge.start()
        local = Client(5, "local", True, "tcp")
        self.addCleanup(local.disconnect)
        local.connect(edge.port)
        self.assertEqual(local.subscribe(f"{self.topic}/#").texts(1), ["ready"])
        for publisher, qos in itertools.product((local, client), range(3)):
            publisher.publish(self.topic, text := self.unique(), qos)
            self.assertEqual((local.texts(1), client.texts(1)), ([text], [text]))
        local.expect_silence()
        client.expect_silence()
        return edge

    def test_bridge_reports_its_state(self):
        for version in ("mqttv311", "mqttv50"):
            name = self.unique()
            watcher = self.client().subscribe(f"$SYS/broker/connection/{name}/state")
            self.check_bridge(self.login, f"remote_clientid {name}", f"bridge_protocol_version {version}").kill()
            watcher.expect("1", "0")

    @corelane_only
    def test_default_bridge_needs_permission_only_for_its_topics(self):
        user, filters = self.unique(), [f"{self.topic}/#"]
        self.api("PUT", f"users/{user}", {"password": "secret", "tags": ""})
        self.api("PUT", f"permissions/%2F/{user}", {"configure": "", "write": ".*", "read": ".*"})
        self.api("PUT", f"mqtt-permissions/%2F/{user}", {"write": filters, "read": filters})
        self.check_bridge((user, "secret"))
