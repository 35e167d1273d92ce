//! The stored state of cluster backups. Each record replaces all of it.

use rkyv::{Archive, Deserialize, Serialize};

/// The backup state of a cluster. The backups themselves are listed only in the object store.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct BackupState {
    /// The operation in progress. A cluster runs one at a time.
    pub running: Option<Operation>,
    /// The most recently finished operations, newest first.
    pub finished: Vec<Operation>,
    /// The highest backup id that has been allocated.
    pub last_backup_id: u64,
    /// The key of the index of the backup whose objects the next backup may reuse.
    pub base: Option<String>,
    /// When the last backup succeeded or failed, in milliseconds since the Unix epoch.
    pub last_attempt_ms: i64,
    /// When the last successful backup started, in milliseconds since the Unix epoch.
    pub last_success_ms: i64,
    /// The number of backups that have failed since then.
    pub failures: u64,
}

/// A long-running operation on backups.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Operation {
    /// The position of the operation among all those of the cluster, from 1.
    pub number: u64,
    pub kind: OperationKind,
    /// The id of the backup, or 0 while a new backup has none yet.
    pub backup_id: u64,
    /// The other arguments, as JSON.
    pub arguments: String,
    /// The random token of the task that runs the operation. Replacing it fences that task.
    pub token: u64,
    pub phase: Phase,
    pub is_canceled: bool,
    pub done_bytes: u64,
    pub total_bytes: u64,
    /// When the operation was requested, in milliseconds since the Unix epoch.
    pub started_ms: i64,
    /// Why the operation failed, or why a running restore makes no progress.
    pub error: Option<String>,
}

/// The type of an [`Operation`].
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum OperationKind {
    #[default]
    Create,
    Check,
    Delete,
    Restore,
}

/// How far an [`Operation`] has come.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub enum Phase {
    /// A backup chooses its offsets, or a restore creates its topics.
    #[default]
    Preparing,
    /// Records are copied or verified.
    Copying,
    /// Unused objects are deleted, or a restore opens its topics. The operation can no longer be canceled.
    Finishing,
}

impl BackupState {
    /// Returns whether the operation in progress is a restore.
    pub fn is_restoring(&self) -> bool {
        self.running.as_ref().is_some_and(|operation| operation.kind == OperationKind::Restore)
    }

    /// Returns the size of the record's variable-length content in bytes.
    pub fn bytes(&self) -> usize {
        let text = |text: &Option<String>| text.as_ref().map_or(0, String::len);
        let operations = self.running.iter().chain(&self.finished);
        text(&self.base) + operations.map(|each| each.arguments.len() + text(&each.error)).sum::<usize>()
    }

    /// Describes the request that has led to this state, for the audit log.
    pub fn describe_request(&self) -> Option<String> {
        let operation = self.running.as_ref()?;
        let verb = if operation.is_canceled { "canceled" } else { "requested" };
        Some(format!("{verb} backup operation {} ({})", operation.number, operation.kind.name()))
    }
}

impl OperationKind {
    /// Returns the name of the command that requests this kind of operation.
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Check => "check",
            Self::Delete => "delete",
            Self::Restore => "restore",
        }
    }
}
