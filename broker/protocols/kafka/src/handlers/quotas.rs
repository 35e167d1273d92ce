//! Applies the quotas `request_percentage` (KIP-124) and `controller_mutation_rate` (KIP-599) to requests.
//!
//! A throttled client gets its response at once, with the longest throttle time of all its quotas, and its
//! connection is then muted for that long (KIP-219).

use std::rc::Rc;
use std::sync::Arc;

use broker_controller::mutation_quota::{Enforcement, MutationQuota};
use broker_metadata::client_quotas::Quota;
use broker_server::throttle;
use wire::kafka::ApiKey;

use super::response::Response;
use super::{Context, IncomingRequest};

/// Returns the `controller_mutation_rate` quota of a request that can create or delete partitions.
pub(super) fn mutation_quota(context: &Context, request: &IncomingRequest) -> Option<Arc<MutationQuota>> {
    let enforcement = match (request.key, request.header.api_version) {
        // These are the versions that define `THROTTLING_QUOTA_EXCEEDED`.
        (ApiKey::CreateTopics, 6..) | (ApiKey::CreatePartitions, 3..) | (ApiKey::DeleteTopics, 5..) => {
            Enforcement::Strict
        }
        (ApiKey::CreateTopics | ApiKey::CreatePartitions | ApiKey::DeleteTopics | ApiKey::Metadata, _) => {
            Enforcement::Permissive
        }
        _ => return None,
    };
    let limit = throttle::client_quota(context, Quota::ControllerMutationRate, &request.caller(context))?;
    Some(Arc::new(MutationQuota::new(&limit, enforcement)))
}

/// Applies `request_percentage` and `controller_mutation_rate` to a handler's response.
pub(super) async fn throttle_response(
    context: &Rc<Context>,
    request: &IncomingRequest,
    response: &mut Response,
) {
    if let Some(Some(quota)) = request.mutation_quota.get() {
        let throttle = quota.throttle_time();
        context.shard.metrics.mutation_throttle_us.add(throttle.as_micros() as u64);
        response.raise_throttle(throttle);
    }
    response.raise_throttle(throttle::charge_cpu_time(context, &request.caller(context)).await);
}
