"""Runs the functional tests of the Paho Go client, unmodified, from the module cache."""

import pathlib
import re
import subprocess

from testkit.cases import slow
from testkit.ports import private_host

from mqtt_harness import MqttTest

MODULE = "github.com/eclipse/paho.mqtt.golang"
# The tests connect to port 1883 without credentials, so the broker gets a loopback address of its own.
HOST = private_host()


@slow
class GoClient(MqttTest):
    secure = False

    @classmethod
    def configure(cls, nodes):
        nodes[0].settings["listeners"] = f"PLAINTEXT://{nodes[0].address},MQTT://{HOST}:1883"

    def go(self, *args):
        command, directory = ["env", f"TEST_FVT_ADDR={HOST}", "go", *args], pathlib.Path(__file__).parent / "go"
        result = subprocess.run(command, cwd=directory, capture_output=True, text=True)
        self.assertEqual(result.returncode, 0, result.stdout[-6000:] + result.stderr)
        return result.stdout

    def test_functional_tests_pass(self):
        sources = pathlib.Path(self.go("list", "-f", "{{.Dir}}", MODULE).strip())
        names = re.findall(r"^func (Test\w+)", (sources / "fvt_client_test.go").read_text(), re.MULTILINE)
        output = self.go("test", "-v", "-vet=off", "-count=1", "-timeout=5m", f"-run=^({'|'.join(names)})$", MODULE)
        self.assertGreater(passed := output.count("--- PASS"), 30)
        print(passed, "passed", end=" ", flush=True)
