//! Links between two clusters: what they copy, and how mirrors become writable.

mod faults;
mod redpanda;

use std::fs;
use std::time::{Duration, Instant};

use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::error::RDKafkaErrorCode;
use rdkafka::producer::{BaseProducer, Producer as _};
use testkit::client::Client;
use testkit::links::{Pair, QUICK, contents, dump};
use testkit::records::{self, DeliveryCollector, Record, TIMEOUT};
use testkit::{Cluster, LONG_TIMEOUT, PASSWORD, eventually_within, files_under};
use wire::kafka::Records;
use wire::kafka::fetch::{FetchPartition, FetchRequest, FetchTopic};
use wire::kafka::offset_fetch::OffsetFetchRequest;
use wire::kafka::record_batch::BatchHeader;

/// Starts a transaction that has written `value`.
fn begin(cluster: &Cluster, topic: &str, value: &str) -> BaseProducer<DeliveryCollector> {
    let producer = records::producer(&cluster.bootstrap(), &[("transactional.id", value)]);
    producer.init_transactions(TIMEOUT).unwrap();
    producer.begin_transaction().unwrap();
    records::send_with(&producer, topic, &mut [Record::new(0, value.into())]);
    producer
}

/// Returns the offset and leader epoch that a group has committed on a standalone node.
fn committed(cluster: &Cluster, group: &str) -> Option<(i64, i32)> {
    let request = OffsetFetchRequest { group_id: group.into(), topics: None, ..Default::default() };
    let partition = Client::connect(&cluster.bootstrap()).call(7, &request).topics.pop()?.partitions.pop()?;
    Some((partition.committed_offset, partition.committed_leader_epoch))
}

#[test]
fn mirror_is_filled_on_the_shard_to_which_it_moves() {
    let pair = Pair::start(&[], &["cores=2"]);
    pair.old.ok_with_input("produce t", "first\n");
    pair.link("");
    for round in 1..=4 {
        eventually_within(LONG_TIMEOUT, "the mirror has all records", || {
            pair.new.attempt("consume t --exit").is_ok_and(|text| text.lines().count() == round)
        });
        // After two moves, the link has the same plan as before.
        for _ in 0..=round % 2 {
            testkit::moves::move_to_next_shard(&pair.target.nodes[0], "t", 0);
        }
        pair.old.ok_with_input("produce t", "next\n");
    }
    eventually_within(LONG_TIMEOUT, "the mirror has the last record", || {
        contents(&pair.new, "t").ends_with("4:next")
    });
    pair.assert_identical("t", 5);
}

#[test]
fn mirror_keeps_offsets_through_codecs_transactions_and_restarts() {
    let mut pair = Pair::start(&[], &["cores=2"]);
    pair.old.ok_with_input("produce t", "trimmed\ntrimmed\nkept\n");
    pair.old.ok("topic trim t --before 2 --yes");
    pair.link("");
    for codec in ["none", "gzip", "snappy", "lz4", "zstd"] {
        pair.old
            .ok_with_input(&format!("produce t --compression {codec} -H a=b --key k"), &"value\n".repeat(20));
    }
    let (aborted, kept) = (begin(&pair.source, "t", "aborted"), begin(&pair.source, "t", "committed"));
    kept.commit_transaction(TIMEOUT).unwrap();
    aborted.abort_transaction(TIMEOUT).unwrap();
    for _ in 0..2 {
        eventually_within(LONG_TIMEOUT, "the mirror has the last marker", || {
            pair.catch_up()["topics"][0]["reason"].is_null()
        });
        eventually_within(LONG_TIMEOUT, "the log start follows", || {
            contents(&pair.new, "t").starts_with("2:kept")
        });
        pair.assert_identical("t", 102);
        pair.target.kill_all();
        pair.target.restart_all();
    }
    pair.source.kill_all();
    pair.source.restart_all();
    pair.old.ok("topic add-partitions t 2");
    pair.old.ok_with_input("produce t -p 0", "last");
    assert_eq!(pair.catch_up()["topics"][0]["partitions"], 3);
    pair.assert_identical("t", 103);
}

#[test]
fn mirror_advances_past_aborted_batches_at_the_last_stable_offset() {
    let pair = Pair::start(&[], &[]);
    pair.old.ok("topic create t");
    let (aborted, open) = (begin(&pair.source, "t", "aborted"), begin(&pair.source, "t", "open"));
    aborted.abort_transaction(TIMEOUT).unwrap();
    pair.link("");
    eventually_within(LONG_TIMEOUT, "the source has the marker", || {
        pair.old.ok("transactions describe aborted").contains("CompleteAbort")
    });
    pair.await_status(|status| status["lag"] == 2);
    open.abort_transaction(TIMEOUT).unwrap();
    pair.catch_up();
    pair.assert_identical("t", 0);
}

#[test]
fn fetch_returns_a_marker_for_a_hole_at_the_high_watermark() {
    let pair = Pair::start(
        &[
            "commit.log.bytes=33554432",
            "message.max.bytes=8000000",
            "authorizer.class.name=StandardAuthorizer",
            "allow.everyone.if.no.acl.found=true",
        ],
        &[],
    );
    pair.old.ok("topic create t -c delay.enable=true");
    pair.old.ok_with_input("produce t --delay 1d", "hidden");
    pair.old.ok("acl deny ANONYMOUS describe --cluster");
    // The source now omits the hidden record. The mirror stores the hole, and then rejects this batch.
    records::send_all(&pair.source.bootstrap(), "t", &[], &mut [Record::new(0, vec![7; 5_000_000])]);
    pair.link("");
    pair.await_status(|status| status["stopped"] == 1 && status["lag"] == 1);
    let partitions = vec![FetchPartition { partition_max_bytes: 1_000, ..Default::default() }];
    let topics = vec![FetchTopic { topic: "t".into(), partitions, ..Default::default() }];
    let response =
        Client::connect(&pair.target.bootstrap()).call(11, &FetchRequest { topics, ..Default::default() });
    let Records::Bytes(parts) = &response.responses[0].partitions[0].records else { panic!("{response:?}") };
    assert!(BatchHeader::parse(&parts[0]).unwrap().attributes.is_control());
}

#[test]
fn mirror_rejects_every_kind_of_write() {
    let pair = Pair::start(&[], &[]);
    pair.old.ok("topic create t -c delay.enable=true -c dedup.window.ms=60000");
    pair.old.ok("topic create dlq.jobs -c errors.deadletterqueue.group.enable=true");
    pair.old.ok_with_input("produce t --msg-id one", "visible");
    pair.old.ok_with_input("produce t --delay 1d", "pending");
    pair.old.ok_with_input("produce t --half g", "undecided");
    pair.link("");
    pair.catch_up();
    let outcomes = records::send(&pair.target.bootstrap(), "t", &[], &mut [Record::new(0, vec![1])]);
    assert!(
        format!("{outcomes:?}").contains(&format!("{:?}", RDKafkaErrorCode::PolicyViolation)),
        "{outcomes:?}"
    );
    for options in [&["--delay", "1s"], &["--half", "g"], &["--msg-id", "two"]] {
        let output = pair.new.run(&[&["produce", "t"][..], options].concat(), "x");
        assert!(String::from_utf8_lossy(&output.stderr).contains("read-only mirror"), "{output:?}");
    }
    pair.new.fails("topic trim t --before end --yes");
    for line in [
        "topic add-partitions t 1",
        "config unset --topic t mirror.source",
        "topic create u -c mirror.source=x",
        "link delete old",
    ] {
        assert!(pair.new.fails(line).contains("mirror"), "{line}");
    }
    pair.new.ok("queue create q --source t");
    pair.new.fails("amqp publish --key q message");
    pair.new.ok_with_input("produce jobs", "dead");
    pair.new.ok("queue create workers --topic jobs --dead-letter-topic dlq.jobs");
    pair.new.ok("consume jobs --share-group workers --ack reject --count 1");
    std::thread::sleep(Duration::from_millis(500));
    assert_eq!([contents(&pair.new, "t"), contents(&pair.new, "dlq.jobs")], ["0:visible", ""]);

    pair.old.ok_with_input("produce t --msg-id late", "late");
    pair.catch_up();
    pair.new.ok("link failover old");
    pair.new.ok_with_input("produce t --msg-id late", "duplicate");
    pair.new.ok_with_input("produce t --delay 10ms --msg-id two", "later");
    eventually_within(LONG_TIMEOUT, "the delayed record is delivered", || {
        contents(&pair.new, "t") == "0:visible 3:late 6:later"
    });
    eventually_within(LONG_TIMEOUT, "the dead letter is written", || {
        contents(&pair.new, "dlq.jobs") == "0:dead"
    });
}

#[test]
fn transaction_that_tried_to_write_to_a_replicated_mirror_can_abort() {
    let pair = Pair::of(Cluster::start(1, &QUICK), Cluster::start(3, &QUICK));
    pair.old.ok_with_input("produce t", "a\nb\n");
    pair.old.ok("topic trim t --before 1 --yes");
    pair.link("");
    pair.catch_up();
    eventually_within(LONG_TIMEOUT, "the log start follows", || contents(&pair.new, "t") == "1:b");
    begin(&pair.target, "t", "rejected").abort_transaction(TIMEOUT).unwrap();
    eventually_within(LONG_TIMEOUT, "the abort completes", || {
        pair.new.ok("transactions describe rejected").contains("CompleteAbort")
    });
    pair.old.ok_with_input("produce t", "c");
    pair.catch_up();
    assert_eq!(contents(&pair.new, "t"), "1:b 2:c");
}

#[test]
fn promotion_waits_for_an_idle_source_and_keeps_its_retention() {
    let pair = Pair::start(&["log.retention.ms=-1"], &[]);
    let mut ancient = [Record { timestamp_ms: 1_000, ..Record::new(0, "ancient".into()) }];
    records::send_all(&pair.source.bootstrap(), "archive", &[], &mut ancient);
    pair.old.ok_with_input("produce t", "a\nb\n");
    pair.old.ok("group reset g --force -t t --to 1 --yes");
    let settings = [("group.id", "g"), ("enable.auto.commit", "false")];
    let member: BaseConsumer = records::client_config(&pair.source.bootstrap(), &settings).create().unwrap();
    member.subscribe(&["t"]).unwrap();
    records::poll(&member, 1);
    let open = begin(&pair.source, "t", "open");
    pair.link("");
    pair.await_status(|status| status["lag"] == 1);
    let message = pair.new.fails("link promote old --wait 0");
    assert!(message.contains("open transaction") && message.contains("'g' has members"), "{message}");
    drop(member);
    open.commit_transaction(TIMEOUT).unwrap();
    pair.catch_up();
    assert!(pair.new.fails("link promote old --wait 0").contains("idle"));
    pair.old.ok("group reset g --force -t t --to 2 --yes");
    assert_eq!(pair.new.json("link promote old --topics archive")["state"], "active");
    assert_eq!(pair.new.json("link promote old")["state"], "promoted");
    assert_eq!(committed(&pair.target, "g"), Some((2, -1)));
    pair.new.ok_with_input("produce t", "new");
    pair.old.ok_with_input("produce t", "straggler");
    eventually_within(LONG_TIMEOUT, "the late write is noticed", || {
        pair.target.metric("corelane_link_written_source_topics") > 0.0
    });
    pair.new.fails("link resume old");
    pair.new.ok("link delete old --topics t");
    eventually_within(LONG_TIMEOUT, "the topic is detached", || {
        pair.target.metric("corelane_link_written_source_topics") < 1.0
    });
    pair.new.ok("link delete old");
    assert_eq!(contents(&pair.new, "t"), "0:a 1:b 2:open 4:new");
    assert!(pair.new.ok("config get --topic archive retention.ms").contains("-1"));
    assert_eq!(contents(&pair.new, "archive"), "0:ancient");
}

#[test]
fn failover_keeps_a_committed_transaction_whose_marker_is_not_stable() {
    let pair = Pair::start(&[], &[]);
    pair.old.ok("topic create t");
    let (first, _open) = (begin(&pair.source, "t", "committed"), begin(&pair.source, "t", "open"));
    first.commit_transaction(TIMEOUT).unwrap();
    pair.link("");
    pair.await_status(|status| status["lag"] == 2);
    let preview = pair.new.ok("link failover old --dry-run");
    assert!(preview.contains("1 topic for good, and give up 2 uncopied records"), "{preview}");
    pair.source.nodes[0].pause();
    assert_eq!(pair.new.json("link failover old")["topics"][0]["lag"], 2);
    pair.source.nodes[0].resume();
    begin(&pair.target, "t", "next").commit_transaction(TIMEOUT).unwrap();
    eventually_within(LONG_TIMEOUT, "both transactions are visible", || {
        dump(&pair.target, "t", "read_committed").len() == 2
    });
    assert_eq!(contents(&pair.new, "t"), "0:committed 1:next");
}

#[test]
fn offsets_wait_for_all_mirrors_and_spare_local_groups() {
    let mut pair = Pair::start(&[], &[]);
    pair.old.ok_with_input("produce input", "a\nb\nc\n");
    pair.old.ok("topic create output");
    for group in ["pipeline", "moved", "unselected"] {
        pair.old.ok(&format!("group reset {group} --force -t input --to 1 --yes"));
    }
    pair.link("--groups pipeline|moved");
    eventually_within(LONG_TIMEOUT, "offsets are copied", || {
        ["pipeline", "moved"].map(|group| committed(&pair.target, group)) == [Some((1, -1)); 2]
    });
    pair.new.ok("group reset moved --force -t input --to 0 --yes");
    pair.new.ok("link pause old --topics output");
    pair.old.ok_with_input("produce output", "result");
    pair.old.ok("group reset pipeline --force -t input --to 3 --yes");
    for _ in 0..3 {
        pair.await_status(|status| status["lag"] == 1);
        assert_eq!(committed(&pair.target, "pipeline"), Some((1, -1)));
    }
    pair.await_status(|status| status["groups"][1]["state"] == "stale");
    eventually_within(LONG_TIMEOUT, "the gauge counts the failing link", || {
        pair.target.metric("corelane_links_failing") > 0.0
    });
    pair.target.kill_all();
    pair.target.restart_all();
    pair.new.ok("link resume old");
    eventually_within(LONG_TIMEOUT, "the offset follows the output", || {
        committed(&pair.target, "pipeline") == Some((3, -1))
    });
    pair.await_status(|status| status["groups"][0]["state"] == "local");
    assert_eq!(committed(&pair.target, "moved").unwrap().0, 0);
    assert_eq!(committed(&pair.target, "unselected"), None);
    eventually_within(LONG_TIMEOUT, "the local group blocks a promotion", || {
        pair.new.fails("link promote old --wait 0").contains("'moved' is used")
    });
    pair.new.ok("group delete moved");
    pair.new.ok("link promote old");
    assert_eq!(committed(&pair.target, "moved"), Some((1, -1)));
}

#[test]
fn links_in_both_directions_do_not_copy_mirrors() {
    let pair = Pair::start(&[], &[]);
    pair.old.ok_with_input("produce t", "west");
    pair.new.ok_with_input("produce t", "east");
    pair.link("");
    assert_eq!(pair.catch_up()["topics"][0]["state"], "skipped");
    assert_eq!(pair.new.json("link list")[0]["skipped"], 1);
    assert!(pair.new.fails("link promote old --wait 0").contains("already exists"));
    pair.new.ok("link delete old");
    pair.link("--prefix west.");
    pair.catch_up();
    pair.old.ok(&format!("link create back --from {} --prefix east.", pair.target.bootstrap()));
    eventually_within(LONG_TIMEOUT, "the second link catches up", || {
        pair.old.json("link status back")["lag"] == 0
    });
    assert_eq!(
        (&pair.catch_up()["mirrors"], &pair.old.json("link status back")["mirrors"]),
        (&1.into(), &1.into())
    );
    assert_eq!([contents(&pair.new, "west.t"), contents(&pair.old, "east.t")], ["0:west", "0:east"]);
    pair.new.ok("link failover old");
    assert_eq!(pair.old.json("link status back")["mirrors"], 1);
}

#[test]
fn rate_limits_the_copy() {
    let pair = Pair::start(&[], &[]);
    let mut sent = vec![Record::new(0, vec![7; 10_000]); 60];
    records::send_all(&pair.source.bootstrap(), "t", &[("batch.size", "15000")], &mut sent);
    let started = Instant::now();
    pair.link("--rate 200kB/s");
    pair.catch_up();
    assert!(started.elapsed() > Duration::from_secs(2), "{:?}", started.elapsed());
    pair.assert_identical("t", 60);
}

#[test]
fn secure_link_copies_acls_and_reveals_no_password() {
    let directory = tempfile::tempdir().unwrap();
    let setting = format!("link.config.dir={}", directory.path().display());
    let target = Cluster::secure(1, &[&QUICK[..], &[setting.as_str(), "log.level=debug"]].concat());
    let pair = Pair::of(Cluster::secure(1, &QUICK), target);
    let write = |name: &str, text: String| fs::write(directory.path().join(name), text).unwrap();
    let properties = |user, mechanism| pair.source.client_properties(user, mechanism);
    write("plain.properties", properties("bob", "PLAIN"));
    write("scram", properties("admin", "SCRAM-SHA-512"));
    write("wrong", properties("admin", "SCRAM-SHA-256").replace(PASSWORD, &format!("{PASSWORD}2")));
    write("malformed", properties("admin", "PLAIN").replace("\";", ""));
    write("untrusted", pair.target.client_properties("admin", "PLAIN"));
    write("pinned", properties("admin", "PLAIN") + "bootstrap.servers=elsewhere:9092");
    let create = |rest: &str| format!("link create --from {} {rest}", pair.source.secure_bootstrap());
    let mut output = String::new();
    for (options, expected) in [
        ("", "TLS"),
        ("--config wrong", "authenticate"),
        ("--config malformed", "sasl.jaas.config"),
        ("--config untrusted", "certificate"),
        ("--config pinned", "bootstrap.servers"),
        ("--config ../scram", "link.config.dir"),
        ("--config plain --acls", "read the ACLs"),
    ] {
        let error = pair.new.fails(&create(&format!("old {options}")));
        assert!(error.contains(expected), "{options}: {error}");
        output += &error;
    }
    pair.old.ok_with_input("produce t", "secret");
    pair.old.ok("acl allow bob read,describe-configs --topic t");
    pair.old.ok("acl allow bob describe --cluster --group *");
    pair.old.ok("acl allow alice read --topic t");
    pair.old.ok("acl allow alice alter --cluster");
    pair.new.ok("acl allow alice write --topic own");
    pair.target.cli_as("admin").ok(&create("old --config plain --acls --prefix old."));
    pair.new.ok(&create("second --config scram"));
    output += &pair.catch_up().to_string();
    let alice = pair.target.cli_as("alice");
    assert_eq!(contents(&alice, "old.t"), "0:secret");
    eventually_within(LONG_TIMEOUT, "the SCRAM link catches up", || {
        pair.new.json("link status second")["lag"] == 0
    });
    assert_eq!(contents(&pair.new, "t"), "0:secret");
    for line in ["consume t --exit", "link status old", "link failover old", &create("third --config scram")]
    {
        assert!(alice.fails(line).to_lowercase().contains("authoriz"), "{line}");
    }
    pair.old.ok("acl delete alice");
    eventually_within(LONG_TIMEOUT, "the ACL is revoked", || alice.attempt("consume old.t --exit").is_err());
    assert!(pair.new.ok("acl list alice").contains("own"));
    output += &(pair.target.logs() + &pair.new.ok("config get") + &pair.new.ok("config get --topic t"));
    for file in files_under(&pair.target.nodes[0].data_dir())
        .iter()
        .filter(|file| file.to_string_lossy().contains("meta"))
    {
        output += &String::from_utf8_lossy(&fs::read(file).unwrap());
    }
    assert!(!output.contains(PASSWORD));
}

#[test]
fn acls_are_copied_in_one_direction_and_only_for_mirrors() {
    let pair = Pair::of(Cluster::secure(1, &QUICK), Cluster::secure(1, &QUICK));
    pair.new.ok("topic create payroll");
    for topic in ["payroll", "moved", "mirrored"] {
        pair.old.ok(&format!("topic create {topic}"));
        pair.old.ok(&format!("acl allow alice read --topic {topic} --topic absent"));
    }
    pair.old.ok("acl allow bob read --topic * --group *");
    pair.old.ok("acl deny bob read --prefix --topic secret-");
    pair.old.ok("acl deny bob read --group private");
    pair.link("--acls --topics [a-z]+ --groups app");
    pair.catch_up();
    assert_eq!(pair.new.ok("acl list bob"), pair.old.ok("acl list bob"));
    pair.old.ok("acl allow * write --topic mirrored");
    let can = |user: &str, operation: &str| {
        pair.new.ok(&format!("user can {user} {operation} --topic mirrored")).contains("kafka: allowed")
    };
    eventually_within(LONG_TIMEOUT, "the ACL for all users is copied", || can("bob", "write"));
    for (command, is_allowed) in [("disable", false), ("enable", true)] {
        pair.old.ok(&format!("user {command} bob"));
        eventually_within(LONG_TIMEOUT, "the copies follow the user's state", || {
            can("bob", "read") == is_allowed && can("bob", "write") == is_allowed
        });
        assert!(can("alice", "write"));
    }
    // The listing for a user includes the ACLs for all users.
    pair.old.ok("acl delete * write --topic mirrored");
    eventually_within(LONG_TIMEOUT, "the ACL for all users is revoked", || !can("alice", "write"));
    let copied = || {
        let acls = pair.new.ok("acl list alice");
        ["payroll", "absent", "moved", "mirrored"].map(|topic| acls.contains(topic))
    };
    assert_eq!(copied(), [false, false, true, true]);
    let back = format!("link create back --from {} --prefix east. --topics none", pair.target.bootstrap());
    assert!(pair.old.fails(&format!("{back} --acls")).contains("one direction"));
    pair.old.ok(&back);
    eventually_within(LONG_TIMEOUT, "the empty link is refused", || {
        pair.old.fails("link promote back --wait 0").contains("no mirrors")
    });
    pair.new.ok("link failover old --topics moved");
    pair.old.ok("acl delete alice");
    eventually_within(LONG_TIMEOUT, "the ACL of the mirror is revoked", || !copied()[3]);
    pair.catch_up();
    assert_eq!(copied(), [false, false, true, false]);
}

#[test]
fn mirror_overrides_retention_only_while_a_user_has_set_it() {
    let pair = Pair::start(&[], &[]);
    // The link compares the settings of `t` with those of the topic before it.
    pair.old.ok("topic create s -c retention.ms=604800000");
    pair.old.ok("topic create t -c retention.ms=604800000");
    pair.link("");
    let overrides = || pair.new.attempt("config get --topic t").unwrap_or_default();
    let has_retention = |text: &str| text.lines().any(|line| line.starts_with("retention.ms"));
    eventually_within(LONG_TIMEOUT, "the setting is copied", || has_retention(&overrides()));
    pair.old.ok("topic alter t --unset retention.ms");
    eventually_within(LONG_TIMEOUT, "the setting is removed", || {
        let text = overrides();
        text.contains("retention.bytes") && !has_retention(&text)
    });
}
