//! `ApiVersions`: the first request on every connection (KIP-35, KIP-511, KIP-584).

use std::rc::Rc;

use broker_metadata::session::ClientSoftware;
use broker_server::peer::ForwardingState;
use wire::kafka::api_versions::{ApiVersion, ApiVersionsRequest, ApiVersionsResponse, CORELANE_CLIENT_NAME};
use wire::kafka::error_code::ErrorCode;

use super::cluster::features;
use super::response::{Response, respond};
use super::table;
use super::{Context, IncomingRequest, RequestError};

/// The version that KafkaJS sends on its first connection. It sends no `ApiVersions` request on the others.
const KAFKAJS_VERSION: i16 = 2;

/// Handles an `ApiVersions` request.
pub async fn handle(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: ApiVersionsRequest,
) -> Result<Response, RequestError> {
    if request.header.api_version >= 3 && !is_valid_software(&body) {
        let error_code = ErrorCode::InvalidRequest.code();
        return respond(request, &ApiVersionsResponse { error_code, ..Default::default() });
    }
    if request.header.api_version != KAFKAJS_VERSION {
        request.peer.forwarding.set(ForwardingState::Needless);
    }
    request.peer.session.borrow_mut().software = ClientSoftware::from_name(&body.client_software_name);
    let body = ApiVersionsResponse {
        api_keys: api_keys(body.client_software_name == CORELANE_CLIENT_NAME),
        supported_features: features::supported(context, request.header.api_version),
        // The epoch must increase with every change, or clients keep their cached features.
        finalized_features_epoch: context.shard.image().version() as i64,
        finalized_features: features::finalized(context),
        ..Default::default()
    };
    respond(request, &body)
}

/// Returns the response to an unsupported `ApiVersions` version. It is encoded as version 0 and lists only
/// the supported range of this API (KIP-511).
pub fn unsupported(request: &IncomingRequest) -> Response {
    let mut header = request.header.clone();
    header.api_version = 0;
    let body = ApiVersionsResponse {
        error_code: ErrorCode::UnsupportedVersion.code(),
        api_keys: api_keys(false).into_iter().filter(|entry| entry.api_key == request.key as i16).collect(),
        ..Default::default()
    };
    Response::encode(request.key, &header, &body, &mut [])
}

fn api_keys(includes_extensions: bool) -> Vec<ApiVersion> {
    let entry = |row: &table::ApiEntry| ApiVersion {
        api_key: row.key as i16,
        min_version: *row.advertised.start(),
        max_version: *row.advertised.end(),
    };
    table::rows().iter().filter(|row| includes_extensions || !row.key.is_extension()).map(entry).collect()
}

/// Validates the client's software name and version as Kafka does: only letters, digits, dots and hyphens are
/// allowed.
fn is_valid_software(body: &ApiVersionsRequest) -> bool {
    let valid = |text: &str| {
        text.starts_with(|c: char| c.is_ascii_alphanumeric())
            && text.ends_with(|c: char| c.is_ascii_alphanumeric())
            && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '.')
    };
    valid(&body.client_software_name) && valid(&body.client_software_version)
}
