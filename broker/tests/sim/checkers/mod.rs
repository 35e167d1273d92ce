//! Invariant checkers, one per module. Each inspects the recorded history or the broker's state and reports
//! violations.

pub(crate) mod acknowledged;
pub(crate) mod bounds;
pub(crate) mod budgets;
pub(crate) mod bytes;
pub(crate) mod directories;
pub(crate) mod duplicates;
pub(crate) mod groups;
pub(crate) mod log_start;
pub(crate) mod order;
pub(crate) mod ownership;
pub(crate) mod recovery;
pub(crate) mod tables;
pub(crate) mod timestamps;
pub(crate) mod topics;
pub(crate) mod visible;

use std::collections::BTreeMap;

use bytes::Stamp;

/// The result of a check. The error describes the violation.
pub(crate) type Verdict = Result<(), String>;

/// The contents of a partition, as read from its log start offset to its end.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub(crate) struct LogContents {
    pub(crate) start: i64,
    pub(crate) end: i64,
    pub(crate) records: BTreeMap<i64, Stamp>,
}
