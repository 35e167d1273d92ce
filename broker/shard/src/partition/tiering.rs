//! A replica's view of its records in the bucket.
//!
//! The log of a tiered partition holds only the newest records. Its start offset is the *local* start, which
//! replication uses. The log start offset that clients see comes from the partition's pointer.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use broker_metadata::image::MetadataImage;
use broker_metadata::records::remote::{OfferState, RemotePointer};
use storage::types::Offset;

use super::Partition;

#[derive(Default)]
pub(super) struct TierState {
    pointer: RefCell<Option<Arc<RemotePointer>>>,
    /// The offset that the log must reach before it may lead, or 0 if the partition is not tiered.
    required_end: Cell<i64>,
}

impl Partition {
    /// Returns the partition's pointer, if it is tiered.
    pub fn remote_pointer(&self) -> Option<Arc<RemotePointer>> {
        self.tier.pointer.borrow().clone()
    }

    /// Returns the log start offset that clients and queues see. Local trimming does not change it.
    pub fn log_start(&self) -> Offset {
        match &*self.tier.pointer.borrow() {
            Some(pointer) => Offset(pointer.start).min(self.log.high_watermark()),
            None => self.log.start_offset(),
        }
    }

    /// Returns whether the bucket may have offsets that the log has not reached, as after an unclean election. The
    /// replica then serves no clients, because it would assign those offsets again.
    pub fn is_behind_bucket(&self) -> bool {
        let required_end = self.tier.required_end.get();
        required_end > 0 && required_end > self.log.end_offset().0
    }

    /// Takes the pointer from `image`. Call this no later than in the poll that applies the image's leadership.
    pub fn update_remote_pointer(&self, image: &MetadataImage) {
        let pointer = image.remote().pointer(&self.id.topic, self.id.index);
        let offer = image.remote().offers.get(&(self.id.topic.0, self.id.index));
        let is_comparing = offer.is_some_and(|offer| offer.state != OfferState::Conflict);
        self.tier.required_end.set(if is_comparing {
            i64::MAX
        } else {
            pointer.map_or(0, |pointer| pointer.end)
        });
        self.tier.pointer.replace(pointer.cloned());
    }
}
