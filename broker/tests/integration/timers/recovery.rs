//! Timers through crashes, and the loss of their index.

use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::time::Duration;

use testkit::records::now_ms;
use testkit::{Broker, eventually, retry};
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::BatchBuilder;
use wire::kafka::compression::Codec;

use super::{DELAY_ENABLED, NEXT_HOUR, Topic, records, set_up_before_due};

/// Returns the files of the timer index of a topic whose names end with `suffix`.
fn index_files(broker: &Broker, topic: &Topic, suffix: &str) -> Vec<PathBuf> {
    let list =
        |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
    let dirs =
        list(broker.data_dir().join("topics")).filter(|dir| dir.to_string_lossy().contains(&topic.name));
    dirs.flat_map(list).filter(|file| file.to_string_lossy().ends_with(suffix)).collect()
}

#[test]
fn hidden_records_stay_hidden_and_fire_once_across_restarts() {
    let (mut broker, topic) = set_up_before_due(2_000, |delay_ms| {
        let broker = Broker::spawn(&[]);
        let topic = Topic::create(&broker, &[DELAY_ENABLED]);
        topic.send(&["before x-delay=1", &format!("never {NEXT_HOUR}")]);
        assert_eq!(topic.values(1), ["before"]);
        let offset = topic
            .send(&[&format!("after x-delay={delay_ms}"), &format!("canceled x-delay={}", delay_ms - 100)]);
        topic.try_cancel(&[&format!("- x-timer-cancel={}", offset + 1)])?;
        Some((broker, topic))
    });
    topic.configure(&[("delay.enable", "false")]);
    // The first start replays the commit log, and the second one reads a checkpoint.
    broker.kill();
    broker.restart_with_cores(3);
    assert_eq!(topic.values(2), ["before", "after"]);
    broker.stop();
    broker.restart();
    topic.configure(&[DELAY_ENABLED]);
    topic.send(&["last x-delay=100"]);
    assert_eq!(topic.values(3), ["before", "after", "last"]);
}

#[test]
fn corrupt_index_is_rebuilt_from_the_log() {
    const TIMERS: usize = 70_000;
    let time_until = |time_ms: i64| Duration::from_millis((time_ms - now_ms()).try_into().unwrap_or(0));
    let (broker, topic, due_ms) = set_up_before_due(8_000, |delay_ms| {
        let mut broker = Broker::spawn(&[]);
        let topic = Topic::create(&broker, &[DELAY_ENABLED]);
        // The log gets its directory with the first checkpoint.
        topic.send(&[&format!("never {NEXT_HOUR}")]);
        broker.stop();
        broker.restart();
        let due_ms = now_ms() + delay_ms;
        let spec = format!("timer x-deliver-at={due_ms}");
        (0..TIMERS / 10_000).for_each(|_| _ = topic.send(&vec![spec.as_str(); 10_000]));
        // Timers that are due leave the index, which then has too few to write a run.
        let find_run = || {
            let mut runs = index_files(&broker, &topic, ".run").into_iter();
            runs.find(|run| run.metadata().is_ok_and(|file| file.len() > 1 << 20)).ok_or(())
        };
        let run = retry(time_until(due_ms), find_run).ok()?;
        let flipped = std::fs::read(&run).unwrap()[500_000] ^ 1;
        let file = std::fs::File::options().write(true).open(run).unwrap();
        file.write_all_at(&[flipped], 500_000).unwrap();
        (now_ms() < due_ms).then_some((broker, topic, due_ms))
    });
    std::thread::sleep(time_until(due_ms));
    let received = topic.read(0, TIMERS);
    broker.await_log("rebuilding the timer index");
    let origins: Vec<_> = received.iter().map(|copy| copy.number("x-origin-offset")).collect();
    assert!(origins.into_iter().eq(1..=TIMERS as i64), "each timer must fire once, in offset order");
}

#[test]
fn records_that_pin_a_full_disk_can_be_delivered_and_canceled() {
    let (mut broker, topic) = set_up_before_due(3_000, |delay_ms| {
        let mut broker = Broker::spawn(&["log.retention.check.interval.ms=50"]);
        let topic =
            Topic::create(&broker, &[DELAY_ENABLED, ("segment.bytes", "1048576"), ("retention.bytes", "1")]);
        let due_ms = now_ms() + delay_ms;
        topic.send(&[&format!("canceled {NEXT_HOUR}"), &format!("delivered x-delay={delay_ms}")]);
        (0..3).for_each(|_| _ = topic.send(&[&"x".repeat(600_000)]));
        broker.stop();
        (now_ms() < due_ms).then_some((broker, topic))
    });
    // The disk counts as full, but more than half of the reserve is free.
    let free_bytes = reactor::fs::free_space(&broker.data_dir()).unwrap();
    broker.set(&format!("free.bytes.min={}", free_bytes / 2 * 3));
    broker.restart();
    let ordinary = topic.try_send(records(BatchBuilder::new(Codec::None), &["ordinary"]));
    assert_eq!(ordinary.unwrap_err().0, ErrorCode::KafkaStorageError);
    assert_eq!(topic.read(5, 1)[0].value, "delivered");
    topic.send(&["- x-timer-cancel=0"]);
    eventually("retention resumes", || topic.fetch(5, Duration::ZERO).log_start_offset == 4);
}
