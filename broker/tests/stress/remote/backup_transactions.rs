//! The proof of cluster backups: back up during transactional transfers, erase all disks, restore, and the sum holds.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::producer::{BaseRecord, DefaultProducerContext, Producer as _, ThreadedProducer};
use rdkafka::{Offset, TopicPartitionList};
use testkit::records::client_config;
use testkit::{Bucket, Cluster, LONG_TIMEOUT, SetOnDrop, eventually_within};

/// The number of partitions of the topic `ledger`. Every transfer has one record in each.
const ACCOUNTS: i32 = 6;
const TELLERS: usize = 8;
const TIMEOUT: Duration = Duration::from_secs(60);
const SETTINGS: [&str; 2] = ["offsets.topic.num.partitions=3", "transaction.state.log.num.partitions=3"];

/// Transfers money, and commits the number of its transfers as a group offset in the same transaction.
struct Teller {
    name: String,
    producer: ThreadedProducer<DefaultProducerContext>,
    group: BaseConsumer,
}

impl Teller {
    fn new(bootstrap: &str, number: usize) -> Self {
        let name = format!("teller-{number}");
        let settings =
            [("transactional.id", name.as_str()), ("transaction.timeout.ms", "900000"), ("linger.ms", "0")];
        let producer: ThreadedProducer<_> = client_config(bootstrap, &settings).create().unwrap();
        producer.init_transactions(TIMEOUT).unwrap();
        Self { group: group(bootstrap, &name), name, producer }
    }

    /// Writes a transfer without ending its transaction. `error` unbalances one that must never be committed.
    fn begin(&self, sequence: i64, error: i64) {
        self.producer.begin_transaction().unwrap();
        for account in 0..ACCOUNTS {
            let amount = if account == 0 { error - sequence * i64::from(ACCOUNTS - 1) } else { sequence };
            let value = format!("{} {sequence} {amount}", self.name);
            self.producer.send(BaseRecord::<(), _>::to("ledger").partition(account).payload(&value)).unwrap();
        }
        let metadata = self.group.group_metadata().unwrap();
        self.producer.send_offsets_to_transaction(&position(sequence), &metadata, TIMEOUT).unwrap();
        while self.producer.in_flight_count() > 0 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn run(&self, committed: &AtomicUsize, stop: &AtomicBool) {
        for sequence in (1..).take_while(|_| !stop.load(Relaxed)) {
            if sequence % 5 == 0 {
                self.begin(sequence, 1_000);
                self.producer.abort_transaction(TIMEOUT).unwrap();
            }
            self.begin(sequence, 0);
            self.producer.commit_transaction(TIMEOUT).unwrap();
            committed.fetch_add(1, Relaxed);
        }
    }
}

fn group(bootstrap: &str, name: &str) -> BaseConsumer {
    client_config(bootstrap, &[("group.id", name)]).create().unwrap()
}

fn position(offset: i64) -> TopicPartitionList {
    let mut list = TopicPartitionList::new();
    list.add_partition_offset("ledger", 0, Offset::Offset(offset)).unwrap();
    list
}

/// Checks that the committed transfers are whole and consecutive, and returns their number for each teller.
fn audit(cluster: &Cluster) -> BTreeMap<String, i64> {
    let (mut records, mut sum) = (BTreeMap::<(String, i64), i32>::new(), 0);
    for line in cluster.cli().ok("consume ledger --committed --exit").lines() {
        let fields: Vec<_> = line.split(' ').collect();
        *records.entry((fields[0].to_owned(), fields[1].parse().unwrap())).or_default() += 1;
        sum += fields[2].parse::<i64>().unwrap();
    }
    assert_eq!(sum, 0, "the sum of all accounts has changed");
    let mut transfers = BTreeMap::new();
    for ((teller, sequence), count) in records {
        assert_eq!(count, ACCOUNTS, "transfer {sequence} of {teller} is incomplete");
        assert_eq!(transfers.insert(teller, sequence).unwrap_or(0), sequence - 1, "a transfer is missing");
    }
    transfers
}

/// Creates backups under load, and returns how many transfers were committed before each.
fn back_up_during_transfers(bucket: &Bucket, backups: usize) -> Vec<i64> {
    let mut cluster = Cluster::with_bucket(3, bucket, &[&SETTINGS[..], &["backup.keep=100"]].concat());
    let (cli, bootstrap) = (cluster.cli(), &cluster.bootstrap());
    cli.ok(&format!("topic create ledger --partitions {ACCOUNTS} --replicas 3"));
    // This transaction stays open. Unless the restore aborts it, it hides all transfers.
    let stuck = Teller::new(bootstrap, TELLERS);
    stuck.begin(1, 1_000);
    let (committed, stop) = (&AtomicUsize::new(0), &AtomicBool::new(false));
    let minimums = std::thread::scope(|scope| {
        let _stop = SetOnDrop(stop);
        for number in 0..TELLERS {
            scope.spawn(move || Teller::new(bootstrap, number).run(committed, stop));
        }
        let back_up = |_| {
            let target = committed.load(Relaxed) + 50;
            eventually_within(LONG_TIMEOUT, "more transfers are committed", || {
                committed.load(Relaxed) >= target
            });
            let minimum = committed.load(Relaxed) as i64;
            cli.ok("backup create --cluster");
            minimum
        };
        (0..backups).map(back_up).collect()
    });
    drop(stuck);
    cluster.kill_all();
    for node in &cluster.nodes {
        std::fs::remove_dir_all(node.data_dir()).unwrap();
    }
    minimums
}

fn prove(backups: usize) {
    let bucket = Bucket::new();
    let minimums = back_up_during_transfers(&bucket, backups);
    for (index, minimum) in minimums.into_iter().enumerate() {
        let (id, nodes) = (index + 1, if index + 1 == backups { 3 } else { 1 });
        let mut cluster = Cluster::with_bucket(nodes, &bucket, &SETTINGS);
        cluster.cli().ok(&format!("backup restore --cluster --id {id}"));
        let (bootstrap, mut transfers) = (cluster.bootstrap(), audit(&cluster));
        let total: i64 = transfers.values().sum();
        println!("backup {id} on {nodes} nodes: {total} transfers, of which {minimum} preceded the command");
        assert!(total >= minimum, "acknowledged transfers are missing");
        for name in (0..=TELLERS).map(|number| format!("teller-{number}")) {
            let offsets = group(&bootstrap, &name).committed_offsets(position(0), TIMEOUT).unwrap();
            let expected = transfers.get(&name).copied().map_or(Offset::Invalid, Offset::Offset);
            assert_eq!(offsets.elements()[0].offset(), expected, "{name}");
        }
        if nodes > 1 {
            // The application continues, and the followers have the same ledger as the leaders.
            let teller = Teller::new(&bootstrap, TELLERS);
            teller.begin(1, 0);
            teller.producer.commit_transaction(TIMEOUT).unwrap();
            // The next transaction can begin only after all markers of this one.
            teller.begin(2, 1_000);
            teller.producer.abort_transaction(TIMEOUT).unwrap();
            transfers.insert(teller.name.clone(), 1);
            drop(teller);
            cluster.nodes[0].stop();
            assert_eq!(audit(&cluster), transfers);
        }
    }
}

#[test]
fn sum_of_accounts_holds_after_all_disks_are_erased() {
    prove(2);
}

#[test]
fn sum_of_accounts_holds_in_each_of_many_backups() {
    prove(10);
}
