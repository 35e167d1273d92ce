//! Model checks the production Raft and replication rules by exploring every interleaving within small
//! bounds. A failure prints its shortest trace. The large state spaces are ignored by default and run by
//! `.ci/long model_check`.

mod model_checker;
mod partition;
mod quorum;
mod randomized;
