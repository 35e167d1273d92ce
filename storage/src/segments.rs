//! Access to segment, index and aborted transaction files, used by reads, timestamp searches and truncation.

pub(crate) mod aborted_file;
pub(crate) mod cold_indexes;
pub(crate) mod first_read;
pub(crate) mod index_file;
pub(crate) mod segment_reader;
