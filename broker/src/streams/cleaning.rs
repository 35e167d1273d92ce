//! Each replica compacts for itself, so a tombstone may go only where all of them have: else one that is filled from another could keep an old
//! value for ever. Followers say how far a checkpoint has them cleaned, when that changes, and their leader tells all of the least.

use std::ops::Bound;
use std::rc::Rc;

use reactor::Pace;
use storage::types::Offset;

use super::{Replica, Streams, checking};
use crate::limits::{CLEANED_TOLD_EVERY, PARTITIONS_STEP};

impl Replica {
    /// Below it no key is there twice, now or after a crash.
    pub(super) fn cleaned(&self) -> Offset {
        let log = &self.partition.log;
        self.cleaned.get().min(log.cleaned_up_to()).max(log.start_offset())
    }
}

/// For as long as the shard lives.
pub(super) async fn run(streams: Rc<Streams>) {
    loop {
        reactor::sleep(CLEANED_TOLD_EVERY).await;
        let (mut further, mut last, mut pace) = (Vec::new(), Bound::Unbounded, Pace::every(PARTITIONS_STEP));
        loop {
            let next = streams.compacted.borrow().range((last, Bound::Unbounded)).next().copied();
            let Some(replica) = next.and_then(|log| streams.replica(log)) else { break };
            let log = &replica.partition.log;
            last = Bound::Excluded(log.id());
            tell(&streams, &replica);
            checking::after_compaction(&streams, &replica);
            if log.cleaned_up_to() != replica.cleaned.get() && !log.is_offline() {
                log.note_changed();
                further.push((log.cleaned_up_to(), Rc::clone(&replica)));
            }
            pace.step().await;
        }
        for (cleaned, replica) in further {
            if replica.partition.log.changes_recorded().await.is_err() {
                break;
            }
            replica.cleaned.set(cleaned);
            pace.step().await;
        }
    }
}

/// Where it leads. A follower that is down has said nothing, and holds tombstones up.
fn tell(streams: &Streams, replica: &Replica) {
    let log = &replica.partition.log;
    let Some(led) = streams.led(log.id()).filter(|led| led.is_current()) else { return };
    let everywhere = led.copies.iter().map(|copy| copy.cleaned.get()).fold(replica.cleaned(), Offset::min);
    if led.cleaned.replace(Some(everywhere)) != Some(everywhere) {
        log.set_cleaned_everywhere(everywhere);
        streams.offer_all(&led);
    }
}
