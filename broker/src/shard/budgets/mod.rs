//! What clients may take of a shard, in memory and in turns, so that none of them keeps the others waiting (decision 0012).

pub mod answer_turns;
pub mod bulk;
pub mod claims;
pub mod connection_counts;
pub mod large_changes;
pub mod log_pace;
pub mod long_checks;
pub mod made_answers;
pub mod memory;
pub mod network;
pub mod part_lists;
pub mod recent_bytes;
pub mod requests;
pub mod rests;
