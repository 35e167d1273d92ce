//! The group hosts of one shard: one for each partition of `__consumer_offsets` that the shard leads.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;

use storage::fair_turns::FairTurns;
use wire::kafka::{ErrorCode, Uuid};

use super::group::consumer::Catalog;
use super::group::strays::{Added, Place, Settling};
use super::host::GroupHost;
use super::jobs::Jobs;
use super::{GroupMemory, GroupPolicy, Record, TopicsNow, limits};
use crate::metadata::image::MetadataImage;
use crate::shard::partition::Partition;
use crate::shard::shard::Shard;

/// What the hosts of a shard share.
pub struct Shared {
    pub(super) policy: GroupPolicy,
    pub(super) memory: Rc<GroupMemory>,
    pub(super) settling: Settling,
    pub(super) jobs: Jobs,
    /// What those who send much may have on its way to the disk ([`GroupHost::turn`]).
    pub(super) heavy: Rc<FairTurns>,
    /// Which knows the topics.
    pub(super) shard: Option<Rc<Shard>>,
}

impl TopicsNow for Shard {
    fn has(&self, name: &str, id: &Uuid) -> bool {
        self.has_topic(name, id)
    }

    fn catalog(&self) -> Arc<dyn Catalog> {
        self.image()
    }
}

impl Shared {
    /// For a node of so many shards; hosts open when [`GroupHosts::settled`] was called for each of them. Without a shard nobody knows
    /// which topics are gone.
    pub fn new(policy: GroupPolicy, bytes_max: usize, shards: u32, shard: Option<Rc<Shard>>) -> Rc<Shared> {
        Rc::new(Shared {
            policy,
            memory: GroupMemory::new(bytes_max),
            settling: Settling::new(shards),
            jobs: Jobs::new(),
            heavy: FairTurns::new(limits::HEAVY_POSITIONS_BYTES),
            shard,
        })
    }

    /// The topics that there are now.
    pub(super) fn topics(&self) -> Option<Arc<MetadataImage>> {
        self.shard.as_ref().map(|shard| shard.image())
    }
}

/// Hosts by index of their partition.
pub struct GroupHosts {
    shared: Rc<Shared>,
    hosts: RefCell<BTreeMap<i32, Rc<GroupHost>>>,
}

impl GroupHosts {
    /// No host yet.
    pub fn new(shared: Rc<Shared>) -> GroupHosts {
        GroupHosts { shared, hosts: RefCell::default() }
    }

    /// Begins to host the groups of a partition, one of so many, unless they are hosted already. `topics` are those that there are,
    /// when the partition may have been there before.
    pub fn take(
        &self,
        partition: &Rc<Partition>,
        (count, added): (u32, Added),
        topics: Option<Arc<MetadataImage>>,
    ) {
        let place = Place { index: partition.id.index, count, added };
        self.hosts
            .borrow_mut()
            .entry(place.index)
            .or_insert_with(|| GroupHost::start(partition.clone(), place, self.shared.clone(), topics));
    }

    /// The host of a partition.
    pub fn get(&self, index: i32) -> Option<Rc<GroupHost>> {
        self.hosts.borrow().get(&index).cloned()
    }

    /// Every host.
    pub fn all(&self) -> Vec<Rc<GroupHost>> {
        self.hosts.borrow().values().cloned().collect()
    }

    /// Groups of all hosts.
    pub fn group_count(&self) -> usize {
        self.hosts.borrow().values().map(|host| host.group_count()).sum()
    }

    /// Where their long work is done.
    pub fn jobs(&self) -> &Jobs {
        &self.shared.jobs
    }

    /// Memory of all hosts.
    pub fn memory(&self) -> &GroupMemory {
        &self.shared.memory
    }

    /// Records of groups that lie in partitions here and belong to others, when all logs are read.
    pub async fn strays(&self) -> Vec<Record> {
        let mut strays = Vec::new();
        for host in self.all() {
            strays.extend(host.strays().await);
        }
        strays
    }

    /// Takes in strays of a partition that is hosted here.
    ///
    /// # Errors
    /// They are not durable here.
    pub async fn adopt(&self, index: i32, strays: Vec<Record>) -> Result<(), ErrorCode> {
        let host = self.get(index).ok_or(ErrorCode::NotCoordinator)?;
        host.adopt(strays).await
    }

    /// The strays of this shard are durable elsewhere, but for those whose home is one of these: the others go from here.
    pub async fn forget_strays(&self, homes_not_reached: &BTreeSet<i32>) {
        for host in self.all() {
            host.forget_strays(homes_not_reached).await;
        }
    }

    /// One more shard has no strays any more, or none that could be moved.
    pub fn settled(&self) {
        self.shared.settling.add();
    }

    /// The shard's image has lost topics: positions of them are forgotten.
    pub fn topics_deleted(&self) {
        for host in self.hosts.borrow().values() {
            host.topics_deleted();
        }
    }

    /// Gives up the groups of one partition, if they are hosted here: its leadership has ended.
    pub fn stop(&self, index: i32) {
        let host = self.hosts.borrow_mut().remove(&index);
        if let Some(host) = host {
            host.stop();
        }
    }

    /// Gives all of them up: the shard stops.
    pub fn stop_all(&self) {
        for host in self.hosts.take().into_values() {
            host.stop();
        }
    }
}
