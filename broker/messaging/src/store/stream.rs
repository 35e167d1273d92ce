//! A stream: a partition that each consumer reads from its own offset.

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
