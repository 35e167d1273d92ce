//! The commands that move data: `produce`, `consume`, `search`, `redrive`, `amqp shovel` and file backups. Also
//! `apply`, and the export and import of definitions.
//!
//! The commands process every record, byte or definition. They are separate from the administration commands in `broker-cli`, so
//! that `broker-cli` can be compiled without optimization.
#![forbid(unsafe_code)]

pub mod args;
pub mod consume;
pub mod definitions;
pub mod file_backup;
mod format;
pub mod produce;
pub mod redrive;
pub mod search;
pub mod shovel;
