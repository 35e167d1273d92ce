"""ACLs that name a host, for callers of the admin API and the console whose address is not the node's."""

import json

import requests
from testkit.certificates import authority
from testkit.environment import TIMEOUT

from client import ApiTest

NODE, REMOTE = "127.0.0.1", "127.0.0.2"


def post(source, url, body, **options):
    """Sends a request from the address `source`, which claims to come from the node."""
    with requests.Session() as session:
        session.get_adapter(url).init_poolmanager(1, 1, source_address=(source, 0))
        headers = {"X-Forwarded-For": NODE}
        return session.post(url, json=body, headers=headers, verify=authority(), timeout=TIMEOUT, **options)


class Hosts(ApiTest):
    secure, settings = True, {"console": "open"}

    def setUp(self):
        super().setUp()
        self.caller = self.unique()
        self.api("PUT", f"users/{self.caller}", {"password": "secret", "tags": "administrator"})

    def add_acl(self, effect, user, host):
        self.call(f"POST acls/{effect}", {"user": user, "operations": ["create"], "topic": "*", "host": host})
        self.addCleanup(self.call, f"DELETE acls/{effect}?user={user}&operations=create&topic=*&host={host}")

    def create_topics(self, source, denial=None, auth=None):
        """Creates a topic through the API and both ports of the console. With `denial`, each must fail with it."""
        user, password = auth = auth or (self.caller, "secret")
        prefix = f"{self.unique()}-"
        response = post(source, f"{self.node.admin_url}/v1/topics", {"topic": prefix}, auth=auth)
        self.assertEqual(response.status_code, 403 if denial else 201, response.text)
        self.assertIn(denial or prefix, response.text)
        login = {"mechanism": "SCRAM-SHA-256", "user": user, "password": password}
        for index, url in enumerate([self.node.admin_url, self.node.management_url]):
            call = {"words": ["topic", "create", f"{prefix}{index}"], "login": login}
            response = post(source, f"{url}/console/call", call | {"caller": NODE, "way": {"caller": NODE}})
            self.assertIn(denial or prefix, response.text)
            self.assertEqual(json.loads(response.text.splitlines()[0])["code"], 1 if denial else 0, response.text)
        self.assertEqual(len(self.column(f"GET topics?contains={prefix}", "topic")), 0 if denial else 3)
        if denial:
            self.assertRegex(self.node.log_text(), f'audit: refused user="{user}" client={source}.*POST /v1/topics')
            self.assertRegex(self.node.log_text(), f'audit: refused user="{user}".*{denial}')

    def test_caller_does_not_escape_a_deny_for_its_host(self):
        self.add_acl("allow", self.caller, "*")
        self.create_topics(REMOTE)
        self.add_acl("deny", "*", f"{REMOTE}/31")
        self.create_topics(REMOTE, f"a DENY ACL applies to host {REMOTE}")
        self.create_topics("127.0.0.4")
        self.create_topics(REMOTE, auth=(self.broker.user, self.broker.password))

    def test_caller_does_not_gain_an_allow_for_the_node(self):
        self.add_acl("allow", self.caller, NODE)
        self.create_topics(REMOTE, f"an ALLOW ACL applies to host {NODE}")
        self.create_topics(NODE)
        self.add_acl("allow", self.caller, REMOTE)
        self.create_topics(REMOTE)
