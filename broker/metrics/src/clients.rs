//! The counters of the clients that have the most traffic.

/// The counters of one client on one shard. They start again if the shard forgets the client in between.
#[derive(Debug, Clone)]
pub struct ClientTotals {
    /// The user, which is empty before authentication.
    pub user: String,
    /// The name that the client gives itself.
    pub client_id: String,
    /// The name of the listener's protocol.
    pub protocol: String,
    /// The bytes that the broker has received.
    pub bytes_in: u64,
    /// The bytes that the broker has sent.
    pub bytes_out: u64,
    /// The sum of the throttle times of the client's connections.
    pub throttle_us: u64,
    /// The bytes of about the last minute, which rank the clients.
    pub weight: u64,
}
