"""Tests the console's user pages in Chromium, against what the CLI reports."""

from playwright.sync_api import expect

from helpers import cli_json
from test_console import MARKUP, WITH_ACLS, ConsoleTestCase


class UsersConsole(ConsoleTestCase):
    def test_user_pages_are_accessible_and_their_actions_take_effect(self):
        node = self.start_node(WITH_ACLS)
        for line in ("topic create orders", "topic create paid --view-of orders --filter paid"):
            node.cli(*line.split())
        node.cli("acl", "deny", "ann", "write", "--topic", "orders")
        node.cli("user", "grant", "ann", "read,write", f"--queue={MARKUP}")
        describe = lambda: cli_json(node, "user describe ann")
        self.open_console(node)
        self.log_in("pat")
        self.navigate("users/ann")
        self.run_action("Grant rights", "no consumer group", right_read=True, name="orders")
        self.run_action("Grant rights", right_read=True, name="orders", group="billing")
        self.run_action("Check what", "Allowed to read (kafka): grant", name="orders")
        node.cli("forward", "transfer", "view:paid", "--to", "ann")
        for variant, width in (("dark-phone", 340), ("light", 1280)):
            self.switch_theme()
            self.page.set_viewport_size({"width": width, "height": 860})
            for page, text in (("users", "Enabled"), ("users/ann", MARKUP)):
                self.navigate(page)
                self.assert_shows(text)
                self.check_accessibility(f"{variant}-{page}")

        self.run_action("Revoke read,write on queue", rights="write")
        self.assertEqual([row["operations"] for row in describe()["rights"] if row["source"] == "grant"], [["read"]] * 3)
        self.run_action("Grant rights", "topic shop-*", right_write=True, name="shop-", prefix=True)
        self.run_action("Add tag")
        self.assertEqual(describe()["tags"], ["management"])
        self.run_action("Revoke the tags")
        self.assertEqual(describe()["tags"], [])
        self.run_action("Reset password for ann", "not be shown again", keep=True)
        self.assert_tile("Password", "New and old")
        self.run_action("Discard old password")
        self.assertFalse(describe()["has_old_password"])
        self.run_action("Disable user ann", "view:paid")
        self.assert_tile("State", "Disabled")
        self.run_action("Enable user ann")
        self.assertFalse(describe()["disabled"])
        self.run_action("Delete user ann", "would pause")
        self.run_action("Delete user ann", "Transferred: view:paid", heir="pat")
        self.assertEqual(cli_json(node, "user list"), [])

        self.press("Look up")
        self.page.get_by_role("dialog").get_by_label("Name").fill("CN=till")
        self.page.keyboard.press("Enter")
        self.page.get_by_role("link", name="CN=till").click()
        expect(self.page.locator("h1")).to_have_text("User CN=till")
        self.run_action("Disable user CN=till", "does not exist")
        self.run_action("Disable user CN=till", force=True)
        self.assertTrue(cli_json(node, "user list")[0]["disabled"])
