//! Who the nodes of a cluster are. A *seat* is a node's number with the disk that holds it; decision 0024.

use rkyv::{Archive, Deserialize, Serialize};

use crate::config::cluster::NODES_MAX;
use crate::ids::NodeId;
use crate::quorum::{Index, Member};

/// Of one node.
#[derive(Debug, Clone, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Seat {
    pub node: NodeId,
    /// None from when that was given up until an empty one takes its place.
    pub disk: Option<u64>,
    /// Where the others call it; empty until it has said so.
    pub address: String,
    /// Its replicas and its vote go to others, and then it is forgotten.
    pub is_leaving: bool,
    pub reached: Reached,
}

/// How much of the quorum's log a disk is known to have. One that has less at a start is an older copy.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Archive, Serialize, Deserialize)]
pub struct Reached {
    pub index: Index,
    /// Of the process that said so.
    pub life: u64,
}

/// All of them, as committed metadata had them. Nodes pass the newest on, so one that is behind knows a controller that has come since.
#[derive(Debug, Clone, Default, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub struct Seats {
    /// Of that image; 0 of the founders.
    pub version: u64,
    /// By number.
    pub all: Vec<Seat>,
}

/// A node with an empty folder wants to be one of them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Knock {
    pub disk: u64,
    /// The number that it was told to have.
    pub node: Option<NodeId>,
    pub address: String,
    /// It was told that whatever disk it had before is lost.
    pub replaces: bool,
    /// It is to get no replicas.
    pub only_votes: bool,
}

impl Seat {
    /// Of a node of which nothing else is known yet.
    pub fn new(node: NodeId, disk: u64) -> Self {
        Self {
            node,
            disk: Some(disk),
            address: String::new(),
            is_leaving: false,
            reached: Reached::default(),
        }
    }

    /// What a newcomer is told who wants it while another disk has it.
    pub fn is_held(&self) -> String {
        let node = self.node;
        format!(
            "node {node} had another data folder: mount the disk that it had, or say that it is lost: `corelane cluster replace {node}`"
        )
    }

    /// Who holds it.
    pub fn member(&self) -> Option<Member> {
        self.disk.map(|disk| Member { node: self.node, disk })
    }
}

impl Seats {
    /// Those that are held.
    pub fn members(&self) -> impl Iterator<Item = Member> {
        self.all.iter().filter_map(Seat::member)
    }

    /// The one that this disk holds.
    pub fn of(&self, disk: u64) -> Option<&Seat> {
        self.all.iter().find(|seat| seat.disk == Some(disk))
    }

    /// Whether this is who holds its node's.
    pub fn has(&self, member: Member) -> bool {
        self.members().any(|known| known == member)
    }

    /// Whether metadata can have had them: to be asked of a peer's.
    pub fn are_sound(&self) -> bool {
        self.all.len() <= NODES_MAX && self.all.is_sorted_by(|one, next| one.node < next.node)
    }

    /// The seat that a newcomer asks for, as it is now: with no disk if that is free or new.
    ///
    /// # Errors
    /// Why there is none.
    pub fn wanted_by(&self, knock: &Knock) -> Result<Seat, String> {
        let there = self.all.iter().find(|seat| seat.address == knock.address);
        let known = match knock.node {
            Some(node) => self.all.iter().find(|seat| seat.node == node),
            // A founder that never said where it is may have been there.
            None => there.or_else(|| self.all.iter().find(|seat| seat.address.is_empty())),
        };
        if let Some(other) = there.filter(|there| Some(*there) != known) {
            return Err(format!("{} is the address of node {}", other.address, other.node));
        }
        let next = || self.all.last().map_or(Some(1), |last| last.node.0.checked_add(1)).map(NodeId);
        match (known, knock.node.or_else(next)) {
            (Some(seat), _) if seat.is_leaving => Err(format!("node {} is being removed", seat.node)),
            (Some(seat), _) => Ok(seat.clone()),
            (None, Some(node)) if self.all.len() < NODES_MAX => Ok(Seat { disk: None, ..Seat::new(node, 0) }),
            (None, _) => Err(format!("a cluster has {NODES_MAX} nodes at most, with numbers below 2^31")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_newcomer_gets_the_seat_of_its_number_or_of_its_address_or_a_new_one() {
        let seat = |node, address: &str| Seat { address: address.to_owned(), ..Seat::new(NodeId(node), 7) };
        let all = vec![
            seat(1, "a"),
            Seat { disk: None, ..seat(2, "b") },
            Seat { is_leaving: true, ..seat(5, "c") },
        ];
        let seats = Seats { version: 9, all };
        let wanted = |seats: &Seats, node: Option<i32>, address: &str| {
            let knock = Knock {
                disk: 8,
                node: node.map(NodeId),
                address: address.to_owned(),
                replaces: false,
                only_votes: false,
            };
            seats.wanted_by(&knock).map(|seat| (seat.node.0, seat.disk))
        };
        assert_eq!(wanted(&seats, None, "a"), Ok((1, Some(7))), "its disk may only not be mounted");
        assert_eq!(wanted(&seats, Some(1), "d"), Ok((1, Some(7))));
        assert_eq!(wanted(&seats, None, "b"), Ok((2, None)));
        assert_eq!(wanted(&seats, Some(2), "d"), Ok((2, None)));
        assert_eq!(wanted(&seats, None, "d"), Ok((6, None)));
        assert_eq!(wanted(&seats, Some(3), "d"), Ok((3, None)));
        assert_eq!(wanted(&seats, Some(2), "a"), Err("a is the address of node 1".to_owned()));
        assert_eq!(wanted(&seats, None, "c"), Err("node 5 is being removed".to_owned()));
        assert_eq!(wanted(&Seats { version: 0, all: vec![seat(1, "")] }, None, "d"), Ok((1, Some(7))));
    }
}
