"""What ACLs do over time, on several nodes and to `corelane`. What each request needs is compared with Kafka in ../programs."""

import os
import pathlib
import re
import struct
import subprocess

from bed import BINARY, PASSWORD, WORK, Case, Node, command, eventually, free_port
from talk import Talk, request, sized, text

ENFORCED = {"authorizer.class.name": "StandardAuthorizer", "super.users": "User:ANONYMOUS"}
TOPIC_REFUSED, GROUP_REFUSED, INVALID, TOO_MANY = 29, 30, 42, 44


def by_pat(node, line, given=""):
    login = ["--sasl-mechanism", "PLAIN", "--sasl-user", "pat", "--sasl-password-file", PASSWORD]
    return command(*line.split(), "-s", node.at("SASL_PLAINTEXT"), *login, given=given)


def acl(node, line):
    return node.do("acl", *line.split())


def logged_in(node, user="pat", **more):
    talk = Talk(node, "SASL_PLAINTEXT", **more)
    assert talk.plain(user) == (0, "")
    return talk


def array(items):
    return struct.pack(">i", len(items)) + b"".join(items)


def fetch(session=0, epoch=0, wait_ms=0):
    """Of partition 0 of t, which a session that is there knows already."""
    topics = [] if session else [text("t") + array([struct.pack(">iqqi", 0, 0, -1, 9999)])]
    return request(1, 7, struct.pack(">iiiibii", -1, wait_ms, 1, 9999, 0, session, epoch) + array(topics) + array([]))


def fetched(answer):
    """The partition's code, and whether it has the record."""
    return struct.unpack_from(">h", answer, 29)[0], b"precious" in answer


def create(talk, rules):
    """The code for each name, principal, host and operation."""
    body = array([b"\2" + text(name) + b"\3" + text(who) + text(host) + bytes([operation, 3]) for name, who, host, operation in rules])
    answer, at, codes = talk.exchange(request(30, 1, body)), 12, []
    while at < len(answer):
        code, length = struct.unpack_from(">hh", answer, at)
        codes.append(code)
        at += 4 + max(length, 0)
    return codes


class Acls(Case):
    def ends(self, ended, code, said):
        self.assertTrue(ended[0] == code and said in ended[1], ended)

    def test_a_fetch_that_waits_and_its_session_follow_a_right_that_goes_and_comes(self):
        # One shard, so that others find the session.
        node = self.started(ENFORCED | {"cores": 1})
        node.do("topic", "create", "t", "--partitions", 1)
        acl(node, "allow pat read --topic t")
        talk = logged_in(node)
        session = struct.unpack_from(">i", talk.exchange(fetch()), 10)[0]
        self.assertNotEqual(session, 0)
        talk.socket.sendall(fetch(session, 1, 60_000))
        eventually(lambda: node.metric("corelane_fetches_parked") == 1)
        acl(node, "delete pat")
        node.do("produce", "t", given="precious")
        self.assertEqual(fetched(talk.exchange()), (TOPIC_REFUSED, False))
        self.assertEqual(fetched(talk.exchange(fetch(session, 2))), (TOPIC_REFUSED, False))
        acl(node, "allow pat read --topic t --host 127.0.0.1")
        self.assertEqual(fetched(talk.exchange(fetch(session, 3))), (0, True))
        thieves = logged_in(node, "paul"), logged_in(node, source="127.0.0.2")
        for epoch, thief in enumerate(thieves, 4):
            self.assertEqual(fetched(thief.exchange(fetch(session, epoch))), (TOPIC_REFUSED, False))

    def test_the_topics_of_coordinators_are_made_only_for_who_may_use_them(self):
        node = self.started(ENFORCED | {"transaction.state.log.min.isr": 1})
        finds = [request(10, 1, text("x") + kind) for kind in (b"\0", b"\1")]
        for talk, count in ((logged_in(node), 0), (Talk(node, "PLAINTEXT"), 2)):
            self.assertTrue(all(map(talk.exchange, finds)))
            topics = Talk(node, "PLAINTEXT").exchange(request(3, 0, array([])))
            self.assertEqual(sum(name in topics for name in (b"__consumer_offsets", b"__transaction_state")), count)
        self.assertIn("min.insync.replicas", node.do("topic", "describe", "__transaction_state"))

    def test_a_member_whose_right_goes_while_it_waits_is_told_nothing_of_its_group(self):
        node = self.started(ENFORCED | {"group.initial.rebalance.delay.ms": 0})
        acl(node, "allow pat read --group g")
        first, pat = Talk(node, "PLAINTEXT"), logged_in(node)
        first.exchange(request(10, 0, text("g")))
        described = lambda: first.exchange(request(15, 0, array([text("g")])))
        eventually(lambda: b"Dead" in described())
        join = request(11, 0, text("g") + struct.pack(">i", 60_000) + text("") + text("any") + array([text("p") + sized(b"")]))
        member = re.search(rb"talk-[-\w]{36}", first.exchange(join))[0].decode()
        pat.socket.sendall(join)
        eventually(lambda: b"PreparingRebalance" in described())
        acl(node, "deny pat all --group *")
        first.exchange(request(13, 0, text("g") + text(member)))
        self.assertEqual(struct.unpack_from(">hi", pat.exchange(), 4), (GROUP_REFUSED, -1))

    def test_commands_work_with_few_rights_and_change_nothing_without(self):
        node = self.started(ENFORCED | {"group.initial.rebalance.delay.ms": 0})
        node.do("produce", "other", given="kept")
        acl(node, "allow pat read,write,create --prefix --topic shop- --group shop-")
        acl(node, "allow * describe --topic other")
        node.do("topic", "create", "hidden")
        node.broker.kill9()
        node.broker.start()
        for line, code, said in (
            ("topic create shop-a", 0, "created"),
            ("produce shop-a", 0, ""),
            ("consume shop-a --group shop-g --exit", 0, "sent"),
            ("topic describe shop-a", 0, "may not see the settings"),
            ("status", 0, "2 topics"),
            ("consume shop-a --group g --exit", 1, "authori"),
            *((line, 1, "authori") for line in ("produce other", "produce new", "consume other --exit", "topic delete other", "topic create new")),
            *((line, 1, "authori") for line in ("user delete ann", "acl list", "acl allow pat all --cluster")),
            ("acl allow pat write --group g", 2, "none of these"),
            ("acl deny pat read --topic shop*", 2, "--prefix"),
            ("acl allow pat read", 2, "--topic"),
        ):
            with self.subTest(line):
                self.ends(by_pat(node, line, "sent"), code, said)
        self.assertEqual(node.do("topic", "list").split(), ["hidden", "is-it-there", "other", "shop-a"])
        self.assertEqual(node.do("consume", "other", "--exit"), "kept\n")
        acl(node, "deny pat write --topic shop-a")
        self.assertEqual(len(acl(node, "list pat --topic shop-a").splitlines()), 4)
        self.assertEqual(acl(node, "delete pat write --prefix --topic shop-"), "deleted: Allow User:pat to Write Topic prefix shop- from *\n")
        acl(node, "delete pat")
        self.assertEqual(acl(node, "list"), "Allow User:* to Describe Topic other from *\nDeny User:pat to Write Topic shop-a from *\n")

    def test_what_no_acl_names_may_be_open_and_a_request_does_not_shut_itself_out(self):
        node = self.started(ENFORCED | {"allow.everyone.if.no.acl.found": "true"})
        self.ends(by_pat(node, "produce t", "x"), 0, "")
        self.ends(by_pat(node, "acl allow paul describe,alter --cluster --topic t"), 0, "Alter Cluster")
        for line, code in (("produce t", 1), ("produce u", 0), ("acl list", 1)):
            self.ends(by_pat(node, line, "x"), code, "")

    def test_the_audit_log_counts_every_refusal_in_few_lines_that_nobody_can_forge(self):
        node = self.started(ENFORCED | {"cores": 1})
        pat = logged_in(node)
        for _ in range(300):
            pat.exchange(fetch())
        pat.exchange(request(15, 0, array([text(f"{number}\nforged" + "x" * 999) for number in range(500)])))
        logged_in(node, "paul").exchange(fetch())
        for _ in range(2):
            by_pat(node, "topic delete t")
        acl(node, "allow pat read --topic t")
        node.broker.stop()
        said = node.said()
        times = [int(each) for each in re.findall(r'audit: .* user="pat".* times=(\d+)', said)]
        self.assertTrue(sum(times) == 802 and len(times) < 50 and "\nforged" not in said and "x" * 300 not in said, times)
        self.assertIn('refused user="paul" client=127.0.0.1 operation=Read resource=Topic name="t" times=1', said)
        for change in ("set a password of user ann", "created ACL: Allow User:pat to Read Topic t from *"):
            self.assertIn(f'changed user="ANONYMOUS" client=127.0.0.1 change="{change}"', said)

    def test_acls_are_checked_and_bounded(self):
        node = self.started(ENFORCED)
        talk = Talk(node, "PLAINTEXT")
        wrong = [("", "User:a", "*", 3), ("t", "a", "*", 3), ("t", "User:a", "*", 1), ("t", "User:a", "*", 99), ("t" * 5000, "User:a", "*", 3)]
        self.assertEqual(create(talk, wrong), [INVALID] * 5)
        self.assertEqual(create(talk, [("t", "User:a", f"::{number % 1001}", 3) for number in range(1002)]), [0] * 1000 + [TOO_MANY, 0])
        codes = [code for part in range(21) for code in create(talk, [(f"{number:<4000}", f"User:{part}", "*", 3) for number in range(200)])]
        self.assertEqual((set(codes[:4000]), codes[-1]), ({0}, TOO_MANY))
        for operation, code in ((1, TOO_MANY), (0, INVALID)):
            answer = talk.exchange(request(31, 1, array([struct.pack(">bhbhhbb", 1, -1, 1, -1, -1, operation, 1)])))
            self.assertEqual(struct.unpack_from(">h", answer, 12)[0], code)
        node.broker.kill9()
        node.broker.start()
        self.assertEqual(len(acl(node, "list").splitlines()), 1000 + codes.count(0))

    def test_settings_that_would_not_do_what_they_say_are_told(self):
        self.ends(command(*Node(ENFORCED | {"super.users": "User:a,User:b"}).options, "--check"), 78, "User:admin;")
        node = self.started({"super.users": "User:a"})
        self.assertIn("no ACL counts", node.said())
        self.ends(by_pat(node, "acl list"), 1, "without authorizer.class.name")

    def test_all_nodes_obey_also_one_that_was_away_and_no_node_is_judged_by_some_topics(self):
        nodes = self.three(ENFORCED, {})
        nodes[0].do("cluster", "wait")
        nodes[0].do("topic", "create", "t", "--partitions", 3)
        for given in ("describe --cluster", "describe-configs --cluster", "describe --topic *", "describe-configs --topic *"):
            self.ends(by_pat(nodes[0], "cluster may-stop 1"), 1, "may not see all")
            acl(nodes[0], f"allow pat {given}")
        acl(nodes[1], "allow pat read,write --topic t")
        eventually(lambda: all("Write" in acl(node, "list") for node in nodes))
        self.ends(by_pat(nodes[2], "cluster wait"), 0, "")
        self.ends(by_pat(nodes[2], "produce t", "x"), 0, "")
        nodes[2].broker.stop()
        acl(nodes[0], "delete pat read --topic t")
        nodes[2].broker.start()
        for node in (nodes[2], nodes[0]):
            self.assertEqual(fetched(logged_in(node).exchange(fetch()))[0], TOPIC_REFUSED)

    def test_a_cluster_with_an_older_program_takes_no_acl(self):
        node = self.three(ENFORCED | {"cluster.version.max": 4}, {})[0]
        node.do("cluster", "wait")
        self.ends(command("acl", "allow", "pat", "all", "--cluster", "-s", node.at("PLAINTEXT")), 1, "cluster upgrade")

    def test_the_five_commands_of_the_page(self):
        page = (pathlib.Path(__file__).parents[3] / "docs/security.md").read_text()
        at, folder = f"127.0.0.1:{free_port()}", WORK / "page"
        before, start, after, trial = re.findall(r"```sh\n(.*?)```", page.replace("127.0.0.1:9092", at).replace("\\\n", ""), re.S)[:4]
        self.assertEqual((before + start + after).count("\n"), 5)
        folder.mkdir()
        own = {"PATH": f"{pathlib.Path(BINARY).parent}:{os.environ['PATH']}", "CORELANE_CORES": "1"}
        shell = {"shell": True, "cwd": folder, "text": True, "env": own | {"CORELANE_ADMIN_LISTENER": "none", "CORELANE_STORAGE_VOLATILE": "true"}}
        for serve, lines in ((f"corelane --listen {at}", before), (start, after + trial)):
            with subprocess.Popen(f"exec {serve}", **shell, stdout=subprocess.PIPE, stderr=subprocess.STDOUT) as broker:
                try:
                    self.assertTrue(any("is ready" in line for line in broker.stdout))
                    done = subprocess.run(f'set -e; corelane() {{ command corelane "$@" -s {at}; }}\n{lines}', **shell, capture_output=True, timeout=90)
                finally:
                    broker.terminate()
        self.assertTrue(done.stdout.endswith("hello\n") and done.returncode == 1 and "authorization failed" in done.stderr, done)
