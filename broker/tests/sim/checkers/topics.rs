//! Checks that topics whose creation was acknowledged exist with their partitions and configs, and that those
//! whose deletion was acknowledged do not, whatever happened to the metadata log in between. A rejected
//! change must never take effect.

use std::collections::BTreeMap;

use wire::kafka::Uuid;

use super::Verdict;
use crate::history::{Settings, Topic, TopicState};

/// Checks the partition counts that `Metadata` returned, by topic ID.
pub(crate) fn listed(topics: &[Topic], listed: &BTreeMap<Uuid, usize>) -> Verdict {
    for topic in topics {
        let found = listed.get(&topic.id);
        let is_valid = match topic.state {
            TopicState::Live => found == Some(&topic.partitions.len()),
            TopicState::Deleting => true,
            TopicState::Deleted => found.is_none(),
        };
        if !is_valid {
            let expected = topic.partitions.len();
            return Err(format!(
                "{} is {:?} with {expected} partitions, but Metadata lists {found:?}",
                topic.name, topic.state
            ));
        }
    }
    Ok(())
}

/// Checks the configs that `DescribeConfigs` returned for a topic.
pub(crate) fn check_configs(expected: &Settings, actual: &Settings) -> Verdict {
    if expected == actual {
        Ok(())
    } else {
        Err(format!("the topic's configs are {actual:?}, expected {expected:?}"))
    }
}
