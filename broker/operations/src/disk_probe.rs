//! The check of a node's disks. The node that receives the request serves it.

use std::time::Duration;

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "disks/probe": ProbeDisks => bool;
}

/// How long [`ProbeDisks`] waits for the disks.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Writes to each of the node's disks that is not offline, and returns whether all have synced in time.
#[derive(Debug, Serialize, Deserialize)]
pub struct ProbeDisks {}
