"""Runs Debezium's PostgreSQL connector in a distributed Connect worker against Corelane.

Debezium snapshots a table and streams its changes to a compacted topic. The test kills the broker, then the
worker, then both. After each kill, replaying the topic must reproduce the table. Requires JDK 17, Maven and the
PostgreSQL server (Debian package: postgresql).
"""

import glob
import json
import os
import pathlib
import random
import shutil
import signal
import subprocess
import sys
import tempfile
import urllib.request

from testkit import packages
from testkit.environment import BINARY, CACHE
from testkit.ports import free_port
from testkit.servers import JAVA, Corelane

from steps import expect

DEBEZIUM = "3.7.1.Final"

TOPIC = "shop.public.items"
ROWS = 2000
# PostgreSQL does not run as root.
OWNER = {"user": "nobody"} if os.getuid() == 0 else {}
WORKER = """bootstrap.servers=127.0.0.1:{broker}
listeners=http://127.0.0.1:{rest}
group.id=connect
key.converter=org.apache.kafka.connect.json.JsonConverter
value.converter=org.apache.kafka.connect.json.JsonConverter
key.converter.schemas.enable=false
value.converter.schemas.enable=false
config.storage.topic=connect-configs
offset.storage.topic=connect-offsets
status.storage.topic=connect-status
config.storage.replication.factor=1
offset.storage.replication.factor=1
status.storage.replication.factor=1
offset.flush.interval.ms=500
plugin.discovery=service_load
plugin.path={plugins}
scheduled.rebalance.max.delay.ms=0
"""


class Scenario:
    def __init__(self, work):
        self.jars = packages.kafka_jars("connect-runtime")
        self.plugins = CACHE / f"debezium-{DEBEZIUM}"
        packages.maven(self.plugins / "postgres", [f"io.debezium:debezium-connector-postgres:{DEBEZIUM}"])
        self.work, self.pg_port, self.rest_port = work, free_port(), free_port()
        self.broker = Corelane(work / "corelane", free_port(), settings={"cores": 2, "log.cleaner.backoff.ms": 200})
        self.postgres = self.worker = None
        self.rng = random.Random(1)

    def start_postgres(self):
        programs, data = pathlib.Path(max(glob.glob("/usr/lib/postgresql/*/bin"))), self.work / "postgres"
        self.work.chmod(0o755)
        data.mkdir()
        if OWNER:
            shutil.chown(data, **OWNER)
        subprocess.run(
            [programs / "initdb", "-N", "-A", "trust", "-U", "postgres", data],
            cwd=data,
            check=True,
            capture_output=True,
            **OWNER,
        )
        settings = (
            "wal_level=logical",
            "listen_addresses=127.0.0.1",
            "unix_socket_directories=",
            f"port={self.pg_port}",
        )
        with open(self.work / "postgres.log", "wb") as log:
            self.postgres = subprocess.Popen(
                [programs / "postgres", "-D", data, *(f"--{setting}" for setting in settings)],
                cwd=data,
                stderr=log,
                **OWNER,
            )
        expect("PostgreSQL is up", lambda: self.sql("select 1"))

    def start_worker(self):
        properties = self.work / "worker.properties"
        properties.write_text(WORKER.format(broker=self.broker.port, rest=self.rest_port, plugins=self.plugins))
        main = "org.apache.kafka.connect.cli.ConnectDistributed"
        with open(self.work / "worker.log", "ab") as log:
            self.worker = subprocess.Popen(
                [*JAVA, "-Xmx512m", "-cp", f"{self.jars}/*", main, properties], cwd=self.work, stdout=log, stderr=log
            )

    def kill_worker(self):
        self.worker.kill()
        self.worker.wait()

    def sql(self, text):
        command = [
            "psql",
            "-XqAt",
            "-v",
            "ON_ERROR_STOP=1",
            "-h",
            "127.0.0.1",
            "-p",
            str(self.pg_port),
            "-U",
            "postgres",
        ]
        return subprocess.run(command, input=text, capture_output=True, text=True, check=True).stdout

    def rest(self, method, path, body=None):
        url, data = f"http://127.0.0.1:{self.rest_port}/{path}", body and json.dumps(body).encode()
        with urllib.request.urlopen(
            urllib.request.Request(url, data, {"Content-Type": "application/json"}, method=method), timeout=60
        ) as response:
            return json.load(response)

    def connect(self):
        config = {
            "connector.class": "io.debezium.connector.postgresql.PostgresConnector",
            "plugin.name": "pgoutput",
            "database.hostname": "127.0.0.1",
            "database.port": self.pg_port,
            "database.user": "postgres",
            "database.password": "none",
            "database.dbname": "postgres",
            "topic.prefix": "shop",
            "topic.creation.default.replication.factor": 1,
            "topic.creation.default.partitions": 3,
            "topic.creation.default.cleanup.policy": "compact",
            "topic.creation.default.max.compaction.lag.ms": 1000,
            "topic.creation.default.delete.retention.ms": 5000,
        }
        return self.rest("PUT", "connectors/shop/config", config)

    def change(self):
        """Runs random inserts, updates, deletes and primary key changes, each in its own transaction."""
        kinds = (
            "insert into items values ({0}, '{1}') on conflict (id) do update set name = '{1}';",
            "update items set name = '{1}' where id between {0} and {0} + 5;",
            "delete from items where id = {0};",
            "update items set id = -id where id = {0} and not exists (select from items where id = -{0});",
        )
        rng = self.rng
        self.sql("\n".join(rng.choice(kinds).format(rng.randrange(1, ROWS), rng.getrandbits(60)) for _ in range(1500)))

    def records(self):
        command = [
            BINARY,
            "consume",
            TOPIC,
            "--exit",
            "--format",
            r"%k\t%v\n",
            "--server",
            f"127.0.0.1:{self.broker.port}",
        ]
        lines = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.splitlines()
        return [
            (json.loads(key)["id"], json.loads(value or "null")) for key, value in (line.split("\t") for line in lines)
        ]

    def table(self):
        return {
            int(key): name for key, name in (line.split("|") for line in self.sql("select * from items").splitlines())
        }

    def topic_matches_table(self):
        return {
            key: event["after"]["name"] for key, event in dict(self.records()).items() if event and event["after"]
        } == self.table()

    def run(self):
        self.broker.start()
        self.start_worker()
        self.start_postgres()
        self.sql(
            f"create table items (id int primary key, name text); insert into items select n, n from generate_series(1, {ROWS}) n"
        )
        expect("the worker accepts the connector", self.connect)
        expect("the topic matches the snapshot", self.topic_matches_table)
        self.change()
        expect("the topic reflects inserts, updates and deletes", self.topic_matches_table)
        for killed in (["broker"], ["worker"], ["broker", "worker"]):
            self.change()
            if "broker" in killed:
                self.broker.kill()
            if "worker" in killed:
                self.kill_worker()
            self.change()
            if "broker" in killed:
                self.broker.start()
            if "worker" in killed:
                self.start_worker()
            self.change()
            expect(
                f"the topic matches the table after killing the {' and the '.join(killed)}", self.topic_matches_table
            )
        # The last record of each partition may be a tombstone.
        expect(
            "compaction leaves one record per row",
            lambda: len(self.records()) <= len(self.table()) + 3 and self.topic_matches_table(),
        )
        expect(
            "the task is running", lambda: self.rest("GET", "connectors/shop/status")["tasks"][0]["state"] == "RUNNING"
        )
        print(f"{len(self.table())} rows, {len(self.records())} records")

    def close(self):
        if self.worker:
            self.kill_worker()
        if self.postgres:
            self.postgres.send_signal(signal.SIGQUIT)
            self.postgres.wait()
        self.broker.wipe()


def main():
    work = pathlib.Path(tempfile.mkdtemp(prefix="debezium-"))
    scenario = Scenario(work)
    try:
        scenario.run()
    except RuntimeError as error:
        sys.exit(f"FAIL {error}; the logs are in {work}")
    finally:
        scenario.close()
    print(*(line[:300] for line in (work / "worker.log").read_text().splitlines() if " ERROR " in line), sep="\n")
    shutil.rmtree(work)


if __name__ == "__main__":
    main()
