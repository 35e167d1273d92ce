//! Chooses the voters: the set of non-decommissioning nodes that tolerates the most failures. The set changes
//! by one voter at a time, and only to a set of which a majority is up.
//!
//! A node that an operator removed from the voters is not added again unless it is needed to reach three
//! voters. A node that an operator added, or a vote-only node, votes whenever it is up.

use std::collections::BTreeMap;

use broker_config::ids::NodeId;
use broker_consensus::quorum::{Member, Voters};
use broker_metadata::records::registration::{NodeRegistration, Registrations};
use broker_metadata::version::NodeRoles;

use crate::limits::VOTERS_FOR_FAILOVER;

/// The controller's view of the nodes.
pub(super) struct ClusterView<'a> {
    pub(super) controller: NodeId,
    pub(super) registrations: &'a Registrations,
    /// The value of `cluster.voters`.
    pub(super) max_voters: usize,
    pub(super) roles: &'a BTreeMap<NodeId, NodeRoles>,
    /// The nodes that are unfenced and responsive.
    pub(super) up: &'a [NodeId],
    pub(super) long_down: &'a [NodeId],
    /// The nodes that are being decommissioned and have no replicas left.
    pub(super) drained: &'a [NodeId],
}

/// Returns the next voter set, or `None` if no change is needed or possible.
///
/// A lost voter is removed before its replacement is added. Otherwise a quorum of four would need all three
/// reachable voters.
pub(super) fn next_voters(
    voters: &Voters,
    ClusterView { controller, registrations, max_voters, roles, up, long_down, drained }: ClusterView<'_>,
) -> Option<Voters> {
    let configured_vote = |node: NodeId| {
        roles
            .get(&node)
            .and_then(|node_roles| node_roles.voter_override.or(node_roles.is_voter_only.then_some(true)))
    };
    // Draining a node can take hours. Keep it voting meanwhile: three voters tolerate a failure, but the sole
    // voter of a two-node cluster does not.
    let is_needed = |registration: &NodeRegistration| {
        !drained.contains(&registration.node)
            && registrations.nodes.iter().filter(|registration| !registration.is_decommissioning).count()
                < VOTERS_FOR_FAILOVER
            && voters.members().iter().any(|voter| Some(voter.disk) == registration.disk)
    };
    let is_candidate =
        |registration: &NodeRegistration| !registration.is_decommissioning || is_needed(registration);
    let candidates = || registrations.nodes.iter().filter(|registration| is_candidate(registration));
    let are_too_few = candidates().count() >= VOTERS_FOR_FAILOVER
        && candidates().filter(|registration| configured_vote(registration.node) != Some(false)).count()
            < VOTERS_FOR_FAILOVER;
    let preference = |node: NodeId| configured_vote(node).filter(|votes| *votes || !are_too_few);
    let may_vote = |registration: &NodeRegistration| {
        is_candidate(registration) && preference(registration.node) != Some(false)
    };
    let stays = |member: &Member| registrations.by_disk(member.disk).is_some_and(may_vote);
    let is_pinned = |member: &Member| preference(member.node) == Some(true);
    let is_up = |member: Member| up.contains(&member.node) && registrations.contains(member);
    let (current, eligible) =
        (voters.members(), registrations.nodes.iter().filter(|registration| may_vote(registration)).count());
    let wanted = eligible.min(max_voters).saturating_sub(1) | 1;
    // Kafka's procedure is to add one voter and then remove another, so allow extra voters rather than
    // undoing the first step.
    let tolerated = wanted + roles.values().filter(|node_roles| node_roles.voter_override.is_some()).count();
    let is_spare = |member: &Member| {
        stays(member) && is_up(*member) && current.iter().all(|voter| voter.node != member.node)
    };
    let mut spares: Vec<Member> = registrations.members().filter(is_spare).collect();
    spares.sort_by_key(|spare| !is_pinned(spare));
    let should_remove = |voter: &&Member| {
        !stays(voter)
            || (current.len() > tolerated && !is_pinned(voter))
            || (long_down.contains(&voter.node) && !spares.is_empty())
    };
    let to_remove = current.iter().filter(should_remove).min_by_key(|voter| {
        (stays(voter), is_up(**voter), voter.node == controller, std::cmp::Reverse(voter.node))
    });
    let without = |removed: &Member| {
        Voters::new(current.iter().copied().filter(|voter| voter != removed))
            .filter(|rest| rest.majority(is_up))
    };
    // An even number of voters tolerates no more failures than one voter fewer, so it is only an intermediate
    // step.
    let should_grow = (current.len() < wanted && (current.len().is_multiple_of(2) || spares.len() > 1))
        || spares.first().is_some_and(is_pinned);
    let with_spare =
        || Voters::new(current.iter().chain([spares.first()?]).copied()).filter(|all| all.majority(is_up));
    to_remove.and_then(without).or_else(|| {
        if should_grow || to_remove.is_some_and(|voter| !stays(voter)) { with_spare() } else { None }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the voters' disk ids after each step.
    ///
    /// A disk id is its node's id, plus 10 for a replacement disk. Negative disks are on nodes that have long
    /// been down. `leaving` is the node being decommissioned, negated while it still has replicas.
    fn steps(voters: &[i32], disks: &[i32], leaving: i32) -> Vec<Vec<u64>> {
        steps_with(voters, disks, leaving, &[])
    }

    fn steps_with(voters: &[i32], disks: &[i32], leaving: i32, roles: &[(i32, NodeRoles)]) -> Vec<Vec<u64>> {
        let roles = roles.iter().map(|(node, roles)| (NodeId(*node), *roles)).collect();
        let member = |disk: &i32| Member { node: NodeId(disk.abs() % 10), disk: disk.unsigned_abs().into() };
        let registration = |Member { node, disk }| NodeRegistration {
            is_decommissioning: node.0 == leaving.abs(),
            ..NodeRegistration::new(node, disk)
        };
        let registrations =
            Registrations { version: 1, nodes: disks.iter().map(member).map(registration).collect() };
        let nodes_where = |is_up| {
            disks
                .iter()
                .filter(|disk| (**disk > 0) == is_up)
                .map(|disk| member(disk).node)
                .collect::<Vec<_>>()
        };
        let (up, long_down) = (nodes_where(true), nodes_where(false));
        let step = |voters: &Voters| {
            next_voters(
                voters,
                ClusterView {
                    controller: NodeId(1),
                    registrations: &registrations,
                    max_voters: 3,
                    roles: &roles,
                    up: &up,
                    long_down: &long_down,
                    drained: &[NodeId(leaving)],
                },
            )
        };
        let all = std::iter::successors(Voters::new(voters.iter().map(member)), step).skip(1).take(9);
        all.map(|voters| voters.members().iter().map(|voter| voter.disk).collect()).collect()
    }

    #[test]
    fn voters_converge_after_node_changes() {
        assert_eq!(steps(&[1], &[1, 2, 3, 4], 0), [&[1, 2][..], &[1, 2, 3]]);
        assert_eq!(
            steps(&[1, 2, 3], &[1, 12, 3], 0),
            [&[1, 3][..], &[1, 12, 3]],
            "a lost disk is removed first"
        );
        assert_eq!(steps(&[1, 2, 3], &[1, -2, 3, 4], 0), [&[1, 3][..], &[1, 3, 4]]);
        assert_eq!(steps(&[1, 2, 3], &[1, 2, 3], 2), [&[1, 3][..], &[1]]);
        assert!(
            steps(&[1, 2, 3], &[1, 2, 3], -2).is_empty(),
            "a decommissioning node votes until it has no replicas"
        );
        assert_eq!(steps(&[1, 2, 3], &[1, 2, 3, 4], -2), [&[1, 3][..], &[1, 3, 4]]);
        assert_eq!(steps(&[1], &[1, 2], 1), [&[1, 2][..], &[2]], "the sole voter hands over");
    }

    #[test]
    fn manual_voter_changes_are_applied_and_not_reverted() {
        let [added, removed] =
            [true, false].map(|votes| NodeRoles { voter_override: Some(votes), ..NodeRoles::default() });
        let run = |voters, disks, roles: &[_]| steps_with(voters, disks, 0, roles);
        assert_eq!(run(&[1, 2, 3], &[1, 2, 3, 4], &[(4, added)]), [[1, 2, 3, 4]]);
        assert_eq!(run(&[1, 2, 3, 4], &[1, 2, 3, 4], &[(4, added), (1, removed)]), [[2, 3, 4]]);
        assert_eq!(run(&[1, 3], &[1, 2, 3], &[(2, removed)]), [[1, 2, 3]], "two voters tolerate no failure");
        assert_eq!(run(&[1, 2, 3], &[1, 2, 3, 4], &[(2, removed)]), [&[1, 3][..], &[1, 3, 4]]);
        let witness = NodeRoles { is_voter_only: true, ..NodeRoles::default() };
        assert_eq!(run(&[1, 2, 3], &[1, 2, 3, 4], &[(4, witness)]), [&[1, 2, 3, 4][..], &[1, 2, 4]]);
    }

    #[test]
    fn no_change_depends_on_a_node_that_is_down() {
        for (voters, disks, leaving) in
            [(&[1][..], &[1, 2, -3][..], 0), (&[1, 2, 3], &[1, -2, 3], 0), (&[1, 2, 3], &[1, -2, 3], 3)]
        {
            assert!(steps(voters, disks, leaving).is_empty(), "{voters:?} of {disks:?}");
        }
    }
}
