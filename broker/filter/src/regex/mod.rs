//! Compiles and matches every regular expression that a client supplies.
//!
//! | type | searches | bound on a search |
//! |---|---|---|
//! | [`NameRegex`] | names, with lookaround and backreferences | a number of steps |
//! | [`LinearRegex`] | records and Kafka's listings | the length of the text times the compiled size |
//!
//! Both share the limits on compilation in `budget`, and the translation of PCRE's and RE2's syntax in `dialect`.
//! No limit depends on a clock, so all nodes accept the same expressions and get the same results.

mod backtrack;
pub(crate) mod budget;
mod dialect;
mod linear;
mod name;
mod program;

pub use budget::{FILTER_COMPILED_BYTES_MAX, RegexError};
pub use linear::LinearRegex;
pub use name::NameRegex;
pub use regex_syntax::escape;
