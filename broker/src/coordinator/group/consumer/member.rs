//! A member of a consumer group: what it has said, what it is to have, and what it has. Lists of partitions are sorted.

use std::sync::Arc;

use wire::kafka::consumer_group_records::{ClassicMember, ClassicProtocol};
use wire::kafka::{Str, Uuid};

use crate::coordinator::group::assignor::Assignor;
use crate::coordinator::group::classic::Topics;
use crate::coordinator::limits;

/// The epoch with which a member joins,
pub(super) const JOINS: i32 = 0;
/// leaves,
pub(super) const LEAVES: i32 = -1;
/// and leaves its partitions to the next with its instance id.
pub(super) const AWAY: i32 = -2;

/// Topic and index.
pub(super) type Partition = (Uuid, i32);
/// A partition, and the epoch at which the member got it.
pub(super) type Owned = (Partition, i32);

/// Each part has a record of its own; one that the log lacks is empty.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Member {
    pub(super) terms: Arc<Terms>,
    /// `None` until a plan has had the member.
    pub(super) target: Option<Arc<[Partition]>>,
    pub(super) current: Arc<Current>,
}

/// What a member has said of itself.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Terms {
    pub(super) instance_id: Option<Str>,
    pub(super) rack_id: Option<Str>,
    pub(super) client_id: Str,
    pub(super) client_host: Str,
    pub(super) topics: Arc<Topics>,
    /// Not empty.
    pub(super) expression: Option<Str>,
    pub(super) rebalance_timeout_ms: i32,
    pub(super) assignor: Option<Assignor>,
    pub(super) classic: Option<ClassicMember>,
}

/// What a member has.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Current {
    pub(super) epoch: i32,
    /// What it still has if it has missed an answer.
    pub(super) previous_epoch: i32,
    pub(super) progress: Progress,
    pub(super) assigned: Vec<Owned>,
    /// Told to give up, and its own until it says that it has.
    pub(super) revoking: Vec<Owned>,
}

/// How far a member is on the way to the target of its epoch. The numbers are those of records.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Progress {
    #[default]
    Stable = 0,
    /// It has to give up partitions.
    Unrevoked = 1,
    /// Others have to.
    Unreleased = 2,
}

impl Member {
    pub(super) fn target(&self) -> &[Partition] {
        self.target.as_deref().unwrap_or_default()
    }

    /// To remove it takes as long as so many more of [`limits::MEMBERS_A_STEP`].
    pub(super) fn weight(&self) -> usize {
        (self.terms.topics.count() + self.current.assigned.len() + self.current.revoking.len())
            / limits::NAMES_AS_A_MEMBER
    }

    pub(super) fn is_classic(&self) -> bool {
        self.terms.classic.is_some()
    }
}

impl Terms {
    /// None unless it is a classic member.
    pub(super) fn protocols(&self) -> &[ClassicProtocol] {
        self.classic.as_ref().map_or(&[], |classic| &classic.protocols)
    }
}

impl Current {
    /// The epoch at which it got a partition that it has.
    pub(super) fn since(&self, partition: Partition) -> Option<i32> {
        since(&self.assigned, partition).or_else(|| since(&self.revoking, partition))
    }

    /// Those that are assigned.
    pub(super) fn partitions(&self) -> impl Iterator<Item = Partition> {
        self.assigned.iter().map(|owned| owned.0)
    }
}

pub(super) fn since(all: &[Owned], partition: Partition) -> Option<i32> {
    all.binary_search_by_key(&partition, |owned| owned.0).ok().map(|at| all[at].1)
}

/// The indexes of each topic.
pub(super) fn by_topic(sorted: impl Iterator<Item = Partition>) -> impl Iterator<Item = (Uuid, Vec<i32>)> {
    let mut left = sorted.peekable();
    std::iter::from_fn(move || {
        let topic = left.peek()?.0;
        Some((topic, std::iter::from_fn(|| Some(left.next_if(|next| next.0 == topic)?.1)).collect()))
    })
}

/// In order, and each once.
pub(super) fn sorted(partitions: impl Iterator<Item = Partition>) -> Vec<Partition> {
    let mut all: Vec<_> = partitions.collect();
    all.sort_unstable();
    all.dedup();
    all
}
