//! Tests of the share coordinator's decisions, and of its runtime on a real log.

use std::rc::Rc;
use std::time::Duration;

use broker_shard::PartitionId;
use broker_shard::partition::Partition;
use broker_shard::shard::Shard;
use broker_shard::share_state::{ChainId, ChainPart, StateRequest, StateResponse};
use bytes::Bytes;
use reactor::resource::{PooledUsage, Pooling};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::{ErrorCode, Uuid};

use super::limits::PART_BYTES_MAX;
use super::partition_for;
use super::runtimes::ShareRuntimes;
use super::state::{Decision, Owner, Record, ShareState};
use crate::test_support::{image, partitions, shard_with};

const KEY: PartitionId = PartitionId { topic: Uuid([7; 16]), index: 3 };
const FIRST: Owner = Owner { leader_epoch: 1, token: 100 };

/// A state machine and the records that it has appended.
#[derive(Default)]
struct Machine {
    state: ShareState,
    log: Vec<Record>,
}

#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Appended,
    Repeated,
    Fenced,
}

impl Machine {
    fn opened() -> Self {
        let mut machine = Self::default();
        assert_eq!(machine.open(FIRST), Outcome::Appended);
        machine
    }

    fn replay<'a>(records: impl IntoIterator<Item = &'a Record>) -> Self {
        let mut machine = Self::default();
        for record in records {
            machine.run(Decision::Append(record.clone()));
        }
        machine
    }

    fn open(&mut self, owner: Owner) -> Outcome {
        self.run(self.state.open(KEY, owner))
    }

    /// Writes `bytes` at a chain number and position.
    fn write(&mut self, owner: Owner, at: (u64, u64), has_snapshot: bool, bytes: &[u8]) -> Outcome {
        self.run(self.state.write(KEY, owner.leader_epoch, true, part(owner.token, at, has_snapshot, bytes)))
    }

    fn run(&mut self, decision: Decision) -> Outcome {
        match decision {
            Decision::Append(record) => {
                self.state.apply(&record);
                self.log.push(record);
                Outcome::Appended
            }
            Decision::Repeated => Outcome::Repeated,
            Decision::Fenced => Outcome::Fenced,
        }
    }

    fn snapshot(&self) -> Vec<Record> {
        (0..).map_while(|index| self.state.snapshot_record(KEY, index)).collect()
    }

    /// Returns the chain that a new owner would load.
    fn loaded(&self) -> Vec<u8> {
        let (mut copy, mut chain) = (Self::replay(&self.log), Vec::new());
        copy.open(Owner { leader_epoch: i32::MAX, token: 0 });
        loop {
            match copy.state.read(KEY, 0, None, chain.len() as u64) {
                StateResponse::Page { bytes, .. } if bytes.is_empty() => return chain,
                StateResponse::Page { bytes, .. } => chain.extend(bytes),
                other => panic!("{other:?}"),
            }
        }
    }
}

fn part(token: u64, (number, position): (u64, u64), has_snapshot: bool, bytes: &[u8]) -> ChainPart {
    ChainPart {
        chain: ChainId { token, number },
        position,
        has_snapshot,
        bytes: Bytes::copy_from_slice(bytes),
    }
}

#[test]
fn open_fences_earlier_owners_even_in_the_same_epoch() {
    let mut machine = Machine::opened();
    assert_eq!(machine.write(FIRST, (1, 0), true, b"a"), Outcome::Appended);
    assert_eq!(machine.open(Owner { leader_epoch: 0, token: 101 }), Outcome::Fenced);
    let restarted = Owner { token: 102, ..FIRST };
    assert_eq!(machine.open(restarted), Outcome::Appended);
    for at in [(1, 0), (1, 1), (2, 0)] {
        assert_eq!(machine.write(FIRST, at, true, b"x"), Outcome::Fenced);
    }
    assert_eq!(machine.state.read(KEY, FIRST.token, None, 0), StateResponse::Fenced);
    assert_eq!(machine.loaded(), b"a");
    assert_eq!(machine.write(restarted, (1, 0), true, b"b"), Outcome::Appended);
    assert_eq!(machine.loaded(), b"b");
}

#[test]
fn delayed_writes_change_nothing() {
    let mut machine = Machine::opened();
    let writes = [((1, 0), b"a"), ((1, 1), b"b"), ((2, 0), b"c"), ((2, 1), b"d")];
    for (index, (at, bytes)) in writes.into_iter().enumerate() {
        assert_eq!(machine.write(FIRST, at, true, bytes), Outcome::Appended);
        for (at, bytes) in &writes[..=index] {
            assert_eq!(machine.write(FIRST, *at, true, *bytes), Outcome::Repeated);
        }
    }
    assert_eq!(machine.loaded(), b"cd");
}

#[test]
fn snapshot_counts_from_its_last_part() {
    let mut machine = Machine::opened();
    machine.write(FIRST, (1, 0), true, b"old");
    machine.write(FIRST, (2, 0), false, b"ne");
    assert_eq!(machine.loaded(), b"old");
    machine.write(FIRST, (2, 2), true, b"w");
    assert_eq!(machine.loaded(), b"new");
}

#[test]
fn lost_record_leaves_the_state_before_it_and_fences_the_owner() {
    let mut machine = Machine::opened();
    machine.write(FIRST, (1, 0), true, b"a");
    machine.write(FIRST, (1, 1), true, b"b");
    machine.write(FIRST, (2, 0), false, b"c");
    machine.write(FIRST, (2, 1), true, b"d");
    machine.write(FIRST, (2, 2), true, b"e");
    machine.write(FIRST, (2, 3), true, b"f");
    let expected: [&[u8]; 7] = [b"cdef", b"cdef", b"cdef", b"ab", b"ab", b"cd", b"cde"];
    for (lost, expected) in expected.into_iter().enumerate() {
        let mut damaged = Machine::replay(machine.log[..lost].iter().chain(&machine.log[lost + 1..]));
        assert_eq!(damaged.loaded(), expected, "record {lost}");
        let next = if expected == b"cdef" { Outcome::Appended } else { Outcome::Fenced };
        assert_eq!(damaged.write(FIRST, (2, 4), true, b"g"), next, "record {lost}");
    }
}

#[test]
fn log_snapshot_reproduces_an_entry_after_any_suffix_of_the_log() {
    let (mut machine, large) = (Machine::opened(), vec![1; PART_BYTES_MAX.count()]);
    assert_eq!(Machine::replay(&machine.snapshot()).state, machine.state);
    machine.write(FIRST, (1, 0), true, b"old");
    machine.write(FIRST, (2, 0), false, &large);
    machine.write(FIRST, (2, large.len() as u64), true, b"tail");
    machine.write(FIRST, (3, 0), false, b"pending");
    let snapshot = machine.snapshot();
    assert_eq!(snapshot.len(), 3);
    for start in 0..=machine.log.len() {
        assert!(
            Machine::replay(machine.log[start..].iter().chain(&snapshot)).state == machine.state,
            "{start}"
        );
    }
    // A failover can leave any prefix of the snapshot.
    for end in 0..=snapshot.len() {
        assert!(Machine::replay(machine.log.iter().chain(&snapshot[..end])).state == machine.state, "{end}");
    }
}

#[test]
fn partition_mapping_is_stable() {
    assert_eq!([0, 1, 49].map(|index| partition_for(PartitionId { index, ..KEY }, 50)), [13, 14, 12]);
}

/// A share coordinator on a real log.
struct Fixture {
    shard: Rc<Shard>,
    partition: Rc<Partition>,
    used_bytes: Rc<PooledUsage>,
    runtimes: ShareRuntimes,
}

fn with_fixture<F: Future<Output = ()> + 'static>(
    bytes_max: usize,
    test: impl FnOnce(Fixture) -> F + Send + 'static,
) {
    let dirs = [(); 2].map(|()| tempfile::tempdir().unwrap());
    let [shard_dir, log_dir] = dirs.each_ref().map(|dir| dir.path().to_path_buf());
    let run = move || async move {
        let shard = Rc::new(shard_with(&shard_dir, image(&[("orders", 7)])).await);
        let partition = partitions(&log_dir, 1).await.remove(0);
        let used_bytes = Rc::new(PooledUsage::new(Pooling::default(), bytes_max));
        let runtimes = ShareRuntimes::new(Rc::clone(&shard), Rc::clone(&used_bytes));
        let fixture = Fixture { shard, partition, used_bytes, runtimes };
        fixture.reload().await;
        test(fixture).await;
    };
    reactor::Builder::new("test").run(run).unwrap();
}

async fn wait_until(condition: impl Fn() -> bool) {
    let started = reactor::now();
    while !condition() {
        assert!(started.elapsed() < Duration::from_secs(60), "the condition was not met in time");
        reactor::sleep(Duration::from_millis(1)).await;
    }
}

impl Fixture {
    /// Replaces the runtime, and checks that the old one has released its memory.
    async fn reload(&self) {
        self.runtimes.leaders.stop(0);
        wait_until(|| self.used_bytes.get() == 0).await;
        self.runtimes.start(&self.partition, 0);
        self.runtimes.wait_for_load().await;
    }

    async fn call(&self, key: PartitionId, request: StateRequest) -> StateResponse {
        self.runtimes.leaders.get(0).unwrap().handle(key, request).await
    }

    /// Opens an entry, and returns the token and the whole chain.
    async fn open(&self, key: PartitionId) -> (u64, Vec<u8>) {
        let (mut request, mut loaded) = (StateRequest::Open { leader_epoch: 1 }, Vec::new());
        loop {
            let StateResponse::Page { token, chain, chain_bytes, bytes } = self.call(key, request).await
            else {
                panic!("expected a page");
            };
            assert!(bytes.len() <= PART_BYTES_MAX.count());
            loaded.extend(bytes);
            if loaded.len() as u64 == chain_bytes {
                return (token, loaded);
            }
            request = StateRequest::Read { token, chain, position: loaded.len() as u64 };
        }
    }

    async fn write(&self, key: PartitionId, part: ChainPart) -> StateResponse {
        self.call(key, StateRequest::Write { leader_epoch: 1, has_queues: true, part }).await
    }
}

#[test]
fn state_and_token_survive_trimming_and_reload() {
    with_fixture(usize::MAX, async |fixture| {
        let (busy, size) = (PartitionId { index: 4, ..KEY }, PART_BYTES_MAX.count());
        let ((token, _), (busy_token, _)) = (fixture.open(KEY).await, fixture.open(busy).await);
        let large: Vec<u8> = (0..2 * size + 5).map(|at| (at % 251) as u8).collect();
        for (index, bytes) in large.chunks(size).enumerate() {
            let part = part(token, (1, (index * size) as u64), index == 2, bytes);
            assert_eq!(fixture.write(KEY, part).await, StateResponse::Written);
        }
        let (written_below, mut number) = (fixture.partition.high_watermark(), 0);
        while fixture.partition.log_start_offset() < written_below {
            number += 1;
            assert!(number < 200, "the log was not trimmed");
            let part = part(busy_token, (number, 0), true, &vec![number as u8; size / 2]);
            assert_eq!(fixture.write(busy, part).await, StateResponse::Written);
        }
        assert!((large.len()..2 * large.len()).contains(&fixture.used_bytes.get()));
        fixture.reload().await;
        let next = || part(token, (1, large.len() as u64), true, b"!");
        assert_eq!(fixture.write(KEY, next()).await, StateResponse::Written);
        assert_eq!(fixture.runtimes.leaders.get(0).unwrap().partitions_with_queues().await, [KEY, busy]);
        assert!(fixture.open(KEY).await.1 == [&large[..], b"!"].concat());
        assert!(fixture.open(busy).await.1 == vec![number as u8; size / 2]);
        assert_eq!(fixture.write(KEY, next()).await, StateResponse::Fenced);
    });
}

#[test]
fn state_of_deleted_topic_is_swept() {
    with_fixture(usize::MAX, async |fixture| {
        let (token, _) = fixture.open(KEY).await;
        fixture.write(KEY, part(token, (1, 0), true, b"a")).await;
        fixture.runtimes.leaders.get(0).unwrap().sweep_deleted_topics().await.unwrap();
        assert!(fixture.used_bytes.get() > 0);
        fixture.shard.set_image(image(&[("orders", 8)]));
        fixture.runtimes.leaders.get(0).unwrap().sweep_deleted_topics().await.unwrap();
        fixture.reload().await;
        assert_eq!(fixture.used_bytes.get(), 0);
        assert_eq!(fixture.call(KEY, StateRequest::Open { leader_epoch: 1 }).await, StateResponse::Fenced);
    });
}

#[test]
fn memory_limit_rejects_only_new_entries() {
    with_fixture(1_000, async |fixture| {
        let (token, _) = fixture.open(KEY).await;
        for position in [0, 1_000] {
            let part = part(token, (1, position), true, &[0; 1_000]);
            assert_eq!(fixture.write(KEY, part).await, StateResponse::Written);
        }
        let rejected =
            fixture.call(PartitionId { index: 4, ..KEY }, StateRequest::Open { leader_epoch: 1 }).await;
        assert_eq!(rejected, StateResponse::Unavailable(ErrorCode::CoordinatorNotAvailable.into()));
        assert_eq!(fixture.open(KEY).await.1.len(), 2_000);
    });
}

#[test]
fn records_that_a_client_wrote_under_an_older_release_are_skipped() {
    with_fixture(usize::MAX, async |fixture| {
        for key in [None, Some(&b"k"[..]), Some(&[0; 40][..])] {
            let mut builder = BatchBuilder::new(Codec::None);
            builder.push(&NewRecord { key, value: Some(&[0; 60]), ..NewRecord::default() });
            fixture.partition.append_internal(builder.build(), || true).await.unwrap();
        }
        let (token, _) = fixture.open(KEY).await;
        fixture.write(KEY, part(token, (1, 0), true, b"a")).await;
        let used_bytes = fixture.used_bytes.get();
        fixture.reload().await;
        assert_eq!((fixture.used_bytes.get(), fixture.open(KEY).await.1), (used_bytes, b"a".to_vec()));
    });
}
