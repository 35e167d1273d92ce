//! What a command is: one change that the control plane is asked for, and its answer. Free of the protocol's versions; handlers translate.
//!
//! A command is one `impl` of [`Command`] in one file of `commands/`. It decides against an image which [`Record`]s make its answer
//! true; the controller commits these and has every shard apply them before anybody hears that answer. What a new kind of record does
//! to the image is said in `metadata/apply.rs`, since every reader of the log applies it, with or without a controller.

use std::fmt;
use std::hash::Hash;

use wire::kafka::{ErrorCode, Str};

use super::limits::{PARTITIONS_PER_REQUEST_MAX, TEXT_BYTES_A_UNIT};
use crate::config::BrokerConfig;
use crate::metadata::image::MetadataImage;
use crate::metadata::records::Record;
use crate::metadata::view::{Denied, View};
use crate::session::Session;

/// One element of a request: a topic to make, a resource to configure.
pub trait Command: Send + 'static {
    /// What its client is told.
    type Answer: Send + 'static;

    /// Else it is a node's, which looks at the image for what has become of it.
    const IS_OF_CLIENT: bool = true;

    /// What it is about.
    fn key(&self) -> impl Hash + Eq;

    /// Its refusal when another one of the same request has its key; none where that does no harm.
    fn repeated(&self) -> Option<Refusal>;

    /// What it will cost, about, in units of a partition that is made: of one client's requests the cheap go first.
    fn work(&self, _image: &MetadataImage, _mode: Mode) -> u64 {
        0
    }

    /// The records and the answer. Changes nothing but the counts in `rules`.
    fn decide(&self, rules: &mut Rules<'_>) -> Decided<Self::Answer>;
}

/// What a decision looks at, and what it uses up.
#[derive(Debug)]
pub struct Rules<'a> {
    /// The state that the decision starts from.
    pub image: &'a MetadataImage,
    /// The broker's settings.
    pub config: &'a BrokerConfig,
    /// Who asks.
    pub session: &'a Session,
    /// Whether the records will be written.
    pub mode: Mode,
    /// Partitions that the request may still make.
    pub partitions_left: usize,
    /// What deciding has cost beyond applying the records.
    pub work: u64,
}

impl<'a> Rules<'a> {
    /// For the first command of a request.
    pub fn new(image: &'a MetadataImage, config: &'a BrokerConfig, session: &'a Session, mode: Mode) -> Self {
        Self { image, config, session, mode, partitions_left: PARTITIONS_PER_REQUEST_MAX, work: 0 }
    }

    /// The topics, as who asks may see them.
    pub fn view(&self) -> View<'a> {
        self.image.seen_by(self.session)
    }

    /// Settings are read before it is known whether they are kept.
    pub fn count_texts<'t>(&mut self, values: impl Iterator<Item = &'t Option<Str>>) {
        let work = |value: &Option<Str>| {
            1 + value.as_ref().map_or(0, |value| value.len() / TEXT_BYTES_A_UNIT) as u64
        };
        self.work += values.map(work).sum::<u64>();
    }
}

/// Records that make an answer true.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision<T> {
    /// Nothing when nothing changes.
    pub records: Vec<Record>,
    /// The answer once they are durable.
    pub answer: T,
}

/// A decision, or why there is none.
pub type Decided<T> = Result<Decision<T>, Refusal>;

/// The outcome of each element of a request, in its order.
pub type Outcomes<T> = Vec<Result<T, Refusal>>;

/// Whether a request changes anything.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Do it.
    Apply,
    /// Only say what would happen.
    ValidateOnly,
}

/// A request that is refused, as a client is told.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Refusal {
    /// What client libraries decide by.
    pub code: ErrorCode,
    /// What a person reads.
    pub message: String,
}

impl Refusal {
    /// A refusal with Kafka's sentence.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl std::error::Error for Refusal {}

impl From<Denied> for Refusal {
    fn from(denied: Denied) -> Self {
        Self::new(denied.code, denied.message)
    }
}
