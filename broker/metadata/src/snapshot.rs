//! Converts an image into the minimal sequence of records that rebuilds it, which is the content of a
//! snapshot.

use crate::creators::Creator;
use crate::image::{MetadataImage, Topic};
use crate::records::Record;
use crate::version::NodeRoles;

impl MetadataImage {
    /// Returns the records that rebuild this image, except for its version, from an empty one.
    pub fn snapshot_records(&self) -> Vec<Record> {
        self.snapshot_iter().collect()
    }

    /// Like [`Self::snapshot_records`], but creates the records of each topic only when they are needed.
    pub fn snapshot_iter(&self) -> impl Iterator<Item = Record> {
        let mut records = vec![
            Record::Version { version: self.cluster_version },
            Record::Cluster { id: self.cluster_id.as_str().to_owned() },
        ];
        for node in self.nodes.values() {
            records.extend(node.registration.clone().map(Box::new).map(Record::Registration));
            let rack = node.rack.as_ref().map(|rack| rack.as_str().to_owned());
            records.push(Record::Node { node: node.id.0, rack, endpoints: node.endpoints.clone() });
            records.push(Record::Shards { node: node.id.0, count: node.shards });
            records.extend(
                (node.roles != NodeRoles::default())
                    .then_some(Record::Roles { node: node.id.0, roles: node.roles }),
            );
            records.extend(
                (node.disks.count > 1).then(|| node.disks.to_record(node.id, broker_config::ids::DiskSet(0))),
            );
            // This precedes all topics, so it bumps no leader epochs.
            if node.is_fenced || node.registration.is_some() {
                records.push(Record::Liveness { node: node.id.0, is_live: !node.is_fenced });
            }
        }
        let cluster_wide = self.cluster_overrides.iter().map(|entry| (None, entry));
        let per_node = self
            .node_overrides
            .iter()
            .flat_map(|(node, overrides)| overrides.iter().map(|entry| (Some(node.0), entry)));
        records.extend(cluster_wide.chain(per_node).map(|(node, (name, value))| Record::BrokerConfig {
            node,
            name: name.clone(),
            value: Some(value.clone()),
        }));
        for (entity, quotas) in self.client_quotas.entities() {
            records.extend(quotas.iter().map(|(quota, value)| entity.to_record(*quota, Some(*value))));
        }
        for (group, overrides) in self.configured_groups() {
            records.extend(overrides.iter().map(|(name, value)| Record::GroupConfig {
                group: group.as_str().to_owned(),
                name: name.clone(),
                value: Some(value.clone()),
            }));
        }
        records.extend(self.group_topics.iter().map(|(group, topics)| Record::GroupTopics {
            group: group.as_str().to_owned(),
            topics: topics.clone(),
        }));
        if self.backups.running.is_some() || !self.backups.finished.is_empty() {
            records.push(Record::Backup(Box::new(self.backups().clone())));
        }
        records.extend(self.users.snapshot_records());
        records.extend(self.links.snapshot_records());
        records.extend(self.losses.snapshot_records());
        records.extend(self.acls.list(None).map(|acl| Record::Acl(Box::new(acl.as_ref().clone()))));
        records
            .into_iter()
            .chain(self.topics().flat_map(|topic| topic_records(topic)))
            .chain(self.messaging.snapshot_records().map(Record::from))
            .chain(self.access_records().map(Record::from))
            .chain(self.remote.snapshot_records().map(Record::from))
            .chain([Record::NextLogId { next: self.next_log.0 }])
    }
}

fn topic_records(topic: &Topic) -> Vec<Record> {
    let mut records = Vec::with_capacity(1 + topic.partitions.len() + topic.overrides.len());
    let id = topic.id.0;
    records.push(Record::Topic { topic: id, name: topic.name.as_str().to_owned() });
    records.extend(topic.partitions.iter().map(|partition| Record::Partition {
        topic: id,
        index: partition.index,
        state: Box::new(partition.to_record()),
    }));
    records.extend(
        topic
            .partitions
            .iter()
            .filter(|partition| partition.reassignment.is_some())
            .map(|partition| partition.reassignment_record(topic.id)),
    );
    let with_min_start = topic.partitions.iter().filter(|partition| partition.min_start_offset.0 > 0);
    records.extend(with_min_start.map(|partition| Record::LogStart {
        topic: id,
        index: partition.index,
        start: partition.min_start_offset.0,
    }));
    let unproven = topic.partitions.iter().filter(|partition| partition.unproven_epoch.0 >= 0);
    records.extend(unproven.map(|partition| Record::UnprovenElection {
        topic: id,
        index: partition.index,
        epoch: partition.unproven_epoch.0,
    }));
    if topic.wanted_replicas > 0 {
        records.push(Record::WantedReplicas { topic: id, count: topic.wanted_replicas });
    }
    if topic.creator != Creator::NONE {
        records.push(Record::TopicCreator { topic: id, user: topic.creator.0 });
    }
    records.extend(topic.overrides.iter().map(|(name, value)| Record::TopicConfig {
        topic: id,
        name: name.clone(),
        value: Some(value.clone()),
    }));
    records
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::image::LocalContext;
    use crate::records::tests::{quota_and_group_samples, samples};
    use broker_config::Settings;
    use broker_config::ids::NodeId;

    #[test]
    fn snapshot_records_rebuild_the_same_image() {
        let local = LocalContext { node: NodeId(1), settings: Arc::new(Settings::default()) };
        let empty = MetadataImage::empty(local).unwrap();
        let mut samples = samples();
        samples.truncate(samples.len() - 1);
        samples.push(Record::BrokerConfig {
            node: Some(1),
            name: "log.segment.bytes".to_owned(),
            value: Some("1048576".to_owned()),
        });
        samples.extend(quota_and_group_samples());
        let image = empty.apply(&samples).unwrap().image;
        let rebuilt = empty.apply(&image.snapshot_records()).unwrap().image;
        assert_eq!(rebuilt.snapshot_records(), image.snapshot_records());
        assert_eq!(rebuilt.client_quotas(), image.client_quotas());
        assert_eq!(rebuilt.client_quotas().count(), 5);
        assert_eq!(rebuilt.group_overrides("g").unwrap()["share.isolation.level"], "read_committed");
        assert_eq!(rebuilt.accounted_bytes(), image.accounted_bytes());
        assert_eq!(rebuilt.topic("orders"), image.topic("orders"));
        assert_eq!((rebuilt.shard_loads(), image.shard_loads()), (&[1][..], &[1, 0][..]));
        assert_eq!(rebuilt.topic("orders").unwrap().config.segment_bytes, 1_048_576);
    }
}
