"""Signatures, TLS and the ways to take access away. The suite `permissions` checks the rights of each operation."""

import contextlib
import ssl
import types

from testkit import remoting
from testkit.cases import slow
from testkit.certificates import authority, trusted_certificate
from testkit.cluster import Cluster
from testkit.remoting import CLUSTER, NO_PERMISSION, NO_TOPIC, QUERY, SUCCESS, VIEW, signature

from rocketmq_harness import RocketMqTest

GET_USER, GET_ACL = 3004, 3009


class SecureTest(RocketMqTest):
    secure, settings = True, {"connection.failed.authentication.delay.ms": 0}

    def setUp(self):
        super().setUp()
        # The CLI also uses the first node, where its changes have therefore taken effect when it returns.
        self.user, self.node = self.new_user(), self.broker.nodes[0]

    def client(self, node=None, **options):
        return super().client(node or self.node, **options)

    def grant(self, rights, *objects):
        return self.broker.cli("user", "grant", self.user, rights, *objects)

    def assert_logged(self, text):
        self.eventually(lambda: text in self.node.log_text(), text)


class AccessKeys(SecureTest):
    def logs_in(self, node=None, **options):
        with contextlib.closing(self.client(node, **{"user": self.user} | options)) as client:
            return client.call(CLUSTER).code == SUCCESS

    def write_keys(self, text):
        (new := self.broker.credentials_file.with_suffix(".new")).write_text(text)
        new.replace(self.broker.credentials_file)

    def test_request_without_a_valid_signature_is_refused_and_audited(self):
        topic, password = self.create_topic(), self.broker.password
        for user, secret, remark in [
            (None, None, "not signed"),
            ("admin", "wrong", "unknown access key or wrong signature"),
            ("unknown-user", "", "unknown access key or wrong signature"),
            (password, "admin", "unknown access key or wrong signature"),
        ]:
            client = self.client(user=user, secret=secret)
            client.send(topic, one_way=True)
            for response in (client.route(topic), client.send(topic), client.call(9999)):
                self.assert_code(response, NO_PERMISSION, remark)
        self.assertEqual(self.client().send(topic).ok()["queueOffset"], 0)
        self.assert_logged('name="admin" times=1 missing="a valid RocketMQ signature"')
        self.assertNotIn(password, self.node.log_text())

    def test_only_a_rule_for_the_anonymous_user_opens_a_route(self):
        public, shared, client = self.create_topic(), self.create_topic(self.unique()), self.client(user=None)
        self.broker.cli("acl", "allow", "ANONYMOUS", "write", "--topic", public)
        self.broker.cli("acl", "allow", "*", "describe", "--topic", shared)
        self.addCleanup(self.broker.cli, "acl", "delete", "*", "describe", "--topic", shared)
        client.route(public).ok()
        self.assert_code(client.route(shared), NO_PERMISSION, "acl allow ANONYMOUS")
        self.assert_code(client.send(public), NO_PERMISSION, "not signed")

    def test_signature_covers_the_fields_and_body_of_every_request(self):
        fields, body = {"AccessKey": "admin", "note": "é", "Zone": "1"}, bytes(200_000)
        fields["Signature"] = signature(self.broker.password, fields, body)
        for binary in (False, True):
            client = self.client(user=None, binary=binary)
            client.call(CLUSTER, body, **fields).ok()
            self.assert_code(client.call(CLUSTER, body[:-1] + b"x", **fields), NO_PERMISSION)
            for change in ({"note": "e"}, {"Zone": None}, {"_UNIQUE_KEY_QUERY": True}, {"Signature": None}):
                self.assert_code(client.call(CLUSTER, body, **fields | change), NO_PERMISSION)
            self.assert_code(client.call(CLUSTER), NO_PERMISSION)
            client.call(CLUSTER, body, **fields).ok()

    def test_binary_header_of_java_may_repeat_a_field_only_with_its_signed_value(self):
        client, fields = self.client(), {"AccessKey": "admin", "note": "signed"}
        fields["Signature"] = signature(self.broker.password, fields, b"")
        for value, code in [("signed", SUCCESS), ("forged", NO_PERMISSION)]:
            repeating = types.SimpleNamespace(items=lambda: [("note", value), *fields.items()])
            client.socket.sendall(remoting.encode(CLUSTER, repeating, binary=True))
            self.assert_code(client.response(0), code)

    def test_numbers_of_cpp_and_the_unsigned_flag_of_old_java_are_accepted(self):
        (client := self.client()).send(self.topic, b"found", {"UNIQ_KEY": "ID1"}).ok()
        fields = dict(AccessKey="admin", topic=self.topic, key="ID1", maxNum=32, beginTimestamp=0, endTimestamp=2**63 - 1)
        fields |= {"Signature": signature(self.broker.password, fields, b""), "_UNIQUE_KEY_QUERY": "true"}
        client.socket.sendall(remoting.encode(QUERY, fields, opaque=99))
        self.assertEqual(client.response(99).ok().bodies, [b"found"])

    def test_connection_keeps_its_first_user(self):
        client = self.client(secret="wrong")
        self.assert_code(client.call(CLUSTER), NO_PERMISSION)
        client.user, client.secret = self.user, self.broker.password
        self.assert_code(client.send(self.topic), NO_PERMISSION, "denied")
        client.user = "admin"
        self.assert_code(client.send(self.topic), NO_PERMISSION, "another access key")

    def test_group_grant_covers_its_retry_and_dead_letter_topics(self):
        self.client().send(self.topic).ok()
        self.grant("read", "--topic", self.topic, "--group", self.group)
        client, unauthorized = self.client(user=self.user), self.client(user=self.new_user())
        self.assert_code(client.route(self.retry_topic), NO_TOPIC)
        self.assert_code(unauthorized.send(self.retry_topic), NO_PERMISSION)
        client.heartbeat(self.group, {self.topic: "*"}).ok()
        client.route(self.retry_topic).ok()
        self.assert_logged(f"created topic {self.group}.RETRY")
        client.send_back(self.group, *client.receive(self.group, self.topic), level=-1).ok()
        (dead,) = client.receive(self.group, self.dead_letter_topic)
        self.assertNotIn(f'refused user="{self.user}"', self.node.log_text())
        self.assert_code(unauthorized.call(VIEW, offset=dead.locator), NO_PERMISSION)
        self.broker.cli("user", "revoke", self.user, "read", "--group", self.group)
        self.assert_code(client.call(VIEW, offset=dead.locator), NO_PERMISSION)

    def test_retries_and_dead_letters_need_read_on_their_original_topic(self):
        (admin := self.client()).send(self.topic, b"salary", {"KEYS": "k"}).ok()
        (message,) = admin.receive(self.group, self.topic)
        admin.send_back(self.group, message, level=-1).ok()
        admin.send(self.retry_topic, b"salary", {"RETRY_TOPIC": self.topic}).ok()
        (dead,) = admin.receive(self.group, self.dead_letter_topic)
        self.grant("read", "--group", self.group)
        client = self.client(user=self.user)
        requests = [
            lambda: client.pull(self.group, self.retry_topic),
            lambda: client.pull(self.group, self.dead_letter_topic),
            lambda: client.pop(self.group, self.dead_letter_topic, pollTime=20_000),
            lambda: client.query(self.dead_letter_topic, "k"),
            lambda: client.call(VIEW, offset=dead.locator),
            lambda: client.send_back(self.group, dead, level=-1),
            lambda: client.send(self.retry_topic, b"forged", {"RETRY_TOPIC": self.topic}),
        ]
        for request in requests:
            self.assert_code(request(), NO_PERMISSION, "came from a topic")
        self.assert_logged(f"Read on topic '{self.topic}'")
        self.grant("read", "--topic", self.topic)
        for request in requests:
            request().ok()

    def test_reader_of_dead_letters_can_retry_them_without_their_original_topic(self):
        (admin := self.client()).send(self.topic).ok()
        admin.send_back(self.group, *admin.receive(self.group, self.topic), level=-1).ok()
        self.grant("read", "--topic", f"{self.group}.DLQ", "--group", repair := self.unique())
        client = self.client(user=self.user)
        client.send_back(repair, *client.receive(repair, self.dead_letter_topic), level=-1).ok()
        (copy,) = client.receive(repair, f"%DLQ%{repair}")
        self.assertEqual(copy.properties["RETRY_TOPIC"], self.dead_letter_topic)

    def test_receipt_handle_needs_read_on_its_group_and_topic(self):
        (admin := self.client()).send(self.create_topic()).ok()
        (message,) = admin.pop(self.group, self.topic, pollTime=20_000).ok().popped
        client = self.client(user=self.user)
        for right in ("--topic", self.topic), ("--group", self.group):
            self.grant("read", *right)
            self.assert_code(client.pop(self.group, self.topic), NO_PERMISSION)
            for code in remoting.ACK, remoting.CHANGE_INVISIBLE_TIME:
                self.assert_code(client.ack(self.group, message, code, invisibleTime=0), NO_PERMISSION)
            self.broker.cli("user", "revoke", self.user, "read", *right)
        admin.ack(self.group, message).ok()

    def test_kafka_user_of_all_groups_cannot_reach_their_rejected_messages(self):
        self.client().send(self.dead_letter_topic, "private").ok()
        password, topic = self.broker.cli("user", "create", self.user).strip(), f"{self.group}.DLQ"
        self.broker.cli("acl", "allow", self.user, "read", "--group", "*")
        self.client(user=self.user).receive(self.group, self.dead_letter_topic)
        with self.assertRaisesRegex(AssertionError, "TOPIC_AUTHORIZATION_FAILED"):
            self.kafka_send(topic, b"forged", config={"sasl.username": self.user, "sasl.password": password})
        verdicts = self.broker.cli("user", "can", self.user, "read", "--topic", topic, check=False)
        self.assertRegex(verdicts, "(?s)kafka: not allowed.*rocketmq: allowed")

    def test_group_grant_does_not_open_an_unmarked_topic(self):
        self.broker.cli("topic", "create", f"{self.group}.DLQ")
        self.grant("read", "--group", self.group)
        client = self.client(user=self.user)
        self.assert_code(client.pull(self.group, self.dead_letter_topic), NO_PERMISSION, f"{self.group}.DLQ")
        self.assert_code(client.send(self.dead_letter_topic), NO_PERMISSION)
        client.create_topic(self.dead_letter_topic)
        self.assert_code(client.route(self.dead_letter_topic), NO_PERMISSION)

    def test_internal_topics_are_refused_even_to_a_superuser(self):
        (client := self.client()).commit(self.group, self.create_topic(), 0).ok()
        self.assert_code(client.pull(self.group, "__consumer_offsets"), NO_PERMISSION, "internal")
        self.assert_code(client.send("__consumer_offsets"), NO_PERMISSION)

    def test_disabled_user_loses_its_connections_on_every_node(self):
        clients, bystander = [self.client(node, user=self.user) for node in self.broker.nodes], self.client()
        for client in (*clients, bystander):
            client.call(CLUSTER).ok()
        self.assertNotIn("note", self.broker.cli("user", "disable", self.user))
        for node, client in zip(self.broker.nodes, clients):
            client.wait_until_closed()
            self.assert_code(self.client(node, user=self.user).call(CLUSTER), NO_PERMISSION, "disabled")
        bystander.call(CLUSTER).ok()
        self.broker.cli("user", "enable", self.user)
        self.eventually(self.logs_in)

    @slow
    def test_disabled_consumer_leaves_its_group(self):
        self.grant("read", "--topic", self.create_topic(), "--group", self.group)
        client, other = self.client(user=self.user), self.client()
        for member in (client, other):
            member.heartbeat(self.group, {self.topic: "*"}).ok()
        client.pull(self.group, self.topic, wait_ms=30_000, wait=False)
        self.eventually(lambda: other.members(self.group) == sorted([client.id, other.id]))
        self.broker.cli("user", "disable", self.user)
        self.eventually(lambda: other.members(self.group) == [other.id], timeout=10)

    @slow
    def test_user_commands_know_access_keys(self):
        rows = {row["user"]: row for row in self.broker.json("user", "list")}
        self.assertEqual((rows[self.user]["has_access_key"], rows[self.user]["has_password"]), (True, False))
        self.assertIn(self.user, self.broker.cli("find", self.user))
        self.assertIn("a RocketMQ consumer receives nothing", self.grant("read", "--topic", self.create_topic()))
        self.assertIn("is stored as shop.billing", self.grant("read", "--group", "shop%billing"))
        description = self.broker.json("user", "describe", self.user)
        self.assertEqual([right["protocols"] for right in description["rights"]], [["kafka", "rocketmq"]] * 2)
        self.assertEqual(description["notes"], [])
        self.assertIn("rocketmq: allowed", self.broker.cli("user", "can", self.user, "login"))
        # The second attempt finds nothing to delete.
        for _ in range(2):
            self.assertIn("rocketmq.credentials.file", self.broker.cli("user", "delete", self.user, check=False))
        self.assert_code(self.client(user=self.user).route(self.topic), NO_PERMISSION, "denied")

    @slow
    def test_changes_to_the_file_apply_without_a_restart(self):
        original, self.user = self.broker.credentials_file.read_text(), "added"
        self.addCleanup(self.write_keys, original)
        self.write_keys(f"{original}\nadded=first\n")
        self.eventually(lambda: self.logs_in(secret="first"))
        (client := self.client(user="added", secret="first")).call(CLUSTER).ok()

        self.write_keys(f"{original}\nadded=second\n")
        self.eventually(lambda: self.logs_in(secret="second"))
        self.assertFalse(self.logs_in(secret="first"))
        for client.secret in ("first", "second"):
            client.call(CLUSTER).ok()

        self.write_keys("misplaced-secret\n")
        self.assert_logged("failed to reload access keys")
        self.assertNotIn("misplaced-secret", self.node.log_text())
        self.assertTrue(self.logs_in(secret="second"))

        self.write_keys(original)
        client.wait_until_closed()
        self.assertFalse(self.logs_in(secret="second"))

    @slow
    def test_only_connections_that_have_logged_in_outlast_the_timeout(self):
        client, silent = self.client(), self.client()
        client.call(CLUSTER).ok()
        silent.wait_until_closed()
        client.call(CLUSTER).ok()

    @slow
    def test_secured_node_does_not_start_without_usable_keys(self):
        for file, reason in [(None, "must not accept anonymous clients"), ("missing", "No such file")]:
            cluster = Cluster(1, {"rocketmq.credentials.file": file}, True, self.protocols)
            self.addCleanup(cluster.destroy)
            self.assertRaisesRegex(Exception, f"rocketmq.credentials.file.*{reason}", cluster.start)


class Proxy(SecureTest):
    """The administrator is the proxy's user, so that only its designation restricts it."""

    nodes, settings = 1, SecureTest.settings | {"rocketmq.proxy.users": "admin"}

    def entries(self):
        policies = self.client().call(GET_ACL, subject=f"User:{self.user}").ok().json()["policies"]
        return {(it["decision"], *it["actions"], it["resource"]) for policy in policies for it in policy["entries"]}

    def test_only_a_proxy_reads_the_keys_of_enabled_users(self):
        self.broker.cli("acl", "allow", self.user, "all", "--cluster")
        proxy, operator = self.client(), self.client(user=self.user)
        for code, field in [(GET_USER, {"username": self.user}), (GET_ACL, {"subject": f"User:{self.user}"})]:
            self.assert_code(operator.call(code, **field), NO_PERMISSION, "rocketmq.proxy.users")
        user = proxy.call(GET_USER, username=self.user).ok().json()
        self.assertEqual((user["password"], user["userType"]), (self.broker.password, "Normal"))
        self.broker.cli("user", "disable", self.user)
        # After an error, the proxy would keep the key that it has.
        for name in (self.user, "admin", self.broker.password):
            self.assertFalse(proxy.call(GET_USER, username=name).ok().body)
        self.assert_logged('read a secret key user="admin"')
        self.assert_logged("found no usable key")
        self.assertNotIn(self.broker.password, self.node.log_text())

    def test_policies_follow_grants_and_denials(self):
        self.assertEqual(self.entries(), set())
        self.grant("read", "--group", f"shop.{self.group}")
        self.broker.cli("acl", "allow", self.user, "read,write", "--prefix", "--topic", "shop")
        self.broker.cli("acl", "deny", self.user, "write", "--topic", "shop.paid", "--host", "10.0.0.1")
        self.broker.cli("acl", "allow", self.user, "read", "--topic", "local", "--host", "127.0.0.1")
        expected = {
            ("Allow", "Sub", f"Group:shop%{self.group}"),
            ("Allow", "Pub", "Sub", "Topic:shop*"),
            ("Allow", "Sub", "Topic:shop%paid"),
            ("Deny", "Pub", "Topic:shop%paid"),
        }
        self.assertEqual(self.entries(), expected)

    def test_proxy_reaches_only_the_names_that_it_has_checked(self):
        proxy, other = self.client(), self.create_topic(self.unique())
        self.assert_code(proxy.send(self.topic), NO_TOPIC)
        proxy.send(self.create_topic()).ok()
        proxy.send(self.retry_topic).ok()
        (message,), (retry,) = (proxy.receive(self.group, topic) for topic in (self.topic, self.retry_topic))
        for forged, topic in [(message, other), (message, None), (retry, self.retry_topic)]:
            self.assert_code(proxy.send_back(self.group, forged, -1, originTopic=topic), NO_PERMISSION, "another topic")
        self.assert_code(proxy.pull(self.retry_topic, self.topic), NO_PERMISSION, "cannot use the group")
        proxy.send_back(self.group, message, -1, originTopic=self.topic).ok()

    @slow
    def test_proxy_gets_no_check_back_for_a_direct_client(self):
        self.broker.cli("topic", "create", self.topic, "--config=delay.enable=true", "--config=half.check.after.ms=500")
        self.grant("write", "--topic", self.topic)
        (proxy := self.client()).heartbeat(producers=[self.group]).ok()
        with contextlib.closing(self.client(user=self.user)) as direct:
            direct.send_half(self.topic, self.group, b"direct").ok()
        proxy.send_half(self.topic, self.group, b"proxied").ok()
        self.assertEqual(proxy.pushed(remoting.CHECK_TRANSACTION).bodies, [b"proxied"])


@slow
class ClientCertificates(SecureTest):
    nodes, settings = 1, {"rocketmq.credentials.file": None, "listener.name.rocketmqs.ssl.client.auth": "required"}

    def test_certificate_names_the_user_whatever_the_access_key_claims(self):
        self.assertRaises(OSError, lambda: self.client().call(CLUSTER))
        self.user, tls = "CN=till", ssl.create_default_context(cafile=authority())
        tls.load_cert_chain(trusted_certificate("till"))
        client = remoting.Client(self.node.rocketmq_port, user="admin", secret="any")
        client.socket = tls.wrap_socket(client.socket, server_hostname="127.0.0.1")
        self.addCleanup(client.close)
        self.assert_code(client.send(self.topic), NO_PERMISSION, "denied")
        self.grant("write,manage", "--topic", self.topic)
        client.send(self.topic).ok()
        self.assert_logged('audit: changed user="CN=till"')
        self.broker.cli("user", "disable", self.user)
        client.wait_until_closed()
