//! Raises the version of a cluster (`UpdateFeatures`), and says whether a node is to vote (`AddRaftVoter`, `RemoveRaftVoter`). Voters follow that by
//! the controller's steps.

use std::hash::Hash;

use wire::kafka::ErrorCode;

use crate::control::command::{Command, Decided, Decision, Mode, Refusal, Rules};
use crate::ids::NodeId;
use crate::limits::VOTERS_FOR_FAILOVER;
use crate::metadata::image::{MetadataImage, Node};
use crate::metadata::records::Record;
use crate::metadata::version::{Traits, WITH_TRAITS};

/// See the module.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeCluster {
    /// Who asks has seen so many nodes, and that all know it.
    Version(u8, usize),
    /// Whether it is to.
    Vote(NodeId, bool),
}

impl Command for ChangeCluster {
    type Answer = ();

    fn key(&self) -> impl Hash + Eq {}

    fn repeated(&self) -> Option<Refusal> {
        None
    }

    fn work(&self, _: &MetadataImage, _: Mode) -> u64 {
        1
    }

    fn decide(&self, rules: &mut Rules<'_>) -> Decided<()> {
        let image = rules.image;
        let record = match *self {
            Self::Version(_, nodes) if nodes != image.nodes().len() => {
                return Err(Refusal::new(
                    ErrorCode::InvalidUpdateVersion,
                    "A node has come or gone: ask again.",
                ));
            }
            Self::Version(version, _) => {
                (version > image.cluster_version()).then_some(Record::Version { version })
            }
            Self::Vote(node, votes) => Some(vote(image, node, votes)?),
        };
        Ok(Decision { records: Vec::from_iter(record), answer: () })
    }
}

fn vote(image: &MetadataImage, id: NodeId, votes: bool) -> Result<Record, Refusal> {
    if image.cluster_version() < WITH_TRAITS {
        let text = format!(
            "Voters can be chosen from version {WITH_TRAITS} of the cluster on: `corelane cluster upgrade`."
        );
        return Err(Refusal::new(ErrorCode::UnsupportedVersion, text));
    }
    let invalid = |text: String| Refusal::new(ErrorCode::InvalidRequest, text);
    let node = image.node(id).filter(|node| !node.is_leaving());
    let node = node.ok_or_else(|| invalid(format!("Node {id} is being removed.")))?;
    let may_vote = |other: &Node| other.id != id && !other.is_leaving() && other.traits.votes != Some(false);
    if !votes && !image.nodes().any(may_vote) {
        return Err(invalid(format!("No node but {id} may vote.")));
    }
    let left = image.nodes().filter(|node| !node.is_leaving()).count();
    if !votes
        && left >= VOTERS_FOR_FAILOVER
        && image.nodes().filter(|other| may_vote(other)).count() < VOTERS_FOR_FAILOVER
    {
        return Err(invalid(format!(
            "Without node {id} fewer than three may vote, which bear no failure: let another vote first."
        )));
    }
    Ok(Record::Traits { node: id.0, traits: Traits { votes: Some(votes), ..node.traits } })
}
