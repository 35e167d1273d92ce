//! Checks that a group's committed offset never regresses.
//!
//! A read must return the last acknowledged commit or a newer one that was sent. It may also return a commit
//! whose connection broke: the network may deliver it after its successor, and the protocol does not order
//! the two.

use super::Verdict;
use crate::history::CommittedOffset;

/// Checks a committed offset that a group has read. `found` is -1 if there was none.
pub(crate) fn check_fetched(committed: &CommittedOffset, found: i64) -> Verdict {
    let CommittedOffset { acked, sent, ref in_doubt } = *committed;
    let is_late = in_doubt.iter().any(|(offset, _)| *offset == found);
    let min_expected = if acked == 0 { -1 } else { acked };
    if (found < min_expected && !is_late) || found > sent {
        return Err(format!(
            "the committed offset is {found}, but {acked} was acknowledged and {sent} was sent"
        ));
    }
    Ok(())
}
