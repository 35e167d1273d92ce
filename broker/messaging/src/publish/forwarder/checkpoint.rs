//! Tells the next host of a source which targets still need the messages that other targets have stored.
//!
//! A checkpoint exists only while a lane is stalled or held. An outdated or incomplete one causes duplicates but no loss,
//! because a message that one target has stored never enters another lane.

use std::ops::Range;

use broker_server::rpc::Message as _;
use rkyv::{Archive, Deserialize, Serialize};
use smallvec::SmallVec;
use wire::kafka::Uuid;

use super::Forwarding;
use super::lanes::Target;
use crate::limits::FORWARD_CHECKPOINT_INTERVAL;

/// The partly forwarded messages of a source. Its layout is part of the data format. All ranges are in ascending order.
#[derive(Archive, Serialize, Deserialize, Debug, Default)]
pub(super) struct Checkpoint {
    /// The unfinished messages that a target has stored.
    pub(super) stored: Vec<Range<i64>>,
    /// The offsets of every lane, at least up to the end of `stored`.
    pub(super) lanes: Vec<(StoredTarget, Vec<Range<i64>>)>,
}

/// A [`Target`] that can store messages.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub(super) enum StoredTarget {
    Queue([u8; 16]),
    Topic([u8; 16]),
    Mqtt,
    Reply,
}

impl Checkpoint {
    /// Returns the remaining targets of a partly forwarded message, and none for any other. A new host routes its
    /// messages in ascending order, so the last one empties the checkpoint.
    pub(super) fn take_targets(&mut self, offset: i64) -> SmallVec<[Target; 2]> {
        let has_offset = |ranges: &[Range<i64>]| {
            ranges.get(ranges.partition_point(|it| it.end <= offset)).is_some_and(|it| it.start <= offset)
        };
        let lanes = self.lanes.iter().filter(|(_, offsets)| has_offset(offsets) && has_offset(&self.stored));
        let targets = lanes.map(|(target, _)| target.to_target()).collect();
        if self.stored.last().is_some_and(|last| last.end <= offset + 1) {
            *self = Self::default();
        }
        targets
    }
}

impl StoredTarget {
    pub(super) fn of(target: Target) -> Option<Self> {
        match target {
            Target::Queue(id) => Some(Self::Queue(id.0)),
            Target::Topic(id) => Some(Self::Topic(id.0)),
            Target::Mqtt => Some(Self::Mqtt),
            Target::Reply => Some(Self::Reply),
            Target::Exchange | Target::Nowhere => None,
        }
    }

    fn to_target(self) -> Target {
        match self {
            Self::Queue(id) => Target::Queue(Uuid(id)),
            Self::Topic(id) => Target::Topic(Uuid(id)),
            Self::Mqtt => Target::Mqtt,
            Self::Reply => Target::Reply,
        }
    }
}

impl Forwarding {
    /// Continues from the last checkpoint of the previous host. This must precede the first message.
    pub(crate) fn restore(&self, checkpoint: &[u8]) {
        self.inherited.replace(Checkpoint::from_archive(checkpoint).unwrap_or_default());
        self.is_restored.set(true);
    }

    /// Returns the current checkpoint, or `None` while the stored one must be kept.
    pub(crate) fn checkpoint(&self) -> Option<Vec<u8>> {
        let archive = if let Some(lanes) = self.rule_lanes.get() {
            let lanes = lanes.borrow();
            (self.is_held() || lanes.coordinators().next().is_some())
                .then(|| lanes.checkpoint().to_archive())
                .flatten()
        } else if !self.is_restored.get() || !self.inherited.borrow().stored.is_empty() {
            return None;
        } else {
            let is_needed = self.is_held() || self.waiting().messages > 0;
            is_needed.then(|| self.lanes.borrow().checkpoint()?.to_archive()).flatten()
        };
        Some(archive.unwrap_or_default().to_vec())
    }

    /// Passes checkpoints to `save`, for as long as the future is polled. It has no timer unless a lane is stalled.
    pub(crate) async fn save_checkpoints(&self, save: impl Fn(Vec<u8>)) {
        let mut saved = None;
        loop {
            if let Some(checkpoint) =
                self.checkpoint().filter(|new| self.is_held() || saved.as_ref() != Some(new))
            {
                saved = Some(checkpoint.clone()).filter(|_| !self.is_held());
                save(checkpoint);
            }
            if self.waiting().messages == 0 {
                self.changed.notified().await;
            } else {
                reactor::sleep(FORWARD_CHECKPOINT_INTERVAL).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checkpoint_keeps_its_format() {
        use StoredTarget::{Mqtt, Queue, Reply, Topic};
        golden::assert_variants!("forward_target", [Queue([1; 16]), Topic([2; 16]), Mqtt, Reply]);
        let checkpoint = Checkpoint { stored: vec![1..2, 3..4], lanes: vec![(Mqtt, vec![5..6, 7..8])] };
        golden::assert_bytes!("forward_checkpoint", [golden::archive(&checkpoint)]);
    }
}
