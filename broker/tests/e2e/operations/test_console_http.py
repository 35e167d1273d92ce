"""Tests the console's view of HTTP proxies in Chromium."""

import subprocess

from playwright.sync_api import expect

from testkit.environment import BINARY
from testkit.ports import free_port
from testkit.security import SECRET, eventually

from helpers import cli_json_lines
from test_console import ConsoleTestCase


class HttpProxy(ConsoleTestCase):
    def test_connections_page_lists_each_user_of_a_proxy(self):
        node = self.start_node({"console.listener.name": "PLAINTEXT"})
        cli_json_lines(node, "topic create orders")
        self.open_console(node)
        self.navigate("connections")
        self.assert_shows("Client connections")
        table = self.page.locator("section", has_text="HTTP proxy users")
        expect(table).to_be_hidden()

        address = f"127.0.0.1:{free_port()}"
        options = ["--listen", address, "--sasl-mechanism", "PLAIN", "-s", node.address("SASL_PLAINTEXT")]
        proxy = subprocess.Popen([BINARY, "http", *options])
        self.addCleanup(proxy.wait)
        self.addCleanup(proxy.kill)
        for user in ("pat", "paul"):
            produce = ["curl", "-fs", "-u", f"{user}:{SECRET}", "-d", "hello", f"{address}/topics/orders"]
            eventually(lambda: subprocess.run(produce, capture_output=True).returncode == 0)
            row = table.get_by_role("row").filter(has_text=user)
            expect(row.get_by_role("cell").nth(1)).to_have_text("127.0.0.1")
        expect(table.locator("tbody tr")).to_have_count(2)
        self.check_accessibility("http-proxy-users")
