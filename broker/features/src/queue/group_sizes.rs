//! Counts the memory of each group's queues on one shard, so that a group gets one share however many partitions it has.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::{Rc, Weak};

use wire::kafka::Str;

/// The groups that have queues on one shard, by the name of those queues.
#[derive(Default)]
pub(super) struct GroupSizes(RefCell<BTreeMap<Str, Weak<GroupSize>>>);

/// The counter that the queues of one group share.
pub(super) struct GroupSize {
    pub(super) bytes: Cell<usize>,
    name: Str,
    sizes: Rc<GroupSizes>,
}

impl GroupSizes {
    /// Returns the counter for the queues with this name.
    pub(super) fn of(self: &Rc<Self>, name: &Str) -> Rc<GroupSize> {
        let by_name = &mut *self.0.borrow_mut();
        by_name.get(name).and_then(Weak::upgrade).unwrap_or_else(|| {
            let size = Rc::new(GroupSize { bytes: Cell::new(0), name: name.clone(), sizes: Rc::clone(self) });
            by_name.insert(name.clone(), Rc::downgrade(&size));
            size
        })
    }
}

impl Drop for GroupSize {
    fn drop(&mut self) {
        self.sizes.0.borrow_mut().remove(&self.name);
    }
}
