//! Describes where the bytes of a read were found, for metrics.

/// A place from which records are read, ordered from the fastest to the slowest.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReadSource {
    /// The broker's own memory: the tail cache, or a memory log.
    #[default]
    Tail,
    /// A segment file whose pages were all resident, possibly because the kernel had read ahead.
    PageCache,
    /// A segment file that was read with direct I/O, or that had a page missing from the page cache.
    Disk,
    /// Object storage, or the broker's cache of it. A [`Log`](crate::Log) never reports this.
    Remote,
}

impl ReadSource {
    /// All sources, in the order of their discriminants.
    pub const ALL: [Self; 4] = [Self::Tail, Self::PageCache, Self::Disk, Self::Remote];

    /// Returns the metric label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tail => "tail",
            Self::PageCache => "page_cache",
            Self::Disk => "disk",
            Self::Remote => "remote",
        }
    }
}

/// The sources of one read: its oldest bytes may come from a slower source, and the rest comes from the tail.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReadOrigin {
    source: ReadSource,
    /// The number of leading bytes from `source`. The read may have been shortened since.
    bytes: u32,
}

impl ReadOrigin {
    /// Returns the origin of a read whose first `bytes` bytes come from `source`.
    pub fn new(source: ReadSource, bytes: usize) -> Self {
        Self::default().followed_by(source, bytes)
    }

    /// Extends the read by `bytes` bytes from `source`. All bytes that are not from the tail count for the slowest
    /// source.
    #[must_use]
    pub fn followed_by(self, source: ReadSource, bytes: usize) -> Self {
        if source == ReadSource::Tail || bytes == 0 {
            return self;
        }
        let bytes = self.bytes.saturating_add(u32::try_from(bytes).unwrap_or(u32::MAX));
        Self { source: self.source.max(source), bytes }
    }

    /// Returns the source of the byte that follows the first `skipped_bytes` of the read.
    pub fn source_at(self, skipped_bytes: usize) -> ReadSource {
        if skipped_bytes < self.bytes as usize { self.source } else { ReadSource::Tail }
    }

    /// Divides the first `bytes` bytes of the read between its slowest source and the tail.
    pub fn split(self, bytes: usize) -> [(ReadSource, usize); 2] {
        let leading_bytes = bytes.min(self.bytes as usize);
        [(self.source, leading_bytes), (ReadSource::Tail, bytes - leading_bytes)]
    }
}

#[cfg(test)]
mod tests {
    use super::ReadSource::{Disk, PageCache, Tail};
    use super::*;

    #[test]
    fn leading_bytes_count_for_the_slowest_source_and_the_rest_for_the_tail() {
        let origin = ReadOrigin::new(Disk, 100).followed_by(PageCache, 50).followed_by(Tail, 30);
        assert_eq!([149, 150].map(|skipped| origin.source_at(skipped)), [Disk, Tail]);
        assert_eq!(origin.split(180), [(Disk, 150), (Tail, 30)]);
        assert_eq!(origin.split(70), [(Disk, 70), (Tail, 0)]);
    }
}
