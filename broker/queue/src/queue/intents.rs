//! Stores the intents of a driver's transactions, atomically with the states of the records.

use std::collections::{BTreeMap, BTreeSet};

use super::Queue;
use crate::codec::{DecodeError, Decoder, put_bytes, put_signed};

/// The memory of an intent, apart from its contents.
const INTENT_OVERHEAD_BYTES: usize = 256;

/// Opaque values by key. Unlike the driver's state, only the changed ones are part of an update.
#[derive(Debug, Clone, Default)]
pub(super) struct Intents {
    by_key: BTreeMap<i64, Vec<u8>>,
    /// The first offset that an intent needs in the log, if it needs any.
    needed_offsets: BTreeMap<i64, i64>,
    bytes: usize,
    changed: BTreeSet<i64>,
}

impl Intents {
    /// Returns the first offset that any intent needs, or `i64::MAX`.
    pub(super) fn first_needed_offset(&self) -> i64 {
        self.needed_offsets.values().copied().min().unwrap_or(i64::MAX)
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes + self.by_key.len() * INTENT_OVERHEAD_BYTES
    }

    /// Writes all intents or the changed ones, each after the byte `kind`.
    pub(super) fn encode(&mut self, kind: u8, is_complete: bool, out: &mut Vec<u8>) {
        let changed = std::mem::take(&mut self.changed);
        for key in if is_complete { self.by_key.keys().copied().collect() } else { changed } {
            out.push(kind);
            put_signed(out, key);
            put_signed(out, self.needed_offsets.get(&key).map_or(0, |offset| offset + 1));
            put_bytes(out, self.by_key.get(&key).map_or(&[], Vec::as_slice));
        }
    }

    /// Applies one item that [`Self::encode`] has written.
    pub(super) fn load(&mut self, input: &mut Decoder<'_>) -> Result<(), DecodeError> {
        let key = input.signed()?;
        let needed_offset = Some(input.bounded()? - 1).filter(|offset| *offset >= 0);
        self.set(key, input.bytes()?, needed_offset);
        Ok(())
    }

    fn set(&mut self, key: i64, intent: &[u8], needed_offset: Option<i64>) {
        self.bytes -= self.by_key.remove(&key).map_or(0, |old| old.len());
        self.needed_offsets.remove(&key);
        if !intent.is_empty() {
            self.bytes += intent.len();
            self.by_key.insert(key, intent.to_vec());
            self.needed_offsets.extend(needed_offset.map(|offset| (key, offset)));
        }
    }
}

impl Queue {
    /// Returns the intents that this owner or an earlier one has set, with their keys.
    pub fn intents(&self) -> impl Iterator<Item = (i64, &[u8])> {
        self.intents.by_key.iter().map(|(key, intent)| (*key, intent.as_slice()))
    }

    /// Returns the total size of the intents.
    pub fn intent_bytes(&self) -> usize {
        self.intents.bytes
    }

    /// Stores an intent with the next write, or removes it if it is empty. While it is stored, the records from
    /// `needed_offset` on stay in the log.
    pub fn set_intent(&mut self, key: i64, intent: &[u8], needed_offset: Option<i64>) {
        self.intents.set(key, intent, needed_offset);
        self.intents.changed.insert(key);
        self.changes.has_header_changed = true;
    }
}

#[cfg(test)]
mod tests {
    use crate::{Clock, LogEpoch, Policy, Queue, Stamp, StateEncoder, StoredState};

    const CLOCK: Clock = Clock { now_ms: 0, wall_ms: 30 };

    fn write(queue: &mut Queue, is_snapshot: bool) -> Vec<u8> {
        let mut encoder = StateEncoder::new(is_snapshot, CLOCK, LogEpoch { epoch: 1, start_offset: 0 });
        encoder.add_queue("group", queue);
        encoder.finish()
    }

    #[test]
    fn intents_keep_their_format_and_their_records() {
        let mut queue = Queue::new(Stamp(1, 2), 40, Policy::default());
        queue.set_intent(1 << 62, b"first", Some(0));
        queue.set_intent(7, b"second", None);
        let snapshot = write(&mut queue, true);
        queue.on_write_committed();
        queue.set_intent(1 << 62, b"", None);
        queue.set_intent(8, b"third", Some(20));
        assert_eq!(queue.committed_start_offset(), Some(0));
        let update = write(&mut queue, false);
        queue.on_write_committed();
        assert_eq!(queue.committed_start_offset(), Some(20));

        let mut stored = StoredState::default();
        stored.apply(&snapshot, CLOCK).unwrap();
        stored.apply(&update, CLOCK).unwrap();
        let loaded = &stored.queues["group"];
        assert_eq!(loaded.intents().collect::<Vec<_>>(), [(7, &b"second"[..]), (8, b"third")]);
        assert_eq!((loaded.intent_bytes(), loaded.intents.first_needed_offset()), (11, 20));
        golden::assert_bytes!("intent_writes", [snapshot, update]);
    }
}
