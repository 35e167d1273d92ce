//! Reading the files of segments and their indexes: what readers, searches and cuts are built of.

pub(crate) mod aborted_file;
pub(crate) mod cold_indexes;
pub(crate) mod first_read;
pub(crate) mod index_file;
pub(crate) mod segment_reader;
