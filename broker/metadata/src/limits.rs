//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

/// The number of client and topic pairs whose permissions each thread caches.
pub const PERMISSION_CACHE_ENTRIES: usize = 2048;
/// Within this period, the audit log records a repeated event once, followed by the number of repetitions.
pub const AUDIT_PERIOD: Duration = Duration::from_secs(10);
/// The maximum number of users that each thread audits per period.
pub const AUDIT_USERS_MAX: usize = 50;
/// The maximum number of distinct events that are audited per user and period.
pub const AUDIT_EVENTS_PER_USER: usize = 20;
/// The length in bytes to which names are truncated in the audit log.
pub const AUDIT_NAME_BYTES: usize = 256;
/// The maximum number of quota accounts that a thread tracks. Additional clients are not throttled.
pub const QUOTA_CLIENTS_MAX: usize = 10_000;
/// The maximum throttle time for one request. Remaining debt applies to the next request. With a much lower
/// cap, a client with many connections could exceed its rate.
pub const THROTTLE_MAX: Duration = Duration::from_secs(600);
/// The maximum throttle time for one request under `request_percentage`, as in Kafka. This quota also applies
/// to heartbeats, so longer delays would evict consumers from their groups.
pub const REQUEST_THROTTLE_MAX: Duration = Duration::from_secs(1);
/// The length of Kafka's default quota window, which is 11 samples of one second. `controller_mutation_rate`
/// allows a burst of this many seconds, and `request_percentage` forgets older debt.
pub const QUOTA_WINDOW_SECONDS: f64 = 11.0;
/// The maximum length in bytes of a routing key, and of the name of a virtual host, exchange, queue or policy.
pub const DEFINITION_NAME_BYTES_MAX: usize = 255;
/// The maximum encoded size of the arguments of a queue, exchange or binding, and of the definition of a policy.
/// They include the selector of a subscription, which Artemis limits to a frame of this size.
pub const ARGUMENTS_BYTES_MAX: usize = 128 << 10;
/// How far ahead the delivery time of an AMQP 1.0 message can be: 100 years. A later one is probably in the wrong unit.
pub const DELIVERY_DELAY_MS_MAX: i64 = 36_525 * 86_400_000;
/// The number of bytes of a virtual host's name that its topic prefix keeps.
pub const NAMESPACE_STEM_BYTES_MAX: usize = 128;
/// The maximum length of a filter in a topic permission, in bytes.
pub const PATTERN_BYTES_MAX: usize = 4 << 10;
/// The number of filters in the MQTT topic permissions of one user.
pub const TOPIC_PERMISSION_FILTERS_MAX: usize = 128;
/// The number of loss reports whose details the metadata keeps. Further ones are only counted.
pub const LOSS_REPORTS_MAX: usize = 100;
/// The number of a topic's replicas that are packed onto one shard, and that share one slot.
pub const PACKED_REPLICAS_MAX: usize = 64;
/// The number of user names whose latest deletion the metadata keeps. A further one replaces the oldest.
pub const DELETED_USERS_MAX: usize = 1 << 16;
