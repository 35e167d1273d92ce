"""The Kafka connections of disabled and deleted users. No authorizer is set, so only closing a connection stops it."""

from testkit.certificates import certificate
from testkit.ports import free_port
from testkit.sasl_client import RawClient
from testkit.security import (
    CA,
    NODE_PORTS,
    PASSWORD_FILE,
    SECRET,
    BrokerTestCase,
    Node,
    eventually,
    run_cli,
    token,
    write_file,
)

AUTH_OK = (0, "")
DISABLED = (58, "Authentication failed: the user is disabled")


class Logins(BrokerTestCase):
    def setUp(self):
        self.node = self.start_node({"ssl.client.auth": "requested", "connection.failed.authentication.delay.ms": 0})

    def logged_in(self, method, *args):
        conn = RawClient(self.node)
        self.assertEqual(getattr(conn, method)(*args), AUTH_OK)
        return conn

    def test_disabling_ends_every_kind_of_login_and_survives_a_restart(self):
        node, pem = self.node, certificate("till", CA, subject="")
        logins = [("scram",), ("plain", "ann"), ("plain", "pat"), ("bearer", token())]
        conns = [self.logged_in(*login) for login in logins] + [RawClient(node, "SSL", pem)]
        bystander = self.logged_in("plain", "paul")
        self.assertTrue(all(conn.is_served() for conn in conns))
        for user in (users := ("ann", "pat", "CN=till")):
            node.cli("user", "disable", user)
        # The broker closes them although they send nothing.
        self.assertEqual([conn.exchange() for conn in conns], [None] * 5)
        self.assertTrue(bystander.is_served())
        self.assertEqual(node.log_text().count('at="revoked"'), 5)

        node.broker.kill()
        node.broker.start()
        self.assertEqual([getattr(RawClient(node), method)(*args) for method, *args in logins], [DISABLED] * 4)
        self.assertFalse(RawClient(node, "SSL", pem).is_served())
        eventually(lambda: 'refused user="CN=till"' in node.log_text())
        for user in users:
            node.cli("user", "enable", user)
        self.assertTrue(all(self.logged_in(*login).is_served() for login in logins))
        self.assertTrue(RawClient(node, "SSL", pem).is_served())

    def test_deletion_closes_password_logins_but_a_new_password_does_not(self):
        conns, with_token = [self.logged_in("scram"), self.logged_in("plain", "ann")], self.logged_in("bearer", token())
        self.assertIn("stay open", self.node.cli("user", "password", "ann"))
        self.assertTrue(all(conn.is_served() for conn in conns))
        self.node.cli("user", "delete", "ann")
        self.assertEqual([conn.exchange() for conn in conns], [None] * 2)
        self.assertTrue(with_token.is_served())

    def test_deleting_a_disabled_user_does_not_admit_its_token(self):
        node = self.node
        self.assertEqual(RawClient(node).scram(mid_exchange=lambda: node.cli("user", "disable", "ann")), DISABLED)
        self.assertIn("stays disabled", node.cli("user", "delete", "ann"))
        self.assertEqual(RawClient(node).bearer(token()), DISABLED)
        self.assertIn("user enable", node.cli("user", "create", "ann", "--password-file", PASSWORD_FILE))


class Peers(BrokerTestCase):
    def test_disabling_anonymous_does_not_lock_out_other_nodes(self):
        ports = [free_port(NODE_PORTS) for _ in range(3)]
        settings = {"cluster": ",".join(f"127.0.0.1:{port}" for port in ports), "cores": 1}
        settings["cluster.secret.file"] = write_file("secret", SECRET * 2)
        nodes = [Node(settings, port) for port in ports]
        is_ready = lambda: all(run_cli("health", "--ready", "-a", node.admin_address)[0] == 0 for node in nodes)
        for node in nodes:
            self.addCleanup(node.destroy)
            node.broker.spawn()
        eventually(is_ready)
        login = ["--sasl-mechanism", "PLAIN", "--sasl-user", "pat", "--sasl-password-file", PASSWORD_FILE]
        self.assertEqual(run_cli("user", "disable", "ANONYMOUS", "-s", nodes[0].address("SASL_PLAINTEXT"), *login)[0], 0)
        nodes[2].broker.kill()
        nodes[2].broker.spawn()
        eventually(is_ready)
        self.assertFalse(any(RawClient(node, "PLAINTEXT").is_served() for node in nodes))
