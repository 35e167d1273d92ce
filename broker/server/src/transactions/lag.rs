//! Computes consumer group lag for the metrics endpoint.
//!
//! Each shard periodically scans the offsets that it coordinates, in chunks, and queries the partition
//! leaders. A scrape reads the latest result and causes no work.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::ids::ShardAddress;
use broker_coordinator::group::records::OffsetKey;
use broker_metadata::view::{Operation, TopicRef};
use broker_metrics::ConsumerLags;
use broker_shard::PartitionId;
use broker_shard::rpc::LagRequest;
use reactor::resource::ClientKey;
use wire::kafka::{Str, Uuid};

use crate::context::Context;
use crate::rpc;

/// The base delay between two scans.
const SCAN_INTERVAL: Duration = Duration::from_secs(5);
/// The additional delay for each offset in the previous scan.
const SCAN_INTERVAL_PER_OFFSET: Duration = Duration::from_micros(200);
const OFFSETS_PER_STEP: usize = 256;
/// A leader that takes longer than this is not queried again during the same scan.
const LEADER_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a leader scans hidden records for one step.
const HIDDEN_SCAN_TIME: Duration = Duration::from_millis(500);

/// Recomputes the lag into `latest` for the lifetime of the shard.
pub async fn run_lag_monitor(context: Rc<Context>, latest: Rc<RefCell<Arc<ConsumerLags>>>) {
    let (series_max, mut delay) = (context.config.operation.lag_series_max as usize, SCAN_INTERVAL);
    loop {
        reactor::sleep(std::mem::replace(&mut delay, SCAN_INTERVAL)).await;
        let (mut lags, mut unresponsive) = (ConsumerLags::default(), BTreeSet::new());
        for runtime in context.groups.all() {
            let (mut cursor, mut current): (_, Option<(Option<u64>, Str, Str)>) = (None, None);
            while let Ok(chunk) =
                runtime.with_coordinator(|groups, _| groups.offsets_after(cursor.as_ref(), OFFSETS_PER_STEP))
            {
                let Some((key, _)) = chunk.last() else {
                    lags.add(current.take(), series_max);
                    break;
                };
                (cursor, delay) = (Some(key.clone()), delay + SCAN_INTERVAL_PER_OFFSET * chunk.len() as u32);
                for (lag, (key, _)) in
                    query_lags(&context, &chunk, &mut unresponsive).await.into_iter().zip(chunk)
                {
                    lags.add(
                        current.take_if(|(_, group, topic)| *group != key.group || *topic != key.topic),
                        series_max,
                    );
                    let (sum, ..) = current.get_or_insert((Some(0), key.group, key.topic));
                    *sum = sum.zip(lag).map(|(sum, lag)| sum.saturating_add(lag));
                }
                reactor::yield_if_needed().await;
            }
        }
        latest.replace(Arc::new(lags));
    }
}

/// Returns the lag of each `(topic ID, partition, committed offset)`, or `None` if the partition is not on
/// this shard. Hidden records that directly follow a committed offset do not count.
pub(crate) async fn local_lags(context: &Context, offsets: &[([u8; 16], i32, i64)]) -> Vec<Option<u64>> {
    let (mut lags, deadline) = (Vec::with_capacity(offsets.len()), reactor::now() + HIDDEN_SCAN_TIME);
    for &(topic, index, offset) in offsets {
        let id = PartitionId { topic: Uuid(topic), index };
        let next_visible = context.shard.next_visible_offset(id, offset, ClientKey::UNKNOWN, deadline).await;
        lags.push(context.shard.partition_or_source(id).map(|(partition, _)| {
            let next = next_visible.unwrap_or(offset).max(partition.log_start_offset());
            (partition.high_watermark() - next).max(0) as u64
        }));
    }
    lags
}

async fn query_lags(
    context: &Rc<Context>,
    offsets: &[(OffsetKey, Option<i64>)],
    unresponsive: &mut BTreeSet<ShardAddress>,
) -> Vec<Option<u64>> {
    let (image, mut lags) = (context.shard.image(), vec![None; offsets.len()]);
    let mut by_leader = BTreeMap::<ShardAddress, (Vec<usize>, Vec<_>)>::new();
    for (slot, (key, offset)) in offsets.iter().enumerate() {
        let Some(offset @ 0..) = *offset else {
            lags[slot] = Some(0);
            continue;
        };
        if let Ok(topic) = image.operator_view().find(TopicRef::Name(&key.topic), Operation::Describe)
            && let Some(leader) = image
                .source_of(topic)
                .partition(key.partition)
                .and_then(|partition| context.shard.leader_address(&image, partition))
            && !unresponsive.contains(&leader)
        {
            by_leader.entry(leader).or_default().extend([(slot, (topic.id.0, key.partition, offset))]);
        }
    }
    for (leader, (slots, queries)) in by_leader {
        match reactor::timeout(LEADER_TIMEOUT, rpc::call(context, leader, LagRequest(queries))).await {
            Ok(Some(results)) => {
                slots.into_iter().zip(results).for_each(|(slot, lag)| lags[slot] = lag);
            }
            _ => _ = unresponsive.insert(leader),
        }
    }
    lags
}
