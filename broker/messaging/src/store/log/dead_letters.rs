//! Sends the dead letters of a stored queue, at least once each.
//!
//! A record stays in the state of the share-partition until its dead letter is stored, so the next host sends it
//! again after a failover. The rest of the queue continues meanwhile.

use std::rc::Rc;

use broker_queue::{DeadLetter, DeadReason};
use reactor::injected_bugs::{InjectedBug, is_injected};

use super::LogStore;
use super::reading::ReadHint;
use crate::Messaging;
use crate::dead_letter::{self, DeathReason};
use crate::limits::{CHUNK_BYTES_MAX, RECORDS_PER_STEP, STORE_RETRY_DELAY};
use crate::store::StoreError;

/// Sends dead letters for as long as the future is polled.
pub(super) async fn run(messaging: &Rc<Messaging>, store: &LogStore) {
    loop {
        while !store.share.machine().has_dead_letters() {
            store.has_dead_letters.notified().await;
        }
        if send_all(messaging, store).await.is_err() {
            reactor::sleep(STORE_RETRY_DELAY).await;
        }
    }
}

/// Makes one attempt for each waiting record, so that a target that rejects some does not hold up the others.
/// Pauses after each batch with a failure.
async fn send_all(messaging: &Rc<Messaging>, store: &LogStore) -> Result<(), StoreError> {
    let mut from = 0;
    // Records that become dead letters meanwhile must not postpone the retries forever.
    let end = store.share.horizon().visible_end;
    loop {
        reactor::yield_if_needed().await;
        store.check_open()?;
        let queue = store.definition();
        if queue.settings.dead_letter_exchange.is_none() {
            store.share.update(|machine, _| machine.discard_dead_letters());
            return Ok(());
        }
        let letters: Vec<_> =
            store.share.machine().dead_letters_within(from..end).take(RECORDS_PER_STEP).collect();
        if letters.is_empty() {
            // After a failover, the last stable offset can be below records that the previous host marked as dead.
            return if from > 0 { Ok(()) } else { Err(StoreError::Unavailable) };
        }
        let hint = ReadHint::own(letters.len() as u64);
        let (mut sent, mut messages, mut finished, mut bytes) = (Vec::new(), Vec::new(), Vec::new(), 0);
        for DeadLetter { offset, reason, .. } in letters {
            let chunk = store.chunk_at(offset, hint).await?;
            from = offset + 1;
            let Some(slot) = chunk.slot(offset) else {
                // Retention or compaction has removed the record.
                finished.push(offset);
                continue;
            };
            sent.push(offset);
            // Scattered messages would otherwise keep a whole chunk alive each.
            messages.push((chunk.message(slot, &queue).detached(), death_reason(reason)));
            bytes += slot.record_bytes as usize;
            if bytes >= CHUNK_BYTES_MAX {
                break;
            }
            reactor::yield_if_needed().await;
        }
        if is_injected(InjectedBug::DeadLetterFinishedBeforeStored) {
            for offset in sent.drain(..) {
                store.share.update(|machine, _| machine.finish_dead_letters(offset..offset + 1));
            }
        }
        let results = dead_letter::publish(messaging, &queue, messages).await;
        let is_complete = results.iter().all(|is_done| *is_done);
        finished
            .extend(sent.into_iter().zip(results).filter_map(|(offset, is_done)| is_done.then_some(offset)));
        store.share.update(|machine, _| {
            for run in finished.chunk_by(|offset, next| offset + 1 == *next) {
                machine.finish_dead_letters(run[0]..run[0] + run.len() as i64);
            }
        });
        if !is_complete {
            reactor::sleep(STORE_RETRY_DELAY).await;
        }
    }
}

fn death_reason(reason: DeadReason) -> DeathReason {
    match reason {
        DeadReason::Rejected => DeathReason::Rejected,
        DeadReason::DeliveryLimit => DeathReason::DeliveryLimit,
        DeadReason::Expired => DeathReason::Expired,
        DeadReason::Overflow => DeathReason::MaxLength,
    }
}
