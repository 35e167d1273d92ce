//! Compares the timers of the source with those of its mirrors, for a promotion.
//!
//! A mirror gets the hidden records of its source, so at any offset it has the timers that the source had there. The
//! source keeps delivering its own before and after a promotion. A mirror that lacks those deliveries makes them
//! itself, so only the records of producers count as writes to the source.

use std::collections::BTreeMap;
use std::rc::Rc;

use broker_metadata::links::Link;
use broker_metadata::topic_name::PARKING_SUFFIX;
use broker_server::context::Context;
use broker_server::operations::{Caller, Gathered, Reply, gather_shards};
use broker_shard::PartitionId;
use broker_shard::partition::Role;
use reactor::Instant;
use serde_derive::{Deserialize, Serialize};
use wire::kafka::query_records::{QueryPartition, QueryRecordsRequest, QueryScope, TimerSummary};
use wire::kafka::{ErrorCode, Str};

use crate::changes::read_only;
use crate::error::{LinkError, check};
use crate::source::{PartitionKey, Source, Topics, no_leader};

broker_operations::operations! {
    "link/hidden": ListFirstHidden => Vec<(String, i32, i64)>;
}

/// Lists the source topic, index and first hidden offset of the mirror partitions that a shard leads.
#[derive(Serialize, Deserialize)]
pub(crate) struct ListFirstHidden {
    link: String,
}

/// The timers of a partition of the source.
#[derive(Clone, Copy)]
pub(super) struct SourceTimers {
    /// The high watermark when they were read.
    pub(super) high_watermark: i64,
    /// The offset after the last record of a producer.
    pub(super) produced_end: i64,
    /// When `produced_end` was first seen.
    pub(super) idle_since: Instant,
    /// The offset of the oldest record that may still be delivered. It is -1 if the source is too old to report that.
    pub(super) oldest_unresolved: Option<i64>,
}

impl SourceTimers {
    fn new(high_watermark: i64, summary: &TimerSummary) -> Self {
        let (produced_end, oldest) = (summary.produced_end_offset, summary.oldest_unresolved_offset);
        Self {
            high_watermark,
            produced_end: if produced_end < 0 { high_watermark } else { produced_end },
            idle_since: reactor::now(),
            oldest_unresolved: (oldest >= 0 || summary.pending > 0 || summary.undecided > 0)
                .then_some(oldest),
        }
    }
}

/// Reads the timers of the partitions `keys`, which belong to `topics`. A Kafka cluster has none.
pub(super) async fn read(
    source: &mut Source,
    topics: &Topics,
    keys: Vec<PartitionKey>,
) -> Result<BTreeMap<PartitionKey, SourceTimers>, LinkError> {
    let (mut queries, mut found) = (BTreeMap::<(String, Str), Vec<QueryPartition>>::new(), BTreeMap::new());
    for key in keys {
        let partition = topics.get(&key.0).and_then(|topic| topic.partitions.get(key.1 as usize));
        let address = partition.and_then(|partition| source.brokers.address(partition.leader_id));
        let address = address.ok_or_else(|| no_leader(&key))?.to_owned();
        // A query without offsets returns only the summary.
        let query = QueryPartition { partition_index: key.1, start_offset: 0, end_offset: 0 };
        queries.entry((address, key.0)).or_default().push(query);
    }
    for ((address, topic), partitions) in queries {
        let (mut connection, scope) = (source.acquire(&address).await?, QueryScope::Timers.code());
        let mut request = QueryRecordsRequest {
            topic: topic.clone(),
            scope,
            max_records: 1,
            partitions,
            ..Default::default()
        };
        let action = || format!("read the timers of {topic}");
        // Each response covers only the first few partitions.
        while let Some(first) = request.partitions.first().map(|query| (topic.clone(), query.partition_index))
            && connection.has_extension::<QueryRecordsRequest>().await?
        {
            let response = connection.call(&request, 0, 0).await?;
            if response.error_code == ErrorCode::ClusterAuthorizationFailed.code() {
                source.release(&address, connection);
                return Err(LinkError::HiddenRecordsDenied);
            }
            check(response.error_code, action)?;
            for partition in response.partitions {
                check(partition.error_code, action)?;
                let timers =
                    SourceTimers::new(partition.high_watermark, &partition.timers.unwrap_or_default());
                found.insert((topic.clone(), partition.partition_index), timers);
                request.partitions.retain(|query| query.partition_index != partition.partition_index);
            }
            if !found.contains_key(&first) {
                return Err(no_leader(&first));
            }
        }
        source.release(&address, connection);
    }
    Ok(found)
}

/// Returns the offset from which each mirror partition has the hidden records of its source, if it has any.
pub(super) async fn first_hidden(context: &Rc<Context>, link: &str) -> Reply<BTreeMap<PartitionKey, i64>> {
    let replies = gather_shards(context, &ListFirstHidden { link: link.to_owned() }).await;
    let rows = Gathered::of_replies(context, replies).complete()?.into_iter().flatten();
    Ok(rows.map(|(topic, index, offset)| ((Str::from(topic), index), offset)).collect())
}

/// Serves [`first_hidden`] for the partitions that this shard leads.
pub(crate) async fn serve_first_hidden(
    Caller { context, .. }: Caller,
    request: ListFirstHidden,
) -> Reply<Vec<(String, i32, i64)>> {
    let (image, mut rows) = (context.shard.image(), Vec::new());
    for (source, _, topic) in
        image.links().get(&request.link).into_iter().flat_map(|link| read_only(&image, link))
    {
        for index in 0..topic.partitions.len() as i32 {
            let partition = context.shard.partition_if_open(PartitionId { topic: topic.id, index });
            let leader = partition.filter(|partition| partition.leadership().role == Role::Leader);
            let flagged = leader.and_then(|leader| leader.log.flagged_offsets());
            rows.extend(flagged.map(|offsets| (source.to_owned(), index, offsets.start.0)));
        }
        reactor::yield_if_needed().await;
    }
    Ok(rows)
}

/// Returns whether `source` is the parking topic of a topic whose mirror has become writable. The source then parks
/// half messages there that this cluster has taken over.
pub(super) fn parks_for_writable_topic(link: &Link, source: &str) -> bool {
    let mirror = source.strip_suffix(PARKING_SUFFIX).and_then(|topic| link.mirrors.get(topic));
    mirror.is_some_and(|mirror| !mirror.state.is_read_only())
}
