"""ACL changes at run time, ACLs in a cluster, and the CLI under restricted permissions.

The permissions that each request needs are compared with Kafka's in ../kafka/ecosystem.
"""

import os
import pathlib
import re
import struct
import subprocess

from testkit.environment import BINARY, ROOT, WORK
from testkit.ports import free_port
from testkit.sasl_client import RawClient, request, sized, string
from testkit.security import CA_CERT, PASSWORD_FILE, BrokerTestCase, Node, eventually, run_cli

ENFORCED = {"authorizer.class.name": "StandardAuthorizer", "super.users": "User:ANONYMOUS"}
TOPIC_AUTHORIZATION_FAILED, GROUP_AUTHORIZATION_FAILED, INVALID_REQUEST, POLICY_VIOLATION = 29, 30, 42, 44
FETCH_SESSION_ID_NOT_FOUND = 70


def cli_as_pat(node, line, stdin=""):
    login = ["--sasl-mechanism", "PLAIN", "--sasl-user", "pat", "--sasl-password-file", PASSWORD_FILE]
    return run_cli(*line.split(), "-s", node.address("SASL_PLAINTEXT"), *login, stdin=stdin)


def acl(node, line):
    return node.cli("acl", *line.split())


def authenticated(node, user="pat", **options):
    conn = RawClient(node, "SASL_PLAINTEXT", **options)
    assert conn.plain(user) == (0, "")
    return conn


def array(items):
    return struct.pack(">i", len(items)) + b"".join(items)


def fetch(session=0, epoch=0, wait_ms=0):
    """Builds a Fetch for partition 0 of topic t. An incremental fetch omits it, as the session already has
    it.
    """
    topics = [] if session else [string("t") + array([struct.pack(">iqqi", 0, 0, -1, 9999)])]
    return request(1, 7, struct.pack(">iiiibii", -1, wait_ms, 1, 9999, 0, session, epoch) + array(topics) + array([]))


def parse_fetch(response):
    """Returns the partition's error code and whether the response contains the test record."""
    return struct.unpack_from(">h", response, 29)[0], b"precious" in response


def create_acls(conn, rules):
    """Creates an ACL for each (topic, principal, host, operation) and returns the error codes."""
    body = array(
        [
            b"\2" + string(name) + b"\3" + string(principal) + string(host) + bytes([operation, 3])
            for name, principal, host, operation in rules
        ]
    )
    response, pos, codes = conn.exchange(request(30, 1, body)), 12, []
    while pos < len(response):
        code, length = struct.unpack_from(">hh", response, pos)
        codes.append(code)
        pos += 4 + max(length, 0)
    return codes


class Acls(BrokerTestCase):
    def assert_exit(self, result, code, expected):
        self.assertTrue(result[0] == code and expected in result[1], result)

    def test_parked_fetch_and_fetch_session_follow_acl_changes(self):
        # Use one shard, so that other connections can find the fetch session.
        node = self.start_node(ENFORCED | {"cores": 1})
        node.cli("topic", "create", "t", "--partitions", 1)
        acl(node, "allow pat read --topic t")
        conn = authenticated(node)
        session = struct.unpack_from(">i", conn.exchange(fetch()), 10)[0]
        self.assertNotEqual(session, 0)
        conn.socket.sendall(fetch(session, 1, 60_000))
        eventually(lambda: node.metric("corelane_fetches_parked") == 1)
        acl(node, "delete pat")
        node.cli("produce", "t", stdin="precious")
        self.assertEqual(parse_fetch(conn.exchange()), (TOPIC_AUTHORIZATION_FAILED, False))
        self.assertEqual(parse_fetch(conn.exchange(fetch(session, 2))), (TOPIC_AUTHORIZATION_FAILED, False))
        acl(node, "allow pat read --topic t --host 127.0.0.1")
        self.assertEqual(parse_fetch(conn.exchange(fetch(session, 3))), (0, True))
        response = authenticated(node, "paul").exchange(fetch(session, 4))
        self.assertEqual(struct.unpack_from(">h", response, 8)[0], FETCH_SESSION_ID_NOT_FOUND)
        response = authenticated(node, source="127.0.0.2").exchange(fetch(session, 4))
        self.assertEqual(parse_fetch(response), (TOPIC_AUTHORIZATION_FAILED, False))

    def test_subnet_deny_applies_only_to_its_addresses(self):
        node = self.start_node(ENFORCED)
        node.cli("produce", "t", stdin="precious")
        acl(node, "allow pat read --topic t --host 127.0.0.0/8")
        acl(node, "deny pat read --topic t --host ::ffff:127.0.1.0/120")
        code_from = lambda source: parse_fetch(authenticated(node, source=source).exchange(fetch()))[0]
        self.assertEqual([code_from("127.0.0.255"), code_from("127.0.1.7")], [0, TOPIC_AUTHORIZATION_FAILED])
        acl(node, "delete --deny pat --host 127.0.1.0/24")
        self.assertEqual(code_from("127.0.1.7"), 0)

    def test_internal_topics_are_auto_created_only_for_authorized_clients(self):
        node = self.start_node(ENFORCED | {"transaction.state.log.min.isr": 1})
        find_coordinator_requests = [request(10, 1, string("x") + kind) for kind in (b"\0", b"\1")]
        for conn, count in ((authenticated(node), 0), (RawClient(node, "PLAINTEXT"), 2)):
            self.assertTrue(all(map(conn.exchange, find_coordinator_requests)))
            topics = RawClient(node, "PLAINTEXT").exchange(request(3, 0, array([])))
            self.assertEqual(sum(name in topics for name in (b"__consumer_offsets", b"__transaction_state")), count)
        self.assertIn("min.insync.replicas", node.cli("topic", "describe", "__transaction_state"))

    def test_pending_join_fails_when_group_permission_is_revoked(self):
        node = self.start_node(ENFORCED | {"group.initial.rebalance.delay.ms": 0})
        acl(node, "allow pat read --group g")
        first, pat = RawClient(node, "PLAINTEXT"), authenticated(node)
        first.exchange(request(10, 0, string("g")))
        described = lambda: first.exchange(request(15, 0, array([string("g")])))
        eventually(lambda: b"Dead" in described())
        join = request(
            11,
            0,
            string("g") + struct.pack(">i", 60_000) + string("") + string("any") + array([string("p") + sized(b"")]),
        )
        member = re.search(rb"talk-[-\w]{36}", first.exchange(join))[0].decode()
        pat.socket.sendall(join)
        eventually(lambda: b"PreparingRebalance" in described())
        acl(node, "deny pat all --group *")
        first.exchange(request(13, 0, string("g") + string(member)))
        self.assertEqual(struct.unpack_from(">hi", pat.exchange(), 4), (GROUP_AUTHORIZATION_FAILED, -1))

    def test_cli_works_with_minimal_permissions_and_denied_commands_change_nothing(self):
        node = self.start_node(ENFORCED | {"group.initial.rebalance.delay.ms": 0})
        node.cli("produce", "other", stdin="kept")
        acl(node, "allow pat read,write,create --prefix --topic shop- --group shop-")
        acl(node, "allow * describe --topic other")
        node.cli("topic", "create", "hidden")
        node.broker.kill()
        node.broker.start()
        for line, code, expected in (
            ("topic create shop-a", 0, "created"),
            ("produce shop-a", 0, ""),
            ("consume shop-a --group shop-g --exit", 0, "sent"),
            ("topic describe shop-a", 0, "not authorized to describe the topic's settings"),
            ("status", 0, "2 topics"),
            ("consume shop-a --group g --exit", 1, "authori"),
            *(
                (line, 1, "authori")
                for line in (
                    "produce other",
                    "produce new",
                    "consume other --exit",
                    "topic delete other",
                    "topic create new",
                )
            ),
            *((line, 1, "authori") for line in ("user delete ann", "acl list", "acl allow pat all --cluster")),
            ("acl allow pat write --group g", 2, "none of these"),
            ("acl deny pat read --topic shop*", 2, "--prefix"),
            ("acl allow pat read", 2, "--topic"),
        ):
            with self.subTest(line):
                self.assert_exit(cli_as_pat(node, line, "sent"), code, expected)
        self.assertEqual(node.cli("topic", "list").split(), ["hidden", "is-it-there", "other", "shop-a"])
        self.assertEqual(node.cli("consume", "other", "--exit"), "kept\n")
        acl(node, "deny pat write --topic shop-a")
        self.assertEqual(len(acl(node, "list pat --topic shop-a").splitlines()), 4)
        self.assertEqual(
            acl(node, "delete pat write --prefix --topic shop-"),
            "deleted: Allow User:pat to Write Topic prefix shop- from *\n",
        )
        acl(node, "delete pat")
        self.assertEqual(
            acl(node, "list"),
            "Allow User:* to Describe Topic other from *\nDeny User:pat to Write Topic shop-a from *\n",
        )

    def test_allow_everyone_if_no_acl_found_and_create_acls_does_not_lock_itself_out(self):
        node = self.start_node(ENFORCED | {"allow.everyone.if.no.acl.found": "true"})
        self.assert_exit(cli_as_pat(node, "produce t", "x"), 0, "")
        self.assert_exit(cli_as_pat(node, "acl allow paul describe,alter --cluster --topic t"), 0, "Alter Cluster")
        for line, code in (("produce t", 1), ("produce u", 0), ("acl list", 1)):
            self.assert_exit(cli_as_pat(node, line, "x"), code, "")

    def test_audit_log_aggregates_denials_and_resists_log_injection(self):
        node = self.start_node(ENFORCED | {"cores": 1})
        pat = authenticated(node)
        for _ in range(300):
            pat.exchange(fetch())
        pat.exchange(request(15, 0, array([string(f"{number}\nforged" + "x" * 999) for number in range(500)])))
        authenticated(node, "paul").exchange(fetch())
        # Each is denied twice, because the command first looks the topic up.
        for _ in range(2):
            cli_as_pat(node, "topic delete t")
        acl(node, "allow pat read --topic t")
        node.broker.stop()
        output = node.log_text()
        times = [int(item) for item in re.findall(r'audit: .* user="pat".* times=(\d+)', output)]
        self.assertTrue(
            sum(times) == 804 and len(times) < 50 and "\nforged" not in output and "x" * 300 not in output, times
        )
        self.assertIn('refused user="paul" client=127.0.0.1 operation=Read resource=Topic name="t" times=1', output)
        for change in ("set a password of user ann", "created ACL: Allow User:pat to Read Topic t from *"):
            self.assertIn(f'changed user="ANONYMOUS" client=127.0.0.1 change="{change}"', output)

    def test_acls_are_validated_and_limited(self):
        node = self.start_node(ENFORCED)
        conn = RawClient(node, "PLAINTEXT")
        invalid = [
            ("", "User:a", "*", 3),
            ("t", "a", "*", 3),
            ("t", "User:a", "*", 1),
            ("t", "User:a", "*", 99),
            ("t" * 5000, "User:a", "*", 3),
        ]
        self.assertEqual(create_acls(conn, invalid), [INVALID_REQUEST] * 5)
        self.assertEqual(
            create_acls(conn, [("t", "User:a", f"::{number % 1001}", 3) for number in range(1002)]),
            [0] * 1000 + [POLICY_VIOLATION, 0],
        )
        codes = [
            code
            for part in range(21)
            for code in create_acls(conn, [(f"{number}", f"User:{part:<4000}", "*", 3) for number in range(200)])
        ]
        self.assertEqual((set(codes[:4000]), codes[-1]), ({0}, POLICY_VIOLATION))
        for operation, code in ((1, POLICY_VIOLATION), (0, INVALID_REQUEST)):
            response = conn.exchange(request(31, 1, array([struct.pack(">bhbhhbb", 1, -1, 1, -1, -1, operation, 1)])))
            self.assertEqual(struct.unpack_from(">h", response, 12)[0], code)
        node.broker.kill()
        node.broker.start()
        self.assertEqual(len(acl(node, "list").splitlines()), 1000 + codes.count(0))

    def test_queue_commands_work_over_tls_with_the_permissions_of_the_guide(self):
        node = self.start_node(ENFORCED)
        login = ["--sasl-mechanism", "PLAIN", "--sasl-user", "pat", "--sasl-password-file", PASSWORD_FILE]

        def as_pat(line):
            return run_cli(*line.split(), "-s", node.address("SASL_SSL"), "--tls-ca", CA_CERT, *login)

        node.cli("topic", "create", "t", "--partitions", 1)
        node.cli("produce", "t", stdin="precious")
        acl(node, "allow pat read --topic t --group g")
        acl(node, "allow pat create,describe,describe-configs --topic dlq.t")
        acl(node, "allow pat alter-configs --group g")
        self.assert_exit(as_pat("queue create g --topic t --dead-letter-topic dlq.t"), 1, "write access to its target")
        acl(node, "allow pat write --topic dlq.t")
        self.assert_exit(as_pat("queue create g --topic t --dead-letter-topic dlq.t"), 0, "created a queue")
        self.assert_exit(as_pat("consume t --share-group other -n 1"), 1, "group authorization failed")
        self.assert_exit(as_pat("consume t --share-group g -n 1 --ack reject"), 0, "precious")
        eventually(lambda: '"dead":1' in as_pat("queue describe g --json")[1])
        self.assert_exit(as_pat("queue dead-letters g"), 1, "authorization failed")
        acl(node, "allow pat read --topic dlq.t")
        self.assert_exit(as_pat("queue dead-letters g"), 0, "precious")
        for grant in (
            "write --transactional-id dlq.t.corelane-redrive",
            "read --group dlq.t.corelane-redrive",
            "write --topic t",
        ):
            self.assert_exit(as_pat("redrive --from dlq.t"), 1, "authorization failed; this needs")
            acl(node, f"allow pat {grant}")
        self.assert_exit(as_pat("redrive --from dlq.t"), 0, "redrove 1 record")
        self.assertEqual(node.cli("consume", "t", "--exit"), "precious\nprecious\n")

    def test_ineffective_authorizer_settings_are_reported(self):
        self.assert_exit(
            run_cli(*Node(ENFORCED | {"super.users": "User:a,User:b"}).broker.options, "--check"), 78, "User:admin;"
        )
        node = self.start_node({"super.users": "User:a"})
        self.assertIn("ACLs are not enforced", node.log_text())
        self.assert_exit(cli_as_pat(node, "acl list"), 1, "authorizer.class.name is not set")

    def test_acls_apply_on_restarted_nodes_and_may_stop_requires_access_to_all_topics(self):
        nodes = self.spawn_cluster(ENFORCED, {})
        nodes[0].cli("cluster", "wait")
        nodes[0].cli("topic", "create", "t", "--partitions", 3)
        for grant in (
            "describe --cluster",
            "describe-configs --cluster",
            "describe --topic *",
            "describe-configs --topic *",
        ):
            self.assert_exit(
                cli_as_pat(nodes[0], "cluster may-stop 1"), 1, "not authorized to describe the whole cluster"
            )
            acl(nodes[0], f"allow pat {grant}")
        acl(nodes[1], "allow pat read,write --topic t")
        eventually(lambda: all("Write" in acl(node, "list") for node in nodes))
        self.assert_exit(cli_as_pat(nodes[2], "cluster wait"), 0, "")
        self.assert_exit(cli_as_pat(nodes[2], "produce t", "x"), 0, "")
        nodes[2].broker.stop()
        acl(nodes[0], "delete pat read --topic t")
        nodes[2].broker.start()
        for node in (nodes[2], nodes[0]):
            self.assertEqual(parse_fetch(authenticated(node).exchange(fetch()))[0], TOPIC_AUTHORIZATION_FAILED)

    def test_security_guide_sets_up_tls_scram_and_acls_from_the_first_start(self):
        page = (ROOT / "docs/operate/security.md").read_text()
        address, work_dir = f"127.0.0.1:{free_port()}", WORK / "page"
        before, start, after, trial = re.findall(
            r"```sh\n(.*?)```", page.replace("127.0.0.1:9092", address).replace("\\\n", ""), re.S
        )[:4]
        self.assertEqual((before + start + after).count("\n"), 6)
        work_dir.mkdir()
        env = {"PATH": f"{pathlib.Path(BINARY).parent}:{os.environ['PATH']}", "CORELANE_CORES": "1"}
        shell = {
            "shell": True,
            "cwd": work_dir,
            "text": True,
            "env": env | {"CORELANE_ADMIN_LISTENER": "none", "CORELANE_STORAGE_VOLATILE": "true"},
        }
        subprocess.run(before, **shell, capture_output=True, check=True)
        with subprocess.Popen(f"exec {start}", **shell, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as broker:
            try:
                self.assertTrue(any("is ready" in line for line in broker.stdout))
                result = subprocess.run(
                    f'set -e; corelane() {{ command corelane "$@" -s {address}; }}\n{after}{trial}',
                    **shell,
                    capture_output=True,
                    timeout=90,
                )
            finally:
                broker.terminate()
        self.assertTrue(
            result.stdout.endswith("hello\n") and result.returncode == 1 and "authorization failed" in result.stderr,
            result,
        )
