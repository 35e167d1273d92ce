//! The topics in which a record has died, which keep a dead letter from returning to one of them.
//!
//! Groups that read each other's dead-letter topics would otherwise copy a failing record for ever. The record waits in
//! its last topic instead, as if its dead-letter topic could not be written.

use wire::kafka::record::Record;

use super::dead_letters::HEADER_PREFIX;
use super::handle::Queue;

/// The header, without its prefix, that lists the topics in which a record died before the one that `topic` names.
const EARLIER_TOPICS: &str = "earlier.topics";
/// The length at which a path counts as a cycle, so that its header cannot grow further.
const PATH_BYTES_MAX: usize = 4_096;

/// The topics in which a record died before it reached its current one, oldest first and separated by commas.
#[derive(Default)]
pub(super) struct Path(String);

impl Path {
    /// Returns the path of a record of `queue`. Only a dead-letter topic has paths, so a record that an application has
    /// republished to its origin starts over even if it has kept its headers.
    pub(super) fn of(queue: &Queue, record: Option<&Record>) -> Self {
        let Some(record) = record.filter(|_| queue.partition.config().accepts_dead_letters) else {
            return Self::default();
        };
        let header = |name: &str| {
            let key = format!("{HEADER_PREFIX}{name}");
            let value = record.headers.iter().filter(|header| header.key == key.as_bytes()).last()?.value?;
            Some(String::from_utf8_lossy(&value).into_owned())
        };
        Self([EARLIER_TOPICS, "topic"].into_iter().filter_map(header).collect::<Vec<_>>().join(","))
    }

    /// Returns whether a dead letter in `target` would close a cycle.
    pub(super) fn returns_to(&self, target: &str) -> bool {
        self.0.len() > PATH_BYTES_MAX || self.0.split(',').any(|topic| topic == target)
    }

    /// Returns the header that passes the path on to the next dead letter, unless the path is empty.
    pub(super) fn into_header(self) -> Option<(String, String)> {
        (!self.0.is_empty()).then(|| (format!("{HEADER_PREFIX}{EARLIER_TOPICS}"), self.0))
    }
}
