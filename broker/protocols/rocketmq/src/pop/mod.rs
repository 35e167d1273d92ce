//! POP consumption, in which the broker tracks each message until it is acknowledged (decision 0132).

pub(crate) mod position;
