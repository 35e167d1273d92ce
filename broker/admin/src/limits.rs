//! Limits of the admin port and the console.

use std::time::Duration;

/// The maximum number of connections to the admin port. A low limit on file descriptors reduces it.
pub const ADMIN_CONNECTIONS_MAX: usize = 512;
/// How long a request to the admin port may take, from its first byte to the start of the response.
pub const ADMIN_REQUEST_TIMEOUT: Duration =
    Duration::from_secs(CONSOLE_PERMIT_TIMEOUT.as_secs() + CONSOLE_CALL_TIMEOUT.as_secs() + 2);
/// How long an admin connection may take to start its first request.
pub const ADMIN_FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The maximum lifetime of an admin connection.
pub const ADMIN_CONNECTION_AGE_MAX: Duration = Duration::from_secs(60);
/// How long the admin port waits for a shard's metrics.
pub const ADMIN_SHARD_TIMEOUT: Duration = Duration::from_secs(1);
/// The maximum number of console commands that run concurrently.
pub const CONSOLE_CALLS_MAX: usize = 8;
/// The maximum number of console commands that run concurrently for one IP address.
pub const CONSOLE_ADDRESS_CALLS_MAX: usize = 6;
/// The maximum number of console commands that run concurrently in one lane.
pub const CONSOLE_LANE_CALLS_MAX: usize = 4;
/// The maximum number of running and waiting commands in one lane. It leaves connections for other clients.
pub const CONSOLE_LANE_REQUESTS_MAX: usize = 400;
/// The time limit for a console command, from when it has a permit. A scan of two million topics
/// needs three seconds of CPU time, and takes several times as long on a busy shard.
pub const CONSOLE_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a console command waits for a permit before it is rejected. It outlasts the commands that are running.
pub const CONSOLE_PERMIT_TIMEOUT: Duration = Duration::from_secs(2 * CONSOLE_CALL_TIMEOUT.as_secs());
/// The maximum number of console login sessions.
pub const CONSOLE_SESSIONS_MAX: usize = 256;
/// A console login session ends when it has not been used for this long.
pub const CONSOLE_SESSION_IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The exit code with which a console command reports that the broker has rejected its session's credentials.
pub const CONSOLE_LOGIN_REJECTED: i32 = 77;
/// The memory limit of a console command.
pub const CONSOLE_MEMORY_BYTES_MAX: u64 = 256 << 20;
/// The limit on a console command's standard output.
pub const CONSOLE_OUTPUT_BYTES_MAX: u64 = 16 << 20;
/// The limit on a console request's body, and on its command's standard error.
pub const CONSOLE_INPUT_BYTES_MAX: usize = 256 << 10;
/// The number of admin port requests that can be queued at a shard.
pub const ADMIN_SCRAPES_QUEUED_MAX: usize = 1;
/// How long a shard may be unresponsive before the liveness check fails.
pub const SHARD_LIVENESS_TIMEOUT: Duration = Duration::from_secs(30);
