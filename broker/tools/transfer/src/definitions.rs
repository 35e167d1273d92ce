//! Files of definitions, and the commands that use them: `apply`, `backup export` and `backup import`.
//!
//! The format of a file exists only here. Requests have the form that backups store.

pub mod apply;
mod definition;
mod diff;
pub mod export;
mod file;
mod schema;
mod yaml;
