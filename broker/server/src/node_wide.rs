//! The few values that the shards of a node share, because a call to each shard would cost more than the request.
//!
//! Each is read without a lock: an atomic counter, or an immutable snapshot that one shard replaces.

use std::any::Any;
use std::sync::{Arc, Mutex, PoisonError};

/// Hands the same value of each type to all shards of a node.
#[derive(Clone, Default)]
pub struct NodeWide(Arc<Mutex<Vec<Arc<dyn Any + Send + Sync>>>>);

impl NodeWide {
    /// Returns the node's value of type `T`. This takes a lock, so a shard calls it when it starts and keeps the result.
    pub fn get<T: Any + Default + Send + Sync>(&self) -> Arc<T> {
        let mut values = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let existing = values.iter().find_map(|value| Arc::clone(value).downcast().ok());
        existing.unwrap_or_else(|| {
            let value = Arc::<T>::default();
            values.push(Arc::<T>::clone(&value));
            value
        })
    }
}
