//! Decides what `corelane redrive` writes for each source record and where, and collects that in batches.

use std::collections::BTreeMap;

use broker_client::configs;
use broker_client::dead_letter::{self, HEADER_PREFIX, Origin, OriginReader};
use broker_client::error::CliError;
use broker_client::position::now_ms;
use broker_client::router::Router;
use broker_client::transaction::{DEFAULT_BATCH_BYTES_MAX, FRAMING_BYTES_MAX, TopicPartition};
use bytes::Bytes;
use wire::kafka::Str;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::partitioner::partition_of;
use wire::kafka::record::Record;
use wire::kafka::record_batch::HEADER_LEN;
use wire_rocketmq::names;
use wire_rocketmq::property::{ENVELOPE_HEADER, RETRY_TOPIC};

use crate::args::RedriveArgs;

/// The size of the copies in one transaction, unless a single record is larger.
const TRANSACTION_BYTES_MAX: usize = 1 << 20;
/// The position of the number of retries among the fields of RocketMQ's [`ENVELOPE_HEADER`].
const RECONSUME_TIMES_FIELD: usize = 3;

/// A record and the partition to copy it to.
pub(super) struct RoutedRecord {
    target: TopicPartition,
    record: Record,
}

/// The reason why a record cannot be redriven.
#[derive(Debug, thiserror::Error)]
pub(super) enum Unroutable {
    #[error("it has no valid {HEADER_PREFIX}* headers that name its origin, so it needs --to")]
    NotADeadLetter,
    #[error("partition {} of {} no longer exists, so it needs --to", .0.partition, .0.topic)]
    TargetDeleted(Origin),
    #[error("it has only headers, and the original record at {0} has been deleted")]
    OriginalDeleted(Origin),
    #[error("its origin {0} belongs to another namespace, so its headers may be forged (see --trust-origin)")]
    ForeignOrigin(String),
}

/// The copies for the next transaction.
pub(super) struct Copies<'a> {
    args: &'a RedriveArgs,
    pub(super) origins: OriginReader,
    /// Whether the source is the dead-letter topic of a RocketMQ group.
    is_rocketmq: bool,
    batches: BTreeMap<TopicPartition, BatchBuilder>,
    size_bytes: usize,
    /// The `max.message.bytes` of each target topic.
    batch_limits: BTreeMap<Str, usize>,
}

impl<'a> Copies<'a> {
    pub(super) fn new(args: &'a RedriveArgs, source: &str) -> Self {
        let (batches, batch_limits) = (BTreeMap::new(), BTreeMap::new());
        let origins = OriginReader::for_dead_letters(source, &args.trust_origin);
        let is_rocketmq = !args.trimmed && names::dead_letter_group(&names::wire_topic(source)).is_some();
        Self { args, origins, is_rocketmq, batches, size_bytes: 0, batch_limits }
    }

    /// Finds the contents and the target for a record of the source's `partition`. The inner error concerns only
    /// this record.
    pub(super) fn route(
        &mut self,
        router: &mut Router,
        partition: i32,
        source: Record,
    ) -> Result<Result<RoutedRecord, Unroutable>, CliError> {
        // A trimmed dead letter returns as a dead letter.
        let origin = Origin::of(&source).filter(|_| !self.args.trimmed);
        let spread = source.offset as usize + partition as usize;
        if let Some(origin) = &origin
            && (self.args.to.is_none() || !dead_letter::has_copy(&source))
            && !self.origins.trusts(router, origin)?
        {
            return Ok(Err(Unroutable::ForeignOrigin(origin.topic.clone())));
        }
        let record = match &origin {
            Some(origin) if !dead_letter::has_copy(&source) => match self.origins.read(router, origin)? {
                Some(original) => original,
                None => return Ok(Err(Unroutable::OriginalDeleted(origin.clone()))),
            },
            _ => source,
        };
        let mut to = self.args.to.clone();
        if to.is_none()
            && self.is_rocketmq
            && let Some(topic) = rocketmq_origin(&record)
        {
            let origin = Origin { topic, partition: 0, offset: 0 };
            if !self.origins.trusts(router, &origin)? {
                return Ok(Err(Unroutable::ForeignOrigin(origin.topic)));
            }
            if !origin.has_partition(router)? {
                return Ok(Err(Unroutable::TargetDeleted(origin)));
            }
            to = Some(origin.topic);
        }
        let target = match (&to, origin) {
            (Some(to), _) if self.args.keep_partitions || self.args.trimmed => {
                (to.as_str().into(), partition)
            }
            (Some(to), _) => {
                let count = router.retry(|router| router.topic(to))?.partitions.len().max(1);
                let index = record.key.as_ref().map_or(spread % count, |key| partition_of(key, count));
                (to.as_str().into(), index as i32)
            }
            (None, Some(origin)) if origin.has_partition(router)? => (origin.topic.into(), origin.partition),
            (None, Some(origin)) => return Ok(Err(Unroutable::TargetDeleted(origin))),
            (None, None) => return Ok(Err(Unroutable::NotADeadLetter)),
        };
        Ok(Ok(RoutedRecord { target, record }))
    }

    /// Adds the copy of a record. Returns `false` if it does not fit, which is never the case for the first.
    pub(super) fn push(&mut self, router: &mut Router, routed: RoutedRecord) -> bool {
        let RoutedRecord { target, record } = routed;
        let mut headers: Vec<_> = record.headers.iter().collect();
        headers.retain(|header| self.args.trimmed || !header.key.starts_with(HEADER_PREFIX.as_bytes()));
        if self.is_rocketmq {
            headers.retain(|header| header.key != RETRY_TOPIC);
            for envelope in headers.iter_mut().filter(|header| header.key == ENVELOPE_HEADER) {
                envelope.value = envelope.value.as_deref().map(without_retries);
            }
        }
        let len = |bytes: &Option<Bytes>| bytes.as_ref().map_or(0, Bytes::len);
        let header_bytes =
            headers.iter().map(|header| FRAMING_BYTES_MAX + header.key.len() + len(&header.value));
        let bytes = FRAMING_BYTES_MAX + len(&record.key) + len(&record.value) + header_bytes.sum::<usize>();
        let limit =
            *self.batch_limits.entry(target.0.clone()).or_insert_with(|| batch_limit(router, &target.0));
        let fits_batch = self.batches.get(&target).map_or(HEADER_LEN, BatchBuilder::size) + bytes <= limit;
        if !self.batches.is_empty() && (!fits_batch || self.size_bytes + bytes > TRANSACTION_BYTES_MAX) {
            return false;
        }
        // A record above the limit may have been accepted in the first place because it was compressed.
        let codec = if fits_batch { Codec::None } else { Codec::Zstd };
        let names: Vec<_> = headers.iter().map(|header| String::from_utf8_lossy(&header.key)).collect();
        let headers =
            names.iter().zip(&headers).map(|(name, header)| (name.as_ref(), header.value.as_deref()));
        self.batches.entry(target).or_insert_with(|| BatchBuilder::new(codec)).push(&NewRecord {
            timestamp: if self.args.keep_timestamps { record.timestamp } else { now_ms() },
            key: record.key.as_deref(),
            value: record.value.as_deref(),
            headers: &headers.collect::<Vec<_>>(),
        });
        self.size_bytes += bytes;
        true
    }

    /// Removes and returns the batches.
    pub(super) fn take(&mut self) -> BTreeMap<TopicPartition, BatchBuilder> {
        self.size_bytes = 0;
        std::mem::take(&mut self.batches)
    }
}

/// Returns the stored name of the topic from which a RocketMQ consumer received a dead letter.
fn rocketmq_origin(record: &Record) -> Option<String> {
    let name = record.headers.iter().find(|header| header.key == RETRY_TOPIC)?.value?;
    Some(names::stored_topic(str::from_utf8(&name).ok()?).ok()?.into_owned())
}

/// Resets the number of retries in an envelope. Otherwise the first failure would make the copy a dead letter again.
fn without_retries(envelope: &[u8]) -> Bytes {
    let mut fields: Vec<&[u8]> = envelope.split(|byte| *byte == b',').collect();
    if let Some(retries) = fields.get_mut(RECONSUME_TIMES_FIELD) {
        *retries = b"0";
    }
    fields.join(&b',').into()
}

fn batch_limit(router: &mut Router, name: &str) -> usize {
    let settings =
        router.retry(|router| configs::describe(&mut router.cluster, &configs::config_target(name)));
    let setting = settings.into_iter().flatten().find(|setting| setting.name == "max.message.bytes");
    setting.and_then(|setting| setting.value?.parse().ok()).unwrap_or(DEFAULT_BATCH_BYTES_MAX)
}
