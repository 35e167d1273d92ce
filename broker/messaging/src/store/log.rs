//! A queue in a partition, with its state in a share-partition.

use std::rc::Rc;
use std::sync::Arc;

use broker_model::metadata::messaging::queue::QueueDefinition;

use super::{Store, StoreError};
use crate::Messaging;

pub(super) async fn open(
    _messaging: &Rc<Messaging>,
    _queue: Arc<QueueDefinition>,
    _partition: i32,
) -> Result<Rc<dyn Store>, StoreError> {
    todo!()
}
