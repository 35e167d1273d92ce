"""Generates a test for each row and protocol of the tables in docs/reference/permissions.md.

A cell must be sufficient: with exactly its permissions, the operation succeeds. Each of them must be necessary: with
the other rights on its object, and the same right on another object, the operation is refused and audited. Each DENY
must override the whole cell. In every state, `corelane user can` must agree.
"""

import collections
import itertools
import pathlib
import re
import types

from testkit.cases import BrokerTest
from testkit.cluster import AMQP_PROTOCOLS
from testkit.environment import unique
from testkit.ports import free_port
from testkit.protocol import string

from drivers import DRIVERS, OPERATIONS, PASSWORD, Kafka, Management, Refused

PAGE = pathlib.Path(__file__).resolve().parents[4] / "docs/reference/permissions.md"
# The audit log has room for 50 users in each period.
USER_NAMES = [f"user{number}" for number in range(40)]
USERS = itertools.cycle(USER_NAMES)
# The rights of which none implies another, by system and kind of object.
RIGHTS = collections.defaultdict(
    lambda: ("read", "write", "manage"),
    {
        ("grant", "group"): ("read", "manage"),
        ("grant", "transactional-id"): ("write", "manage"),
        ("grant", "mqtt-topic"): ("read", "write"),
        ("acl", "topic"): ("read", "write", "create", "delete", "alter", "alter-configs"),
        ("acl", "group"): ("read", "delete", "alter-configs"),
        ("acl", "transactional-id"): ("write",),
        ("acl", "cluster"): ("alter", "alter-configs"),
        ("amqp", ""): ("configure", "write", "read"),
        ("mqtt", ""): ("write", "read"),
    },
)
INSUFFICIENT_TAGS = {
    "management": ["impersonator"],
    "monitoring": ["policymaker"],
    "policymaker": ["monitoring"],
    "administrator": ["monitoring", "policymaker"],
    "impersonator": ["administrator"],
}


class Rule(collections.namedtuple("Rule", "system right kind name", defaults=("", ""))):
    """One permission of the user under test."""

    @classmethod
    def parse(cls, text, names):
        system, right, *rest = (vars(names).get(word, word) for word in text.split())
        return cls(system, right, *([""] if system in ("amqp", "mqtt") else []), *rest)

    def options(self):
        return [f"--{self.kind}={self.name}" if self.name else f"--{self.kind}"]

    def near_misses(self):
        """Returns similar rules, which must not replace this one."""
        if self.system == "tag":
            return {self._replace(right=tag) for tag in INSUFFICIENT_TAGS[self.right]}
        rights = RIGHTS[self.system, self.kind]
        others = {self._replace(right=right) for right in rights if self.right in rights} - {self}
        return others | ({self._replace(name=f"{self.name}-other").with_right("read")} if self.name else set())

    def with_right(self, right):
        return self._replace(right=right) if self.right == "any" else self


class PermissionTable(BrokerTest):
    """The CLI is an anonymous superuser, which saves a login for each change."""

    nodes, secure, protocols = 1, False, (*AMQP_PROTOCOLS, "MQTT", "STOMP", "ROCKETMQ")
    settings = {
        "authorizer.class.name": "StandardAuthorizer",
        "super.users": "User:ANONYMOUS;User:admin",
        "unrestricted.access": "loopback",
        "sasl.enabled.mechanisms": "PLAIN,SCRAM-SHA-256",
        "bootstrap.user.name": "admin",
        "bootstrap.user.password": PASSWORD,
        "connection.failed.authentication.delay.ms": 0,
    }

    @classmethod
    def configure(cls, nodes):
        cls.broker.user, cls.broker.password, nodes[0].sasl_port = "admin", PASSWORD, free_port()
        nodes[0].add_listener("SASL_PLAINTEXT", nodes[0].sasl_port)
        nodes[0].settings["rocketmq.credentials.file"] = keys = nodes[0].work / "keys"
        keys.write_text("".join(f"{name}={PASSWORD}\n" for name in ["admin", *USER_NAMES]))

    def setUp(self):
        super().setUp()
        self.user, self.rules, self.node = next(USERS), set(), self.broker.nodes[0]
        self.api("PUT", f"users/{self.user}", {"password": PASSWORD, "tags": ""})
        self.addCleanup(self.api, "DELETE", f"users/{self.user}")
        self.addCleanup(self.set_rules, set())

    def create_objects(self, operation):
        """Returns a new name for each capital letter, and creates the objects that the operation mentions."""
        names, admin = types.SimpleNamespace(**{it: unique(it) for it in "GIMNQRSTVX"}), Management(self.broker)
        names.D = f"jms-global.{names.N}"
        with Kafka(self.node.port) as kafka:
            steps = {
                "T": lambda: kafka.create_topic(names.T, 1),
                "V": lambda: kafka.create_view(names.V, names.T),
                # FindCoordinator creates the internal topics.
                "G": lambda: kafka.send(10, 1, string(names.G) + b"\0", 4),
                "I": lambda: kafka.send(10, 1, string(names.I) + b"\1", 4),
                "Q": lambda: admin.declare_queue(names.Q),
                "R": lambda: admin.declare_queue(names.R, {"x-source": names.T}),
                "S": lambda: admin.declare_queue(names.S, {"x-queue-type": "stream"}),
                "X": lambda: admin.declare_exchange(names.X),
                "QX": lambda: admin.bind(names.Q, names.X, names.M),
                "QM": lambda: admin.bind(names.Q, "amq.topic", names.M),
                "MT": lambda: self.broker.cli("mqtt", "rule", "to-kafka", names.M, names.M, names.T),
            }
            for letters, create in steps.items():
                if set(letters) <= set(re.findall(r"\b[A-Z]\b", operation)):
                    create()
        return names

    def set_rules(self, rules):
        """Changes the user's permissions to exactly these."""
        changes = collections.defaultdict(list)
        for rule in rules ^ self.rules:
            changes[rule._replace(right=""), rule in rules].append(rule.right)
        self.rules = rules
        for (rule, is_added), rights in changes.items():
            arguments = [self.user, ",".join(rights), *rule.options()]
            if rule.system == "grant":
                self.broker.cli("user", *(("grant", "--force") if is_added else ("revoke",)), *arguments)
            elif rule.system in ("acl", "deny"):
                with Kafka(self.node.port) as kafka:
                    kafka.set_acls(self.user, rule, rights, is_added)

        def names(system, right):
            return [rule.name for rule in rules if (rule.system, rule.right) == (system, right)]

        patterns = {it: "|".join(f"^{re.escape(name)}" for name in names("amqp", it)) for it in RIGHTS["amqp", ""]}
        for system, path, body in [
            ("amqp", "permissions/%2F", patterns),
            ("mqtt", "mqtt-permissions/%2F", {it: names("mqtt", it) for it in RIGHTS["mqtt", ""]}),
            ("tag", "users", {"tags": [rule.right for rule in rules if rule.system == "tag"]}),
        ]:
            if any(rule.system == system for rule, _ in changes):
                self.api("PUT" if system == "tag" or any(body.values()) else "DELETE", f"{path}/{self.user}", body)

    def attempt(self, operation, protocol, names, rules):
        """Performs the operation with these rules. Returns the denial, or None."""
        self.set_rules(rules)
        (perform, *questions), denial, decisions = OPERATIONS[operation], None, []
        for rule in (Rule.parse(f"can {question}", names) for question in questions):
            asked = "amqp" if protocol == "Management" and rule.kind != "cluster" else protocol.split()[0].lower()
            decisions += self.broker.json("user", "can", self.user, rule.right, *rule.options(), "--protocol", asked)
        try:
            with DRIVERS[protocol].session(self.broker, self.user) as driver:
                perform(driver, names)
        except Refused as error:
            denial = error
        if questions:
            self.assertEqual(all(row["allowed"] for row in decisions), denial is None, (decisions, denial, rules))
        return denial

    def assert_audited(self, missing, names):
        """Waits for a denial that names the missing permission, or the object that the user has asked for."""
        asked = [names.Q, names.R, names.M] if missing.name.startswith("amq.") else []
        subjects = "|".join(map(re.escape, [missing.name or missing.kind or missing.right, *asked]))
        line = re.compile(f'audit: refused user="{self.user}".* missing=".*({subjects})')
        self.eventually(lambda: line.search(self.node.log_text()), line.pattern, timeout=5)

    def check_cell(self, operation, protocol, cell, denials, right):
        """Checks the grants or native permissions of a row. `right` replaces `any`."""
        names = self.create_objects(operation)
        needed = {Rule.parse(text, names) for text in cell}
        complete = {rule.with_right(right) for rule in needed}
        if protocol == "Management" and not any(rule.system == "tag" for rule in needed):
            complete.add(Rule("tag", "management"))
        # This opens the virtual host, so that it is the operation that is refused and not the login.
        member = set() if protocol in ("Kafka", "RocketMQ") else {Rule("grant", "write", "queue", "unrelated")}
        for missing in needed:
            rules = complete - {missing.with_right(right)} | missing.near_misses() | member
            self.assertTrue(self.attempt(operation, protocol, names, rules), f"allowed without {missing}")
            self.assert_audited(missing, names)
        if all(rule.system == "tag" for rule in needed):
            complete |= member
        for denial in (Rule.parse(f"deny {text}", names) for text in denials):
            self.assertTrue(self.attempt(operation, protocol, names, complete | {denial}), f"allowed despite {denial}")
        self.assertIsNone(self.attempt(operation, protocol, names, complete), complete)

    def test_every_driver_has_a_row(self):
        self.assertEqual({operation for operation, *_ in rows()}, set(OPERATIONS))


def rows():
    """Yields the operation, the protocols, the grants, the native permissions and the DENYs of each row."""
    for table in re.findall(r"^\| Operation \|.*\n.*\n((?:\|.*\n)+)", PAGE.read_text(), re.MULTILINE):
        for line in table.splitlines():
            operation, protocols, *cells = (cell.strip() for cell in line.split("|")[1:-1])
            yield operation, protocols.split(", "), *(re.findall("`(.*?)`", cell) for cell in cells)


def add_test(operation, protocol, grants, native, denials):
    def test(self):
        for cell in filter(None, [[f"grant {text}" for text in grants], native]):
            for right in ("read", "write", "manage") if " any " in cell[0] else [None]:
                self.check_cell(operation, protocol, cell, denials, right)

    setattr(PermissionTable, re.sub(r"\W+", "_", f"test {protocol} {operation}".lower()), test)


for operation, protocols, *cells in rows():
    for protocol in protocols + ["AMQP 1.0"] * ("AMQP" in protocols):
        add_test(operation, protocol, *cells)
