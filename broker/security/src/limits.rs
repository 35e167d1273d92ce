//! Named bounds on the queues, buffers, loops and timeouts of this crate.

use std::time::Duration;

/// The chunk size for large responses: the most that the kernel copies in one call while other clients wait.
pub const SEND_CHUNK_BYTES: usize = 128 << 10;
/// The most TLS input that is accepted without yielding plaintext. It covers a handshake, and exceeds the
/// largest record.
pub const TLS_NON_DATA_BYTES_MAX: usize = 20 << 10;
/// The bytes that are encrypted or received at a time. This is also what a connection retains while its peer
/// is not reading.
pub const TLS_CHUNK_BYTES: usize = 64 << 10;
/// The number of concurrent crypto jobs per shard. With two, one runs while the other is in transit.
pub const CRYPTO_JOBS_PER_SHARD: usize = 2;
/// The maximum number of jobs queued for one crypto or key-fetching thread, including canceled ones.
pub const CRYPTO_QUEUE_MAX: usize = 1024;
/// The number of shards that share one crypto thread.
pub const SHARDS_PER_CRYPTO_THREAD: usize = 4;
/// How often certificate and key files are checked for changes.
pub const CERTIFICATE_RELOAD_INTERVAL: Duration = Duration::from_secs(2);
/// The minimum interval between JWKS fetches that are triggered by tokens with unknown keys.
pub const JWKS_FETCH_INTERVAL_MIN: Duration = Duration::from_secs(10);
/// The timeout for a JWKS fetch.
pub const JWKS_FETCH_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum number of keys that are tried for a token without a key ID.
pub const KEYS_TRIED_MAX: usize = 8;
/// The size up to which a token can log in with every protocol. MQTT limits a password to 65,535 bytes.
pub const TOKEN_BYTES_MAX: usize = 64_000;
/// The maximum size of a frame or an HTTP request head that can carry a token. It leaves room for the Base64 of
/// Basic authentication, and for other fields.
pub const TOKEN_FRAME_BYTES_MAX: usize = 96 << 10;
/// The bytes of a signed request that are hashed between two chances to yield.
pub const SIGNED_BYTES_PER_STEP: usize = 32 << 10;
