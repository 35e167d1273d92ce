//! The addresses at which the leaders and coordinators of a cluster are reached.

use std::collections::BTreeMap;

use wire::kafka::find_coordinator::FindCoordinatorResponse;
use wire::kafka::metadata::MetadataResponse;

/// The advertised addresses of brokers, as `host:port`.
#[derive(Debug, Clone, Default)]
pub struct Brokers(BTreeMap<i32, String>);

impl Brokers {
    /// Returns exactly the brokers that a response lists.
    pub fn from_metadata(response: &MetadataResponse) -> Self {
        Self(
            response
                .brokers
                .iter()
                .map(|broker| (broker.node_id, address(&broker.host, broker.port)))
                .collect(),
        )
    }

    /// Records the brokers that a response lists. The others are kept, because they may only be restarting.
    pub fn update(&mut self, response: &MetadataResponse) {
        self.0.append(&mut Self::from_metadata(response).0);
    }

    /// Records the address of one broker.
    pub fn insert(&mut self, id: i32, address: String) {
        self.0.insert(id, address);
    }

    /// Returns the address of a broker, or `None` for an unknown ID such as the -1 of a missing leader.
    pub fn address(&self, id: i32) -> Option<&str> {
        self.0.get(&id).map(String::as_str)
    }

    /// Returns all addresses, in the order of their broker IDs.
    pub fn addresses(&self) -> impl ExactSizeIterator<Item = &str> {
        self.0.values().map(String::as_str)
    }

    /// Returns whether a broker advertises `address`.
    pub fn contains(&self, address: &str) -> bool {
        self.addresses().any(|known| known == address)
    }
}

/// Returns the address of the coordinator in a response of any version for one key, or else the error code.
pub fn coordinator_address(response: &FindCoordinatorResponse) -> Result<String, i16> {
    let (code, host, port) = match response.coordinators.first() {
        Some(found) => (found.error_code, &found.host, found.port),
        None => (response.error_code, &response.host, response.port),
    };
    if code == 0 { Ok(address(host, port)) } else { Err(code) }
}

/// Joins an advertised host and port. An IPv6 address is put in brackets.
pub fn address(host: &str, port: i32) -> String {
    if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}
