//! `AddRaftVoter` and `RemoveRaftVoter` (KIP-853). The listeners in a request are ignored, because the
//! cluster already knows those of each node.

use std::rc::Rc;

use broker_config::ids::NodeId;
use broker_controller::cluster::messages::QuorumStatus;
use broker_controller::command::{self, Mode};
use broker_controller::commands::change_cluster::ChangeCluster;
use broker_metadata::image::MetadataImage;
use wire::kafka::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use wire::kafka::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::handlers::response::{Response, respond};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};
use crate::limits::{METADATA_CHANGE_TIMEOUT, QUORUM_HEARTBEAT_INTERVAL};

/// A requested change to the voter set.
struct VoterChange {
    cluster_id: Option<Str>,
    broker_id: i32,
    directory_id: Uuid,
    is_voter: bool,
}

/// Handles an `AddRaftVoter` request. Responds once the node is a voter.
pub async fn add(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: AddRaftVoterRequest,
) -> Result<Response, RequestError> {
    yielding::for_each(body.listeners, drop).await;
    let change = VoterChange {
        cluster_id: body.cluster_id,
        broker_id: body.voter_id,
        directory_id: body.voter_directory_id,
        is_voter: true,
    };
    let (error_code, error_message) = to_error_fields(apply_change(context, request, &change).await?);
    respond(request, &AddRaftVoterResponse { error_code, error_message, ..Default::default() })
}

/// Handles a `RemoveRaftVoter` request. Responds once the node is no longer a voter.
pub async fn remove(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: RemoveRaftVoterRequest,
) -> Result<Response, RequestError> {
    let change = VoterChange {
        cluster_id: body.cluster_id,
        broker_id: body.voter_id,
        directory_id: body.voter_directory_id,
        is_voter: false,
    };
    let (error_code, error_message) = to_error_fields(apply_change(context, request, &change).await?);
    respond(request, &RemoveRaftVoterResponse { error_code, error_message, ..Default::default() })
}

/// Returns the directory ID by which Kafka's tools identify a node's disk, or zero if the node has none.
pub(super) fn directory_id(image: &MetadataImage, node: NodeId) -> Uuid {
    Uuid(
        u128::from(image.node(node).and_then(|node| node.registration.as_ref()?.disk).unwrap_or(0))
            .to_be_bytes(),
    )
}

fn to_error_fields(outcome: Result<(), command::CommandError>) -> (i16, Option<Str>) {
    outcome.map_or_else(|error| (error.code.code(), Some(error.message.into())), |()| (0, None))
}

async fn apply_change(
    context: &Context,
    request: &IncomingRequest,
    change: &VoterChange,
) -> Result<Result<(), command::CommandError>, RequestError> {
    let Some(replica_manager) = &context.replica_manager else {
        return Ok(Err(command::CommandError::new(
            ErrorCode::UnsupportedVersion,
            format!(
                "Cluster doesn't support {} voter because the kraft.version feature is 0",
                if change.is_voter { "adding" } else { "removing" }
            ),
        )));
    };
    let status = async || replica_manager.cluster().status().await.ok_or(RequestError::Stopping);
    let node = match validate(&status().await?, &context.shard.image(), change) {
        Ok(node) => node,
        Err(error) => return Ok(Err(error)),
    };
    let outcomes =
        request.control(context).propose(vec![ChangeCluster::Vote(node, change.is_voter)], Mode::Apply).await;
    let (outcome, started) = (
        outcomes.ok().and_then(|mut outcomes| outcomes.pop()).ok_or(RequestError::Stopping)?,
        reactor::now(),
    );
    while outcome.is_ok() && is_voter(&status().await?, node) != change.is_voter {
        if started.elapsed() >= replica_manager.timeouts.scale(METADATA_CHANGE_TIMEOUT) {
            let text =
                "The change was recorded and will take effect once a majority of the new voters is online.";
            return Ok(Err(command::CommandError::new(ErrorCode::RequestTimedOut, text)));
        }
        reactor::sleep(QUORUM_HEARTBEAT_INTERVAL).await;
    }
    Ok(outcome)
}

fn is_voter(status: &QuorumStatus, node: NodeId) -> bool {
    status.nodes.iter().any(|member| member.id == node && member.is_voter)
}

/// Validates a change and returns the node that it refers to. A change that matches the current voter set is
/// still accepted if the node's configured role says the opposite.
fn validate(
    status: &QuorumStatus,
    image: &MetadataImage,
    change: &VoterChange,
) -> Result<NodeId, command::CommandError> {
    let (id, reject) = (change.broker_id, |code, text: String| Err(command::CommandError::new(code, text)));
    if change.cluster_id.as_ref().is_some_and(|cluster| cluster != image.cluster_id()) {
        return reject(
            ErrorCode::InconsistentClusterId,
            format!("The request is for a different cluster. This is cluster {}.", image.cluster_id()),
        );
    }
    let node = image.locate_broker(id).and_then(|(node, _)| image.node(node));
    let Some(node) = node
        .filter(|node| !change.directory_id.is_zero() && directory_id(image, node.id) == change.directory_id)
    else {
        let code = if change.is_voter { ErrorCode::InvalidRequest } else { ErrorCode::VoterNotFound };
        return reject(code, format!("There is no node {id} with directory ID {}.", change.directory_id));
    };
    match (is_voter(status, node.id), change.is_voter) {
        _ if node.roles.voter_override == Some(!change.is_voter) => Ok(node.id),
        (true, true) => reject(ErrorCode::DuplicateVoter, format!("Node {id} is already a voter.")),
        (false, false) => reject(ErrorCode::VoterNotFound, format!("Node {id} is not a voter.")),
        _ => Ok(node.id),
    }
}
