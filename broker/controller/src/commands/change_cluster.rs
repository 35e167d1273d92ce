//! Raises the cluster version (`UpdateFeatures`) or sets whether a node should vote (`AddRaftVoter`,
//! `RemoveRaftVoter`). The controller then adjusts the voter set one step at a time.

use broker_config::ids::NodeId;
use broker_metadata::image::{MetadataImage, Node};
use broker_metadata::records::Record;
use broker_metadata::version::NodeRoles;
use wire::kafka::ErrorCode;

use crate::command::{Command, CommandContext, CommandError, Decision, DecisionResult, Mode};
use crate::limits::VOTERS_FOR_FAILOVER;

/// A change to the cluster version or to the voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeCluster {
    /// Raises the cluster version. The second field is the number of nodes that the caller saw, all of which
    /// support the version.
    Version(u8, usize),
    /// Sets whether the node should vote.
    Vote(NodeId, bool),
}

impl Command for ChangeCluster {
    type Response = ();

    fn estimated_work(&self, _: &MetadataImage, _: Mode) -> u64 {
        1
    }

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let image = context.image;
        let record = match *self {
            Self::Version(_, nodes) if nodes != image.nodes().len() => {
                return Err(CommandError::new(
                    ErrorCode::InvalidUpdateVersion,
                    "A node has joined or left the cluster in the meantime. Retry the request.",
                ));
            }
            Self::Version(version, _) => {
                (version > image.cluster_version()).then_some(Record::Version { version })
            }
            Self::Vote(node, votes) => Some(set_vote_record(image, node, votes)?),
        };
        Ok(Decision { records: Vec::from_iter(record), response: () })
    }
}

fn set_vote_record(image: &MetadataImage, id: NodeId, votes: bool) -> Result<Record, CommandError> {
    let invalid = |message: String| CommandError::new(ErrorCode::InvalidRequest, message);
    let node = image.node(id).ok_or_else(|| invalid(format!("Node {id} is not a member of the cluster.")))?;
    if node.is_decommissioning() {
        return Err(invalid(format!("Node {id} is being removed.")));
    }
    let may_vote = |other: &Node| {
        other.id != id && !other.is_decommissioning() && other.roles.voter_override != Some(false)
    };
    if !votes && !image.nodes().any(may_vote) {
        return Err(invalid(format!("Node {id} is the only node that may vote.")));
    }
    let remaining = image.nodes().filter(|node| !node.is_decommissioning()).count();
    if !votes
        && remaining >= VOTERS_FOR_FAILOVER
        && image.nodes().filter(|other| may_vote(other)).count() < VOTERS_FOR_FAILOVER
    {
        return Err(invalid(format!(
            "Without node {id}, fewer than three nodes could vote, which tolerates no failure. Add \
             another voter first."
        )));
    }
    Ok(Record::Roles { node: id.0, roles: NodeRoles { voter_override: Some(votes), ..node.roles } })
}
