//! The limits of a function's runner.

use std::time::Duration;

/// No more records are added to an input batch once its keys, values and headers reach this size.
pub(crate) const INPUT_BYTES_MAX: usize = 8 << 20;
/// The maximum output for one input batch, both as text and as encoded records.
pub(crate) const OUTPUT_BYTES_MAX: usize = 64 << 20;
/// The maximum size of an output record batch that has several records.
pub(crate) const OUTPUT_BATCH_BYTES_MAX: usize = 1 << 20;
/// How much of the program's standard error or invalid output a failure quotes.
pub(crate) const DETAIL_BYTES_MAX: usize = 512;
/// The maximum number of target topics. Their names must fit into the 4 KiB of an offset's metadata.
pub(crate) const TARGETS_MAX: usize = 12;
/// The producer's transaction timeout. It bounds how long a killed runner's open transaction blocks the next owner of
/// its partitions and the `read_committed` consumers of the target topics.
pub(crate) const TRANSACTION_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a request is retried before the runner starts over from the committed offsets.
pub(crate) const REQUEST_RETRY_TIMEOUT: Duration = Duration::from_secs(30);
/// The time after which a partition with a backlog yields to the runner's other partitions.
pub(crate) const PARTITION_TURN_MAX: Duration = Duration::from_secs(5);
/// How long the program may continue with its batch after Ctrl-C or SIGTERM.
pub(crate) const STOP_GRACE_PERIOD: Duration = Duration::from_secs(3);
/// The longest delay before a failed record is retried.
pub(crate) const RETRY_DELAY_MAX: Duration = Duration::from_secs(30);
