//! Sends the elections and reassignments of a request to the control plane, in batches.

use broker_controller::command::{self, Mode};
use broker_controller::commands::reassign_partitions::{PartitionAction, ReassignPartitions};
use broker_metadata::view::AccessError;
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::handlers::error_messages::ErrorMessages;
use crate::handlers::{Context, IncomingRequest, RequestError};
use crate::limits;

/// The position of a partition in the response: its topic's index, and its index within that topic.
pub(super) type ResponseIndex = (usize, usize);

/// Returns the error for a partition of a view, which has no replicas or leader of its own to change.
pub(super) fn view_error(messages: &mut ErrorMessages) -> (ErrorCode, Option<Str>) {
    (AccessError::VIEW.code, messages.add(|| AccessError::VIEW.message.to_owned()))
}

/// Proposes the changes and returns the result of each, in order.
pub(super) async fn propose(
    context: &Context,
    request: &IncomingRequest,
    changes: &[(ResponseIndex, (Uuid, i32, PartitionAction))],
) -> Result<Vec<Result<(), command::CommandError>>, RequestError> {
    let mut results = Vec::with_capacity(changes.len());
    for chunk in changes.chunks(limits::PARTITIONS_PER_CHANGE.count()) {
        let command = ReassignPartitions(
            crate::handlers::yielding::collect(chunk.iter().map(|(_, change)| change.clone())).await,
        );
        let outcomes = request.control(context).propose(vec![command], Mode::Apply).await;
        match outcomes.ok().and_then(|mut outcomes| outcomes.pop()).ok_or(RequestError::Stopping)? {
            Ok(outcomes) => results.extend(outcomes),
            Err(error) => results.extend(chunk.iter().map(|_| Err(error.clone()))),
        }
    }
    Ok(results)
}
