//! Records the state of this node's disks in the metadata, at startup and when one fails.

use std::sync::Arc;

use broker_config::BrokerConfig;
use broker_config::ids::DiskSet;
use broker_consensus::quorum::PersistentState;
use broker_metadata::disks::NodeDisks;
use broker_metadata::image::{LocalContext, MetadataImage};
use broker_metadata::records::Record;

use crate::command::{Command, CommandContext, Decision, DecisionResult};
use crate::membership::{self, Membership};
use crate::metadata_log::LogContents;
use crate::{ControlError, open_log, placement};

/// Takes the local disk at this position offline. The sender repeats it until its image reflects it.
#[derive(Debug, Clone, Copy)]
pub struct FailDisk(pub u32);

impl Command for FailDisk {
    type Response = ();

    const IS_CLIENT_REQUEST: bool = false;

    fn decide(&self, context: &mut CommandContext<'_>) -> DecisionResult<()> {
        let (image, node) = (context.image, context.image.local_node());
        let mut disks = NodeDisks { count: context.config.disk_count(), ..image.disks_of(node) };
        disks.offline.insert(self.0);
        let is_news = disks != image.disks_of(node);
        let records = Vec::from_iter(is_news.then(|| disks.to_record(node, DiskSet::default())));
        Ok(Decision { records, response: () })
    }
}

/// Returns the record for the disks that this process has found, or `None` if the image is up to date.
///
/// A replacement either comes online in the same record that declares its replicas lost, or stays offline because
/// that would lose data. An empty log therefore never has the id of a replica that was in sync.
pub(crate) fn startup_record(config: &BrokerConfig, image: &MetadataImage) -> Option<Record> {
    let mut disks = NodeDisks { count: config.disk_count(), offline: config.startup_disks.offline };
    let (node, mut lost) = (image.local_node(), DiskSet::default());
    for &(disk, allows_data_loss) in &config.startup_disks.replacements {
        if allows_data_loss || image.partitions_needing_disk(disks, disk).next().is_none() {
            lost.insert(disk);
        } else {
            disks.offline.insert(disk);
        }
    }
    (lost.0 != 0 || disks != image.disks_of(node)).then(|| disks.to_record(node, lost))
}

/// Returns every image that may be the current one of a stopped node, oldest first. A cluster node has several if it
/// does not know whether its last entries are committed. The first image has the slots that the node will have
/// after starting with the configured disks. The caller must hold the lock on the data directory.
///
/// # Errors
/// Fails if the metadata log cannot be read, or if the node has never started.
pub fn stored_images(config: &BrokerConfig) -> Result<Vec<MetadataImage>, ControlError> {
    let dir = config.data_dir().join("metadata");
    let local = |node| LocalContext { node, settings: Arc::clone(&config.settings) };
    let mut contents = LogContents::default();
    open_log(&dir, |item| contents.add(item))?;
    if !membership::has_local_records(&contents) {
        let replay = |local| {
            let base = membership::image_from_snapshot(local, &contents.snapshot, contents.snapshot_version);
            base.and_then(|base| base.replay(&contents.batches)).map_err(ControlError::Inconsistent)
        };
        let node = replay(membership::placeholder_context())?.nodes().next().map(|node| node.id);
        let node =
            node.ok_or_else(|| ControlError::Cluster(format!("{} holds no metadata", dir.display())))?;
        let image = replay(local(node))?;
        let moves = placement::rebalance_records(&image, config.disk_count());
        return Ok(vec![image.replay(&[moves]).map_err(ControlError::Inconsistent)?]);
    }
    let mut member = Membership::open(&dir, 1)?;
    let node = member.identity()?.member.node;
    let (stored, mut image) = member.recover_raft_state(local(node))?;
    let uncertain = &stored.parts().0[stored.committed().len()..];
    let mut images = Vec::new();
    for entries in std::iter::once(stored.committed()).chain(uncertain.chunks(1)) {
        let next = membership::decode_entries(entries).and_then(|batches| image.replay(&batches));
        image = next.map_err(ControlError::Inconsistent)?;
        images.push(image.clone());
    }
    if let Some(rebalanced) = rebalanced_image(config, &stored, &images[0])? {
        images.insert(0, rebalanced);
    }
    Ok(images)
}

/// Returns the image by which a rebalance places the logs of a cluster node, or `None` unless the number of disks
/// changes. It includes the entries after `committed`, because the node may have applied them.
pub(crate) fn rebalanced_image(
    config: &BrokerConfig,
    stored: &PersistentState,
    committed: &MetadataImage,
) -> Result<Option<MetadataImage>, ControlError> {
    if config.disk_count() == committed.disks_of(committed.local_node()).count {
        return Ok(None);
    }
    let uncertain = membership::decode_entries(&stored.parts().0[stored.committed().len()..]);
    let newest = uncertain.and_then(|batches| committed.replay(&batches));
    let rebalanced =
        newest.and_then(|image| image.replay(&[placement::disk_split_records(&image, config.disk_count())]));
    rebalanced.map(Some).map_err(ControlError::Inconsistent)
}
