//! A node's part in who the nodes are: it says where it is, and gives seats to newcomers that have come to it. Decision 0024.

use std::collections::BTreeMap;

use reactor::Instant;
use tracing::{info, warn};

use super::commands::retire_node::check_loss;
use super::membership::Who;
use crate::config::cluster::NODES_MAX;
use crate::limits::{HANDSHAKE_WITHIN, PEER_LOGGED_EVERY};
use crate::metadata::image::MetadataImage;
use crate::metadata::records::Record;
use crate::metadata::records::seat::{Knock, Reached, Seat, Seats};
use crate::metadata::version::{NEWEST, Traits, WITH_TRAITS};
use crate::quorum::{Index, Member};

/// See the module.
pub(super) struct Seating {
    own: Member,
    life: u64,
    /// Images before this version need not know of it.
    since: u64,
    /// Its entry of the list, once that is found.
    address: Option<String>,
    /// By disk. Newcomers knock until they are in.
    knocks: BTreeMap<u64, (Knock, Instant)>,
    logged: Option<Instant>,
    /// What the cluster's reactor was told last.
    told: Vec<Seat>,
}

impl Seating {
    pub(super) fn new(who: &Who, life: u64) -> Self {
        Self {
            own: who.member,
            life,
            since: who.seats.version,
            address: None,
            knocks: BTreeMap::new(),
            logged: None,
            told: Vec::new(),
        }
    }

    pub(super) fn is_at(&mut self, address: String) {
        self.address.get_or_insert(address);
    }

    pub(super) fn hear(&mut self, knock: Knock, image: &MetadataImage) {
        match admission(image, &knock) {
            Ok(records) if !records.is_empty() && self.knocks.len() < NODES_MAX => {
                self.knocks.insert(knock.disk, (knock, reactor::now()));
            }
            Err(reason) if self.logged.is_none_or(|at| at.elapsed() >= PEER_LOGGED_EVERY) => {
                self.logged = Some(reactor::now());
                warn!(address = knock.address, reason, "a node with an empty folder waits");
            }
            _ => {}
        }
    }

    /// Whether a turn is needed.
    pub(super) fn is_due(&self, image: &MetadataImage) -> bool {
        !self.knocks.is_empty() || self.moved(image).is_some()
    }

    /// In a turn: the next group of records, each on the image that those before lead to.
    pub(super) fn next(&mut self, image: &MetadataImage) -> Option<Vec<Record>> {
        let (_, (knock, at)) = self.knocks.pop_first()?;
        let records =
            admission(image, &knock).ok().filter(|_| at.elapsed() < HANDSHAKE_WITHIN).unwrap_or_default();
        if let Some(Record::Seat(seat)) = records.iter().find(|record| matches!(record, Record::Seat(_))) {
            info!(node = %seat.node, address = seat.address, "a node with an empty folder joins");
        }
        Some(records)
    }

    /// Its own seat, if that lacks its address.
    pub(super) fn moved(&self, image: &MetadataImage) -> Option<Record> {
        let seat = self.seat(image)?;
        let address = self.address.as_ref().filter(|address| **address != seat.address)?.clone();
        Some(Record::Seat(Box::new(Seat { address, ..seat.clone() })))
    }

    /// Its own seat, in a turn behind this entry, which is on its disk.
    pub(super) fn registration(&self, image: &MetadataImage, index: Index) -> Record {
        let seat = self.seat(image).cloned().unwrap_or_else(|| Seat::new(self.own.node, self.own.disk));
        let (address, reached) =
            (self.address.clone().unwrap_or(seat.address), Reached { index, life: self.life });
        Record::Seat(Box::new(Seat { address, reached, ..seat }))
    }

    /// The same of a node that has registered in this life.
    pub(super) fn signature(&self, image: &MetadataImage, index: Index) -> Option<Record> {
        self.seat(image)
            .filter(|seat| seat.reached.life == self.life)
            .map(|_| self.registration(image, index))
    }

    /// Whether it was removed, or its disk given up.
    pub(super) fn is_unseated(&self, image: &MetadataImage) -> bool {
        image.version() >= self.since
            && self.seat(image).is_none()
            && image.nodes().any(|node| node.seat.is_some())
    }

    /// The seats, if they are not as they were when this was asked last.
    pub(super) fn news(&mut self, image: &MetadataImage) -> Option<Seats> {
        image.seats().filter(|seats| seats.all != self.told).inspect(|seats| self.told.clone_from(&seats.all))
    }

    fn seat<'a>(&self, image: &'a MetadataImage) -> Option<&'a Seat> {
        image.node(self.own.node)?.seat.as_ref().filter(|seat| seat.disk == Some(self.own.disk))
    }
}

/// The records by which a newcomer has a seat; none if it has, or nobody has yet.
fn admission(image: &MetadataImage, knock: &Knock) -> Result<Vec<Record>, String> {
    let Some(seats) = image.seats().filter(|seats| seats.of(knock.disk).is_none()) else {
        return Ok(Vec::new());
    };
    let (mut seat, mut records) = (seats.wanted_by(knock)?, Vec::new());
    if knock.node.is_none() && image.node(seat.node).is_none() {
        seat.node = image.free_number_from(seat.node);
    }
    if image.node(seat.node).is_none()
        && let Some(clash) = image.hindrance(seat.node, (Traits::default(), NEWEST))
    {
        return Err(clash);
    }
    if seat.disk.is_some() {
        if !knock.replaces {
            return Err(seat.is_held());
        }
        check_loss(image, seat.node, false)?;
        records.push(Record::LostDisk { node: seat.node.0 });
    }
    records.push(Record::Seat(Box::new(Seat {
        address: knock.address.clone(),
        ..Seat::new(seat.node, knock.disk)
    })));
    // Before any topic is made that counts on it.
    let traits = image.node(seat.node).map(|node| node.traits).unwrap_or_default();
    if traits.only_votes != knock.only_votes {
        if image.cluster_version() < WITH_TRAITS {
            return Err("a node that only votes needs `corelane cluster upgrade` first".to_owned());
        }
        records.push(Record::Traits {
            node: seat.node.0,
            traits: Traits { only_votes: knock.only_votes, ..traits },
        });
    }
    Ok(records)
}
