//! The error returned by the decoders of small on-disk structures.
//!
//! Indexes, leader epoch histories and producer snapshots share this error. It names the structure, the entry
//! and the violated rule, for use in log messages. It holds no data and does not allocate.

/// A small on-disk structure is corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("corrupt {structure} at entry {entry}: {reason}")]
pub struct Corrupt {
    /// The name of the structure, such as `offset index` or `producer state`.
    pub structure: &'static str,
    /// The zero-based index of the first bad entry, or the number of valid entries if the structure as a
    /// whole is bad.
    pub entry: usize,
    /// A description of the violated rule.
    pub reason: &'static str,
}

/// Splits off the first `N` bytes. Returns `None` if there are fewer.
pub(crate) fn split_array<const N: usize>(bytes: &[u8]) -> Option<([u8; N], &[u8])> {
    let (head, rest) = bytes.split_first_chunk::<N>()?;
    Some((*head, rest))
}
