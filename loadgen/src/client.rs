//! A minimal Kafka client for generating load. It is purpose-built so that its overhead is small and known.
//!
//! [`Connection`] is one socket with pipelined requests. Requests are sent in submission order, and the
//! protocol guarantees that responses arrive in the same order. API versions are negotiated per connection.
//! [`Cluster`] tracks the brokers, creates topics, finds partition leaders and lists offsets.
//! [`ConnectConfig`] holds the bootstrap address and the TLS and SASL settings. A client is confined to the
//! reactor of one thread. The protocol logic is that of `wire_client`.

mod cluster;
mod connection;
mod error;
mod isolation;
mod security;
mod transport;

pub(crate) use cluster::{
    Cluster, ClusterInfo, EARLIEST, LATEST, PartitionLeader, Topic, TopicSpec, delete_topics_request,
};
pub(crate) use connection::{Connection, PendingResponse};
pub(crate) use error::ClientError;
pub(crate) use isolation::IsolationLevel;
pub(crate) use security::{ClientCertificate, ConnectConfig, Security, Tls};
