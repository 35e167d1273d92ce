//! Tests the checkpoint files on a file system without `fallocate`, where space is reserved by writing zeros.

use std::cell::Cell;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::FutureExt as _;
use reactor::sim::{Options, Simulation};
use storage::limits::CHECKPOINT_RESERVE_BYTES;
use storage::{Log, Store, Weight};
use wire::kafka::batch_builder::{BatchBuilder, NewRecord, Producer};
use wire::kafka::compression::Codec;

use crate::commit_log_growth::{open, stage_now};

/// Enough producers for a checkpoint to extend well beyond the initial size of its file.
const PRODUCERS: i64 = CHECKPOINT_RESERVE_BYTES as i64 / 12;
/// The latency of the one slow write of zeros. A whole checkpoint takes much less.
const STALL: Duration = Duration::from_secs(5);

#[derive(Clone, Copy, PartialEq)]
enum Phase {
    Producing,
    Checkpointing,
    Stalled,
    Canceled,
    Checked,
}

async fn add_producers(store: &Store, log: &Log) {
    let mut last = None;
    for id in 0..PRODUCERS {
        let mut builder =
            BatchBuilder::new(Codec::None).producer(Producer { id, epoch: 0, base_sequence: 0 });
        builder.push(&NewRecord::default());
        let batch = builder.build().unwrap();
        store.admit(batch.len(), Weight::Heavy).await.unwrap();
        last = Some(stage_now(log, &batch).unwrap().ticket);
    }
    log.wait_durable(last.unwrap()).await.unwrap();
}

async fn cancel_and_repeat_checkpoint(phase: Rc<Cell<Phase>>) {
    let (store, log) = open().await;
    {
        // The checkpoint is first in line for the maintenance lock, so that one of its writeback tasks extends the
        // files, rather than the maintenance loop.
        let frozen = store.freeze().await.unwrap();
        let mut checkpoint = pin!(store.checkpoint());
        assert!(checkpoint.as_mut().now_or_never().is_none());
        add_producers(&store, &log).await;
        drop(frozen);
        phase.set(Phase::Checkpointing);
        while phase.get() != Phase::Stalled {
            reactor::timeout(Duration::from_millis(1), &mut checkpoint).await.unwrap_err();
        }
        // Let the next write of zeros start.
        reactor::sleep(Duration::from_millis(10)).await;
    }
    phase.set(Phase::Canceled);
    reactor::sleep(Duration::from_millis(1)).await;
    store.checkpoint().await.unwrap();
    // No later checkpoint may hide the damage.
    let frozen = store.freeze().await.unwrap();
    reactor::sleep(2 * STALL).await;
    frozen.check().await.unwrap();
    phase.set(Phase::Checked);
}

#[test]
fn zeros_of_canceled_checkpoint_do_not_overwrite_the_next() {
    let simulation = Simulation::new(Options::new(1));
    let (machine, phase) = (simulation.machine(u64::MAX, None), Rc::new(Cell::new(Phase::Producing)));
    simulation.set_fallocate(machine, false);
    let shared = Rc::clone(&phase);
    simulation.start(machine, move || cancel_and_repeat_checkpoint(shared));
    let deadline = reactor::now() + Duration::from_secs(600);
    let reaches = |wanted| simulation.run_until(deadline, || phase.get() == wanted);
    let has_grown =
        |(path, bytes): &(String, u64)| path.ends_with("checkpoint-0") && *bytes > CHECKPOINT_RESERVE_BYTES;

    assert!(reaches(Phase::Checkpointing));
    assert!(simulation.run_until(deadline, || simulation.files(machine).iter().any(has_grown)));
    simulation.delay_disk(machine, STALL);
    phase.set(Phase::Stalled);
    assert!(reaches(Phase::Canceled));
    simulation.delay_disk(machine, Duration::ZERO);
    assert!(reaches(Phase::Checked));
}
