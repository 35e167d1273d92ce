//! The administrative operations for which Kafka has no API, such as creating a link.
//!
//! This crate declares the name, the request and the response of each [`Operation`] once, for the broker that serves it
//! and the tools that invoke it. Both travel as JSON. Most responses are also the output of `--json` and of the admin
//! API, so their field names are a public interface.
//!
//! All encoding goes through [`to_json`], [`to_json_text`] and [`from_json`], so that few serializers are compiled for
//! each type.
//!
//! See `design/metadata.md` for the design and its reasons.
#![forbid(unsafe_code)]

pub mod access;
pub mod attention;
pub mod backup;
pub mod connections;
pub mod discards;
pub mod disk_probe;
pub mod flow;
pub mod forwards;
pub mod groups;
pub mod inventory;
pub mod link;
pub mod mqtt;
pub mod mqtt_rule;
pub mod namespace;
pub mod node;
mod reference;
pub mod remote;
pub mod replication;
pub mod route;
pub mod shards;
pub mod traffic;

use serde::de::DeserializeOwned;
use serde::ser::Serialize;
use serde_derive::{Deserialize, Serialize};
use serde_json::Value;

pub use self::reference::Reference;

/// The request of an operation. [`operations!`] implements it.
pub trait Operation: Serialize + DeserializeOwned + 'static {
    /// The name, in the form `feature/action`.
    const NAME: &'static str;
    /// The response to a successful request.
    type Response: Serialize + DeserializeOwned + 'static;
}

/// Declares operations, each as `"feature/action": Request => Response;`.
#[macro_export]
macro_rules! operations {
    ($($name:literal: $request:ty => $response:ty;)+) => {$(
        impl $crate::Operation for $request {
            const NAME: &'static str = $name;
            type Response = $response;
        }
    )+};
}

/// An operation that returns a list one [`Page`] at a time.
pub trait Paged: Operation<Response = Page<Self::Item>> {
    /// An element of the list.
    type Item;

    /// Makes the request continue after a page whose [`Page::next`] was `next`.
    fn continue_after(&mut self, next: String);
}

/// One page of a list.
#[derive(Debug, Serialize, Deserialize)]
pub struct Page<T> {
    /// The elements on this page.
    pub items: Vec<T>,
    /// The position at which the list continues, or `None` on the last page.
    pub next: Option<String>,
    /// The IDs of the nodes that did not respond, so that the list may be incomplete.
    pub missing_nodes: Vec<i32>,
}

impl<T> Page<T> {
    /// Returns the last page of a list to which all nodes have contributed.
    pub fn last(items: Vec<T>) -> Self {
        Self { items, next: None, missing_nodes: Vec::new() }
    }
}

/// Converts a request, a response or a part of one to JSON, with the keys of every object ordered by name.
///
/// # Panics
/// Panics if the type has a map whose keys are neither strings nor numbers.
pub fn to_json<T: Serialize + ?Sized>(message: &T) -> Value {
    serde_json::to_value(message).unwrap_or_else(|error| panic!("a message has no JSON form: {error}"))
}

/// Like [`to_json`], but writes text without building a document first. A shard can thus encode a large response
/// without a long pause. The keys are in no particular order.
pub fn to_json_text<T: Serialize>(message: &T) -> String {
    serde_json::to_string(message).unwrap_or_else(|error| panic!("a message has no JSON form: {error}"))
}

/// Converts JSON to a request or a response. Unknown fields are ignored, so that a later release can add some.
pub fn from_json<T: DeserializeOwned>(json: Value) -> Result<T, serde_json::Error> {
    serde_json::from_value(json)
}
