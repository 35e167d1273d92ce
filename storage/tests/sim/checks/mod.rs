//! Invariant checks, one module per guarantee. A failed check panics, and the runner adds the seed and the
//! last simulator events.

pub(crate) mod bounds;
pub(crate) mod bytes;
pub(crate) mod compaction;
pub(crate) mod duplicates;
pub(crate) mod durability;
pub(crate) mod offsets;
pub(crate) mod retention;
pub(crate) mod sequences;
pub(crate) mod visibility;
