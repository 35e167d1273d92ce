//! The counts of discarded messages.

use std::collections::BTreeMap;

use serde_derive::{Deserialize, Serialize};

crate::operations! {
    "discards/list": List => Discards;
}

/// Adds up the discards of all shards of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub struct List {}

/// The discards since each node started.
#[derive(Debug, Serialize, Deserialize)]
pub struct Discards {
    /// One entry for each reason and resource.
    pub discards: Vec<Discard>,
    /// The IDs of the nodes whose counts are missing.
    pub missing_nodes: Vec<i32>,
}

/// The messages of one resource that were discarded for one reason.
#[derive(Debug, Serialize, Deserialize)]
pub struct Discard {
    /// The topic, queue or other resource, as shown to an operator.
    pub resource: String,
    /// The name of the rule that discarded the messages.
    pub reason: String,
    /// What triggers that rule.
    pub cause: String,
    /// Whether an operator should look into these discards.
    pub needs_attention: bool,
    /// The number of messages.
    pub messages: u64,
    /// The time since the latest discard.
    pub age_ms: u64,
    /// The metric labels that identify the resource.
    #[serde(flatten)]
    pub labels: BTreeMap<String, String>,
}
