//! Warns if the records from `consume --json` or `search --json` do not make the copy that the user may expect.

use std::collections::BTreeSet;

use broker_client::json_record::Source;
use broker_client::output::{note, sanitize};
use serde_json::Value;

use crate::search::note_unsearched;

/// Prints each kind of warning once.
#[derive(Default)]
pub(super) struct CopyWarnings {
    printed: BTreeSet<&'static str>,
    /// The partition and the offset of the previous record of a search.
    previous: Option<(i32, i64)>,
}

impl CopyWarnings {
    /// Checks the record of line `number`. `hashed_to` is the partition that its key has selected, if so.
    pub(super) fn check(&mut self, number: u64, source: &Source, hashed_to: Option<i32>) {
        if source.partition.zip(hashed_to).is_some_and(|(from, to)| from != to) {
            self.warn(number, "keys are moving to other partitions; --keep-partitions keeps them in place");
        }
        let Some(state) = source.state.as_deref() else { return };
        if matches!(state, "aborted" | "uncommitted") {
            self.warn(
                number,
                "sending records of aborted or open transactions; search --committed omits them",
            );
        }
        let position = source.partition.zip(source.offset);
        let previous = std::mem::replace(&mut self.previous, position);
        if position.zip(previous).is_some_and(|(now, before)| now.0 == before.0 && now.1 < before.1) {
            self.warn(number, "sending records in reverse order; search --oldest-first keeps their order");
        }
    }

    fn warn(&mut self, number: u64, message: &'static str) {
        if self.printed.insert(message) {
            note(&format!("line {number}: {message}"));
        }
    }
}

/// Reports what the summary of a search says about the completeness of its records.
pub(super) fn check_search(summary: &Value) {
    for warning in summary["warnings"].as_array().into_iter().flatten().filter_map(Value::as_str) {
        note(&sanitize(warning));
    }
    note_unsearched(summary["unsearched"].as_i64().unwrap_or(0));
    if summary["cursor"].is_string() {
        note(&format!(
            "the search stopped at {} matches, so more may exist; search --count 0 finds all",
            summary["matched"]
        ));
    }
}
