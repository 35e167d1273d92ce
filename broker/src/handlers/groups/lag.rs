//! The lag of groups, for the page of metrics. Each shard goes over the positions that it coordinates, a few at a time, and asks their
//! leaders; a scrape gets the last count, and causes no work.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use wire::kafka::{Str, Uuid};

use crate::coordinator::group::records::OffsetKey;
use crate::handlers::Context;
use crate::handlers::transactions::calls::{Leader, call, leader_of};
use crate::metadata::view::{Operation, TopicRef};
use crate::metrics::Lags;
use crate::shard::PartitionId;
use crate::shard::transactions::{Answer, Call};

/// Between two counts, and how much longer for each position.
const REST: Duration = Duration::from_secs(5);
const REST_A_POSITION: Duration = Duration::from_micros(200);
const POSITIONS_A_STEP: usize = 256;
/// A leader that takes longer is not asked again in this count.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// Counts for as long as the shard lives.
pub async fn keep(context: Rc<Context>, last: Rc<RefCell<Arc<Lags>>>) {
    let (most, mut rest) = (context.config.operation.lag_series_max as usize, REST);
    loop {
        reactor::sleep(std::mem::replace(&mut rest, REST)).await;
        let (mut lags, mut silent) = (Lags::default(), BTreeSet::new());
        for host in context.groups.all() {
            let (mut place, mut open): (_, Option<(Option<u64>, Str, Str)>) = (None, None);
            while let Ok(some) =
                host.look(|groups, _| groups.positions_behind(place.as_ref(), POSITIONS_A_STEP))
            {
                let Some((key, _)) = some.last() else {
                    lags.add(open.take(), most);
                    break;
                };
                (place, rest) = (Some(key.clone()), rest + REST_A_POSITION * some.len() as u32);
                for (lag, (key, _)) in ask(&context, &some, &mut silent).await.into_iter().zip(some) {
                    lags.add(
                        open.take_if(|(_, group, topic)| *group != key.group || *topic != key.topic),
                        most,
                    );
                    let (sum, ..) = open.get_or_insert((Some(0), key.group, key.topic));
                    *sum = sum.zip(lag).map(|(sum, lag)| sum.saturating_add(lag));
                }
                reactor::give_way().await;
            }
        }
        last.replace(Arc::new(lags));
    }
}

/// The leader's part.
pub fn behind(context: &Context, positions: &[([u8; 16], i32, i64)]) -> Vec<Option<u64>> {
    let lag = |&(topic, index, position): &([u8; 16], i32, i64)| {
        let partition = context.shard.partition(PartitionId { topic: Uuid(topic), index })?;
        Some((partition.high_watermark() - position.max(partition.log_start_offset())).max(0) as u64)
    };
    positions.iter().map(lag).collect()
}

async fn ask(
    context: &Rc<Context>,
    positions: &[(OffsetKey, Option<i64>)],
    silent: &mut BTreeSet<Leader>,
) -> Vec<Option<u64>> {
    let (image, mut lags) = (context.shard.image(), vec![None; positions.len()]);
    let mut by_leader = BTreeMap::<Leader, (Vec<usize>, Vec<_>)>::new();
    for (at, (key, position)) in positions.iter().enumerate() {
        let Some(position @ 0..) = *position else {
            lags[at] = Some(0);
            continue;
        };
        if let Ok(topic) = image.seen_by_operator().find(TopicRef::Name(&key.topic), Operation::Describe)
            && let Some(leader) = topic.partition(key.partition).and_then(|each| leader_of(&image, each))
            // Nodes before that version take no calls.
            && image.has_transactions()
            && !silent.contains(&leader)
        {
            by_leader.entry(leader).or_default().extend([(at, (topic.id.0, key.partition, position))]);
        }
    }
    for (leader, (places, asked)) in by_leader {
        match reactor::timeout(ANSWER_WITHIN, call(context, leader, Call::Lag(asked))).await {
            Ok(Answer::Lag(told)) => places.into_iter().zip(told).for_each(|(at, lag)| lags[at] = lag),
            _ => _ = silent.insert(leader),
        }
    }
    lags
}
