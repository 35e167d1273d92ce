//! The interface of control plane commands. Commands are independent of protocol versions; the handlers
//! translate.
//!
//! Each file in `commands/` implements [`Command`]. A command inspects the image and returns a response
//! together with the [`Record`]s that make it true. The controller commits the records and waits for every
//! shard to apply them before the response is sent.
//!
//! How a record changes the image is defined in `broker/metadata/src/apply.rs`, because every reader of
//! the log applies records, with or without a controller.

use std::hash::Hash;

use broker_config::BrokerConfig;
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::session::Session;
use broker_metadata::view::{AccessError, View};
use wire::kafka::{ErrorCode, Str};

use super::limits::{PARTITIONS_PER_REQUEST_MAX, TEXT_BYTES_PER_UNIT};

/// One element of an admin request, such as a topic to create or a resource to configure.
pub trait Command: Send + 'static {
    /// The result that the client receives on success.
    type Response: Send + 'static;

    /// `false` for a node's internal command, whose sender learns the outcome from the image.
    const IS_CLIENT_REQUEST: bool = true;

    /// `false` for a command that restores earlier metadata, which may have exceeded its quotas even then.
    const HAS_NAMESPACE_QUOTAS: bool = true;

    /// Identifies the resource that the command affects, for duplicate detection. A command that implements
    /// [`Self::duplicate_error`] must implement this too.
    fn key(&self) -> impl Hash + Eq {}

    /// Returns the error for a command whose key occurs more than once in a request, or `None` if duplicates
    /// are harmless.
    fn duplicate_error(&self) -> Option<CommandError> {
        None
    }

    /// Estimates the cost in work units, where one unit is creating one partition. A client's cheaper
    /// requests run first.
    fn estimated_work(&self, _image: &MetadataImage, _mode: Mode) -> u64 {
        0
    }

    /// Validates the command and returns its records and response. It changes nothing but the counters in
    /// `context`.
    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<Self::Response>;
}

/// The inputs of a command's decision, and the budgets that it consumes.
#[derive(Debug)]
pub struct CommandContext<'a> {
    /// The image that the decision is based on.
    pub image: &'a MetadataImage,
    /// The broker configuration.
    pub config: &'a BrokerConfig,
    /// The session of the requesting client.
    pub session: &'a Session,
    /// Whether the records will be written.
    pub mode: Mode,
    /// The number of partitions that the request may still create.
    pub partitions_left: usize,
    /// The work units spent on deciding, excluding the cost of applying the records.
    pub work: u64,
    /// The number of partitions that the decision creates or deletes, for `controller_mutation_rate`.
    pub mutated_partitions: usize,
}

impl<'a> CommandContext<'a> {
    /// Creates the context for the first command of a request.
    pub fn new(image: &'a MetadataImage, config: &'a BrokerConfig, session: &'a Session, mode: Mode) -> Self {
        Self {
            image,
            config,
            session,
            mode,
            partitions_left: PARTITIONS_PER_REQUEST_MAX,
            work: 0,
            mutated_partitions: 0,
        }
    }

    /// Returns the image as the requesting client may see it.
    pub fn view(&self) -> View<'a> {
        self.image.view_for(self.session)
    }

    /// Charges work for configuration values, which must be parsed even if they are then rejected.
    pub fn charge_values<'t>(&mut self, values: impl Iterator<Item = &'t Option<Str>>) {
        let work = |value: &Option<Str>| {
            1 + value.as_ref().map_or(0, |value| value.len() / TEXT_BYTES_PER_UNIT) as u64
        };
        self.work += values.map(work).sum::<u64>();
    }

    /// Checks that the cluster version allows `records`. The controller calls this for every decision.
    ///
    /// # Errors
    /// Fails with `UNSUPPORTED_VERSION` if the cluster must be upgraded first.
    pub fn require_version(&self, records: &[Record]) -> Result<(), CommandError> {
        let Some(gate) = records.iter().find_map(|record| self.image.closed_gate(record)) else {
            return Ok(());
        };
        let remedy = match self.config.cluster {
            Some(_) => "Upgrade all nodes and run `corelane cluster upgrade` first.",
            None => "Restart the node without `cluster.version.max` first.",
        };
        let message = format!("{} requires cluster version {}. {remedy}", gate.feature, gate.version);
        Err(CommandError::new(ErrorCode::UnsupportedVersion, message))
    }
}

/// A command's response and the records that make it true.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Decision<T> {
    /// The records to commit. Empty if nothing changes.
    pub records: Vec<Record>,
    /// The response to send once the records are durable.
    pub response: T,
}

/// The result of [`Command::decide`].
pub type DecisionResult<T> = Result<Decision<T>, CommandError>;

/// The result of each element of a request, in request order.
pub type Outcomes<T> = Vec<Result<T, CommandError>>;

/// Whether a request is applied or only validated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Commit the changes.
    Apply,
    /// Report what would happen without changing anything.
    ValidateOnly,
}

/// The error that a client receives for a rejected command.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CommandError {
    /// The protocol error code.
    pub code: ErrorCode,
    /// The human-readable error message.
    pub message: String,
}

impl CommandError {
    /// Creates an error. Use Kafka's wording for `message` where Kafka has one.
    pub fn new(code: ErrorCode, message: impl Into<String>) -> Self {
        Self { code, message: message.into() }
    }
}

impl From<AccessError> for CommandError {
    fn from(denied: AccessError) -> Self {
        Self::new(denied.code, denied.message)
    }
}
