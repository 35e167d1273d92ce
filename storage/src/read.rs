//! The read path: reads by offset, searches by timestamp, and transactional reads.

pub(crate) mod origin;
pub(crate) mod parts;
pub(crate) mod reader;
pub(crate) mod time_search;
pub(crate) mod transactions;
