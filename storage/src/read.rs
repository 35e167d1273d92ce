//! What clients read of a log: bytes from an offset on, and an offset by a time.

pub(crate) mod parts;
pub(crate) mod reader;
pub(crate) mod time_search;
pub(crate) mod transactions;
