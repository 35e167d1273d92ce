//! A cluster node's metadata log, from when it is opened until the control thread takes it over.
//!
//! It uses the same files, frames and write order as on a standalone node. Its batches contain the node's
//! [local records](LocalRecord), mostly Raft writes, and the cluster's records are nested inside those. A
//! snapshot contains the metadata state followed by the local records.

use std::path::Path;
use std::sync::Arc;

use async_channel::{Receiver, bounded};
use broker_config::BrokerConfig;
use broker_config::ids::NodeId;
use broker_consensus::quorum::{
    Entry, EntryBody, Index, LogPosition, Member, PersistentState, RaftWrite, SnapshotMeta, Vote, Voters,
};
use broker_metadata::image::{InconsistentMetadata, LocalContext, MetadataImage};
use broker_metadata::records::Record;
use broker_metadata::records::local::{ClusterBootstrap, DiskInfo, LocalRecord};
use broker_metadata::records::registration::{NodeRegistration, Registrations};
use broker_metadata::version;

use super::controller::{ClusterState, RecoveredState};
use super::metadata_log::{LogContents, MetadataBatch, MetadataLog, decode_batches};
use super::{ControlError, ControlPlane, bootstrap_user, open_log};
use crate::cluster::messages::{ClusterEvent, ClusterRequest, QuorumInit};
use crate::cluster::{ClusterClient, DataDirOrigin};

/// The opened metadata log of a cluster node, and the membership state recovered from it. `Log` is `()`
/// if the log was only read.
#[derive(Debug)]
pub struct Membership<Log = MetadataLog> {
    pub(super) log: Log,
    /// The identity of the data directory.
    pub disk: DiskInfo,
    /// How the data directory was used before.
    pub origin: DataDirOrigin,
    /// See [`LocalRecord::Served`].
    pub has_served: bool,
    /// The number of disks at the last start, if that was as a standalone node.
    standalone_disks: Option<u32>,
    /// The metadata records of the snapshot, and its version.
    state: (Vec<MetadataBatch>, u64),
    writes: Vec<RaftWrite>,
}

/// The identity of a cluster member.
#[derive(Debug, Clone)]
pub(super) struct MemberIdentity {
    pub(super) member: Member,
    pub(super) disk: DiskInfo,
    pub(super) bootstrap: ClusterBootstrap,
    /// The registrations as of when this node joined.
    pub(super) registrations: Registrations,
    pub(super) has_served: bool,
}

impl MemberIdentity {
    /// Returns the local records that follow the metadata state in a snapshot.
    pub(super) fn records(&self, write: RaftWrite) -> impl Iterator<Item = Record> {
        let identity_records = [
            LocalRecord::Disk(self.disk),
            LocalRecord::Bootstrapped(self.bootstrap.clone()),
            LocalRecord::Registered(self.registrations.clone()),
        ];
        identity_records
            .into_iter()
            .chain(self.has_served.then_some(LocalRecord::Served))
            .chain([LocalRecord::Raft(write)])
            .map(local_record)
    }
}

/// Implements [`check_metadata`](super::check_metadata) for a cluster node.
pub(super) fn check(config: &BrokerConfig, dir: &Path) -> Result<Option<MetadataImage>, ControlError> {
    let contents = MetadataLog::inspect(dir).map_err(ControlError::Log)?;
    let mut membership = Membership::from_contents((), contents, DiskInfo { id: 0, shards: 0 })?;
    membership.check_config(config)?;
    let image = if matches!(membership.origin, DataDirOrigin::Member(..)) {
        let local = LocalContext { node: membership.identity()?.member.node, ..local_context(config) };
        let (stored, base) = membership.recover_raft_state(local)?;
        committed_image(config, &stored, &base)?
    } else {
        image_from_snapshot(local_context(config), &membership.state.0, membership.state.1)
            .map_err(ControlError::Inconsistent)?
    };
    Ok(membership.has_served.then_some(image))
}

/// Applies the committed entries to `base`, and checks that the node supports the resulting cluster version.
fn committed_image(
    config: &BrokerConfig,
    stored: &PersistentState,
    base: &MetadataImage,
) -> Result<MetadataImage, ControlError> {
    let batches = decode_entries(stored.committed()).map_err(ControlError::Inconsistent)?;
    let image =
        base.replay(&batches).map_err(ControlError::Inconsistent)?.refresh_topic_configs(usize::MAX).image;
    if let Some(cluster_config) =
        config.cluster.as_ref().filter(|cluster_config| cluster_config.version < image.cluster_version())
    {
        return Err(ControlError::Cluster(version::unsupported_version_message(
            image.cluster_version(),
            cluster_config.version,
        )));
    }
    Ok(image)
}

/// Returns the error for a standalone node that is started on the data directory of a cluster node.
pub(super) fn cluster_data_dir_error(config: &BrokerConfig) -> ControlError {
    ControlError::Cluster(format!(
        "{} belongs to a cluster node: start it with --cluster and the list of all nodes",
        config.absolute_data_dir().display()
    ))
}

pub(super) fn has_local_records(contents: &LogContents) -> bool {
    contents
        .snapshot
        .iter()
        .chain(&contents.batches)
        .flatten()
        .any(|record| matches!(record, Record::Local(_)))
}

impl<Log> Membership<Log> {
    /// Recovers the state from the contents of a log. `disk` applies unless the log names one.
    fn from_contents(log: Log, mut contents: LogContents, disk: DiskInfo) -> Result<Self, ControlError> {
        let (is_member, state) = (has_local_records(&contents), (Vec::new(), contents.snapshot_version));
        let mut membership = Self {
            log,
            disk,
            origin: DataDirOrigin::Empty,
            has_served: false,
            standalone_disks: None,
            state,
            writes: Vec::new(),
        };
        if !is_member {
            let image =
                image_from_snapshot(placeholder_context(), &contents.snapshot, contents.snapshot_version);
            let image = image
                .and_then(|image| image.replay(&contents.batches))
                .map_err(ControlError::Inconsistent)?;
            if let Some(node) = image.nodes().next() {
                membership.standalone_disks = Some(node.disks.count);
                membership.origin =
                    DataDirOrigin::Standalone { cluster_id: image.cluster_id().to_string(), node: node.id };
                (membership.state, membership.has_served) =
                    ((vec![image.snapshot_records()], image.version()), true);
            }
            return Ok(membership);
        }
        let is_local = |record: &mut Record| matches!(record, Record::Local(_));
        let snapshot_records: Vec<Record> =
            contents.snapshot.iter_mut().flat_map(|batch| batch.extract_if(.., is_local)).collect();
        for record in snapshot_records.into_iter().chain(contents.batches.into_iter().flatten()) {
            let Record::Local(record) = record else {
                return Err(inconsistent("a member's log contains a record outside any Raft entry"));
            };
            match (*record, &mut membership.origin) {
                (LocalRecord::Disk(disk_info), _) => membership.disk = disk_info,
                (LocalRecord::Bootstrapped(bootstrap), origin) => {
                    *origin = DataDirOrigin::Member(bootstrap.registrations(), bootstrap);
                }
                (LocalRecord::Registered(stored), DataDirOrigin::Member(registrations, _)) => {
                    *registrations = stored;
                }
                (LocalRecord::Registered(_), _) => {
                    return Err(inconsistent("node registrations precede the cluster bootstrap"));
                }
                (LocalRecord::Served, _) => membership.has_served = true,
                (LocalRecord::Raft(write), _) => membership.writes.push(write),
            }
        }
        membership.state.0 = contents.snapshot;
        Ok(membership)
    }

    /// Checks that a cluster node with this configuration can use the data directory.
    ///
    /// # Errors
    /// Fails if the directory belongs to another cluster or node, or if a rebalance of its disks is incomplete.
    pub fn check_config(&self, config: &BrokerConfig) -> Result<(), ControlError> {
        // Only a standalone start records where the rebalance has put the coordinator partitions.
        if self.standalone_disks.is_some_and(|count| count != config.disk_count()) {
            let text = "the disks were rebalanced; start the broker once without --cluster to complete that";
            return Err(ControlError::Cluster(text.to_owned()));
        }
        let wanted = config.cluster.as_ref().and_then(|cluster| cluster.id.as_deref());
        if let Some((wanted, id)) = wanted.zip(self.origin.cluster_id()).filter(|(wanted, id)| wanted != id) {
            let text = format!("cluster.id={wanted}, but the data directory belongs to cluster {id}");
            return Err(ControlError::Cluster(text));
        }
        let found = match self.origin {
            DataDirOrigin::Empty => return Ok(()),
            DataDirOrigin::Standalone { node, .. } => node,
            DataDirOrigin::Member(..) => self.identity()?.member.node,
        };
        let started = NodeId(config.server.node_id);
        if config.settings.explicit("node.id").is_some() && started != found {
            return Err(ControlError::OtherNode { found, started });
        }
        Ok(())
    }

    pub(super) fn identity(&self) -> Result<MemberIdentity, ControlError> {
        let DataDirOrigin::Member(registrations, bootstrap) = self.origin.clone() else {
            return Err(ControlError::Cluster("this data directory does not belong to a cluster".to_owned()));
        };
        let member = registrations
            .by_disk(self.disk.id)
            .and_then(NodeRegistration::member)
            .ok_or_else(|| inconsistent("this node is not registered in its cluster"))?;
        Ok(MemberIdentity { member, disk: self.disk, bootstrap, registrations, has_served: self.has_served })
    }

    /// Rebuilds the persistent Raft state and the image of the snapshot that precedes its log.
    pub(super) fn recover_raft_state(
        &mut self,
        local: LocalContext,
    ) -> Result<(PersistentState, MetadataImage), ControlError> {
        let mut stored = PersistentState::new(
            self.identity()?
                .bootstrap
                .voters()
                .ok_or_else(|| inconsistent("invalid list of initial nodes"))?,
        );
        self.writes.drain(..).try_for_each(|write| stored.apply_write(write)).map_err(inconsistent)?;
        let (state, version) = std::mem::take(&mut self.state);
        Ok((stored, image_from_snapshot(local, &state, version).map_err(ControlError::Inconsistent)?))
    }
}

impl Membership {
    /// Opens the log in `dir`. A new log is assigned a disk id and laid out for `shards` shards. A standalone
    /// node's log is left unchanged.
    ///
    /// # Errors
    /// Fails if the log is corrupt or cannot be written.
    pub fn open(dir: &Path, shards: u32) -> Result<Self, ControlError> {
        let mut contents = LogContents::default();
        let log = open_log(dir, |item| contents.add(item))?;
        let id = u64::from_le_bytes(reactor::blocking::random_bytes().map_err(ControlError::Io)?);
        let (is_member, disk) = (has_local_records(&contents), DiskInfo { id, shards });
        let mut membership = Self::from_contents(log, contents, disk)?;
        if !is_member && matches!(membership.origin, DataDirOrigin::Empty) {
            membership
                .log
                .append(&[vec![local_record(LocalRecord::Disk(disk))]])
                .map_err(ControlError::Log)?;
        }
        Ok(membership)
    }

    /// Returns the index of the last Raft entry on disk.
    pub fn last_index(&self) -> Index {
        self.writes
            .last()
            .map_or(0, |write| (write.first_index + write.entries.len() as u64).saturating_sub(1))
    }

    /// Durably records which cluster the node belongs to, and returns its node id. This irreversibly converts
    /// a standalone node's data directory.
    ///
    /// # Errors
    /// Fails if the log cannot be written, or if the node is configured with a different id.
    pub fn join(
        &mut self,
        registrations: Registrations,
        bootstrap: ClusterBootstrap,
        configured_id: Option<NodeId>,
    ) -> Result<NodeId, ControlError> {
        let before = std::mem::replace(
            &mut self.origin,
            DataDirOrigin::Member(registrations.clone(), bootstrap.clone()),
        );
        let identity = self.identity()?;
        if let Some(started) = configured_id.filter(|configured_id| *configured_id != identity.member.node) {
            return Err(ControlError::OtherNode { found: identity.member.node, started });
        }
        match before {
            DataDirOrigin::Member(..) => self.origin = before,
            DataDirOrigin::Standalone { .. } => {
                let state = self.state.0.concat();
                self.reset_as_sole_voter(&identity, state, self.state.1, LogPosition { term: 1, index: 1 })?;
            }
            DataDirOrigin::Empty => {
                let records = [LocalRecord::Bootstrapped(bootstrap), LocalRecord::Registered(registrations)]
                    .map(local_record);
                self.log.append(&[records.to_vec()]).map_err(ControlError::Log)?;
            }
        }
        Ok(identity.member.node)
    }

    /// Replaces the log with a snapshot of `state` at position `last`, with this node as the only voter.
    pub(super) fn reset_as_sole_voter(
        &mut self,
        identity: &MemberIdentity,
        state: Vec<Record>,
        version: u64,
        last: LogPosition,
    ) -> Result<(), ControlError> {
        let voters = Voters::new([identity.member]).ok_or_else(|| inconsistent("empty voter set"))?;
        let (vote, base) = (Vote { term: last.term, voted_for: None }, Some(SnapshotMeta { last, voters }));
        let write =
            RaftWrite { vote, base, first_index: last.index + 1, entries: Vec::new(), commit: last.index };
        let records = state.iter().cloned().chain(identity.records(write.clone()));
        self.log.snapshot(version, records).map_err(ControlError::Log)?;
        (self.state, self.writes) = ((vec![state], version), vec![write]);
        Ok(())
    }

    /// Starts the quorum and returns the control plane, which will register the node with `shards` shards.
    /// The returned channel yields the image version of that registration.
    ///
    /// # Errors
    /// Fails if the log is inconsistent or the cluster version is not supported.
    pub fn start(
        mut self,
        config: Arc<BrokerConfig>,
        cluster: ClusterClient,
        events: Receiver<ClusterEvent>,
        incarnation: u64,
        node: Record,
        shards: u32,
    ) -> Result<(ControlPlane, Receiver<u64>), ControlError> {
        let (identity, (stored, base)) = (self.identity()?, self.recover_raft_state(local_context(&config))?);
        let image = committed_image(&config, &stored, &base)?;
        let rebalanced = crate::disks::rebalanced_image(&config, &stored, &image)?;
        let base = (stored.base().last.index, Arc::new(base));
        let applied = base.0 + stored.committed().len() as u64;
        let registrations = image.registrations().unwrap_or_default();
        cluster.request(ClusterRequest::Start(Box::new(QuorumInit {
            member: identity.member,
            registrations,
            stored,
        })));
        let (registered, version) = bounded(1);
        let mut registration = vec![node, Record::Shards { node: identity.member.node.0, count: shards }];
        registration.extend(bootstrap_user::records(&config, &image).map_err(ControlError::Io)?);
        let in_cluster = ClusterState::new(
            cluster,
            events,
            RecoveredState { identity, base, applied, rebalanced },
            incarnation,
            registration,
            registered,
        );
        let control = ControlPlane {
            in_cluster: Some(Box::new(in_cluster)),
            ..ControlPlane::new(config, self.log, Arc::new(image), shards)
        };
        Ok((control, version))
    }
}

pub(super) fn local_context(config: &BrokerConfig) -> LocalContext {
    LocalContext { node: NodeId(config.server.node_id), settings: Arc::clone(&config.settings) }
}

/// Returns a placeholder context for an image that no shard uses.
pub(super) fn placeholder_context() -> LocalContext {
    LocalContext { node: NodeId(-1), settings: Arc::default() }
}

pub(super) fn local_record(record: LocalRecord) -> Record {
    Record::Local(Box::new(record))
}

/// Builds the image of a snapshot.
pub(super) fn image_from_snapshot(
    local: LocalContext,
    state: &[MetadataBatch],
    version: u64,
) -> Result<MetadataImage, InconsistentMetadata> {
    Ok(MetadataImage::empty(local)?
        .replay(state)?
        .at_version(version)
        .refresh_topic_configs(usize::MAX)
        .image)
}

/// Decodes the metadata record batches in Raft entries.
pub(super) fn decode_entries(entries: &[Entry]) -> Result<Vec<MetadataBatch>, InconsistentMetadata> {
    let mut batches = Vec::new();
    for entry in entries {
        if let EntryBody::Records(bytes) = &entry.body {
            batches.extend(decode_batches(bytes).map_err(InconsistentMetadata)?);
        }
    }
    Ok(batches)
}

fn inconsistent(reason: &str) -> ControlError {
    ControlError::Inconsistent(InconsistentMetadata(reason.to_owned()))
}
