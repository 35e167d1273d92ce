//! Keeps the intents of transactions in the state of a queue, and their staged chunks in its log.

use std::ops::Range;

use broker_features::queue::reader::Reader;
use broker_shard::partition::Isolation;
use bytes::Bytes;
use reactor::resource::ClientKey;
use wire::amqp::Table;
use wire::kafka::ErrorCode;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;

use super::LogStore;
use crate::limits::{INTENTS_BYTES_MIN, INTENTS_SHARE};
use crate::store::{HolderId, IntentStore, StoreError, StoreFuture, append};

/// The header of a record that has a chunk instead of a message. No message's header is copied to a name with `amqp.`.
pub(super) const STAGED_HEADER: &str = "amqp.staged";

impl IntentStore for LogStore {
    fn for_each_intent(&self, visit: &mut dyn FnMut(i64, &[u8])) {
        self.share.machine().intents().for_each(|(key, intent)| visit(key, intent));
    }

    fn set_intent(&self, key: i64, intent: &[u8], staged_from: Option<i64>) {
        self.share.update(|machine, _| machine.set_intent(key, intent, staged_from));
    }

    fn has_room_for_intents(&self) -> bool {
        let bytes = self.share.machine().intent_bytes();
        bytes < INTENTS_BYTES_MIN || {
            let node = self.features.queues.memory().fill();
            bytes < self.context.config.queue.bytes_max as usize / INTENTS_SHARE
                && node.used < node.limit / 4 * 3
        }
    }

    fn holds(&self, holder: HolderId, offsets: Range<i64>) -> bool {
        let (machine, holders) = (self.share.machine(), self.holders.borrow());
        let count = |offsets: Range<i64>| offsets.end - offsets.start;
        holders.get(&holder).is_some_and(|name| {
            machine.held_ranges(name, offsets.clone()).map(|(held, _)| count(held)).sum::<i64>()
                == count(offsets)
        })
    }

    fn pass_locks(&self, from: HolderId, to: HolderId, offsets: Range<i64>) {
        let [from, known] = [from, to].map(|holder| self.holders.borrow().get(&holder).cloned());
        let Some(from) = from else { return };
        let to = known.unwrap_or_else(|| self.register(to, &Table::default()));
        self.share.update(|machine, now_ms| machine.pass_locks([&from, &to], offsets, now_ms));
    }

    fn stage(&self, chunk: Bytes) -> StoreFuture<'_, i64> {
        Box::pin(async move {
            let (mut builder, headers) = (BatchBuilder::new(Codec::None), [(STAGED_HEADER, None)]);
            let timestamp = reactor::wall_clock_ms();
            builder.push(&NewRecord { timestamp, key: None, value: Some(&chunk), headers: &headers });
            drop(chunk);
            let batch = builder.build().map_err(|_| ErrorCode::MessageTooLarge)?;
            let partition = self.share.partition();
            let appended =
                append::append_to_partition(&self.context, partition, batch, ClientKey::UNKNOWN, false);
            Ok(appended.await?.base_offset.0)
        })
    }

    fn read_staged(&self, offset: i64) -> StoreFuture<'_, Option<Bytes>> {
        Box::pin(async move {
            let partition = self.share.partition();
            self.check_open()?;
            if !(partition.log_start_offset()..partition.log.end_offset().0).contains(&offset) {
                return Ok(None);
            }
            let mut reader = Reader::new(partition, Isolation::Uncommitted, ClientKey::UNKNOWN);
            let read = reader.batch_at(offset, 0).await?.ok_or(StoreError::Unavailable)?;
            Ok(read.records().next().and_then(|record| record.ok()?.value))
        })
    }

    fn try_begin_forward(&self, is_repeated: bool) -> bool {
        let may_begin = is_repeated || !self.forwarding.is_held();
        self.forwarding_intents.update(|count| count + u32::from(may_begin));
        may_begin
    }

    fn end_forward(&self) {
        self.forwarding_intents.update(|count| count - 1);
    }
}
