"""Tests in Chromium that topics and queues can be protected, and restored under another name."""

import tempfile

from playwright.sync_api import expect

from testkit.environment import WORK

from helpers import cli_json, cli_json_lines
from test_console_amqp import MessagingConsoleTestCase, amqp_route


class ProtectionConsole(MessagingConsoleTestCase):
    def test_protection_disables_deletion_until_it_is_lifted(self) -> None:
        node = self.start_amqp_node()
        for line in "topic create orders jobs -p 1", "queue create workers --topic jobs", "queue create mail":
            cli_json_lines(node, line)
        self.open_console(node)
        for page, noun, name in [
            ("topics/orders", "topic", "orders"),
            ("queues/workers", "queue", "workers"),
            (amqp_route("queues", "/", "mail"), "queue", "mail"),
        ]:
            self.navigate(page)
            delete = self.page.get_by_role("button", name=f"Delete {name}", exact=True)
            self.run_action("Protect")
            self.assert_tile("Protected", "Yes")
            expect(delete).to_be_disabled()
            self.assertIs(cli_json(node, f"{noun} describe {name}")["protected"], True)
            self.check_accessibility(f"protected-{name}")
            self.run_action("Unprotect")
            expect(delete).to_be_enabled()

    def test_queue_is_restored_under_another_name(self) -> None:
        bucket = {"remote.log.storage.url": f"file://{tempfile.mkdtemp(dir=WORK)}"}
        node = self.start_node({"console.listener.name": "PLAINTEXT"} | bucket)
        for line in "queue create mail", "amqp publish --queue mail x", "backup create --cluster":
            cli_json_lines(node, line)
        self.open_console(node)
        self.navigate("backups")
        self.run_action("Restore", **{"queue": "mail", "as": "mail-restored"})
        expect(self.rows("Operations").first).to_contain_text("succeeded")
        self.assert_shows("AMQP queues: 1")
        self.check_accessibility("restored-queue")
        self.assertEqual(cli_json(node, "queue describe mail-restored")["ready"], 1)
