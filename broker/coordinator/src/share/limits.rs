//! Limits and timeouts of the share coordinator.

use std::time::Duration;

use reactor::Knob;

/// Maximum bytes of state in one write, page or record.
pub const PART_BYTES_MAX: Knob = Knob::new("SHARE_STATE_PART_BYTES_MAX", 256 << 10, 64..1_024);
/// Estimated memory of a partition's entry, excluding its chains.
pub const ENTRY_BYTES: usize = 256;
/// Estimated size of a record and its batch header, excluding the bytes of a chain.
pub const RECORD_BYTES: usize = 128;
/// Number of entries that one step of a scan visits.
pub const ENTRIES_PER_STEP: usize = 1_000;
/// How long a request waits for the load before it fails. It may occupy a call slot of another node meanwhile.
pub const LOAD_WAIT_TIMEOUT: Duration = Duration::from_millis(500);
