//! The timeouts with which cluster nodes detect failures and connect to each other.
//!
//! Replication is safe with any values. They only trade the speed of a failover against the tolerance for
//! slow disks, networks and CPUs.

use std::time::Duration;

use crate::limits::{QUORUM_FETCH_TIMEOUT_MIN, SESSION_TIMEOUT_MIN};
use crate::server::ServerSettings;

/// The configured timeouts of a cluster node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterTimeouts {
    /// The value of `controller.quorum.election.timeout.ms`.
    pub election: Duration,
    /// The value of `controller.quorum.election.backoff.max.ms`.
    pub election_backoff_max: Duration,
    /// The value of `controller.quorum.fetch.timeout.ms`.
    pub fetch: Duration,
    /// The value of `broker.session.timeout.ms`.
    pub session: Duration,
    /// The value of `socket.connection.setup.timeout.ms`.
    pub connection_setup: Duration,
    /// The value of `socket.connection.setup.timeout.max.ms`, which is at least `connection_setup`.
    pub connection_setup_max: Duration,
}

impl ClusterTimeouts {
    /// Reads the timeouts from the node's settings.
    ///
    /// Values that are too short for the heartbeat intervals are raised rather than rejected, because Kafka
    /// accepts them.
    pub fn new(server: &ServerSettings) -> Self {
        let millis = |ms: u32| Duration::from_millis(ms.into());
        Self {
            election: millis(server.election_timeout_ms),
            election_backoff_max: millis(server.election_backoff_ms_max),
            fetch: millis(server.quorum_fetch_timeout_ms).max(QUORUM_FETCH_TIMEOUT_MIN),
            session: millis(server.session_timeout_ms).max(SESSION_TIMEOUT_MIN),
            connection_setup: millis(server.connection_setup_timeout_ms),
            connection_setup_max: millis(
                server.connection_setup_timeout_ms_max.max(server.connection_setup_timeout_ms),
            ),
        }
    }

    /// Stretches a deadline by the factor by which `broker.session.timeout.ms` exceeds its default.
    ///
    /// Use this for every deadline after which a peer or a disk counts as failed. Those deadlines depend on
    /// each other's order, which a common factor preserves.
    pub fn scale(&self, deadline: Duration) -> Duration {
        deadline * self.session.as_millis() as u32 / SESSION_TIMEOUT_MIN.as_millis() as u32
    }

    /// Returns how long the `attempt`th consecutive election may take, counting from 1.
    pub fn election_attempt(&self, attempt: u32) -> Duration {
        let factor = 2_u32.saturating_pow(attempt.saturating_sub(1));
        self.election.saturating_mul(factor).min(self.election + self.election_backoff_max)
    }

    /// Returns the handshake timeout for the attempt after one that exceeded `timeout`.
    pub fn next_handshake(&self, timeout: Duration) -> Duration {
        (2 * timeout).min(self.connection_setup_max)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{BrokerConfig, Settings};

    const SECOND: Duration = Duration::from_secs(1);

    fn timeouts(pairs: &[(&str, &str)]) -> ClusterTimeouts {
        let mut settings = Settings::default();
        for (name, value) in pairs {
            settings.set(name, value, None).unwrap();
        }
        ClusterTimeouts::new(&BrokerConfig::new(settings).unwrap().server)
    }

    #[test]
    fn deadlines_grow_with_session_timeout_and_never_shrink() {
        let scaled = |session| timeouts(&[("broker.session.timeout.ms", session)]).scale(2 * SECOND);
        assert_eq!(timeouts(&[]).scale(2 * SECOND), 2 * SECOND);
        assert_eq!(["1", "1500", "9000"].map(scaled), [2 * SECOND, 3 * SECOND, 18 * SECOND]);
    }

    #[test]
    fn election_timeout_doubles_up_to_the_backoff_limit() {
        let timeouts = timeouts(&[
            ("controller.quorum.election.timeout.ms", "1000"),
            ("controller.quorum.election.backoff.max.ms", "4000"),
        ]);
        let seconds = |attempt| timeouts.election_attempt(attempt).as_secs();
        assert_eq!([0, 1, 2, 3, 4, u32::MAX].map(seconds), [1, 1, 2, 4, 5, 5]);
    }
}
