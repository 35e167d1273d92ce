//! What clients may do with the topics in which coordinators keep their state. This is the one place that says so, and every
//! look-up for a client ([`view`](super::view)) asks here.
//!
//! Such a topic is the memory of its coordinator. Who writes to it moves the positions of others, and who trims, grows or
//! deletes it loses them, so nobody may, whoever it is. What the broker itself does with these topics does not ask here.
//!
//! Kafka 4.x refuses writing and trimming with the same code, but for writes of a client that calls itself
//! `__admin_client`; it lets clients grow and delete these topics, and groups have no positions afterwards.

use reactor::planted::{Planted, planted};

use super::topic_name::{self, OFFSETS_TOPIC, TRANSACTIONS_TOPIC};
use super::view::Operation;
use crate::config::BrokerConfig;

/// Whether clients may do this with a topic of this name. All refusals have the code `INVALID_TOPIC_EXCEPTION`.
///
/// # Errors
/// A sentence for the client.
pub(super) fn check(topic: &str, operation: Operation) -> Result<(), &'static str> {
    if !topic_name::is_internal(topic) {
        return Ok(());
    }
    match operation {
        // Its coordinator keeps what it needs whatever the settings are, and takes the number of partitions as it is.
        Operation::Describe | Operation::DescribeConfigs | Operation::Read | Operation::Configure => Ok(()),
        Operation::Create | Operation::CreateOnUse if topic_name::is_coordinated(topic) => Ok(()),
        Operation::Create | Operation::CreateOnUse => {
            Err("The coordinator of this internal topic is not built yet.")
        }
        // Earlier versions let clients make these, and nothing is kept there.
        Operation::Delete if !topic_name::is_coordinated(topic) => Ok(()),
        Operation::Write if planted(Planted::ClientsWriteOffsets) => Ok(()),
        Operation::Write => Err("Cannot append to an internal topic: its coordinator keeps its state there."),
        Operation::Trim => Err("Cannot delete records of an internal topic: its coordinator needs them."),
        Operation::Grow if planted(Planted::ClientsGrowOffsets) => Ok(()),
        Operation::Grow => Err(
            "Cannot add partitions to an internal topic: its coordinator would not find what it has kept.",
        ),
        Operation::Delete => {
            Err("Cannot delete an internal topic: all that its coordinator keeps would be lost.")
        }
    }
}

/// Partitions and replicas that are set for the topic of a coordinator.
pub fn shape(topic: &str, config: &BrokerConfig) -> Option<(i32, i16)> {
    match topic {
        OFFSETS_TOPIC => {
            Some((config.group.offsets_topic_partitions, config.group.offsets_topic_replication_factor))
        }
        TRANSACTIONS_TOPIC => Some((config.transaction.partitions, config.transaction.replication_factor)),
        _ => None,
    }
}

/// Partitions that the topic of a coordinator may have whatever is set: Kafka's default.
const OFFSETS_PARTITIONS_USUAL: i32 = 50;

/// Whether a topic of this name may be made with so many partitions, where their number is as `configured`. Nobody can
/// take back what is asked here, and each partition of a coordinator keeps some megabytes of the disk.
///
/// # Errors
/// A sentence for the client; the code is `POLICY_VIOLATION`.
pub fn check_partitions(topic: &str, partitions: usize, configured: i32) -> Result<(), String> {
    let most = configured.max(OFFSETS_PARTITIONS_USUAL);
    if topic_name::is_coordinated(topic) && partitions > most as usize {
        let of = if topic == OFFSETS_TOPIC { "offsets.topic" } else { "transaction.state.log" };
        return Err(format!("{topic} may have {most} partitions at most: see {of}.num.partitions."));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_operator_decides_on_very_many_partitions_for_positions() {
        assert!(
            check_partitions(OFFSETS_TOPIC, 50, 3).is_ok() && check_partitions(OFFSETS_TOPIC, 51, 3).is_err()
        );
        assert!(
            check_partitions(OFFSETS_TOPIC, 200, 200).is_ok() && check_partitions("orders", 200, 3).is_ok()
        );
    }

    #[test]
    fn clients_may_look_at_internal_topics_and_change_nothing_that_is_kept_there() {
        use Operation::{Configure, Create, CreateOnUse, Delete, Grow, Read, Trim, Write};
        for topic in ["__consumer_offsets", "__transaction_state", "__share_group_state"] {
            assert!([Read, Configure].iter().all(|allowed| check(topic, *allowed).is_ok()));
            assert!([Write, Trim, Grow].iter().all(|refused| check(topic, *refused).is_err()));
        }
        for (topic, is_used) in
            [("__consumer_offsets", true), ("__transaction_state", true), ("__share_group_state", false)]
        {
            assert!([Create, CreateOnUse].iter().all(|made| check(topic, *made).is_ok() == is_used));
            assert_eq!(check(topic, Delete).is_err(), is_used);
        }
        assert!([Write, Trim, Grow, Delete].iter().all(|any| check("orders", *any).is_ok()));
    }
}
