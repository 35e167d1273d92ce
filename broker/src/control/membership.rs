//! The metadata log of a node of a cluster, from when it is opened until the control thread has it. Decision 0023.
//!
//! It has the files, frames and crash order of a lone node's. Its groups are the node's [own records](MemberRecord), above all what the
//! quorum has it write; the cluster's records are inside of those. A snapshot has the state, and the node's own records behind it.

use std::path::Path;
use std::sync::Arc;

use async_channel::{Receiver, bounded};

use super::controller::InCluster;
use super::metadata_log::{Found, Group, MetadataLog, decode_groups};
use super::{Control, ControlError, open_log};
use crate::cluster::Client;
use crate::cluster::messages::{Ask, Begin, Event};
use crate::config::BrokerConfig;
use crate::ids::NodeId;
use crate::metadata::image::{Inconsistent, Local, MetadataImage};
use crate::metadata::records::Record;
use crate::metadata::records::member::{Disk, Founding, MemberRecord};
use crate::quorum::{Body, Entry, Member, Stored, Write};

/// See the module.
#[derive(Debug)]
pub struct Membership {
    log: MetadataLog,
    /// Its data folder.
    pub disk: Disk,
    /// None until it is of a cluster.
    pub founding: Option<Founding>,
    /// See [`MemberRecord::Served`].
    pub has_served: bool,
    /// With its version.
    state: (Vec<Group>, u64),
    writes: Vec<Write>,
}

/// Refuses a cluster's folder to a node that is alone, and the other way round.
///
/// # Errors
/// Which of the two it is.
pub fn check_folder(config: &BrokerConfig, found: &Found) -> Result<(), ControlError> {
    let mut records = found.snapshot.iter().chain(&found.groups).flatten().peekable();
    let (is_empty, folder) = (records.peek().is_none(), config.whole_data_dir());
    let (is_of_member, folder) =
        (records.any(|record| matches!(record, Record::Member(_))), folder.display());
    match config.cluster {
        None if is_of_member => Err(format!("{folder} is of a node of a cluster: start it with --cluster and the list of all nodes")),
        Some(_) if !is_of_member && !is_empty => {
            Err(format!("{folder} is of a broker that was alone, which cannot become one of a cluster yet: use an empty folder"))
        }
        _ => Ok(()),
    }
    .map_err(ControlError::Cluster)
}

impl Membership {
    /// Opens the log in a folder. A new one gets the id of its disk, and is laid out for so many shards.
    ///
    /// # Errors
    /// A log that cannot be trusted or written, or is of a lone node.
    pub fn open(config: &BrokerConfig, dir: &Path, shards: u32) -> Result<Self, ControlError> {
        let (mut log, mut found) = open_log(dir)?;
        check_folder(config, &found)?;
        let is_own = |record: &mut Record| matches!(record, Record::Member(_));
        let of_snapshot: Vec<Record> =
            found.snapshot.iter_mut().flat_map(|group| group.extract_if(.., is_own)).collect();
        let (mut disk, mut founding, mut has_served, mut writes) = (None, None, false, Vec::new());
        for record in of_snapshot.into_iter().chain(found.groups.into_iter().flatten()) {
            let Record::Member(record) = record else {
                return Err(wrong("a record that no quorum has written"));
            };
            match *record {
                MemberRecord::Disk(known) => disk = Some(known),
                MemberRecord::Founded(known) => founding = Some(known),
                MemberRecord::Served => has_served = true,
                MemberRecord::Written(write) => writes.push(write),
            }
        }
        let disk = if let Some(disk) = disk {
            disk
        } else {
            let id = u64::from_le_bytes(reactor::blocking::random_bytes().map_err(ControlError::Io)?);
            log.append(&[vec![own(MemberRecord::Disk(Disk { id, shards }))]]).map_err(ControlError::Log)?;
            Disk { id, shards }
        };
        Ok(Self { log, disk, founding, has_served, state: (found.snapshot, found.snapshot_version), writes })
    }

    /// Makes durable of which cluster it is; answers as whom.
    ///
    /// # Errors
    /// The log cannot be written, or the node was told another number.
    pub fn join(&mut self, founding: &Founding, told: Option<NodeId>) -> Result<Member, ControlError> {
        let member = founding.member(self.disk.id).ok_or_else(|| wrong("a cluster without this node"))?;
        if let Some(started) = told.filter(|told| *told != member.node) {
            return Err(ControlError::OtherNode { found: member.node, started });
        }
        if self.founding.is_none() {
            self.log
                .append(&[vec![own(MemberRecord::Founded(founding.clone()))]])
                .map_err(ControlError::Log)?;
            self.founding = Some(founding.clone());
        }
        Ok(member)
    }

    /// Lets the quorum begin. The control plane registers the node by `registration`, and says in which version of the image.
    ///
    /// # Errors
    /// What the log has does not fit together.
    pub fn begin(
        self,
        config: Arc<BrokerConfig>,
        (cluster, events): (Client, Receiver<Event>),
        registration: Record,
    ) -> Result<(Control, Receiver<u64>), ControlError> {
        let Self { log, disk, founding, has_served, state: (state, version), writes } = self;
        let founding = founding.ok_or_else(|| wrong("no cluster"))?;
        let (own, voters) = founding
            .member(disk.id)
            .zip(founding.voters())
            .ok_or_else(|| wrong("founders that cannot be"))?;
        let mut stored = Stored::new(voters);
        writes.into_iter().try_for_each(|write| stored.add(write)).map_err(wrong)?;
        let base = (
            stored.base().last.index,
            Arc::new(image_of(&config, &state, version).map_err(ControlError::Inconsistent)?),
        );
        let groups = groups_of(stored.committed()).map_err(ControlError::Inconsistent)?;
        let image =
            base.1.replay(&groups).map_err(ControlError::Inconsistent)?.renew_topics(usize::MAX).image;
        let applied = base.0 + stored.committed().len() as u64;
        cluster.ask(Ask::Begin(Box::new(Begin { own, members: founding.members().collect(), stored })));
        let (registered, version) = bounded(1);
        let in_cluster = InCluster::new(
            (cluster, events),
            (disk, founding, has_served),
            (base, applied),
            (registration, registered),
        );
        let control = Control {
            in_cluster: Some(Box::new(in_cluster)),
            ..Control::of(config, log, Arc::new(image), disk.shards)
        };
        Ok((control, version))
    }
}

pub(super) fn own(record: MemberRecord) -> Record {
    Record::Member(Box::new(record))
}

/// The image of a snapshot.
pub(super) fn image_of(
    config: &BrokerConfig,
    state: &[Group],
    version: u64,
) -> Result<MetadataImage, Inconsistent> {
    let local = Local { node: NodeId(config.server.node_id), settings: Arc::clone(&config.settings) };
    Ok(MetadataImage::empty(local)?.replay(state)?.at_version(version).renew_topics(usize::MAX).image)
}

/// The cluster's records in entries of the quorum.
pub(super) fn groups_of(entries: &[Entry]) -> Result<Vec<Group>, Inconsistent> {
    let mut groups = Vec::new();
    for entry in entries {
        if let Body::Group(bytes) = &entry.body {
            groups.extend(decode_groups(bytes).map_err(Inconsistent)?);
        }
    }
    Ok(groups)
}

fn wrong(what: &str) -> ControlError {
    ControlError::Inconsistent(Inconsistent(what.to_owned()))
}
