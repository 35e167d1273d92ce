//! The way in which operations name a resource of any protocol.

use serde_derive::{Deserialize, Serialize};

/// Names a resource, whether or not it exists.
#[derive(Clone, Serialize, Deserialize)]
pub struct Reference {
    /// The kind of resource, such as `topic`, `queue` or `share-group`.
    pub kind: String,
    /// The virtual host. Kafka's resources have none. In a request, `None` stands for `/`.
    pub vhost: Option<String>,
    /// The name, filter or pattern.
    pub name: String,
}

impl Reference {
    /// Copies the parts of a reference.
    pub fn new(kind: &str, vhost: Option<&str>, name: &str) -> Self {
        Self { kind: kind.to_owned(), vhost: vhost.map(str::to_owned), name: name.to_owned() }
    }
}
