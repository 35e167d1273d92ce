//! The part of reclaiming space that runs on every replica of the sessions topic: it passes the live records
//! to the log's cleaner, and keeps disk space free for the coordinator's snapshots.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

use broker_metadata::topic_name::MQTT_SESSIONS_TOPIC;
use broker_shard::PartitionId;
use broker_shard::shard::Shard;
use rkyv::{Archive, Deserialize, Serialize};
use storage::types::Offset;
use storage::{CleaningStatus, LiveRecords, LiveWord, Log};

/// A request from a coordinator to a replica of its partition.
#[derive(Archive, Serialize, Deserialize, Clone)]
pub(crate) struct Request {
    pub(crate) partition: i32,
    pub(crate) leader_epoch: i32,
    /// The disk space that producers must leave free.
    pub(crate) promised_bytes: u64,
    /// The records to keep. Without them, the response reports on the previous ones.
    pub(crate) live: Option<Live>,
}

/// The form in which [`LiveRecords`] are sent.
#[derive(Archive, Serialize, Deserialize, Clone)]
pub(crate) struct Live {
    pub(crate) window: Range<i64>,
    /// The fields of each [`LiveWord`].
    pub(crate) words: Vec<(i64, u64, u32)>,
    /// The epochs of the leader's log with their start offsets, in ascending order.
    pub(crate) epochs: Vec<(i32, i64)>,
}

#[derive(Archive, Serialize, Deserialize)]
pub(crate) struct Response {
    pub(crate) is_cleaning: bool,
    /// Whether the replica needs these records again later, because it cannot clean now or lacks a part of the window.
    pub(crate) needs_repetition: bool,
    /// The start of the segment in which the window ends. Only a window that covers all of it shows how sparse it is.
    pub(crate) last_segment: Option<i64>,
}

/// The replicas of a shard to which disk space is promised.
#[derive(Default)]
pub(crate) struct Promises(RefCell<BTreeMap<PartitionId, Log>>);

impl Promises {
    /// Serves a request. Returns `None` unless this shard has a replica in the sender's epoch.
    pub(crate) async fn serve(&self, shard: &Shard, request: Request) -> Option<Response> {
        let id =
            PartitionId { topic: shard.image().topic(MQTT_SESSIONS_TOPIC)?.id, index: request.partition };
        let partition = shard.partition(id)?;
        let log = &partition.log;
        let end = request.live.as_ref().map(|live| Offset(live.window.end));
        if end.is_some_and(|end| log.segment_base(Offset::MAX) < end) {
            log.roll_segment().await;
        }
        if partition.leadership().epoch.0 != request.leader_epoch || log.is_gone() {
            return None;
        }
        if let Some(previous) = self.0.borrow_mut().insert(id, log.clone()) {
            previous.set_promised_bytes(0);
        }
        log.set_promised_bytes(request.promised_bytes);
        if let Some(Live { window, words, epochs }) = request.live {
            // A follower that is behind because its disk is full must clean too. It suffices that its committed records
            // are the leader's, which only an unclean election can make untrue.
            let last = Offset(log.high_watermark().0 - 1);
            let expected = epochs.iter().rfind(|(_, start)| *start <= last.0).map(|(epoch, _)| *epoch);
            if log.epoch_at(last).map(|epoch| epoch.0) != expected {
                return None;
            }
            let words =
                words.into_iter().map(|(first, mask, bytes)| LiveWord { first, mask, bytes }).collect();
            log.set_live_records(LiveRecords { window, words });
        }
        let status = log.poll_cleaning();
        if status == CleaningStatus::InProgress {
            reactor::coverage::reached("MQTT cleaning in progress");
        }
        Some(Response {
            is_cleaning: status == CleaningStatus::InProgress,
            needs_repetition: status == CleaningStatus::Postponed || end > Some(log.high_watermark()),
            last_segment: end.map(|end| log.segment_base(end).0),
        })
    }

    /// Withdraws the promises of the replicas that have left the shard.
    pub(crate) fn follow_replicas(&self, shard: &Shard) {
        self.0.borrow_mut().retain(|id, log| {
            let exists = shard.partition(*id).is_some_and(|partition| partition.log.id() == log.id());
            if !exists {
                log.set_promised_bytes(0);
            }
            exists
        });
    }
}
