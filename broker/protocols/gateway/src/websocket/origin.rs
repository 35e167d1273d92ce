//! Decides which web origins may connect, and which may authenticate as `guest` or with a client certificate.
//!
//! A browser lets any page open a WebSocket to any address, including loopback, and presents the user's client
//! certificate on its behalf. Only the `Origin` header identifies the page (RFC 6455, section 10.2).

use broker_config::web::{literal_address, without_port};

/// The authentication methods that a client may use instead of a user's password.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Trust {
    pub(crate) may_use_guest: bool,
    pub(crate) may_use_certificate: bool,
}

impl Trust {
    pub(crate) const FULL: Self = Self { may_use_guest: true, may_use_certificate: true };
}

/// The policy of one listener.
pub(super) struct OriginPolicy<'a> {
    /// The value of `websocket.allowed.origins`.
    pub(super) allowed: &'a [String],
    pub(super) has_tls: bool,
}

impl OriginPolicy<'_> {
    /// Returns the authentication methods that an upgrade request's `Origin` and `Host` headers permit, or `None` if
    /// the request must be rejected.
    pub(super) fn trust(&self, origin: &str, host: &str) -> Option<Trust> {
        if self.allowed.iter().any(|allowed| allowed.eq_ignore_ascii_case(origin)) {
            return Some(Trust::FULL);
        }
        let (scheme, authority) = origin.split_once("://").unwrap_or(("", origin));
        // Paho and other libraries send the broker's own address as their origin. So does a page that uses DNS
        // rebinding, but only without TLS, where there is no certificate to protect.
        let is_own_address = authority.eq_ignore_ascii_case(host);
        // Without a port, `http://name` is a different server than `https://name`.
        let is_same_server = is_own_address && (scheme != "http" || without_port(host) != host);
        (self.allowed.is_empty() || is_own_address).then(|| Trust {
            may_use_guest: literal_address(authority).is_some_and(|ip| ip.is_loopback()),
            may_use_certificate: self.has_tls && is_same_server,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_local_pages_may_use_guest_by_default() {
        let policy = OriginPolicy { allowed: &[], has_tls: false };
        let may_use_guest = |origin| policy.trust(origin, "rebound.example:1883").unwrap().may_use_guest;
        assert_eq!(
            ["http://localhost:3000", "https://127.0.0.1", "http://[::1]"].map(may_use_guest),
            [true; 3]
        );
        let foreign =
            ["http://rebound.example:1883", "http://localhost.example", "http://127.0.0.1.example", "null"];
        assert_eq!(foreign.map(may_use_guest), [false; 4]);
    }

    #[test]
    fn other_pages_may_not_use_the_client_certificate() {
        let policy = OriginPolicy { allowed: &[], has_tls: true };
        let may_use = |origin, host| policy.trust(origin, host).unwrap().may_use_certificate;
        assert!(may_use("https://broker:8883", "broker:8883"));
        assert!(!may_use("https://broker", "broker:8883"));
        assert!(!may_use("http://broker", "broker"));
        assert!(!may_use("http://localhost", "broker:8883"));
    }

    #[test]
    fn list_admits_only_its_pages_and_client_libraries() {
        let policy = OriginPolicy { allowed: &["https://app.example".to_owned()], has_tls: false };
        assert_eq!(policy.trust("https://app.example", "broker:1883"), Some(Trust::FULL));
        assert_eq!(policy.trust("http://app.example", "broker:1883"), None);
        assert!(!policy.trust("http://broker:1883", "broker:1883").unwrap().may_use_guest);
    }
}
