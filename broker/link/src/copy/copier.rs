//! Copies one link's partitions on one shard. A router finds the source's leader of each partition and hands it to the
//! fetcher for that broker, which returns it after any failure. One failing partition or broker therefore does not
//! interrupt the others.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::rc::Rc;

use broker_features::tiering::raise_log_start;
use broker_metadata::records::link::{LinkDefinition, Mirror};
use broker_metrics::discards::Reason;
use broker_server::context::Context;
use broker_shard::PartitionId;
use broker_shard::partition::{MirrorWriter, Partition};
use futures_util::future::{Either, join_all, join3, select};
use futures_util::stream::{FuturesUnordered, StreamExt as _};
use reactor::resource::TokenBucket;
use reactor::sync::Semaphore;
use tracing::error;
use wire::kafka::ErrorCode;

use super::cursor::{Assignment, Cursor, Interruption};
use super::fetcher;
use crate::changes::{Change, has_source};
use crate::error::check;
use crate::limits::{RETRY_DELAY, sync_interval};
use crate::metrics::LinkMetrics;
use crate::source::{Source, Topics, no_leader};

/// The state that the router and the fetchers of a link share on one shard.
pub(super) struct Copier {
    pub(super) context: Rc<Context>,
    pub(super) metrics: Rc<LinkMetrics>,
    pub(super) name: String,
    pub(super) link: LinkDefinition,
    /// The shard's allowance for fetch responses, in bytes.
    pub(super) memory: Rc<Semaphore>,
    /// This shard's part of the link's rate limit.
    pub(super) throttle: Option<TokenBucket>,
    pub(super) fetch_bytes: usize,
    /// The partitions that wait for the router.
    pub(super) unrouted: RefCell<Vec<Cursor>>,
    /// The partitions that wait for a fetcher, by broker address. There is an entry for each running fetcher.
    pub(super) routed: RefCell<BTreeMap<String, Vec<Cursor>>>,
    /// The source's log start offsets that the mirrors have yet to adopt.
    pub(super) starts: RefCell<BTreeMap<PartitionId, (Rc<Partition>, i64)>>,
    /// The stops that are not in the metadata yet, each with its partition index and reason.
    pub(super) stops: RefCell<Vec<(Rc<Assignment>, i32, String)>>,
}

impl Copier {
    /// Copies until the future is dropped.
    pub(super) async fn run(self) {
        join3(Box::pin(self.run_fetchers()), self.follow_log_starts(), self.record_stops()).await;
    }

    /// Takes back a partition that cannot be fetched at present.
    pub(super) fn interrupt(&self, cursor: Cursor, interruption: Interruption) {
        let assignment = Rc::clone(&cursor.assignment);
        let (stopped, reason) = match interruption {
            Interruption::Retry(reason) => (None, reason),
            Interruption::Stop(reason) => (Some(assignment.key.1), reason),
            Interruption::StopTopic(reason) => (Some(Mirror::ALL_PARTITIONS), reason),
        };
        assignment.problem.replace(Some(reason.clone()));
        match stopped {
            Some(index) => self.stops.borrow_mut().push((assignment, index, reason)),
            None => self.unrouted.borrow_mut().push(cursor),
        }
    }

    async fn run_fetchers(&self) {
        let (mut source, mut fetchers) = (Source::new(&self.context, &self.link), FuturesUnordered::new());
        let mut due = reactor::now();
        loop {
            let addresses = {
                let routing = pin!(async {
                    reactor::sleep_until(due).await;
                    self.route(&mut source).await
                });
                let fetching = pin!(async { while fetchers.next().await.is_some() {} });
                match select(routing, fetching).await {
                    Either::Left((addresses, _)) => addresses,
                    Either::Right(((), routing)) => routing.await,
                }
            };
            fetchers.extend(addresses.into_iter().map(|address| fetcher::run(self, address)));
            due = reactor::now() + RETRY_DELAY;
        }
    }

    /// Routes the waiting partitions, and returns the addresses that need a new fetcher.
    async fn route(&self, source: &mut Source) -> Vec<String> {
        let (cursors, mut addresses) = (self.unrouted.take(), Vec::new());
        if cursors.is_empty() {
            source.disconnect();
            return addresses;
        }
        let names: BTreeSet<_> = cursors.iter().map(|cursor| cursor.assignment.key.0.clone()).collect();
        let topics = source.metadata(Some(names.into_iter().collect())).await.map_err(Interruption::from);
        for mut cursor in cursors {
            match topics
                .as_ref()
                .map_err(Clone::clone)
                .and_then(|topics| self.locate(source, topics, &mut cursor))
            {
                Ok(address) => {
                    let mut routed = self.routed.borrow_mut();
                    if !routed.contains_key(&address) {
                        addresses.push(address.clone());
                    }
                    routed.entry(address).or_default().push(cursor);
                }
                Err(interruption) => self.interrupt(cursor, interruption),
            }
        }
        addresses
    }

    /// Returns the address of a partition's leader in the source.
    fn locate(&self, source: &Source, topics: &Topics, cursor: &mut Cursor) -> Result<String, Interruption> {
        let Assignment { key, mirror, .. } = &*cursor.assignment;
        let topic = topics.get(&key.0).ok_or_else(|| no_leader(key))?;
        // One such response proves nothing, because a broker's metadata can be behind.
        if topic.error_code != ErrorCode::UnknownTopicOrPartition.code() {
            cursor.missing_since = None;
        } else if cursor.missing_since.get_or_insert_with(reactor::now).elapsed()
            > 2 * sync_interval(&self.context)
        {
            return Err(Interruption::StopTopic("the source topic was deleted".to_owned()));
        }
        check(topic.error_code, || "describe the topic".to_owned())?;
        if !has_source(mirror, topic.topic_id) {
            return Err(Interruption::StopTopic("the source topic was deleted and created again".to_owned()));
        }
        let partition = topic.partitions.get(key.1 as usize).ok_or_else(|| no_leader(key))?;
        cursor.leader_epoch = partition.leader_epoch;
        Ok(source.brokers.address(partition.leader_id).ok_or_else(|| no_leader(key))?.to_owned())
    }

    /// Advances log start offsets. That takes a checkpoint, for which the fetchers should not wait.
    async fn follow_log_starts(&self) {
        loop {
            reactor::sleep(2 * RETRY_DELAY).await;
            let starts = self.starts.take().into_values().filter(|(partition, _)| !partition.log.is_held());
            // After a failure, the next fetch response reports the offset again.
            join_all(starts.map(|(partition, start)| async move {
                let deletion = async {
                    if partition.is_mirror()
                        && raise_log_start(&self.context, &partition, start).await.is_ok()
                    {
                        let _ = MirrorWriter::new(Rc::clone(&partition)).advance_start(start).await;
                    }
                };
                self.context.shard.count_deletion(Reason::Trimmed, &partition, deletion).await;
            }))
            .await;
        }
    }

    /// Writes stops to the metadata, so that they outlast restarts and leader changes.
    async fn record_stops(&self) {
        loop {
            reactor::sleep(RETRY_DELAY).await;
            for (assignment, index, reason) in self.stops.take() {
                if self.context.shard.log_limiter.allows() {
                    let partition = assignment.partition.log.name();
                    error!(link = %self.name, %partition, %reason, "mirror stopped");
                }
                let stop =
                    Change::stop(&self.name, &assignment.key.0, &assignment.mirror, index, reason.clone());
                if stop.commit(&self.context).await.is_err() {
                    self.stops.borrow_mut().push((assignment, index, reason));
                }
            }
        }
    }
}
