//! Opaque bytes that a driver attaches to single unfinished records.

use std::collections::BTreeMap;
use std::ops::Range;

/// The memory of an entry, apart from its bytes.
const ENTRY_BYTES: usize = 64;

/// The annotations of records, by offset.
#[derive(Debug, Clone, Default)]
pub struct Annotations {
    by_offset: BTreeMap<i64, Box<[u8]>>,
    memory_bytes: usize,
}

impl Annotations {
    /// Returns the annotations of a record, which are empty if it has none.
    #[inline]
    pub fn get(&self, offset: i64) -> &[u8] {
        self.by_offset.get(&offset).map(AsRef::as_ref).unwrap_or_default()
    }

    /// Replaces the annotations of a record. Empty bytes remove them.
    pub fn set(&mut self, offset: i64, bytes: &[u8]) {
        if let Some(old) = self.by_offset.remove(&offset) {
            self.memory_bytes -= ENTRY_BYTES + old.len();
        }
        if !bytes.is_empty() {
            self.memory_bytes += ENTRY_BYTES + bytes.len();
            self.by_offset.insert(offset, bytes.into());
        }
    }

    /// Removes the annotations of the records within `bounds`.
    #[inline]
    pub fn remove(&mut self, bounds: Range<i64>) {
        while let Some((&offset, _)) = self.by_offset.range(bounds.clone()).next() {
            self.set(offset, &[]);
        }
    }

    /// Returns an estimate of the memory in use, which is 0 without any annotations.
    pub fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    pub(crate) fn offsets(&self, bounds: Range<i64>) -> impl Iterator<Item = i64> {
        self.by_offset.range(bounds).map(|(offset, _)| *offset)
    }
}
