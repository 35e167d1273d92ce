//! What coordinators of transactions and leaders of partitions ask of one another, between shards and between nodes. Decision 0027.
//!
//! A leader asks before the first batch of a transaction ([`Admit`]), a coordinator at its end ([`Mark`]). Either may come late, or twice.
//! So each word of a coordinator has a [`Stamp`], by which a leader tells the marker of one transaction from the begin of the next.

// rkyv's derive declares types of its own, without documentation.
#![allow(missing_docs)]

use rkyv::{Archive, Deserialize, Serialize};
use wire::kafka::record_batch::BatchHeader;

/// A transactional producer in one epoch.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct Writer {
    pub id: i64,
    pub epoch: i16,
}

/// Who adds a partition to a transaction, and whether its end raises the epoch (`transaction.version`, KIP-890).
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Protocol {
    /// The client; it does not.
    First,
    /// The broker; it does.
    Second,
}

/// A committed offset of a coordinator's log, as of which something was so. It rises over restarts and elections.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Stamp(pub i64);

/// The transaction of a client's request.
#[derive(Archive, Serialize, Deserialize, Debug, Clone)]
pub struct Within {
    pub transactional_id: String,
    pub writer: Writer,
    pub protocol: Protocol,
    /// Who is charged if nobody is yet ([`storage::Origin::to_bits`]).
    pub origin: u32,
}

/// To a coordinator: are these partitions in the transaction? By the second protocol they are added.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct Admit {
    pub within: Within,
    pub partitions: Vec<(String, i32)>,
}

/// The end of a transaction.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy)]
pub struct Marker {
    pub writer: Writer,
    pub commits: bool,
    pub coordinator_epoch: i32,
    pub stamp: Stamp,
}

/// What a leader has of a producer that may be of a later transaction than a marker.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub struct Seen {
    pub leader_epoch: i32,
    pub first_offset: Option<i64>,
    pub admitted: Option<Stamp>,
}

/// To a leader: write a marker.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub struct Mark {
    pub marker: Marker,
    /// Topic id, index, and what the coordinator has heard from there before it made sure that no later transaction has begun.
    pub partitions: Vec<([u8; 16], i32, Option<Seen>)>,
}

/// What has become of it in one partition.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq)]
pub enum Marked {
    Committed,
    /// It might end another transaction than its own.
    Unsure(Seen),
    /// With Kafka's code.
    Failed(i16),
}

/// What one shard asks of another.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum Call {
    Admit(Admit),
    Mark(Mark),
    /// For metrics: topic id, index and the position of a group.
    Lag(Vec<([u8; 16], i32, i64)>),
}

/// The answer.
#[derive(Archive, Serialize, Deserialize, Debug)]
pub enum Answer {
    /// Or Kafka's code.
    Admitted(Result<Stamp, i16>),
    /// For each partition.
    Marked(Vec<Marked>),
    /// Ask again.
    None,
    /// Offsets from each position to the high watermark; none of a partition that is not there.
    Lag(Vec<Option<u64>>),
}

impl Writer {
    /// Of a batch that has records of a transaction.
    pub fn of(header: &BatchHeader) -> Option<Self> {
        let is_one = header.attributes.is_transactional() && !header.attributes.is_control();
        is_one.then_some(Self { id: header.producer_id, epoch: header.producer_epoch })
    }
}

impl Protocol {
    /// Of a request whose API has the second from some version on.
    pub fn of(api_version: i16, second_from: i16) -> Self {
        if api_version < second_from { Self::First } else { Self::Second }
    }
}
