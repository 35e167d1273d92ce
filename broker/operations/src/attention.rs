//! The list "Needs attention", and the backlogs of all protocols.
//!
//! The responses omit the resources that the caller may not see. They are a few seconds old.

use serde_derive::{Deserialize, Serialize};

use crate::Reference;

crate::operations! {
    "attention/list": List => Attention;
    "attention/history": History => Vec<Point>;
}

/// Lists the symptoms and the largest backlogs.
#[derive(Serialize, Deserialize)]
pub struct List {}

/// Returns up to an hour of a backlog, oldest first. The intervals between the points differ.
#[derive(Serialize, Deserialize)]
pub struct History {
    /// A `group`, `share-group`, `queue` or `mqtt-session`, or `None` for the sum of all backlogs.
    pub of: Option<Reference>,
}

/// The response to [`List`].
#[derive(Default, Serialize, Deserialize)]
pub struct Attention {
    /// The symptoms, most urgent first.
    pub attention: Vec<Entry>,
    /// The number of symptoms in the whole cluster that exceeded the limits of the list.
    pub omitted: u64,
    /// The largest backlogs, largest first.
    pub backlogs: Vec<Backlog>,
    /// The IDs of the live nodes that did not report, so that the lists may be incomplete.
    pub missing_nodes: Vec<i32>,
}

/// One symptom.
#[derive(Serialize, Deserialize)]
pub struct Entry {
    /// `disk-filling`, `forward-paused`, `stuck`, `rebalancing`, `nearly-full`, `no-consumers`, `falling-behind`,
    /// `dead-letters`, `dead-end`, `commit-waiting` or `unknown`.
    pub symptom: String,
    /// The resource that has the symptom.
    #[serde(flatten)]
    pub subject: Reference,
    /// The protocol of its clients.
    pub protocol: Option<String>,
    /// The client that causes the symptom, or the last consumer if there is none anymore.
    pub client: Option<String>,
    /// When the symptom began, in milliseconds since the Unix epoch.
    pub since_ms: i64,
    /// The number in the summary: seconds for a disk, rebalances for `rebalancing`, and otherwise messages.
    pub count: u64,
    /// A clause that states the symptom.
    pub summary: String,
    /// A clause about its cause.
    pub detail: Option<String>,
    /// The ID of the first record that a stuck consumer has not finished, if it is known.
    pub record: Option<String>,
    /// A sentence that says how to end the symptom.
    pub remedy: Option<String>,
    /// The command line to run next.
    pub command: String,
}

/// The messages that the consumers of a resource have not finished.
#[derive(Serialize, Deserialize)]
pub struct Backlog {
    /// The resource.
    #[serde(flatten)]
    pub subject: Reference,
    /// The protocol of its consumers.
    pub protocol: String,
    /// The number of messages.
    pub messages: u64,
    /// The age of the oldest one, if it is known.
    pub lag_seconds: Option<u64>,
    /// The number of connected consumers.
    pub consumers: u32,
}

/// A backlog at one time.
#[derive(Serialize, Deserialize)]
pub struct Point {
    /// The time in milliseconds since the Unix epoch.
    pub at_ms: i64,
    /// The number of messages.
    pub messages: u64,
    /// The age of the oldest one, if it is known.
    pub lag_seconds: Option<u32>,
}
