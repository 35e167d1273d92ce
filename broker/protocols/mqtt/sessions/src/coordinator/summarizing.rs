//! Keeps the [summary](crate::routes::Summary) of a coordinator's filters in the metadata.

use std::time::Duration;

use broker_controller::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};
use broker_metadata::records::Record;
use broker_metadata::records::messaging::MessagingRecord;
use broker_metadata::records::route_summary::RouteSummary;
use broker_shard::PartitionId;
use wire::kafka::ErrorCode;

use super::SessionCoordinator;
use crate::limits::{RETRY_DELAY, SUMMARY_PRUNE_INTERVAL_MS};

/// Sets or removes the summary of a partition, unless its leader has changed.
#[derive(Clone)]
struct StoreSummary {
    id: PartitionId,
    leader_epoch: i32,
    summary: Option<RouteSummary>,
}

impl Command for StoreSummary {
    type Response = ();

    const IS_CLIENT_REQUEST: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let (image, topic, partition) = (context.image, &self.id.topic, self.id.index);
        let current = image.topic_by_id(topic).and_then(|topic| topic.partition(partition));
        if current.is_none_or(|current| current.leader_epoch.0 != self.leader_epoch) {
            return Err(CommandError::new(ErrorCode::FencedLeaderEpoch, "The partition has another leader."));
        }
        let has_changed = image.messaging().route_summary(topic, partition) != self.summary.as_ref();
        let record = MessagingRecord::RouteSummary { partition, summary: self.summary.clone().map(Box::new) };
        Ok(Decision { records: Vec::from_iter(has_changed.then(|| Record::from(record))), response: () })
    }
}

impl SessionCoordinator {
    /// Stores the summary whenever it changes. The changes during one write share the next.
    pub(super) async fn run_summarizing(&self) -> Option<()> {
        let interval = Duration::from_millis(SUMMARY_PRUNE_INTERVAL_MS.get());
        let (mut stored, mut pruned_at) = (None, reactor::now());
        loop {
            self.log.check_serving().ok()?;
            if pruned_at.elapsed() >= interval {
                self.state.borrow_mut().prune_summary();
                pruned_at = reactor::now();
            }
            let (version, words) =
                (self.state.borrow().routes_version(), self.state.borrow().summary_words());
            if stored.as_ref() != Some(&words) {
                // A failover could otherwise bring back a subscription whose pattern has been removed.
                self.commit().await?;
                stored = self.store_summary(words).await.summary.map(|summary| summary.words);
            }
            if self.advertising.summarized.replace(version) < version {
                self.changed.notify_all();
            }
            let has_additions = self.wait_until(|state| state.routes_version() > version);
            let _ = reactor::timeout(interval.saturating_sub(pruned_at.elapsed()), has_additions).await;
        }
    }

    /// Stores a summary, or on a full disk removes the outdated one, so that clients can still subscribe. Returns the
    /// command that succeeded, once this shard's metadata has it.
    async fn store_summary(&self, words: Vec<u32>) -> StoreSummary {
        let (id, control) = (self.log.partition.id, &self.mqtt.messaging.context.control);
        let summary = Some(RouteSummary { topic: id.topic.0, words });
        let mut command = StoreSummary { id, leader_epoch: self.log.epoch.0, summary };
        loop {
            let outcomes = control.propose(vec![command.clone()], Mode::Apply).await;
            match outcomes.and_then(|mut outcomes| outcomes.remove(0)) {
                Ok(())
                    if self.log.shard.image().messaging().route_summary(&id.topic, id.index)
                        == command.summary.as_ref() =>
                {
                    return command;
                }
                Err(error) if error.code == ErrorCode::KafkaStorageError && command.summary.is_some() => {
                    command.summary = None;
                }
                _ => reactor::sleep(RETRY_DELAY).await,
            }
        }
    }
}
