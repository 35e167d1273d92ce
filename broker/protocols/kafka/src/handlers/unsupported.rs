//! Rejects Kafka features that this broker does not support yet, in a way that makes clients fail fast.
//!
//! Clients decide by the error code whether to retry, and many retry forever. The following codes stop
//! librdkafka 2.16, kafkajs 2.2 and the Java client 4.3, and let the error message reach the user where the
//! client allows it:
//!
//! - Transactions: `CLUSTER_AUTHORIZATION_FAILED`. It is the only code that librdkafka treats as fatal during
//!   coordinator lookup and for which the Java client shows the message.
//! - The APIs of the share coordinator: `UNSUPPORTED_VERSION`. Only Kafka's own brokers use them.

use tracing::info;
use wire::kafka::ErrorCode;

use super::{Context, IncomingRequest};

/// A Kafka feature that is not available.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum UnsupportedFeature {
    /// Transactions (KIP-98), while the cluster may contain nodes that do not support them.
    Transactions,
    /// The APIs of the share coordinator (keys 83 to 87). Nodes reach it through internal calls instead.
    ShareCoordinator,
}

impl UnsupportedFeature {
    /// Returns the error message for the client.
    pub fn message(self) -> &'static str {
        match self {
            UnsupportedFeature::Transactions => {
                "Transactions require cluster version 5: run `corelane cluster upgrade`."
            }
            UnsupportedFeature::ShareCoordinator => {
                "The share coordinator of this broker is internal and serves no Kafka API."
            }
        }
    }

    /// Returns an error code that clients do not retry.
    fn code(self) -> ErrorCode {
        match self {
            UnsupportedFeature::Transactions => ErrorCode::ClusterAuthorizationFailed,
            UnsupportedFeature::ShareCoordinator => ErrorCode::UnsupportedVersion,
        }
    }

    fn name(self) -> &'static str {
        match self {
            UnsupportedFeature::Transactions => "transactions",
            UnsupportedFeature::ShareCoordinator => "the APIs of the share coordinator",
        }
    }
}

/// Logs the client that requested an unsupported feature, and returns the error code for the response.
pub fn reject(context: &Context, request: &IncomingRequest, feature: UnsupportedFeature) -> ErrorCode {
    if context.shard.log_limiter.allows() {
        let client = request.header.client_id.as_deref().unwrap_or_default();
        let client: String = client.chars().take(LOGGED_CLIENT_ID_CHARS_MAX).collect();
        let (peer, feature_name) = (request.session.address, feature.name());
        info!(%client, %peer, "client requested {feature_name}, which this broker does not support yet");
    }
    feature.code()
}

/// The maximum number of characters of a client ID in a log message.
const LOGGED_CLIENT_ID_CHARS_MAX: usize = 100;
