"""What the commands do, as they and other clients see it. Those that the console's buttons run are tried there too."""

import json
import os
import pathlib
import re
import socket
import subprocess
import tarfile

from bed import BINARY, PASSWORD, SECRET, TRUSTED, WORK, Case, command, eventually, file
from confluent_kafka import Consumer, TopicPartition
from traffic import admin, leave_open, transactional, value, values


class Commands(Case):
    def refused(self, node, line, code, text, given=""):
        ended, said = command(*line.split(), "-s", node.at("PLAINTEXT"), given=given)
        self.assertTrue(ended == code and text in said, (ended, said))

    def test_groups_of_both_protocols_are_shown_moved_and_deleted(self):
        node = self.started({"group.initial.rebalance.delay.ms": 0})
        old = "".join(json.dumps({"value": day, "timestamp": day * 86_400_000}) + "\n" for day in range(8))
        values(node, "topic create t -c retention.ms=-1")
        values(node, "produce t --json-lines", old + '{"value": 8}\n{"value": 9}')
        for group in ("classic", "consumer"):
            settings = {"bootstrap.servers": node.at("PLAINTEXT"), "group.id": group, "group.protocol": group, "enable.auto.commit": False}
            member, other = Consumer(settings | {"auto.offset.reset": "earliest"}), Consumer(settings)
            member.subscribe(["t"])
            member.commit(member.poll(60), asynchronous=False)
            told = value(node, f"group describe {group}")
            self.assertEqual((told["protocol"], told["lag"], told["partitions"][0]["member"]), (group, 9, member.memberid()))
            for line in (f"group reset {group} --to end --yes", f"group delete {group}"):
                self.refused(node, line, 1, "stop its consumers")
            member.close()
            self.refused(node, f"group reset {group} --to end", 1, "nothing is changed")
            self.refused(node, f"group reset {group} --to 11 --yes", 2, "ends at 10")
            for place, offset in (("end --dry-run", 1), ("1970-01-04 -y", 3), ("yesterday -y", 8), ("end -y", 10), ("5 -y", 5), ("-3 -y", 7)):
                values(node, f"group reset {group} --to {place}")
                self.assertEqual(other.committed([TopicPartition("t", 0)], 60)[0].offset, offset, place)
            self.assertEqual([(each["group"], each["lag"]) for each in value(node, "group list")], [(group, 3)])
            other.close()
            values(node, f"group delete {group}")
            self.refused(node, f"group describe {group}", 1, "no group")

    def test_records_go_through_json_as_they_are(self):
        node, picture = self.started({}), WORK / "picture"
        picture.write_bytes(bytes(range(256)))
        values(node, f"produce a --whole --key k -H n=1 -H n=2 {picture}")
        lines = '{"key": "k", "value": null}\n{"value": {"z": 123456789012345678901234567890, "a": 1}}\n{"vaule": 1}\n'
        self.refused(node, "produce a --json-lines", 2, "line 3", lines)
        first = values(node, "consume a --exit")
        self.assertEqual([each.get("value", "binary") for each in first], ["binary", None, '{"z": 123456789012345678901234567890, "a": 1}'])
        values(node, "produce b --json-lines", "\n".join(map(json.dumps, first)))
        self.assertEqual(values(node, "consume b --exit"), [each | {"topic": "b"} for each in first])
        printed = subprocess.check_output([BINARY, "consume", "b", "--exit", "--key", "k", "--format", "%v%h", "-s", node.at("PLAINTEXT")])
        self.assertEqual(printed, picture.read_bytes() + b"n=1,n=2")

    def test_what_an_operator_aborts_is_not_among_the_committed(self):
        node = self.started({})
        leave_open(transactional(node, "x"), "t", "aborted")
        self.assertEqual(value(node, "transactions describe x")["topics"], [{"topic": "t", "partitions": [0]}])
        values(node, "transactions abort x")
        self.refused(node, "transactions abort x", 1, "no transaction")
        leave_open(transactional(node, "x"), "t", "kept").commit_transaction(60)
        self.assertEqual((node.do("consume", "t", "--exit", "--committed"), node.do("consume", "t", "--exit")), ("kept\n", "aborted\nkept\n"))

    def test_a_topic_that_was_made_anew_is_not_trimmed_for_the_one_that_was_shown(self):
        node = self.started({})
        values(node, "produce t", "old")
        shown = value(node, "topic describe t")["id"]
        values(node, "topic delete t")
        values(node, "produce t", "new")
        self.refused(node, f"topic trim t --before end --id {shown} --yes", 1, "made anew")
        self.assertEqual(node.do("consume", "t", "--exit"), "new\n")

    def test_a_context_logs_in_at_its_own_server_alone(self):
        node = self.started({"authorizer.class.name": "org.apache.kafka.metadata.authorizer.StandardAuthorizer", "super.users": "User:ANONYMOUS"})
        login = ["--tls-ca", TRUSTED.name, "--sasl-user", "ann", "--sasl-password-file", PASSWORD]
        self.addCleanup(command, "context", "delete", "prod")
        self.assertEqual(command("context", "set", "prod", "-s", node.at("SASL_SSL"), *login)[0] + command("context", "use", "prod")[0], 0)
        self.assertIn("not authorised", command("connection", "list")[1])
        values(node, "acl allow ann describe --cluster")
        self.assertIn(" ann ", command("connection", "list")[1])
        self.refused(node, "status --context prod", 2, "both")
        self.assertNotIn(SECRET, (WORK / "corelane/contexts.json").read_text())

    def test_each_of_many_connections_is_listed_once(self):
        node = self.started({})
        many = [socket.create_connection(("127.0.0.1", node.ports["PLAINTEXT"])) for _ in range(300)]
        wanted = sorted(f"127.0.0.1:{each.getsockname()[1]}" for each in many)
        eventually(lambda: sorted(each["address"] for each in value(node, "connection list") if not each["client_id"]) == wanted)

    def test_the_archive_has_no_secret_and_is_made_without_a_broker_too(self):
        node = self.started({})
        values(node, "produce t", SECRET)
        log = file("log", f"{node.said()} https://me:{SECRET}@keys.example/?token={SECRET}\n")
        for name, wanted in (("up.tgz", ("corelane_ready 1", "log.dirs", "https://keys.example")), ("down.tgz", ("no broker answers", "MemTotal"))):
            node.do("debug", name, "--log", log, "--admin", admin(node))
            with tarfile.open(WORK / name) as archive:
                text = "".join(archive.extractfile(each).read().decode() for each in archive)
            self.assertTrue(all(each in text for each in wanted) and SECRET not in text)
            node.broker.stop()

    def test_shells_and_man_know_the_commands(self):
        script = f'source <({BINARY} completions bash); COMP_WORDS=(corelane group res); COMP_CWORD=2; _corelane corelane res group; echo $COMPREPLY'
        self.assertEqual(subprocess.check_output(["bash", "-c", script]), b"reset\n")
        command("man", "man")
        self.assertIn("dry", (WORK / "man/corelane-group-reset.1").read_text())

    def test_the_recipes_run_as_they_are_written(self):
        node, page = self.started({"group.initial.rebalance.delay.ms": 0}), pathlib.Path("../../../docs/recipes.md").read_text()
        script = "".join(re.findall(r"```sh\n(.*?)```", page, re.S))
        self.assertGreater(script.count("corelane "), 20)
        where = {"CORELANE_BOOTSTRAP": node.at("PLAINTEXT"), "CORELANE_ADMIN_LISTENER": admin(node)}
        done = subprocess.run(["bash", "-eo", "pipefail", "-c", f'corelane() {{ {BINARY} "$@"; }}\n{script}'], env=os.environ | where, cwd=WORK, capture_output=True)
        self.assertEqual(done.returncode, 0, done.stderr)
