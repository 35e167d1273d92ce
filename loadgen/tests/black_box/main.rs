//! Black-box tests that run the loadgen binary against a mock broker, with and without injected faults.

#![allow(clippy::unwrap_used)]

mod broker;
mod run_files;
mod workers;

use std::fmt::Write as _;
use std::process::{Command, Output};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use broker::sasl::SaslState;
use broker::{Broker, Fault};

/// The exit status and output of one loadgen run.
struct Run {
    status: Option<i32>,
    text: String,
}

impl Run {
    /// Runs `loadgen` with the arguments in `line` against `broker`.
    fn against(broker: &str, line: &str) -> Self {
        let mut command = Command::new(env!("CARGO_BIN_EXE_loadgen"));
        command.args(line.split_whitespace()).args([
            "--bootstrap",
            broker,
            "--timeout-ms",
            "5000",
            "--verbose",
        ]);
        let Output { status, stdout, stderr } = command.output().unwrap();
        let mut text = String::from_utf8(stdout).unwrap();
        write!(text, "{}", String::from_utf8(stderr).unwrap()).unwrap();
        Self { status: status.code(), text }
    }

    fn result(&self, name: &str) -> &str {
        let line =
            self.text.lines().find_map(|line| line.strip_prefix(name).filter(|rest| rest.starts_with(' ')));
        line.unwrap_or_else(|| panic!("no {name} in:\n{}", self.text)).trim()
    }
}

fn run(fault: Fault, line: &str) -> Run {
    Run::against(&Broker::start(fault).address.to_string(), line)
}

/// A `verify` run that produces at least 60 batches across 3 partitions.
const VERIFY: &str = "verify --partitions 3 --records 5000 --size 100 --batch-bytes 4000";

#[test]
fn produced_records_are_consumed() {
    let broker = Broker::start(Fault::None).address.to_string();
    let produced = Run::against(
        &broker,
        "produce --partitions 4 --records 10007 --size 50 --batch-bytes 3000 --threads 2",
    );
    assert_eq!((produced.status, produced.result("records")), (Some(0), "10007"), "{}", produced.text);
    assert_eq!(produced.result("value_bytes"), "500350");
    let consumed = Run::against(&broker, "consume --check-crcs");
    assert_eq!((consumed.status, consumed.result("records")), (Some(0), "10007"), "{}", consumed.text);
    assert_eq!(consumed.result("batch_bytes"), produced.result("batch_bytes"));
}

#[test]
fn acks_zero_delivers_all_records() {
    let broker = Broker::start(Fault::None).address.to_string();
    let line = "produce --partitions 2 --records 20000 --size 100 --batch-bytes 2000 --acks 0";
    let produced = Run::against(&broker, line);
    assert_eq!((produced.status, produced.result("records")), (Some(0), "20000"), "{}", produced.text);
    assert_eq!(produced.result("latency_to"), "handing to the socket");
    // The broker may still be reading from the socket.
    std::thread::sleep(Duration::from_millis(300));
    assert_eq!(Run::against(&broker, "consume").result("records"), "20000");
}

#[test]
fn reauthenticates_before_session_expires() {
    let sasl = Arc::new(SaslState::with_lifetime(Duration::from_millis(500)));
    let broker = Broker::start_with_sasl(&sasl).address.to_string();
    let dir = tempfile::tempdir().unwrap();
    let password = dir.path().join("password");
    std::fs::write(&password, "secret\n").unwrap();
    let line = "verify --partitions 3 --records 20000 --size 100 --rate 5000 --linger-ms 1 --threads 2";
    let sasl_args =
        format!("--sasl-mechanism PLAIN --sasl-user alice --sasl-password-file {}", password.display());
    let run = Run::against(&broker, &format!("{line} {sasl_args}"));
    assert_eq!((run.status, run.result("verdict")), (Some(0), "clean"), "{}", run.text);
    let count = |counter: &std::sync::atomic::AtomicU32| counter.load(Ordering::Relaxed);
    assert_eq!(count(&sasl.rejected), 0, "the broker should reject no requests");
    assert!(count(&sasl.reauthentications) >= 4, "{sasl:?}");
}

#[test]
fn lingering_batch_is_sent_while_backlog_is_full() {
    // 64 partitions with 1 MB batches can accumulate far more than the backlog limit.
    let line = "produce --partitions 64 --records 40000 --size 1000 --batch-bytes 1000000 --linger-ms 50 --rate 200000";
    let run = run(Fault::None, line);
    assert_eq!((run.status, run.result("records")), (Some(0), "40000"), "{}", run.text);
}

#[test]
fn latency_run_keeps_rate_and_times_every_record() {
    let run = run(Fault::None, "latency --partitions 2 --records 300 --size 40 --rate 1000 --linger-ms 1");
    assert_eq!((run.status, run.result("records_read")), (Some(0), "300"), "{}", run.text);
    let seconds: f64 = run.result("seconds").parse().unwrap();
    assert!(seconds >= 0.299, "{seconds}");
}

#[test]
fn ping_pong_reads_each_record_before_the_next() {
    let run = run(Fault::None, "latency --partitions 1 --records 20 --size 40");
    assert_eq!((run.status, run.result("requests"), run.result("records_read")), (Some(0), "20", "20"));
}

#[test]
fn verify_reads_many_partitions_to_their_ends() {
    let run = run(Fault::None, "verify --partitions 500 --records 20000 --size 40 --linger-ms 2 --threads 2");
    assert_eq!((run.status, run.result("verdict")), (Some(0), "clean"), "{}", run.text);
}

#[test]
fn correct_broker_passes_verification() {
    for codec in ["none", "lz4"] {
        let run = run(Fault::None, &format!("{VERIFY} --codec {codec}"));
        assert_eq!((run.status, run.result("verdict")), (Some(0), "clean"), "{}", run.text);
        assert_eq!((run.result("alongside_read"), run.result("afterwards_read")), ("5000", "5000"));
    }
}

#[test]
fn retries_cause_no_loss_or_duplicates() {
    for fault in [Fault::DropResponses, Fault::RetriableErrors] {
        let run = run(fault, VERIFY);
        assert_eq!((run.status, run.result("verdict")), (Some(0), "clean"), "{fault:?}\n{}", run.text);
        assert_ne!(run.result("retried_batches"), "0");
        assert_eq!(run.result("afterwards_read"), "5000");
    }
}

#[test]
fn lost_response_causes_duplicates_without_idempotence() {
    let run = run(Fault::DropResponses, &format!("{VERIFY} --not-idempotent"));
    assert_eq!((run.status, run.result("verdict")), (Some(1), "FAULTY"), "{}", run.text);
    assert_ne!(run.result("afterwards_duplicates"), "0");
    assert_eq!(run.result("afterwards_lost"), "0");
}

#[test]
fn verify_detects_every_injected_fault() {
    let faults = [
        (Fault::DropBatch, "lost"),
        (Fault::DuplicateBatch, "duplicates"),
        (Fault::ReorderBatch, "out_of_order"),
        (Fault::CorruptBatch, "corrupt"),
    ];
    for (fault, counter) in faults {
        let run = run(fault, VERIFY);
        assert_eq!((run.status, run.result("verdict")), (Some(1), "FAULTY"), "{fault:?}\n{}", run.text);
        for pass in ["alongside", "afterwards"] {
            assert_ne!(run.result(&format!("{pass}_{counter}")), "0", "{fault:?}\n{}", run.text);
        }
    }
}

#[test]
fn reports_unreachable_broker_and_missing_topic() {
    let unreachable = Run::against("127.0.0.1:1", "produce --partitions 1");
    assert_eq!(unreachable.status, Some(2));
    assert!(unreachable.text.contains("cannot connect to 127.0.0.1:1"), "{}", unreachable.text);
    let missing = run(Fault::None, "consume --topic nowhere");
    assert_eq!(missing.status, Some(2));
    assert!(missing.text.contains("topic nowhere does not exist"), "{}", missing.text);
}

#[test]
fn disconnect_ends_run_when_retries_are_disabled() {
    let run =
        run(Fault::DropResponses, "produce --partitions 1 --records 5000 --batch-bytes 2000 --retry-ms 0");
    assert_eq!(run.status, Some(2), "{}", run.text);
    assert!(run.text.contains("lost the connection"), "{}", run.text);
}

#[test]
fn reports_missing_topic_when_others_exist() {
    let broker = Broker::start(Fault::None).address.to_string();
    assert_eq!(Run::against(&broker, "produce --partitions 1 --records 10").status, Some(0));
    let missing = Run::against(&broker, "produce --topic elsewhere --records 10");
    assert_eq!(missing.status, Some(2));
    assert!(missing.text.contains("topic elsewhere does not exist on 127.0.0.1"), "{}", missing.text);
    assert!(missing.text.contains("pass --partitions to create it"), "{}", missing.text);
}

#[test]
fn records_of_every_shape_round_trip() {
    for shape in [
        "--size uniform:32-900 --keys zipf:50,1.1 --headers 3:20",
        "--size lognormal:200,1.0,5000 --keys uniform:7 --codec zstd --compressibility 0.5",
        "--size 100 --arrivals poisson --rate 5000 --keys uniform:1000 --threads 2",
    ] {
        let run = run(Fault::None, &format!("verify --partitions 3 --records 3000 --linger-ms 1 {shape}"));
        assert_eq!((run.status, run.result("verdict")), (Some(0), "clean"), "{shape}\n{}", run.text);
        assert_eq!(run.result("afterwards_read"), "3000", "{shape}");
    }
}

#[test]
fn soak_enforces_thresholds() {
    let line = "soak --partitions 2 --rate 500 --seconds 1 --size 50 --errors-max 0 --done-part-min 0.9";
    let good = run(Fault::None, &format!("{line} --p99-ms-max 5000"));
    assert_eq!((good.status, good.result("checks")), (Some(0), "3"), "{}", good.text);
    let slow = run(Fault::None, &format!("{line} --p99-ms-max 0.001"));
    assert_eq!(slow.status, Some(1), "{}", slow.text);
    assert!(slow.text.contains("loadgen: produce_p99_ms is "), "{}", slow.text);
    let lossy = run(Fault::DropBatch, &line.replace("--rate 500", "--rate 5000"));
    assert_eq!((lossy.status, lossy.result("verdict")), (Some(1), "FAULTY"), "{}", lossy.text);
    let endless = run(Fault::None, "soak --partitions 1 --rate 5");
    assert_eq!(endless.status, Some(2));
    assert!(endless.text.contains("soak needs --seconds"), "{}", endless.text);
}

#[test]
fn connections_are_held_and_churned() {
    let line = "connections --count 40 --threads 2 --seconds 1 --churn 30";
    let run = run(Fault::None, line);
    assert_eq!((run.status, run.result("connections_open_max")), (Some(0), "40"), "{}", run.text);
    let churned: u64 = run.result("churned").parse().unwrap();
    assert!((20..=40).contains(&churned), "{}", run.text);
    assert_eq!((run.result("failed"), run.result("lost")), ("0", "0"));
}

#[test]
fn topics_are_created_and_deleted() {
    let broker = Broker::start(Fault::None).address.to_string();
    let line = "topics --count 25 --partitions 3 --batch 4 --threads 2 --prefix t-";
    let run = Run::against(&broker, line);
    assert_eq!(
        (run.status, run.result("created"), run.result("deleted")),
        (Some(0), "25", "25"),
        "{}",
        run.text
    );
    let kept = Run::against(&broker, &format!("{line} --keep"));
    assert_eq!((kept.status, kept.result("deleted")), (Some(0), "0"), "{}", kept.text);
    let again = Run::against(&broker, line);
    assert_eq!(again.status, Some(2));
    assert!(again.text.contains("cannot create topic t-"), "{}", again.text);
}

#[test]
fn group_churn_times_each_rebalance() {
    let line = "groups --partitions 6 --members 3 --seconds 3 --churn 2 --heartbeat-ms 50";
    let run = run(Fault::None, line);
    assert_eq!(run.status, Some(0), "{}", run.text);
    // One initial rebalance, plus two for each replaced member.
    let rebalances: u64 = run.result("rebalances").parse().unwrap();
    assert!((3..=13).contains(&rebalances) && rebalances % 2 == 1, "{}", run.text);
    assert_ne!(run.result("form_max_ms"), "0.0", "{}", run.text);
    let longest: f64 = run.result("rebalance_max_ms").parse().unwrap();
    assert!(longest > 1.0, "{}", run.text);
}

const TRANSACTIONS: &str = "verify --partitions 3 --records 5000 --size 100 --batch-bytes 2000 --threads 2 --rate 20000 \
                            --transactional-id-prefix t- --transaction-every 70 --abort-share 0.3 --seed 5";

#[test]
fn read_committed_returns_exactly_the_committed_records() {
    for fault in [Fault::None, Fault::DropResponses, Fault::RetriableErrors] {
        let run = run(fault, TRANSACTIONS);
        assert_eq!((run.status, run.result("verdict")), (Some(0), "clean"), "{fault:?}\n{}", run.text);
        let count = |name: &str| run.result(name).parse::<u64>().unwrap();
        // Two threads produce 2,500 records each, with 70 records per transaction.
        assert_eq!((count("records"), count("transactions")), (5000, 72), "{fault:?}");
        let aborted = count("records_aborted");
        assert!((70 * 10..70 * 33).contains(&aborted), "{}", run.text);
        for pass in ["alongside", "afterwards"] {
            assert_eq!(count(&format!("{pass}_read")), 5000 - aborted, "{fault:?}\n{}", run.text);
            assert_eq!(count(&format!("{pass}_aborted")), 0);
        }
    }
}

#[test]
fn visible_aborted_records_fail_verification() {
    let run = run(Fault::OmitAbortedTransactions, TRANSACTIONS);
    assert_eq!((run.status, run.result("verdict")), (Some(1), "FAULTY"), "{}", run.text);
    assert_eq!(run.result("afterwards_aborted"), run.result("records_aborted"));
    assert_eq!((run.result("afterwards_lost"), run.result("afterwards_offset_gaps")), ("0", "0"));
}

#[test]
fn only_read_uncommitted_returns_aborted_records() {
    let broker = Broker::start(Fault::None).address.to_string();
    let line = "produce --partitions 2 --records 3000 --size 100 --transactional-id-prefix p --transaction-every 100 \
                --abort-share 0.5 --seed 3";
    let produced = Run::against(&broker, line);
    assert_eq!((produced.status, produced.result("transactions")), (Some(0), "30"), "{}", produced.text);
    let aborted: u64 = produced.result("records_aborted").parse().unwrap();
    assert!(aborted > 0 && aborted < 3000, "{}", produced.text);
    assert_eq!(Run::against(&broker, "consume --walk").result("records"), "3000");
    let committed = Run::against(&broker, "consume --isolation read_committed");
    assert_eq!(committed.result("records"), (3000 - aborted).to_string(), "{}", committed.text);
}

#[test]
fn consumer_fails_if_its_last_fetch_does() {
    let run = run(Fault::DropFetches, "consume --partitions 1 --seconds 0.1 --retry-ms 400");
    assert_eq!(run.status, Some(2), "{}", run.text);
}
