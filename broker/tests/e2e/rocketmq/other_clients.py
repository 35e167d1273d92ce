"""Runs the programs in go/, cpp/ and node/, with and without signatures. None of their clients is tested with TLS."""

import os
import pathlib
import re
import subprocess

from testkit import packages
from testkit.environment import WORK

from rocketmq_harness import RocketMqTest

SOURCES = pathlib.Path(__file__).parent


class Anonymous(RocketMqTest):
    credentials = {}

    def client(self, node=None, **options):
        return super().client(node, **self.credentials | options)

    def test_go(self):
        packages.run(["go", "test", "-c", "-vet", "off", "-o", WORK / "go-suite"], cwd=SOURCES / "go")
        command = [WORK / "go-suite", "-test.v", "-test.parallel", "32"]
        self.run_program("go/client_test.go", command, ROCKETMQ_GO_LOG_LEVEL="fatal")
        [dead] = self.client().receive(self.group, f"%DLQ%{self.topic}-TestRetries")
        self.assertEqual((dead.body, dead.reconsume_times), (b"poison", 3))

    def test_cpp(self):
        self.run_program("cpp/suite.py", [packages.python("rocketmq==0.4.4"), SOURCES / "cpp/suite.py"])

    def test_node(self):
        modules = packages.npm("ali-ons@3.12.0")
        self.run_program("node/suite.js", ["node", SOURCES / "node/suite.js"], NODE_PATH=str(modules))

    def run_program(self, source, command, **variables):
        for scenario in re.findall(r"(?:def|func|function) ([Tt]est\w+)\(", (SOURCES / source).read_text()):
            name = self.create_topic(f"{self.topic}-{scenario}", 4)
            # Otherwise a client finds its retry topic only when it next polls the routes.
            if "retr" in scenario.lower():
                self.create_topic(f"%RETRY%{name}")
        settings = dict(prefix=self.topic, name_servers=self.name_servers, **self.credentials)
        settings["broker"] = f"127.0.0.1:{self.broker.nodes[0].rocketmq_port}"
        variables |= {f"SUITE_{name.upper()}": value for name, value in settings.items()}
        # The clients keep logs and offsets in the home directory.
        code = subprocess.call(command, env=os.environ | variables | {"HOME": str(WORK)}, cwd=WORK, timeout=300)
        self.assertEqual(code, 0, "a scenario failed; see the output above")


class Signed(Anonymous):
    credentials = {"user": "application", "secret": "a secret of the tests"}
    settings, secure = {"rocketmq.credentials.file": WORK / "access-keys"}, False
    # The Go pull consumer needs public routes, and therefore an authorizer. The CLI is anonymous too.
    settings |= {"authorizer.class.name": "StandardAuthorizer", "super.users": "User:application;User:ANONYMOUS"}
    settings |= {"unrestricted.access": "loopback"}

    @classmethod
    def configure(cls, nodes):
        (WORK / "access-keys").write_text("{user}={secret}\n".format(**cls.credentials))
