//! What Kafka has and this broker does not have yet, refused so that clients say so at once.
//!
//! A client decides by the code whether it asks again, and many ask for ever. These codes end the wait in librdkafka 2.16,
//! kafkajs 2.2 and the Java client 4.3, and the sentence reaches the person wherever the client lets it through:
//! * transactions: `CLUSTER_AUTHORIZATION_FAILED`, the only code that librdkafka takes for final when it looks for the
//!   coordinator and that does not make Java hide the sentence;
//! * share groups: `UNSUPPORTED_VERSION`, what a Kafka broker answers on which they are switched off.

use std::rc::Rc;

use tracing::info;
use wire::kafka::ErrorCode;
use wire::kafka::share_group_heartbeat::{ShareGroupHeartbeatRequest, ShareGroupHeartbeatResponse};

use super::response::{Response, answer};
use super::{Context, Incoming, Refusal};
use crate::metadata::view::Access;

/// Something that is not built yet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Missing {
    /// KIP-98, while the cluster may have nodes that do not know them.
    Transactions,
    /// KIP-932.
    ShareGroups,
}

impl Missing {
    /// What the client is told beside the code.
    pub fn sentence(self) -> &'static str {
        match self {
            Missing::Transactions => {
                "Transactions need version 5 of the cluster: run `corelane cluster upgrade`."
            }
            Missing::ShareGroups => "Share groups are not supported by this broker yet.",
        }
    }

    /// The code after which clients do not ask again.
    fn code(self) -> ErrorCode {
        match self {
            Missing::Transactions => ErrorCode::ClusterAuthorizationFailed,
            Missing::ShareGroups => ErrorCode::UnsupportedVersion,
        }
    }

    fn name(self) -> &'static str {
        match self {
            Missing::Transactions => "transactions",
            Missing::ShareGroups => "share groups",
        }
    }
}

/// Notes in the log who asked, and gives the code of the refusal.
pub fn refuse(context: &Context, request: &Incoming, missing: Missing) -> ErrorCode {
    if context.shard.log_pace.allows() {
        let client = request.header.client_id.as_deref().unwrap_or_default();
        let client: String = client.chars().take(CLIENT_CHARS_SHOWN).collect();
        let (peer, what) = (request.session.address, missing.name());
        info!(%client, %peer, "client asked for {what}, not supported yet");
    }
    missing.code()
}

/// Of a client id in a log line.
const CLIENT_CHARS_SHOWN: usize = 100;

/// Answers a `ShareGroupHeartbeat` request, with which a member of a share group begins.
pub async fn share_group_heartbeat(
    context: &Rc<Context>,
    request: &Incoming,
    body: ShareGroupHeartbeatRequest,
) -> Result<Response, Refusal> {
    if let Err(code) = request.may_group(context, &body.group_id, Access::Read) {
        return answer(
            request,
            &ShareGroupHeartbeatResponse { error_code: code.code(), ..Default::default() },
        );
    }
    let missing = Missing::ShareGroups;
    let body = ShareGroupHeartbeatResponse {
        error_code: refuse(context, request, missing).code(),
        error_message: Some(missing.sentence().into()),
        ..Default::default()
    };
    answer(request, &body)
}
