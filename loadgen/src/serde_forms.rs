//! The serialized forms of names and instants, which workers send to their coordinator.

use std::collections::BTreeSet;
use std::sync::{Mutex, PoisonError};

use serde::de::{Deserialize, Deserializer, Error as _};

/// Maximum number of different names and descriptions of latencies.
const NAMES_MAX: usize = 256;

/// A name or description of a latency, which is a constant in the worker.
pub(crate) type Name = &'static str;

/// Deserializes a [`Name`]. Each different one is allocated once, and never freed.
pub(crate) fn name<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Name, D::Error> {
    static NAMES: Mutex<BTreeSet<Name>> = Mutex::new(BTreeSet::new());
    let text = String::deserialize(deserializer)?;
    let mut names = NAMES.lock().unwrap_or_else(PoisonError::into_inner);
    match names.get(text.as_str()) {
        Some(name) => Ok(name),
        None if names.len() < NAMES_MAX => {
            let name = text.leak();
            names.insert(name);
            Ok(name)
        }
        None => Err(D::Error::custom("too many names of latencies")),
    }
}

/// Serializes an [`Instant`] as nanoseconds.
pub(crate) mod instant {
    use reactor::Instant;
    use serde::{Deserialize as _, Deserializer, Serializer};

    #[allow(clippy::trivially_copy_pass_by_ref, reason = "signature required by `serde(with)`")]
    pub(crate) fn serialize<S: Serializer>(at: &Instant, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(at.as_ns())
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Instant, D::Error> {
        u64::deserialize(deserializer).map(Instant::from_ns)
    }
}
