"""The command line clients mosquitto_pub, mosquitto_sub and mosquitto_rr, and a mosquitto bridge."""

import concurrent.futures
import getpass
import itertools
import shutil
import subprocess
import unittest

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
    def test_bridge_forwards_a_message_and_does_not_get_it_back(self):
        client = self.client().subscribe(self.topic).subscribe(f"$SYS/broker/connection/{self.client_id}/state")
        lines = [f"user {getpass.getuser()}", "allow_anonymous true", "connection edge"]
        lines += [f"address 127.0.0.1:{self.broker.next_node().mqtt_port}", f"topic {self.topic} both 1"]
        lines += [f"remote_clientid {self.client_id}"]
        lines += [f"remote_username {self.login[0]}", f"remote_password {self.login[1]}"]
        lines += [f"bridge_cafile {authority()}"] * self.broker.secure
        self.addCleanup((edge := Mosquitto(WORK, free_port(), lines)).kill)
        edge.start()
        client.expect("1")
        local = Client(5, "local", True, "tcp")
        self.addCleanup(local.disconnect)
        local.connect(edge.port)
        local.subscribe(self.topic).publish(self.topic, "up")
        client.expect("up")
        client.publish(self.topic, "down")
        local.expect("up", "down")
