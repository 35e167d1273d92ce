//! Who asks: what is known of the client of a connection. A small value that travels with a call, to other shards and to the
//! control thread.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use crate::config::listener::ListenerId;
use crate::limits::USER_BYTES_MAX;

/// See the module.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// Where it connected, which decides what addresses it is told.
    pub listener: ListenerId,
    /// Its end of the connection.
    pub address: SocketAddr,
    /// Whose rights it has.
    pub principal: Principal,
    /// What it has said that it is.
    pub software: Software,
}

/// Whose rights a client has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// Kafka's `User:ANONYMOUS`.
    Anonymous,
    /// Who has proven to have this name.
    User(Arc<str>),
    /// No client: the broker asks for itself.
    Broker,
}

/// The client's software, as far as the broker answers differently for it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Software {
    /// Apache Kafka's own client.
    Java,
    /// librdkafka, also under the names of Confluent's bindings.
    Librdkafka,
    /// Any other, and one that has not said.
    #[default]
    Other,
}

impl Session {
    /// That of the broker itself.
    pub const OWN: Session = Session {
        listener: ListenerId::FIRST,
        address: SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
        principal: Principal::Broker,
        software: Software::Other,
    };

    /// Of a client that has just connected.
    pub fn new(listener: ListenerId, address: SocketAddr) -> Self {
        Self { listener, address, principal: Principal::Anonymous, software: Software::Other }
    }
}

impl Principal {
    /// A user, if that can be the name of one.
    pub fn named(name: &str) -> Result<Self, &'static str> {
        let is_name = (1..=USER_BYTES_MAX).contains(&name.len());
        is_name.then(|| Self::User(name.into())).ok_or("the name of its user is empty, or too long")
    }

    /// The name of the user, by which it has quotas; the broker has none.
    pub fn user(&self) -> Option<&str> {
        match self {
            Self::Anonymous => Some("ANONYMOUS"),
            Self::User(name) => Some(name),
            Self::Broker => None,
        }
    }
}

impl Software {
    /// By its name in `ApiVersions` (KIP-511).
    pub fn named(name: &str) -> Self {
        match name {
            "apache-kafka-java" => Self::Java,
            _ if name.contains("rdkafka") || name.starts_with("confluent-kafka-") => Self::Librdkafka,
            _ => Self::Other,
        }
    }
}
