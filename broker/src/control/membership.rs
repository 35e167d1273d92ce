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
use crate::cluster::messages::{Ask, Begin, Event};
use crate::cluster::{Client, Past};
use crate::config::BrokerConfig;
use crate::ids::NodeId;
use crate::metadata::image::{Inconsistent, Local, MetadataImage};
use crate::metadata::records::Record;
use crate::metadata::records::member::{Disk, Founding, MemberRecord};
use crate::metadata::records::seat::{Seat, Seats};
use crate::metadata::version;
use crate::quorum::{Base, Body, Entry, Index, Member, Point, Stored, Vote, Voters, Write};

/// See the module.
#[derive(Debug)]
pub struct Membership {
    pub(super) log: MetadataLog,
    /// Its data folder.
    pub disk: Disk,
    /// What it is, by that.
    pub past: Past,
    /// See [`MemberRecord::Served`].
    pub has_served: bool,
    /// With its version.
    state: (Vec<Group>, u64),
    writes: Vec<Write>,
}

/// Who a member is.
#[derive(Debug, Clone)]
pub(super) struct Who {
    pub(super) member: Member,
    pub(super) disk: Disk,
    pub(super) founding: Founding,
    /// As of when it got its own.
    pub(super) seats: Seats,
    pub(super) has_served: bool,
}

impl Who {
    /// What a snapshot has behind the state.
    pub(super) fn records(&self, write: Write) -> impl Iterator<Item = Record> {
        let all = [
            MemberRecord::Disk(self.disk),
            MemberRecord::Founded(self.founding.clone()),
            MemberRecord::Seated(self.seats.clone()),
        ];
        all.into_iter()
            .chain(self.has_served.then_some(MemberRecord::Served))
            .chain([MemberRecord::Written(write)])
            .map(own)
    }
}

/// Refuses a cluster's folder to a node that is alone.
///
/// # Errors
/// It is one.
pub fn check_folder(config: &BrokerConfig, found: &Found) -> Result<(), ControlError> {
    if config.cluster.is_none() && is_of_member(found) {
        let folder = config.whole_data_dir();
        let text = format!(
            "{} is of a node of a cluster: start it with --cluster and the list of all nodes",
            folder.display()
        );
        return Err(ControlError::Cluster(text));
    }
    Ok(())
}

fn is_of_member(found: &Found) -> bool {
    found.snapshot.iter().chain(&found.groups).flatten().any(|record| matches!(record, Record::Member(_)))
}

impl Membership {
    /// Opens the log in a folder. A new one gets the id of its disk, and is laid out for so many shards. That of a lone node stays as it is.
    ///
    /// # Errors
    /// A log that cannot be trusted or written.
    pub fn open(dir: &Path, shards: u32) -> Result<Self, ControlError> {
        let (log, mut found) = open_log(dir)?;
        let id = u64::from_le_bytes(reactor::blocking::random_bytes().map_err(ControlError::Io)?);
        let (is_of_member, disk, state) =
            (is_of_member(&found), Disk { id, shards }, (Vec::new(), found.snapshot_version));
        let mut this = Self { log, disk, past: Past::None, has_served: false, state, writes: Vec::new() };
        if !is_of_member {
            let image = image_of(nobody(), &found.snapshot, found.snapshot_version);
            let image =
                image.and_then(|image| image.replay(&found.groups)).map_err(ControlError::Inconsistent)?;
            if let Some(node) = image.nodes().next() {
                this.past = Past::Alone { cluster_id: image.cluster_id().to_string(), node: node.id };
                (this.state, this.has_served) = ((vec![image.state()], image.version()), true);
            } else {
                this.log.append(&[vec![own(MemberRecord::Disk(disk))]]).map_err(ControlError::Log)?;
            }
            return Ok(this);
        }
        let is_own = |record: &mut Record| matches!(record, Record::Member(_));
        let of_snapshot: Vec<Record> =
            found.snapshot.iter_mut().flat_map(|group| group.extract_if(.., is_own)).collect();
        for record in of_snapshot.into_iter().chain(found.groups.into_iter().flatten()) {
            let Record::Member(record) = record else {
                return Err(wrong("a record that no quorum has written"));
            };
            match (*record, &mut this.past) {
                (MemberRecord::Disk(known), _) => this.disk = known,
                (MemberRecord::Founded(known), past) => *past = Past::Member(known.seats(), known),
                (MemberRecord::Seated(known), Past::Member(seats, _)) => *seats = known,
                (MemberRecord::Seated(_), _) => return Err(wrong("seats of no cluster")),
                (MemberRecord::Served, _) => this.has_served = true,
                (MemberRecord::Written(write), _) => this.writes.push(write),
            }
        }
        this.state.0 = found.snapshot;
        Ok(this)
    }

    /// The last entry that it has of the quorum's log.
    pub fn last_index(&self) -> Index {
        self.writes.last().map_or(0, |write| (write.first + write.entries.len() as u64).saturating_sub(1))
    }

    /// Makes durable of which cluster it is; answers as which node. From now on a folder that was a lone node's is none.
    ///
    /// # Errors
    /// The log cannot be written, or the node was told another number.
    pub fn join(
        &mut self,
        (seats, founding): (Seats, Founding),
        told: Option<NodeId>,
    ) -> Result<NodeId, ControlError> {
        let before = std::mem::replace(&mut self.past, Past::Member(seats.clone(), founding.clone()));
        let who = self.who()?;
        if let Some(started) = told.filter(|told| *told != who.member.node) {
            return Err(ControlError::OtherNode { found: who.member.node, started });
        }
        match before {
            Past::Member(..) => self.past = before,
            Past::Alone { .. } => {
                let state = self.state.0.concat();
                self.begin_anew(&who, (state, self.state.1), Point { term: 1, index: 1 })?;
            }
            Past::None => {
                let records = [MemberRecord::Founded(founding), MemberRecord::Seated(seats)].map(own);
                self.log.append(&[records.to_vec()]).map_err(ControlError::Log)?;
            }
        }
        Ok(who.member.node)
    }

    /// All before is replaced by a state behind this entry, and this node is the only voter.
    pub(super) fn begin_anew(
        &mut self,
        who: &Who,
        (state, version): (Vec<Record>, u64),
        last: Point,
    ) -> Result<(), ControlError> {
        let voters = Voters::new([who.member]).ok_or_else(|| wrong("no voter"))?;
        let (vote, base) = (Vote { term: last.term, of: None }, Some(Base { last, voters }));
        let write = Write { vote, base, first: last.index + 1, entries: Vec::new(), commit: last.index };
        let all: Vec<Record> = state.iter().cloned().chain(who.records(write.clone())).collect();
        self.log.snapshot(version, &all).map_err(ControlError::Log)?;
        (self.state, self.writes) = ((vec![state], version), vec![write]);
        Ok(())
    }

    pub(super) fn who(&self) -> Result<Who, ControlError> {
        let Past::Member(seats, founding) = self.past.clone() else {
            return Err(ControlError::Cluster("this data folder is of no cluster".to_owned()));
        };
        let member = seats
            .of(self.disk.id)
            .and_then(Seat::member)
            .ok_or_else(|| wrong("a cluster without this node"))?;
        Ok(Who { member, disk: self.disk, founding, seats, has_served: self.has_served })
    }

    /// What the quorum has had it write, and the image that this begins behind.
    pub(super) fn stored(&mut self, local: Local) -> Result<(Stored, MetadataImage), ControlError> {
        let mut stored =
            Stored::new(self.who()?.founding.voters().ok_or_else(|| wrong("founders that cannot be"))?);
        self.writes.drain(..).try_for_each(|write| stored.add(write)).map_err(wrong)?;
        let (state, version) = std::mem::take(&mut self.state);
        Ok((stored, image_of(local, &state, version).map_err(ControlError::Inconsistent)?))
    }

    /// Lets the quorum begin. The control plane registers the node with so many shards, and says in which version of the image.
    ///
    /// # Errors
    /// What the log has does not fit together.
    pub fn begin(
        mut self,
        config: Arc<BrokerConfig>,
        (cluster, events, life): (Client, Receiver<Event>, u64),
        (node, shards): (Record, u32),
    ) -> Result<(Control, Receiver<u64>), ControlError> {
        let (who, (stored, base)) = (self.who()?, self.stored(local(&config))?);
        let groups = groups_of(stored.committed()).map_err(ControlError::Inconsistent)?;
        let image = base.replay(&groups).map_err(ControlError::Inconsistent)?.renew_topics(usize::MAX).image;
        if let Some(own) = config.cluster.as_ref().filter(|own| own.version < image.cluster_version()) {
            return Err(ControlError::Cluster(version::too_old(image.cluster_version(), own.version)));
        }
        let base = (stored.base().last.index, Arc::new(base));
        let applied = base.0 + stored.committed().len() as u64;
        let seats = image.seats().unwrap_or_default();
        cluster.ask(Ask::Begin(Box::new(Begin { own: who.member, seats, stored })));
        let (registered, version) = bounded(1);
        let registration = vec![node, Record::Shards { node: who.member.node.0, count: shards }];
        let in_cluster =
            InCluster::new((cluster, events), (who, life), (base, applied), (registration, registered));
        let control = Control {
            in_cluster: Some(Box::new(in_cluster)),
            ..Control::of(config, self.log, Arc::new(image), shards)
        };
        Ok((control, version))
    }
}

pub(super) fn local(config: &BrokerConfig) -> Local {
    Local { node: NodeId(config.server.node_id), settings: Arc::clone(&config.settings) }
}

/// For an image that no shard uses.
pub(super) fn nobody() -> Local {
    Local { node: NodeId(-1), settings: Arc::default() }
}

pub(super) fn own(record: MemberRecord) -> Record {
    Record::Member(Box::new(record))
}

/// The image of a snapshot.
pub(super) fn image_of(local: Local, state: &[Group], version: u64) -> Result<MetadataImage, Inconsistent> {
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
