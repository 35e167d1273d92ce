//! Maintains node registrations: keeps this node's own up to date and admits the nodes that ask it to join.

use std::collections::BTreeMap;

use broker_config::cluster::NODES_MAX;
use broker_consensus::quorum::{Index, Member};
use broker_metadata::image::MetadataImage;
use broker_metadata::records::Record;
use broker_metadata::records::registration::{
    DiskProgress, NodeJoinRequest, NodeRegistration, Registrations,
};
use broker_metadata::version::{HIGHEST, NodeRoles};
use reactor::Instant;
use tracing::{info, warn};

use super::commands::decommission_node::check_disk_loss;
use super::membership::MemberIdentity;
use crate::limits::{JOIN_REQUEST_TTL, PEER_ERROR_LOG_INTERVAL};

/// This node's registration state and its pending join requests.
pub(super) struct Registrar {
    member: Member,
    incarnation: u64,
    /// The image version at which this node joined. Earlier images need not contain it.
    joined_version: u64,
    /// This node's entry in the seed list, once it is discovered.
    address: Option<String>,
    /// The pending join requests by disk id. A joining node repeats its request until it is registered.
    join_requests: BTreeMap<u64, (NodeJoinRequest, Instant)>,
    last_logged: Option<Instant>,
    /// The registrations that were last sent to the cluster reactor.
    last_published: Vec<NodeRegistration>,
}

impl Registrar {
    pub(super) fn new(identity: &MemberIdentity, incarnation: u64) -> Self {
        Self {
            member: identity.member,
            incarnation,
            joined_version: identity.registrations.version,
            address: None,
            join_requests: BTreeMap::new(),
            last_logged: None,
            last_published: Vec::new(),
        }
    }

    pub(super) fn set_address(&mut self, address: String) {
        self.address.get_or_insert(address);
    }

    pub(super) fn handle_join_request(&mut self, request: NodeJoinRequest, image: &MetadataImage) {
        match admission_records(image, &request) {
            Ok(records) if !records.is_empty() && self.join_requests.len() < NODES_MAX => {
                self.join_requests.insert(request.disk, (request, reactor::now()));
            }
            Err(reason) if self.last_logged.is_none_or(|at| at.elapsed() >= PEER_ERROR_LOG_INTERVAL) => {
                self.last_logged = Some(reactor::now());
                warn!(
                    address = request.address,
                    reason, "cannot admit a node with an empty data directory yet"
                );
            }
            _ => {}
        }
    }

    /// Returns whether there is work that needs the proposal lease.
    pub(super) fn is_due(&self, image: &MetadataImage) -> bool {
        !self.join_requests.is_empty() || self.address_update(image).is_some()
    }

    /// Returns the records for the next join request, or `None` if there is none. Call this while holding the
    /// lease, with an image that includes the previous results.
    pub(super) fn next_admission(&mut self, image: &MetadataImage) -> Option<Vec<Record>> {
        let (_, (request, at)) = self.join_requests.pop_first()?;
        let records = admission_records(image, &request)
            .ok()
            .filter(|_| at.elapsed() < JOIN_REQUEST_TTL)
            .unwrap_or_default();
        if let Some(Record::Registration(registration)) =
            records.iter().find(|record| matches!(record, Record::Registration(_)))
        {
            info!(node = %registration.node, address = registration.address, "admitting a node with an empty data directory");
        }
        Some(records)
    }

    /// Returns an updated registration if the registered address is not this node's current one.
    pub(super) fn address_update(&self, image: &MetadataImage) -> Option<Record> {
        let registration = self.own_registration(image)?;
        let address = self.address.as_ref().filter(|address| **address != registration.address)?.clone();
        Some(Record::Registration(Box::new(NodeRegistration { address, ..registration.clone() })))
    }

    /// Returns this node's registration record, stating that its disk has the Raft log up to `index`.
    pub(super) fn registration_record(&self, image: &MetadataImage, index: Index) -> Record {
        let registration = self
            .own_registration(image)
            .cloned()
            .unwrap_or_else(|| NodeRegistration::new(self.member.node, self.member.disk));
        let (address, progress) = (
            self.address.clone().unwrap_or(registration.address),
            DiskProgress { index, incarnation: self.incarnation },
        );
        Record::Registration(Box::new(NodeRegistration { address, progress, ..registration }))
    }

    /// Like [`Self::registration_record`], but `None` unless this incarnation has already registered.
    pub(super) fn stamp_record(&self, image: &MetadataImage, index: Index) -> Option<Record> {
        self.own_registration(image)
            .filter(|registration| registration.progress.incarnation == self.incarnation)
            .map(|_| self.registration_record(image, index))
    }

    /// Returns whether this node was removed or its disk was declared lost.
    pub(super) fn is_evicted(&self, image: &MetadataImage) -> bool {
        image.version() >= self.joined_version
            && self.own_registration(image).is_none()
            && image.nodes().any(|node| node.registration.is_some())
    }

    /// Returns the registrations if they have changed since the last call.
    pub(super) fn take_changed(&mut self, image: &MetadataImage) -> Option<Registrations> {
        image
            .registrations()
            .filter(|registrations| registrations.nodes != self.last_published)
            .inspect(|registrations| self.last_published.clone_from(&registrations.nodes))
    }

    fn own_registration<'a>(&self, image: &'a MetadataImage) -> Option<&'a NodeRegistration> {
        image
            .node(self.member.node)?
            .registration
            .as_ref()
            .filter(|registration| registration.disk == Some(self.member.disk))
    }
}

/// Returns the records that register a joining node. They are empty if it is already registered or no node is
/// yet.
fn admission_records(image: &MetadataImage, request: &NodeJoinRequest) -> Result<Vec<Record>, String> {
    let Some(registrations) =
        image.registrations().filter(|registrations| registrations.by_disk(request.disk).is_none())
    else {
        return Ok(Vec::new());
    };
    let (mut registration, mut records) = (registrations.resolve_join(request)?, Vec::new());
    if request.node.is_none() && image.node(registration.node).is_none() {
        registration.node = image.next_unreserved_id(registration.node);
    }
    if image.node(registration.node).is_none()
        && let Some(conflict) = image.registration_error(registration.node, NodeRoles::default(), HIGHEST)
    {
        return Err(conflict);
    }
    if registration.disk.is_some() {
        if !request.replaces_disk {
            return Err(registration.conflict_message());
        }
        check_disk_loss(image, registration.node, false)?;
        records.push(Record::LostDisk { node: registration.node.0 });
    }
    records.push(Record::Registration(Box::new(NodeRegistration {
        address: request.address.clone(),
        ..NodeRegistration::new(registration.node, request.disk)
    })));
    // Set the roles now, before any topic assigns replicas to the node.
    let roles = image.node(registration.node).map(|node| node.roles).unwrap_or_default();
    if roles.is_voter_only != request.is_vote_only {
        records.push(Record::Roles {
            node: registration.node.0,
            roles: NodeRoles { is_voter_only: request.is_vote_only, ..roles },
        });
    }
    Ok(records)
}
