//! Who is to vote: as many as bear the most failures, of the nodes that stay. They change by one at a time, and only to voters of which most are there.
//!
//! One that was taken out by hand does not vote by itself again, unless three voters need it. One that was added by hand, or does nothing else, votes whenever it is there.

use std::collections::BTreeMap;

use crate::ids::NodeId;
use crate::limits::VOTERS_FOR_FAILOVER;
use crate::metadata::records::seat::{Seat, Seats};
use crate::metadata::version::Traits;
use crate::quorum::{Member, Voters};

/// What the controller knows of the nodes.
pub(super) struct Seen<'a> {
    pub(super) own: NodeId,
    pub(super) seats: &'a Seats,
    /// `cluster.voters`.
    pub(super) most: usize,
    pub(super) traits: &'a BTreeMap<NodeId, Traits>,
    /// Those that are registered, and answer.
    pub(super) up: &'a [NodeId],
    pub(super) long_gone: &'a [NodeId],
    /// Those that leave, and have no replicas any more.
    pub(super) drained: &'a [NodeId],
}

/// The next voters, if those are not to stay. Who is lost goes first: with one more, four would need all three that are there.
pub(super) fn next(
    voters: &Voters,
    Seen { own, seats, most, traits, up, long_gone, drained }: Seen<'_>,
) -> Option<Voters> {
    let told = |node: NodeId| traits.get(&node).and_then(|own| own.votes.or(own.only_votes.then_some(true)));
    // Moves may take hours, in which three voters bear a failure, and the one of two does not.
    let is_needed = |seat: &Seat| {
        !drained.contains(&seat.node)
            && seats.all.iter().filter(|seat| !seat.is_leaving).count() < VOTERS_FOR_FAILOVER
            && voters.members().iter().any(|voter| Some(voter.disk) == seat.disk)
    };
    let counts = |seat: &Seat| !seat.is_leaving || is_needed(seat);
    let left = || seats.all.iter().filter(|seat| counts(seat));
    let are_too_few = left().count() >= VOTERS_FOR_FAILOVER
        && left().filter(|seat| told(seat.node) != Some(false)).count() < VOTERS_FOR_FAILOVER;
    let wish = |node: NodeId| told(node).filter(|votes| *votes || !are_too_few);
    let may_vote = |seat: &Seat| counts(seat) && wish(seat.node) != Some(false);
    let stays = |member: &Member| seats.of(member.disk).is_some_and(may_vote);
    let is_wished = |member: &Member| wish(member.node) == Some(true);
    let is_up = |member: Member| up.contains(&member.node) && seats.has(member);
    let (now, staying) = (voters.members(), seats.all.iter().filter(|seat| may_vote(seat)).count());
    let wanted = staying.min(most).saturating_sub(1) | 1;
    // Kafka's way is to add one and then remove another: the first step is not taken back.
    let borne = wanted + traits.values().filter(|own| own.votes.is_some()).count();
    let is_spare = |member: &Member| {
        stays(member) && is_up(*member) && now.iter().all(|voter| voter.node != member.node)
    };
    let mut spares: Vec<Member> = seats.members().filter(is_spare).collect();
    spares.sort_by_key(|spare| !is_wished(spare));
    let goes = |voter: &&Member| {
        !stays(voter)
            || (now.len() > borne && !is_wished(voter))
            || (long_gone.contains(&voter.node) && !spares.is_empty())
    };
    let going = now
        .iter()
        .filter(goes)
        .min_by_key(|voter| (stays(voter), is_up(**voter), voter.node == own, std::cmp::Reverse(voter.node)));
    let without = |gone: &Member| {
        Voters::new(now.iter().copied().filter(|voter| voter != gone)).filter(|rest| rest.most(is_up))
    };
    // An even number bears no more than the odd one below: it is only a step.
    let grows = (now.len() < wanted && (now.len().is_multiple_of(2) || spares.len() > 1))
        || spares.first().is_some_and(is_wished);
    let with = || Voters::new(now.iter().chain([spares.first()?]).copied()).filter(|all| all.most(is_up));
    going
        .and_then(without)
        .or_else(|| if grows || going.is_some_and(|voter| !stays(voter)) { with() } else { None })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The voters after each step. Disks have the numbers of their nodes, or 10 more; negative nodes are down, and have long been.
    /// Who leaves is negative while it has replicas.
    fn steps(voters: &[i32], disks: &[i32], leaving: i32) -> Vec<Vec<u64>> {
        steps_with(voters, (disks, leaving), &[])
    }

    fn steps_with(
        voters: &[i32],
        (disks, leaving): (&[i32], i32),
        traits: &[(i32, Traits)],
    ) -> Vec<Vec<u64>> {
        let traits = traits.iter().map(|(node, traits)| (NodeId(*node), *traits)).collect();
        let member = |disk: &i32| Member { node: NodeId(disk.abs() % 10), disk: disk.unsigned_abs().into() };
        let seat =
            |Member { node, disk }| Seat { is_leaving: node.0 == leaving.abs(), ..Seat::new(node, disk) };
        let seats = Seats { version: 1, all: disks.iter().map(member).map(seat).collect() };
        let those = |is_up| {
            disks
                .iter()
                .filter(|disk| (**disk > 0) == is_up)
                .map(|disk| member(disk).node)
                .collect::<Vec<_>>()
        };
        let (up, long_gone) = (those(true), those(false));
        let step = |voters: &Voters| {
            next(
                voters,
                Seen {
                    own: NodeId(1),
                    seats: &seats,
                    most: 3,
                    traits: &traits,
                    up: &up,
                    long_gone: &long_gone,
                    drained: &[NodeId(leaving)],
                },
            )
        };
        let all = std::iter::successors(Voters::new(voters.iter().map(member)), step).skip(1).take(9);
        all.map(|voters| voters.members().iter().map(|voter| voter.disk).collect()).collect()
    }

    #[test]
    fn voters_follow_the_nodes_and_come_to_rest() {
        assert_eq!(steps(&[1], &[1, 2, 3, 4], 0), [&[1, 2][..], &[1, 2, 3]]);
        assert_eq!(steps(&[1, 2, 3], &[1, 12, 3], 0), [&[1, 3][..], &[1, 12, 3]], "a lost disk goes first");
        assert_eq!(steps(&[1, 2, 3], &[1, -2, 3, 4], 0), [&[1, 3][..], &[1, 3, 4]]);
        assert_eq!(steps(&[1, 2, 3], &[1, 2, 3], 2), [&[1, 3][..], &[1]]);
        assert!(steps(&[1, 2, 3], &[1, 2, 3], -2).is_empty(), "it votes until it has no replicas");
        assert_eq!(steps(&[1, 2, 3], &[1, 2, 3, 4], -2), [&[1, 3][..], &[1, 3, 4]]);
        assert_eq!(steps(&[1], &[1, 2], 1), [&[1, 2][..], &[2]], "the only one hands over");
    }

    #[test]
    fn wishes_are_followed_and_not_taken_back() {
        let [added, removed] = [true, false].map(|votes| Traits { votes: Some(votes), ..Traits::default() });
        let of = |voters, disks, traits: &[_]| steps_with(voters, (disks, 0), traits);
        assert_eq!(of(&[1, 2, 3], &[1, 2, 3, 4], &[(4, added)]), [[1, 2, 3, 4]]);
        assert_eq!(of(&[1, 2, 3, 4], &[1, 2, 3, 4], &[(4, added), (1, removed)]), [[2, 3, 4]]);
        assert_eq!(of(&[1, 3], &[1, 2, 3], &[(2, removed)]), [[1, 2, 3]], "two bear no failure");
        assert_eq!(of(&[1, 2, 3], &[1, 2, 3, 4], &[(2, removed)]), [&[1, 3][..], &[1, 3, 4]]);
        let witness = Traits { only_votes: true, ..Traits::default() };
        assert_eq!(of(&[1, 2, 3], &[1, 2, 3, 4], &[(4, witness)]), [&[1, 2, 3, 4][..], &[1, 2, 4]]);
    }

    #[test]
    fn no_step_is_taken_that_would_need_one_who_is_down() {
        for (voters, disks, leaving) in
            [(&[1][..], &[1, 2, -3][..], 0), (&[1, 2, 3], &[1, -2, 3], 0), (&[1, 2, 3], &[1, -2, 3], 3)]
        {
            assert!(steps(voters, disks, leaving).is_empty(), "{voters:?} of {disks:?}");
        }
    }
}
