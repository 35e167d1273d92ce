//! The identity of a connection's client. A session is a small value that accompanies calls to other shards
//! and to the control thread.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use broker_config::limits::USER_BYTES_MAX;
use broker_config::listener::ListenerId;

use crate::scopes::SharedScopes;

/// A client's listener, address, principal and software.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Session {
    /// The listener that the client connected to, which determines the addresses that are advertised to it.
    pub listener: ListenerId,
    /// The client's socket address.
    pub address: SocketAddr,
    /// The principal whose permissions apply.
    pub principal: Principal,
    /// The client library, as reported in `ApiVersions`.
    pub software: ClientSoftware,
    /// The scopes of the client's token. They replace the principal's tags and its permissions in virtual hosts.
    pub scopes: Option<SharedScopes>,
}

/// The identity against which requests are authorized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Principal {
    /// An unauthenticated client, which Kafka calls `User:ANONYMOUS`.
    Anonymous,
    /// An authenticated user.
    User(Arc<str>),
    /// The broker itself, for internal operations.
    Broker,
}

/// The client libraries that the broker treats differently.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClientSoftware {
    /// The Apache Kafka Java client.
    Java,
    /// librdkafka, including Confluent's bindings for it.
    Librdkafka,
    /// Any client of a RocketMQ listener. Permissions depend on this, so no name in `ApiVersions` may select it.
    RocketMq,
    /// Any other client, or one that has not identified itself.
    #[default]
    Other,
}

impl Session {
    /// The session for the broker's internal operations.
    pub const INTERNAL: Session = Session {
        listener: ListenerId::FIRST,
        address: SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0),
        principal: Principal::Broker,
        software: ClientSoftware::Other,
        scopes: None,
    };

    /// The address of a client that could be anywhere. No ACL with a host allows it, and each one can deny it. No
    /// connection has this address.
    pub const UNKNOWN_HOST: IpAddr = IpAddr::V4(Ipv4Addr::BROADCAST);

    /// Creates the anonymous session of a client that has just connected.
    pub fn new(listener: ListenerId, address: SocketAddr) -> Self {
        Self {
            listener,
            address,
            principal: Principal::Anonymous,
            software: ClientSoftware::Other,
            scopes: None,
        }
    }
}

impl Principal {
    /// Creates a user principal. Fails if the name is empty, is too long or contains NUL.
    pub fn from_user_name(name: &str) -> Result<Self, &'static str> {
        let is_valid = (1..=USER_BYTES_MAX).contains(&name.len()) && !name.contains('\0');
        is_valid.then(|| Self::User(name.into())).ok_or("user name is empty, is too long or contains NUL")
    }

    /// Returns the user name under which quotas apply, or `None` for the broker itself.
    pub fn user(&self) -> Option<&str> {
        match self {
            Self::Anonymous => Some("ANONYMOUS"),
            Self::User(name) => Some(name),
            Self::Broker => None,
        }
    }
}

impl ClientSoftware {
    /// Identifies the client library from the software name in `ApiVersions` (KIP-511).
    pub fn from_name(name: &str) -> Self {
        match name {
            "apache-kafka-java" => Self::Java,
            _ if name.contains("rdkafka") || name.starts_with("confluent-kafka-") => Self::Librdkafka,
            _ => Self::Other,
        }
    }
}
