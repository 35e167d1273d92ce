//! Follows the partitions of `__half_checks` that a shard leads, and passes their check-backs to gateways.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;
use std::str::FromStr;

use broker_features::limits::QUERY_READ_BYTES;
use broker_features::record_features::query;
use broker_metadata::image::MetadataImage;
use broker_metadata::topic_name::HALF_CHECKS_TOPIC;
use broker_server::context::Context;
use broker_server::join::join_all;
use broker_server::rpc::{self, HasLeader};
use broker_shard::PartitionId;
use broker_shard::partition::{Isolation, OffsetQuery, Partition};
use futures_util::future::{join, select};
use reactor::YieldBudget;
use reactor::resource::ClientKey;
use storage::Watch;
use wire::kafka::ErrorCode;
use wire::kafka::record_view::RecordView;
use wire::kafka::reserved_headers::{CHECK_ATTEMPT, CHECK_OFFSET, CHECK_PARTITION, CHECK_TOPIC};
use wire_rocketmq::ENVELOPE_HEADER;

use crate::calls::{Check, FindProducers, Half, Queue};
use crate::directory;
use crate::limits::{
    CHECK_CALL_TIMEOUT, CHECK_REPLAY_MS, CHECK_RETRY_DELAY, CHECKS_PER_CALL, STEPS_PER_YIELD,
};
use crate::metrics::Metrics;

/// Runs until the shard stops. Every shard needs this task, even on a node without a RocketMQ listener.
pub(crate) async fn run(context: Rc<Context>, metrics: Rc<Metrics>) {
    while !context.stopping.has_begun() {
        let led = led_partitions(&context);
        let changed = async {
            while led_partitions(&context) == led {
                context.shard.wait_for_image(context.shard.image_version() + 1).await;
            }
        };
        let following = join_all(led.iter().map(|id| follow(&context, &metrics, *id)));
        let following = pin!(join(following, std::future::pending::<()>()));
        select(select(pin!(context.stopping.wait()), pin!(changed)), following).await;
    }
}

fn led_partitions(context: &Context) -> Vec<PartitionId> {
    let image = context.shard.image();
    let Some(topic) = image.topic(HALF_CHECKS_TOPIC) else { return Vec::new() };
    let ids =
        topic.partitions.iter().map(|partition| PartitionId { topic: topic.id, index: partition.index });
    ids.filter(|id| id.leader(context).is_some_and(|leader| leader.address == context.address())).collect()
}

/// Starts again from the recent check-backs after any failure, which also skips an unreadable batch eventually.
async fn follow(context: &Rc<Context>, metrics: &Metrics, id: PartitionId) {
    let mut next = 0;
    while follow_from(context, metrics, id, &mut next).await.is_err() {
        reactor::sleep(CHECK_RETRY_DELAY).await;
    }
}

async fn follow_from(
    context: &Rc<Context>,
    metrics: &Metrics,
    id: PartitionId,
    next: &mut i64,
) -> Result<(), ErrorCode> {
    let (partition, _) = query::open(context, id).await?;
    let (watch, end) = (Watch::new(1), partition.high_watermark());
    partition.watch(&watch, 0);
    let since = OffsetQuery::AtOrAfter(reactor::wall_clock_ms() - CHECK_REPLAY_MS);
    let recent = partition.lookup_offset(since, Isolation::Uncommitted, ClientKey::UNKNOWN).await;
    *next =
        recent.ok().filter(|found| found.offset >= 0).map_or(end, |found| found.offset.max(end.min(*next)));
    loop {
        partition.check_epoch(-1)?;
        if *next >= partition.high_watermark() {
            watch.grown().await;
            continue;
        }
        let halves = read_page(context, &partition, next).await?;
        for chunk in halves.chunks(CHECKS_PER_CALL) {
            let delivered = distribute(context, chunk).await;
            metrics.undelivered_checks.add((chunk.len() - delivered) as u64);
        }
    }
}

/// Reads whole batches from `next` on, until it has enough check-backs for a call or reaches the end of the log.
async fn read_page(context: &Context, partition: &Partition, next: &mut i64) -> Result<Vec<Half>, ErrorCode> {
    let (mut halves, mut budget) = (Vec::new(), YieldBudget::every(STEPS_PER_YIELD));
    let (image, end) = (context.shard.image(), partition.high_watermark());
    while halves.len() < CHECKS_PER_CALL && *next < end {
        let batches = partition.read_raw(*next, QUERY_READ_BYTES).await?;
        *next = batches.last().ok_or(ErrorCode::OffsetNotAvailable)?.header.next_offset();
        for batch in &batches {
            let decoded = partition.decode(batch).await.map_err(|_| ErrorCode::CorruptMessage)?;
            for record in decoded.records().map_while(Result::ok) {
                halves.extend(parse(&image, &record));
                budget.step().await;
            }
        }
    }
    Ok(halves)
}

/// Returns the half message of a check-back, if it is from a RocketMQ producer.
fn parse(image: &MetadataImage, check: &RecordView<'_>) -> Option<Half> {
    check.header(ENVELOPE_HEADER)?;
    let topic = image.topic(&header::<String>(check, CHECK_TOPIC)?)?;
    Some(Half {
        queue: Queue { topic: topic.id.0, index: header(check, CHECK_PARTITION)? },
        offset: header(check, CHECK_OFFSET)?,
        attempt: header(check, CHECK_ATTEMPT)?,
        group: std::str::from_utf8(check.key?).ok()?.to_owned(),
        sender: wire_rocketmq::sender(check).map(str::to_owned),
    })
}

fn header<T: FromStr>(record: &RecordView<'_>, name: &str) -> Option<T> {
    std::str::from_utf8(record.header(name)?).ok()?.parse().ok()
}

/// Sends each check-back to a random gateway with the greatest claim to it. Returns the number that gateways received.
async fn distribute(context: &Rc<Context>, halves: &[Half]) -> usize {
    let groups: BTreeSet<_> = halves.iter().map(|half| &half.group).collect();
    let lookups = rpc::live_nodes(context).into_iter().map(|first| {
        let names = groups.iter().copied().cloned().collect();
        reactor::timeout(CHECK_CALL_TIMEOUT, directory::locate(context, first.node, names))
    });
    let candidates = join_all(lookups).await.into_iter().flatten().flatten();
    let requests = candidates.map(|to| (to, FindProducers(halves.to_vec())));
    let responses = rpc::gather(context, requests.collect(), CHECK_CALL_TIMEOUT).await;
    let gateways: Vec<_> = responses.into_iter().filter_map(|(to, found)| Some((to, found?.ok()?))).collect();
    let mut assigned = BTreeMap::<_, Vec<Half>>::new();
    for (index, half) in halves.iter().enumerate() {
        let eligible = gateways.iter().filter_map(|(to, claims)| Some((to, (*claims.get(index)?)?)));
        if let Some((to, _)) = eligible.max_by_key(|(_, claim)| (*claim, reactor::random_u64())) {
            assigned.entry(*to).or_default().push(half.clone());
        }
    }
    let counts: Vec<usize> = assigned.values().map(Vec::len).collect();
    let requests = assigned.into_iter().map(|(to, halves)| (to, Check(halves)));
    let responses = rpc::gather(context, requests.collect(), CHECK_CALL_TIMEOUT).await;
    let received = responses.iter().zip(counts).filter(|((_, response), _)| matches!(response, Some(Ok(()))));
    received.map(|(_, count)| count).sum()
}
