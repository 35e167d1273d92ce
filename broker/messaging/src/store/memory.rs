//! A temporary queue, in memory.

use std::rc::Rc;
use std::sync::Arc;

use broker_model::metadata::messaging::queue::QueueDefinition;

use super::Store;
use crate::Messaging;

pub(super) fn open(_messaging: &Rc<Messaging>, _queue: Arc<QueueDefinition>) -> Rc<dyn Store> {
    todo!()
}
