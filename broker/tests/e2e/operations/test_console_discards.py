"""Tests the console's Discards page in Chromium."""

from helpers import cli_json_lines
from test_console import ConsoleTestCase


class Discards(ConsoleTestCase):
    def test_discards_are_shown_with_their_causes(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        cli_json_lines(node, "produce orders", "one\ntwo\n")
        cli_json_lines(node, "queue create billing --topic orders")
        cli_json_lines(node, "topic trim orders --before end -y")
        self.open_console(node)
        self.navigate("discards")
        self.assert_shows("group billing on topic orders")
        self.assert_shows("deleted before their delivery")
        self.check_accessibility("discards")
