"""The `corelane user` commands, checked with real clients over TLS. NODES=3 runs them on a cluster."""

import copy
import socket
import ssl

import pika
from confluent_kafka import Consumer, KafkaError, KafkaException, Producer
from confluent_kafka.admin import AdminClient, ScramMechanism, UserScramCredentialDeletion
from paho.mqtt import client as paho
from paho.mqtt import publish

from testkit.cases import BrokerTest
from testkit.certificates import authority
from testkit.cluster import AMQP_PROTOCOLS
from testkit.environment import TIMEOUT, unique
from testkit.polling import eventually


class UserTest(BrokerTest):
    secure, protocols = True, (*AMQP_PROTOCOLS, "MQTT", "STOMP")

    def acting_as(self, user):
        """Returns the broker with the credentials of `user`. All users have the same password."""
        broker = copy.copy(self.broker)
        broker.user = user
        return broker

    def cli(self, line, user="admin", **options):
        return self.acting_as(user).cli(*line.split(), **options)

    def json(self, line, user="admin"):
        return self.acting_as(user).json(*line.split())

    def assert_refused(self, line, reason, user="admin"):
        with self.assertRaisesRegex(AssertionError, reason):
            self.cli(line, user)

    def create_user(self):
        self.cli(f"user create {(user := unique())} --password-file {self.broker.password_file}")
        return user

    def create_topic(self):
        self.cli(f"topic create {(topic := unique())} -p 1")
        return topic

    def can(self, line, user="admin"):
        return {row["protocol"]: row["allowed"] for row in self.json(f"user can {line}", user)}

    def kafka_config(self, user):
        return self.acting_as(user).kafka_config() | {"log_level": 0}


class Commands(UserTest):
    def first_event(self, user, topic, group):
        consumer = Consumer(self.kafka_config(user) | {"group.id": group, "auto.offset.reset": "earliest"})
        try:
            consumer.subscribe([topic])
            if not (message := consumer.poll(TIMEOUT)).error():
                consumer.commit(asynchronous=False)
            return message
        finally:
            consumer.close()

    def test_produce_without_any_write_right_names_that_right(self):
        user, topic = self.create_user(), self.create_topic()
        self.cli(f"user grant {user} read --topic {topic}")
        with self.assertRaisesRegex(AssertionError, "may not write to any topic"):
            self.cli(f"produce {topic}", user, stdin="first")

    def test_grant_of_a_queue_with_its_source_asks_for_no_group(self):
        user, topic = self.create_user(), self.create_topic()
        self.cli(f"queue create {(queue := unique())} --source {topic}")
        self.assertEqual(self.json(f"user grant {user} read --queue {queue} --topic {topic}")["notes"], [])

    def test_read_grant_names_the_missing_group_and_works_with_it(self):
        user, topic, other = self.create_user(), self.create_topic(), self.create_topic()
        self.assertEqual(self.json(f"user grant {user} write --topic {topic}")["notes"], [])
        producer = Producer(self.kafka_config(user) | {"enable.idempotence": True})
        producer.produce(topic, "first")
        self.assertEqual(producer.flush(TIMEOUT), 0)
        advice = f"user grant {user} read --group GROUP_ID"
        for line in (f"grant {user} read --topic {topic}", f"can {user} read --topic {topic}", f"describe {user}"):
            self.assertIn(advice, self.cli(f"user {line}"))
        self.assertEqual(self.cli(f"consume {topic} --from beginning --exit", user), "first\n")
        self.assertEqual(self.first_event(user, topic, "GROUP_ID").error(), KafkaError.GROUP_AUTHORIZATION_FAILED)
        self.cli(advice)
        self.assertEqual(self.first_event(user, topic, "GROUP_ID").value(), b"first")
        self.assert_refused(f"consume {other} --exit", "authoriz", user)

        reader = self.create_user()
        self.assertEqual(self.json(f"user grant {reader} read --topic {topic} --group {reader}")["notes"], [])
        self.assertEqual(self.first_event(reader, topic, reader).value(), b"first")

    def test_queue_grant_gives_that_queue_and_no_other(self):
        user, queue, payroll, admin = self.create_user(), unique(), unique(), self.channel()
        self.assertIn("does not exist yet", self.cli(f"user grant {user} read,write --queue {queue}"))
        for name in (queue, payroll):
            admin.queue_declare(name, durable=True)
        channel = self.channel(user=user, confirm=True)
        channel.queue_declare(queue, durable=True)
        channel.basic_publish("", queue, b"job")
        self.assertEqual(eventually(lambda: channel.basic_get(queue, auto_ack=True)[2]), b"job")
        with self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "403"):
            channel.basic_publish("", payroll, b"raise")
        self.assertEqual(self.can(f"{user} write --queue {queue}"), {"amqp": True, "stomp": True, "kafka": False})
        self.assertEqual(set(self.can(f"{user} write --queue {payroll}").values()), {False})

    def test_prefix_covers_later_queues_until_it_is_revoked(self):
        user, prefix = self.create_user(), unique()
        self.cli(f"user grant {user} read,write,manage --queue {prefix} --prefix")
        self.cli(f"user grant {user} read --queue unrelated")
        channel = self.channel(self.broker.nodes[0], user=user, confirm=True)
        channel.queue_declare(queue := f"{prefix}-jobs", durable=True)
        channel.basic_publish("", queue, b"job")
        self.assertEqual(self.request("GET", "queues", auth=(user, self.broker.password)).status_code, 401)
        self.cli(f"user revoke {user} write --queue {prefix}*")
        with self.assertRaisesRegex(pika.exceptions.ChannelClosedByBroker, "403"):
            eventually(lambda: channel.basic_publish("", queue, b"job"))

    def test_grant_and_revoke_name_the_rules_that_override_them(self):
        user, topic, queue = self.create_user(), self.create_topic(), unique()
        self.channel().queue_declare(queue, durable=True, arguments={"x-source": topic})
        self.assertIn(f"allows Read on '{topic}'", self.cli(f"user grant {user} read --queue {queue}"))
        self.cli(f"acl deny {user} write --topic {topic}")
        self.cli(f"acl allow {user} read --topic {topic}")
        self.assertIn("granted but refused: ACL: Deny", self.cli(f"user grant {user} read,write --topic {topic}"))
        for option in ("--dry-run", ""):
            self.assertIn("ACL: Allow", self.json(f"user revoke {user} read --topic {topic} {option}")["still_allowed_by"][0])
        self.assert_refused(f"user revoke {user} read --topic {topic}", "has no grant.*ACL: Allow")

    def test_wildcard_acl_does_not_read_the_mqtt_stores(self):
        user, store = self.create_user(), "__mqtt_retained"
        login = {"auth": {"username": "admin", "password": self.broker.password}, "tls": {"ca_certs": authority()}}
        publish.single(user, "secret", 1, retain=True, hostname="127.0.0.1", port=self.broker.nodes[0].mqtt_port, **login)
        self.cli(f"acl allow {user} read --topic *")
        self.assert_refused(f"consume {store} --from beginning --exit", "authoriz", user)
        self.cli(f"acl allow {user} read --topic {store}")
        self.assertEqual(self.can(f"{user} read --topic {store}"), {"kafka": True})

    def test_describe_shows_all_kinds_of_rules_and_deletion_removes_them(self):
        user = self.create_user()
        self.cli(f"user grant {user} read --mqtt-topic in/{{username}}/{{client_id}}")
        self.cli(f"acl deny {user} read,write --prefix --topic hr- --host 10.0.0.0/8")
        self.cli(f"user grant {user} --tag monitoring")
        self.api("PUT", f"permissions/%2F/{user}", {"configure": "", "write": "^amq", "read": ""})
        self.broker.set_topic_permissions(user, write=["out/#"], read=["unreachable"])
        description = self.json(f"user describe {user}")
        self.assertCountEqual(
            [(row["effect"], *row["operations"], row["object"]["name"]) for row in description["rights"]],
            [
                ("allow", "read", "in/{username}/{client_id}"),
                ("deny", "read", "write", "hr-*"),
                ("allow", "monitoring", "kafka-cluster"),
                ("allow", "write", "^amq"),
                ("allow", "write", "*"),
                ("allow", "write", "out/#"),
            ],
        )
        self.assertEqual(description["notes"], [])
        on_device = self.can(f"{user} read --mqtt-topic in/{user}/7 --client-id 7")
        self.assertEqual(on_device, {"mqtt": True, "amqp": False, "stomp": False})
        for host, is_allowed in (("10.1.1.1", False), ("192.0.2.1", True)):
            self.assertEqual(self.can(f"{user} write --queue hr-x --host {host} --protocol amqp"), {"amqp": is_allowed})
        self.cli(f"user revoke {user} --patterns")
        sources = {row["source"] for row in self.json(f"user describe {user}")["rights"]}
        self.assertEqual(sources, {"grant", "ACL from 10.0.0.0/8", "tags"})
        self.assertIn("ACLs", self.cli(f"user delete {user}"))
        self.assertEqual([row["effect"] for row in self.json(f"user describe {user}")["rights"]], ["deny"])
        self.assert_refused(f"user describe {unique()}", "does not exist")

    def user_with_every_kind_of_rule(self):
        """Returns a user, and a function that lists its grants and ACLs and tells whether it has a quota."""
        user = self.create_user()
        self.cli(f"user grant {user} read --topic {unique()}")
        self.cli(f"acl allow {user} read --topic {unique()}")
        self.cli(f"acl deny {user} write --topic {unique()}")
        self.cli(f"quota set --user {user} --produce 1MB/s")
        rules = lambda: sorted((row["effect"], row["source"]) for row in self.json(f"user describe {user}")["rights"])
        return user, lambda: (rules(), user in self.cli("quota list"))

    def test_management_api_deletes_all_but_denials(self):
        for delete in (
            lambda user: self.api("DELETE", f"users/{user}"),
            lambda user: self.api("POST", "users/bulk-delete", {"users": [user]}),
        ):
            user, remains = self.user_with_every_kind_of_rule()
            delete(user)
            self.assertEqual(remains(), ([("deny", "ACL")], False))

    def test_deleting_the_last_scram_credential_keeps_acls_and_quotas_as_in_kafka(self):
        (user, remains), client = self.user_with_every_kind_of_rule(), AdminClient(self.kafka_config("admin"))
        for kind in ScramMechanism.SCRAM_SHA_256, ScramMechanism.SCRAM_SHA_512:
            client.alter_user_scram_credentials([UserScramCredentialDeletion(user, kind)])[user].result(TIMEOUT)
        eventually(lambda: remains() == ([("allow", "ACL"), ("deny", "ACL")], True))
        self.cli(f"user delete {user}")
        self.assertEqual(remains(), ([("deny", "ACL")], False))

    def test_disabling_closes_the_connections_of_every_protocol(self):
        user, node = self.create_user(), self.broker.nodes[-1]
        self.cli(f"user grant {user} write --topic {(topic := self.create_topic())} --mqtt-topic a")
        self.cli(f"user grant {user} --tag administrator")
        status = lambda: self.request("GET", "whoami", auth=(user, self.broker.password), node=node).status_code
        eventually(lambda: status() == 200)
        producer = Producer(self.kafka_config(user))
        # librdkafka closes its bootstrap connection, and keeps only those that it needs.
        producer.produce(topic, "x")
        self.assertEqual(producer.flush(TIMEOUT), 0)
        amqp = self.connect(node, user=user)
        mqtt = paho.Client(paho.CallbackAPIVersion.VERSION2)
        mqtt.tls_set(authority())
        mqtt.username_pw_set(user, self.broker.password)
        mqtt.connect("127.0.0.1", node.mqtt_port)
        tls, address = ssl.create_default_context(cafile=authority()), ("127.0.0.1", node.stomp_port)
        stomp = tls.wrap_socket(socket.create_connection(address, TIMEOUT), server_hostname=address[0])
        self.addCleanup(stomp.close)
        stomp.sendall(f"CONNECT\naccept-version:1.2\nlogin:{user}\npasscode:{self.broker.password}\n\n\0".encode())
        protocols = lambda: {row["protocol"] for row in self.json("connection list") if row["user"] == user}
        eventually(lambda: protocols() >= {"kafka", "amqp", "mqtt", "stomp"})

        self.assertGreaterEqual(self.json(f"user disable {user}")["closed_connections"], 4)
        with self.assertRaises(pika.exceptions.ConnectionClosedByBroker):
            amqp.sleep(TIMEOUT)
        self.assertIn(b"ERROR", stomp.makefile("rb").read())
        eventually(lambda: mqtt.loop(0.1) != paho.MQTT_ERR_SUCCESS)
        eventually(lambda: "kafka" not in protocols())
        self.assertEqual(status(), 401)
        self.assertEqual(set(self.can(f"{user} login").values()), {False})
        self.assertRegex(self.broker.nodes[0].log_text(), f'changed user="admin".*disabled.*{user}')
        self.cli(f"user enable {user}")
        eventually(lambda: status() == 200)

    def test_removing_an_owner_lists_its_forwards_and_offers_a_transfer(self):
        owner, heir, topic, view = self.create_user(), self.create_user(), self.create_topic(), unique()
        self.cli(f"user grant {owner} read,manage --topic {topic} --topic {view}")
        self.cli(f"topic create {view} --view-of {topic} --filter paid", owner)
        states = lambda user: [row["state"] for row in self.json(f"user describe {user}")["forwards"]]
        self.assertIn(f"view:{view}", self.cli(f"user revoke {owner} read --topic {topic} --dry-run"))
        self.assert_refused(f"user delete {owner}", f"view:{view}.*--transfer-to")
        for unfit in (heir, owner):
            self.assert_refused(f"user delete {owner} --transfer-to {unfit}", "lacks a permission")
        self.assertEqual(states(owner), ["running"])
        self.assertIn("forward transfer", self.cli(f"user disable {owner}"))
        self.assertEqual(states(owner), ["paused"])
        self.assert_refused(f"user delete {owner}", "--transfer-to")
        self.cli(f"user grant {heir} read --topic {topic}")
        self.cli(f"user delete {owner} --transfer-to {heir}")
        self.assertEqual(states(heir), ["running"])

    def test_namespace_administrator_stays_within_its_namespace(self):
        tenant, user = self.create_user(), self.create_user()
        for namespace in ("acme", "globex"):
            self.cli(f"namespace create {namespace}")
        self.cli(f"user grant {tenant} --namespace acme --role admin")
        self.cli(f"acl deny {tenant} read --topic acme.secret")
        self.cli(f"user grant {user} read --topic acme.orders --queue jobs --vhost acme", tenant)
        outside = ["--topic acme.a --topic globex.a", "--topic acme.secret", "--queue secret --vhost acme", "--queue q"]
        outside += ["--queue q --vhost globex", "--queue q --vhost missing", "--all", "--all --vhost acme"]
        outside += ["--topic *", "--topic acme --prefix", "--topic acme.s*"]
        lines = [f"grant {user} read {flags}" for flags in outside]
        for line in (*lines, f"disable {user}", f"describe {user}", f"can {user} login", "list"):
            self.assert_refused(f"user {line}", "Cluster authorization failed", tenant)
        existing, missing = (self.json(f"user can {tenant} login --vhost {name}", tenant) for name in ("globex", "x"))
        self.assertEqual(existing, missing)
        self.assertEqual(len(self.json(f"user describe {user}", user)["rights"]), 2)
        self.cli("namespace delete acme")
        self.assertEqual(self.json(f"user describe {user}")["rights"], [])

    def test_invalid_grant_changes_nothing(self):
        user = self.create_user()
        for flags in ("--topic a*b*", "--exchange amq.topic", "--mqtt-topic a/#/b", "--queue q --vhost x", "--group g"):
            self.assert_refused(f"user grant {user} write --topic valid {flags}", "cannot grant")
        self.assertEqual(self.json(f"user describe {user}")["rights"], [])


class LastAdministrator(UserTest):
    def test_last_administrator_is_removed_only_by_force(self):
        deputy = self.create_user()
        for line in ("user disable admin", "user delete admin"):
            self.assert_refused(line, "last administrator")
        response = self.request("PUT", "users/admin", {"password_hash": "", "tags": ""})
        self.assertIn("last administrator", response.text)
        client = AdminClient(self.kafka_config("admin"))
        delete = lambda kind: client.alter_user_scram_credentials([UserScramCredentialDeletion("admin", kind)])["admin"]
        delete(ScramMechanism.SCRAM_SHA_512).result(TIMEOUT)
        with self.assertRaisesRegex(KafkaException, "last administrator"):
            delete(ScramMechanism.SCRAM_SHA_256).result(TIMEOUT)

        self.cli(f"acl allow {deputy} alter --cluster")
        self.assert_refused("user disable admin", "super.users", deputy)
        self.assertIn("disabled user admin", self.cli("user disable admin --force"))
        self.assert_refused("user list", "disabled")
        self.assert_refused(f"user disable {deputy}", "last administrator", deputy)
        self.cli("user enable admin", deputy)
        self.assertIn("deleted user", self.cli(f"user delete {deputy}", deputy))
        self.assertEqual([row["user"] for row in self.json("user list")], ["admin"])


class WithoutAuthentication(UserTest):
    secure = False

    def test_user_that_cannot_log_in_does_not_count_as_an_administrator(self):
        self.cli("user create ann")
        self.assert_refused("user disable ANONYMOUS", "last administrator")
        self.cli("user delete ann")

    def test_grant_says_that_kafka_clients_are_not_confined(self):
        self.assert_refused("user grant bob read --topic orders", "authorizer.class.name")
        self.assertIn("authorizer.class.name", self.cli("user grant bob read --queue jobs --force"))
