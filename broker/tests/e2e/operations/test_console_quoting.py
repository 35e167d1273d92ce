"""The commands that the console shows, as a shell reads them."""

import json
import subprocess
import unittest
from pathlib import Path

CALL_JS = Path(__file__).resolve().parents[3] / "tools/console/call.js"
FORMAT = """
session.about = { server: "host" };
const format = (name) => commandLine(command("queue delete", [name], option("--vhost", name || "/")));
console.log(JSON.stringify(JSON.parse(process.argv[1]).map(format)));
"""


def pasted(names):
    """Returns for each name the arguments that `corelane` receives from the console's command."""
    node = ["node", "--input-type=module", "--eval", CALL_JS.read_text() + FORMAT, json.dumps(names)]
    for line in json.loads(subprocess.check_output(node)):
        assert line.replace("\n", "").replace("\xa0", "").isprintable(), repr(line)
        script = "corelane() { printf '%s\\0' \"$@\"; }\n" + line
        yield subprocess.check_output(["sh", "-c", script]).decode().split("\0")[:-1]


class Quoting(unittest.TestCase):
    def test_shell_passes_every_name_unchanged(self):
        names = ["", "--", "$HOME", "a;echo b", "$&", *(f"{chr(code)}a{chr(code)}" for code in range(1, 0xA1))]
        for name, arguments in zip(names, pasted(names), strict=True):
            dashed, plain = [f"--vhost={name}", "-s", "host", "--", name], [name, "--vhost", name or "/", "-s", "host"]
            self.assertEqual(arguments, ["queue", "delete", *(dashed if name.startswith("-") else plain)])

    def test_name_with_nul_gives_no_command(self):
        self.assertEqual(list(pasted(["billing\0"])), [[]])
