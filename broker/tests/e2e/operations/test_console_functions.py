"""Tests the console's Functions pages in Chromium."""

import subprocess

from testkit.environment import BINARY

from helpers import cli_json, cli_json_lines
from test_console import ConsoleTestCase


class Functions(ConsoleTestCase):
    def test_function_is_shown_and_its_dead_letters_can_be_redriven(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        cli_json_lines(node, "produce orders", "one\ntwo\nthree\n")
        options = "function run loud --from orders --to loud --dead-letter bad --exit".split()
        program = ["awk", "/two/ { exit 7 } { print toupper($0) }"]
        subprocess.run([BINARY, *options, "-s", node.address("PLAINTEXT"), "--", *program], check=True)
        self.open_console(node)
        self.navigate("functions")
        self.assert_shows("stopped")
        self.check_accessibility("functions")
        self.navigate("functions/loud")
        self.assert_tile("Written", "2")
        self.assert_shows("exited with status 7")
        self.check_accessibility("functions/loud")
        self.run_action("Redrive all")
        self.assertEqual(cli_json_lines(node, "consume orders --exit")[-1]["value"], "two")
        self.run_action("Delete")
        self.assertEqual(cli_json(node, "function list"), [])
