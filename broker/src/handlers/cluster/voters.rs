//! `AddRaftVoter` and `RemoveRaftVoter` (KIP-853). A node's listeners are known, so those of a request count for nothing.

use std::rc::Rc;

use wire::kafka::add_raft_voter::{AddRaftVoterRequest, AddRaftVoterResponse};
use wire::kafka::remove_raft_voter::{RemoveRaftVoterRequest, RemoveRaftVoterResponse};
use wire::kafka::{ErrorCode, Str, Uuid};

use crate::cluster::messages::Status;
use crate::control::command::{self, Mode};
use crate::control::commands::change_cluster::ChangeCluster;
use crate::handlers::response::{Response, answer};
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::ids::NodeId;
use crate::limits::{CHANGE_WAITED_FOR, QUORUM_HEARTBEAT};
use crate::metadata::image::MetadataImage;

/// What is asked for.
struct Wish {
    cluster: Option<Str>,
    broker: i32,
    directory: Uuid,
    votes: bool,
}

/// Answers an `AddRaftVoter` request when the node votes.
pub async fn add(
    context: &Rc<Context>,
    request: &Incoming,
    body: AddRaftVoterRequest,
) -> Result<Response, Refusal> {
    paced::each(body.listeners, drop).await;
    let wish = Wish {
        cluster: body.cluster_id,
        broker: body.voter_id,
        directory: body.voter_directory_id,
        votes: true,
    };
    let (error_code, error_message) = told(change(context, request, &wish).await?);
    answer(request, &AddRaftVoterResponse { error_code, error_message, ..Default::default() })
}

/// Answers a `RemoveRaftVoter` request when it does not.
pub async fn remove(
    context: &Rc<Context>,
    request: &Incoming,
    body: RemoveRaftVoterRequest,
) -> Result<Response, Refusal> {
    let wish = Wish {
        cluster: body.cluster_id,
        broker: body.voter_id,
        directory: body.voter_directory_id,
        votes: false,
    };
    let (error_code, error_message) = told(change(context, request, &wish).await?);
    answer(request, &RemoveRaftVoterResponse { error_code, error_message, ..Default::default() })
}

/// What Kafka's tools know a node's disk by; zero where it has none.
pub(super) fn directory_id(image: &MetadataImage, node: NodeId) -> Uuid {
    Uuid(u128::from(image.node(node).and_then(|node| node.seat.as_ref()?.disk).unwrap_or(0)).to_be_bytes())
}

fn told(outcome: Result<(), command::Refusal>) -> (i16, Option<Str>) {
    outcome.map_or_else(|refusal| (refusal.code.code(), Some(refusal.message.into())), |()| (0, None))
}

async fn change(
    context: &Context,
    request: &Incoming,
    wish: &Wish,
) -> Result<Result<(), command::Refusal>, Refusal> {
    let Some(streams) = &context.streams else {
        return Ok(Err(command::Refusal::new(
            ErrorCode::UnsupportedVersion,
            format!(
                "Cluster doesn't support {} voter because the kraft.version feature is 0",
                if wish.votes { "adding" } else { "removing" }
            ),
        )));
    };
    let status = async || streams.cluster().status().await.ok_or(Refusal::Stopping);
    let node = match check(&status().await?, &context.shard.image(), wish) {
        Ok(node) => node,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let outcomes =
        request.control(context).propose(vec![ChangeCluster::Vote(node, wish.votes)], Mode::Apply).await;
    let (outcome, began) =
        (outcomes.ok().and_then(|mut all| all.pop()).ok_or(Refusal::Stopping)?, reactor::now());
    while outcome.is_ok() && votes(&status().await?, node) != wish.votes {
        if began.elapsed() >= CHANGE_WAITED_FOR {
            let text = "It is recorded, and happens when most of the new voters are up.";
            return Ok(Err(command::Refusal::new(ErrorCode::RequestTimedOut, text)));
        }
        reactor::sleep(QUORUM_HEARTBEAT).await;
    }
    Ok(outcome)
}

fn votes(status: &Status, node: NodeId) -> bool {
    status.nodes.iter().any(|each| each.id == node && each.votes)
}

/// The node that is meant. One that votes, or does not, may still be told to where somebody has said otherwise.
fn check(status: &Status, image: &MetadataImage, wish: &Wish) -> Result<NodeId, command::Refusal> {
    let (id, refuse) = (wish.broker, |code, text: String| Err(command::Refusal::new(code, text)));
    if wish.cluster.as_ref().is_some_and(|cluster| cluster != image.cluster_id()) {
        return refuse(ErrorCode::InconsistentClusterId, format!("This is cluster {}.", image.cluster_id()));
    }
    let node = image.place_of_broker(id).and_then(|(node, _)| image.node(node));
    let Some(node) =
        node.filter(|node| !wish.directory.is_zero() && directory_id(image, node.id) == wish.directory)
    else {
        let code = if wish.votes { ErrorCode::InvalidRequest } else { ErrorCode::VoterNotFound };
        return refuse(code, format!("No node {id} has the directory {}.", wish.directory));
    };
    match (votes(status, node.id), wish.votes) {
        _ if node.traits.votes == Some(!wish.votes) => Ok(node.id),
        (true, true) => refuse(ErrorCode::DuplicateVoter, format!("Node {id} votes already.")),
        (false, false) => refuse(ErrorCode::VoterNotFound, format!("Node {id} does not vote.")),
        _ => Ok(node.id),
    }
}
