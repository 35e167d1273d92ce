//! Adds up queues without a report of each.
//!
//! Each shard sums the stored and the temporary queues of each virtual host, from the samples of those that have not
//! changed. A sum carries a digest of its queues' IDs. If the digests do not add up to that of the wanted queues, because
//! one is down, moving or hidden from the user, those queues are asked one by one. So are all queues with `x-source`.
#![allow(missing_docs, reason = "the rkyv derives generate undocumented types")]

use std::collections::{BTreeMap, BTreeSet};
use std::hash::Hasher as _;
use std::ops::Bound;
use std::sync::Arc;

use broker_metadata::messaging::queue::{QueueDefinition, QueueStorage};
use broker_metadata::version::QUEUE_SUMS;
use broker_server::operations::Gathered;
use broker_server::yielding;
use rkyv::{Archive, Deserialize, Serialize};
use siphasher::sip::SipHasher13;

use super::report::{QueueReport, queue_counts};
use super::{Request, Response, gather};
use crate::Messaging;
use crate::host::{self, Visitor};

/// The number of queues up to which only their hosts are asked, and not every shard.
const ASKED_SINGLY_MAX: usize = 100;
/// The number of samples that are added without yielding.
const SAMPLES_PER_STEP: usize = 512;

/// The sum of several queues.
#[derive(Default)]
pub struct Sum {
    /// The fields that are counts. The others have no meaning.
    pub counts: QueueReport,
    pub consumers: u64,
    /// The number of queues that are down, and therefore not included.
    pub unavailable: u64,
}

/// The sum of the stored or of the temporary queues of one virtual host on one shard.
#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub(crate) struct ShardSum {
    pub(crate) vhost: String,
    pub(crate) is_temporary: bool,
    /// The wrapping sum of the hashes of the queues' IDs.
    pub(crate) digest: u64,
    pub(crate) counts: QueueReport,
    pub(crate) consumers: u64,
    /// The IDs of the queues that have consumers, if they were requested.
    pub(crate) consumed: Vec<[u8; 16]>,
}

impl Sum {
    /// Adds the sum of other queues.
    pub fn add(&mut self, other: &Self) {
        self.counts.add_counts(&other.counts);
        self.consumers += other.consumers;
        self.unavailable += other.unavailable;
    }
}

/// Returns the sum of `queues` in each virtual host that has any.
pub async fn by_vhost(
    messaging: &Messaging,
    queues: &[Arc<QueueDefinition>],
) -> Gathered<BTreeMap<String, Sum>> {
    let (of_shards, rest) = cover(messaging, queues, false).await;
    let mut sums = BTreeMap::<_, Sum>::new();
    yielding::for_each(of_shards, |ShardSum { vhost, counts, consumers, .. }| {
        sums.entry(vhost).or_default().add(&Sum { counts, consumers, unavailable: 0 });
    })
    .await;
    let Gathered { found, missing_nodes } = gather::queues(messaging, &rest).await;
    yielding::for_each(rest.iter().zip(found), |(queue, report)| {
        let sum = match report {
            Some(counts) => Sum { consumers: counts.consumers.len() as u64, counts, unavailable: 0 },
            None => Sum { unavailable: 1, ..Sum::default() },
        };
        sums.entry(queue.vhost.to_string()).or_default().add(&sum);
    })
    .await;
    Gathered { found: sums, missing_nodes }
}

/// Returns those of `queues` that may have consumers, in order.
pub async fn consumed(messaging: &Messaging, queues: &[Arc<QueueDefinition>]) -> Vec<Arc<QueueDefinition>> {
    let (of_shards, rest) = cover(messaging, queues, true).await;
    let (mut ids, mut found) = (BTreeSet::new(), Vec::new());
    let listed = of_shards.into_iter().flat_map(|sum| sum.consumed);
    yielding::for_each(listed.chain(rest.iter().map(|queue| queue.id.0)), |id| _ = ids.insert(id)).await;
    yielding::for_each(queues, |queue| found.extend(ids.contains(&queue.id.0).then(|| Arc::clone(queue))))
        .await;
    found
}

/// Returns the sums of this shard.
pub(super) async fn local(messaging: &Messaging, lists_consumed: bool) -> Vec<ShardSum> {
    let mut sums = BTreeMap::<_, ShardSum>::new();
    let mut add = |queue: &QueueDefinition, counts: QueueReport, consumers: usize| {
        // The queues of delayed exchanges and of rules are in no list.
        if let Some((_, is_temporary)) =
            class_of(queue).filter(|_| !queue.is_delay_queue && queue.rule.is_none())
        {
            let sum = sums.entry((queue.vhost.clone(), is_temporary)).or_default();
            sum.digest = sum.digest.wrapping_add(hash(queue));
            sum.counts.add_counts(&counts);
            sum.consumers += consumers as u64;
            sum.consumed.extend((lists_consumed && consumers > 0).then_some(queue.id.0));
        }
    };
    let (changed, mut after) = (messaging.hosts.changed_parts(Visitor::Rates), Bound::Unbounded);
    yielding::for_each(&changed, |part| {
        if let Some(host::Sample { queue, status, .. }) = host::local_sample(messaging, *part, None) {
            add(&queue, queue_counts(messaging, *part, &status), status.consumers.len());
        }
    })
    .await;
    loop {
        let mut last = None;
        for (part, sample) in
            messaging.stats.queues.borrow().range((after, Bound::Unbounded)).take(SAMPLES_PER_STEP)
        {
            if changed.binary_search(part).is_err() {
                add(
                    &sample.queue,
                    QueueReport::of_counts(sample.meter.counts(sample.values)),
                    sample.consumers,
                );
            }
            last = Some(*part);
        }
        let Some(last) = last else { break };
        after = Bound::Excluded(last);
        reactor::yield_if_needed().await;
    }
    let named = sums.into_iter().map(|((vhost, is_temporary), sum)| ShardSum {
        vhost: vhost.to_string(),
        is_temporary,
        ..sum
    });
    yielding::collect(named).await
}

/// Returns the sums of the shards that consist of exactly some of `queues`, and the remaining queues.
async fn cover(
    messaging: &Messaging,
    queues: &[Arc<QueueDefinition>],
    lists_consumed: bool,
) -> (Vec<ShardSum>, Vec<Arc<QueueDefinition>>) {
    let mut sums = Vec::new();
    if queues.len() > ASKED_SINGLY_MAX && QUEUE_SUMS.is_open(&messaging.context.shard.image()) {
        // The digests show whether a shard that is missing matters.
        for response in gather::call_all(messaging, Request::QueueSums(lists_consumed)).await.found {
            let Response::QueueSums(of_shard) = response else { continue };
            sums.extend(of_shard);
        }
    }
    let (mut differences, mut rest) = (BTreeMap::<_, u64>::new(), Vec::new());
    yielding::for_each(queues, |queue| {
        match class_of(queue).map(|class| differences.entry(class).or_default()) {
            Some(difference) => *difference = difference.wrapping_add(hash(queue)),
            None => rest.push(Arc::clone(queue)),
        }
    })
    .await;
    yielding::for_each(&sums, |sum| {
        if let Some(difference) = differences.get_mut(&(sum.vhost.as_str(), sum.is_temporary)) {
            *difference = difference.wrapping_sub(sum.digest);
        }
    })
    .await;
    let is_covered = |class: (&str, bool)| differences.get(&class) == Some(&0);
    if differences.values().any(|difference| *difference != 0) {
        yielding::for_each(queues, |queue| {
            rest.extend(class_of(queue).filter(|class| !is_covered(*class)).map(|_| Arc::clone(queue)));
        })
        .await;
    }
    let kept: Vec<_> = sums.iter().map(|sum| is_covered((sum.vhost.as_str(), sum.is_temporary))).collect();
    (sums.into_iter().zip(kept).filter_map(|(sum, is_kept)| is_kept.then_some(sum)).collect(), rest)
}

/// Returns the virtual host of a queue and whether it is temporary, unless it can have several parts.
fn class_of(queue: &QueueDefinition) -> Option<(&str, bool)> {
    match queue.storage {
        QueueStorage::Topic(_) => Some((queue.vhost.as_str(), false)),
        QueueStorage::Temporary { .. } => Some((queue.vhost.as_str(), true)),
        QueueStorage::Source(_) => None,
    }
}

fn hash(queue: &QueueDefinition) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(&queue.id.0);
    hasher.finish()
}
