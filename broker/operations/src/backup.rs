//! Cluster backups, and the export and import of definitions.
//!
//! [`Create`], [`Check`], [`Delete`] and [`Restore`] only start their work. [`Status`] reports its progress.

use std::collections::BTreeMap;

use serde_derive::{Deserialize, Serialize};
use serde_json::Value;

crate::operations! {
    "backup/status": Status => Overview;
    "backup/list": List => Vec<Backup>;
    "backup/browse": Browse => Vec<Backup>;
    "backup/create": Create => Started;
    "backup/check": Check => Started;
    "backup/delete": Delete => Started;
    "backup/restore": Restore => Started;
    "backup/cancel": Cancel => Canceled;
    "backup/export": Export => Vec<String>;
    "backup/import": Import => Option<Imported>;
    "backup/apply": Apply => Applied;
}

/// Describes the schedule and the latest operations.
#[derive(Debug, Serialize, Deserialize)]
pub struct Status {}

/// Lists the backups in the cluster's own bucket.
#[derive(Debug, Serialize, Deserialize)]
pub struct List {}

/// Lists the backups in another bucket.
#[derive(Debug, Serialize, Deserialize)]
pub struct Browse {
    /// The URL of the bucket.
    pub url: String,
}

/// Starts a backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct Create {
    /// Whether the backup must not reuse the objects of an earlier one.
    #[serde(default)]
    pub full: bool,
}

/// Starts to read all of a backup and to verify its checksums.
#[derive(Debug, Serialize, Deserialize)]
pub struct Check {
    /// The URL of the bucket, or `None` for the cluster's own.
    pub url: Option<String>,
    /// The ID of the cluster that made the backup, which is required only if it is ambiguous.
    pub cluster: Option<String>,
    /// The ID of the backup, or `None` for the latest.
    pub id: Option<u64>,
}

/// Starts to delete one of the cluster's own backups.
#[derive(Debug, Serialize, Deserialize)]
pub struct Delete {
    /// The ID of the backup.
    pub id: u64,
}

/// Starts to restore a backup.
#[derive(Debug, Serialize, Deserialize)]
pub struct Restore {
    /// The URL of the bucket, or `None` for the cluster's own.
    pub url: Option<String>,
    /// The ID of the cluster that made the backup, which is required only if it is ambiguous.
    pub cluster: Option<String>,
    /// The ID of the backup, or `None` for the latest.
    pub id: Option<u64>,
    /// A regular expression for the names of the topics, or `None` for all.
    pub topics: Option<String>,
    /// The replication factor that replaces that of the restored topics.
    pub replication_factor: Option<i16>,
    /// Settings that replace those of the restored topics.
    #[serde(default)]
    pub configs: BTreeMap<String, String>,
    /// The virtual host and the name of an AMQP queue, whose topic is restored in place of `topics`.
    pub queue: Option<(String, String)>,
    /// The name that the only selected topic or queue gets.
    pub new_name: Option<String>,
    /// If not empty, only the offsets of these groups are restored, on topics that exist.
    #[serde(default)]
    pub offsets_of: Vec<String>,
}

/// Cancels the running operation.
#[derive(Debug, Serialize, Deserialize)]
pub struct Cancel {}

/// Returns the JSON text of each of the cluster's definitions.
#[derive(Debug, Serialize, Deserialize)]
pub struct Export {
    /// Whether a user whose password is being rotated also has `old_scram`, which no import accepts.
    #[serde(default)]
    pub old_passwords: bool,
}

/// Adds the definitions that do not exist yet. There is no result if they are only parsed, or if there are none.
#[derive(Debug, Serialize, Deserialize)]
pub struct Import {
    /// Definitions from a file, which the tools pass on without interpreting them.
    pub definitions: Vec<Value>,
    /// Whether to change nothing, and only fail if a definition is malformed.
    #[serde(default)]
    pub parse_only: bool,
}

/// Creates, changes and deletes definitions in the given order, and stops at the first change that fails.
#[derive(Debug, Serialize, Deserialize)]
pub struct Apply {
    /// The changes.
    pub changes: Vec<Change>,
    /// Whether to change nothing, and only report what each change would do, and in which order to request them.
    pub dry_run: bool,
}

/// One element of an [`Apply`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Change {
    /// The definition, in the form of an [`Export`].
    pub definition: Value,
    /// Whether to delete it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub delete: bool,
    /// The highest [`Losses::count`] that the client accepts.
    #[serde(default)]
    pub losses_max: usize,
}

/// The result of an [`Apply`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Applied {
    /// The position of each change in the request with its outcome, in the order of execution.
    pub steps: Vec<(usize, ChangeOutcome)>,
    /// The forwards that the changes of a dry run would pause.
    pub paused: Vec<String>,
    /// The forwards whose route would then lead nowhere, each with the cause.
    #[serde(default)]
    pub dead_ends: Vec<String>,
}

/// The outcome of a [`Change`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ChangeOutcome {
    /// It was made.
    Changed(Losses),
    /// The cluster was already as requested.
    Unchanged,
    /// The definition was not deleted, for this reason.
    Kept(String),
    /// It was not made, for this reason.
    Rejected(String),
    /// The commit has failed for this reason, and may still take effect.
    Unconfirmed(String),
    /// It was not attempted, because an earlier change has failed.
    Skipped,
}

/// The topics, queues and other holders of messages that can lose some through a change.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Losses {
    /// The number of losses.
    pub count: usize,
    /// The first few, each with the cause.
    pub examples: Vec<String>,
}

/// The schedule of backups and the latest operations.
#[derive(Debug, Serialize, Deserialize)]
pub struct Overview {
    /// The URL of the cluster's bucket.
    pub url: Option<String>,
    /// The ID of the cluster.
    pub cluster: String,
    /// The time between scheduled backups.
    pub interval_ms: Option<i64>,
    /// The number of scheduled backups that are kept.
    pub keep: i32,
    /// The time of the last successful backup, in milliseconds since the Unix epoch.
    pub last_backup: Option<i64>,
    /// The time of the next scheduled backup, in milliseconds since the Unix epoch.
    pub next_backup: Option<i64>,
    /// The operations, latest first.
    pub operations: Vec<OperationStatus>,
}

/// A running or finished operation.
#[derive(Debug, Serialize, Deserialize)]
pub struct OperationStatus {
    /// The number that identifies the operation.
    pub number: u64,
    /// The name of the command that started it: `create`, `check`, `delete` or `restore`.
    pub operation: String,
    /// The ID of its backup, once that is known.
    pub backup: Option<u64>,
    /// The state.
    pub state: State,
    /// When it was requested, in milliseconds since the Unix epoch.
    pub started: i64,
    /// The size of the records that it has processed.
    pub done_bytes: u64,
    /// The size of the records that it is expected to process.
    pub total_bytes: u64,
    /// Why it failed, or why it is being retried.
    pub error: Option<String>,
    /// Which queues and offsets a restore of some topics has brought back or left out.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub notes: Vec<String>,
}

/// The state of an operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum State {
    /// It has not begun to copy records.
    Preparing,
    /// It is copying records.
    Running,
    /// It has copied all records.
    Finishing,
    /// Its last attempt has failed.
    Retrying,
    /// It has ended with success.
    Succeeded,
    /// It has ended with an error.
    Failed,
    /// It has ended at an operator's request.
    Canceled,
}

impl State {
    /// Returns the name in JSON documents.
    pub fn name(self) -> &'static str {
        match self {
            Self::Preparing => "preparing",
            Self::Running => "running",
            Self::Finishing => "finishing",
            Self::Retrying => "retrying",
            Self::Succeeded => "succeeded",
            Self::Failed => "failed",
            Self::Canceled => "canceled",
        }
    }
}

/// A backup in a bucket. It has either an `error` or all the other optional fields.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Backup {
    /// The ID of the cluster that made it.
    pub cluster: String,
    /// Whether that is the cluster that responds.
    pub own: bool,
    /// The ID of the backup.
    pub id: u64,
    /// The time of its cut, in milliseconds since the Unix epoch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub created: Option<i64>,
    /// Whether the schedule made it, so that `backup.keep` applies.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub scheduled: Option<bool>,
    /// The number of topics.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub topics: Option<usize>,
    /// The size of all objects of records that it refers to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<u64>,
    /// The part of `size_bytes` that no earlier backup had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub added_bytes: Option<u64>,
    /// Why its index cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
}

/// An operation that has been accepted.
#[derive(Debug, Serialize, Deserialize)]
pub struct Started {
    /// Its [`OperationStatus::number`].
    pub number: u64,
    /// The ID of the cluster to which its backup belongs.
    pub cluster: Option<String>,
    /// Whether a restore adds only topics, because the cluster is in use.
    pub topics_only: bool,
}

/// The result of a [`Cancel`].
#[derive(Debug, Serialize, Deserialize)]
pub struct Canceled {
    /// The [`OperationStatus::number`] of the operation, which may take a while to end.
    pub number: u64,
}

/// The result of an [`Import`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Imported {
    /// The number of definitions that were added.
    pub created: usize,
    /// The number of definitions that already existed, and were not changed.
    pub existing: usize,
    /// Why each of the others was rejected.
    pub rejected: Vec<String>,
}
