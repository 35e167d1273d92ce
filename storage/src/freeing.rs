//! The space of old segments is given back in steps where the file system is mounted with `discard`.
//!
//! There a device may write nothing while it discards, half a second for a GiB, and every commit waits. So a large segment is opened before it
//! is unlinked, and one task of each shard shortens it by a few MiB, syncs, and rests. Decision 0021.
//!
//! Only a file that nobody else can reach is shortened: an answer on its way, a backup that reads it and a hard link keep all its bytes. Where
//! space is short all goes at once.

use std::io;
use std::path::Path;
use std::rc::Rc;

use reactor::{File, OpenOptions};

use crate::limits::{
    FREED_A_STEP_BYTES, FREED_FASTER_EACH_BYTES, FREEING_RESTS_TIMES, HELD_OF_FREE_ONE_IN,
    HOUSEKEEPING_INTERVAL, UNLINKED_HELD_MAX, UNLINKED_WAITED_FOR,
};
use crate::shard_state::StoreInner;
use crate::shard_state::unlinked::Held;
use crate::writeback::turns::pause;

/// Unlinks a file of a segment, which a durable checkpoint knows to be out of its log.
pub(crate) async fn unlink(inner: &StoreInner, path: &Path) -> io::Result<()> {
    let held = hold(inner, path).await;
    reactor::fs::remove_file(path).await?;
    if let Some(held) = held {
        let all = &inner.counters.unlinked_bytes;
        all.set(all.get() + held.bytes);
        inner.unlinked.files.borrow_mut().push_back(held);
        inner.unlinked.news.notify_one();
    }
    Ok(())
}

/// None: its space goes with its name.
async fn hold(inner: &StoreInner, path: &Path) -> Option<Held> {
    if !inner.unlinked.are_held || inner.unlinked.files.borrow().len() >= UNLINKED_HELD_MAX {
        return None;
    }
    let file = File::open(path, &OpenOptions::new().write(true)).await.ok()?;
    let bytes = file.size().await.ok()?;
    let is_held = bytes > FREED_A_STEP_BYTES && !file.share().is_one_of_few() && may_hold(inner, bytes);
    is_held.then_some(Held { file, dir: path.parent()?.to_owned(), bytes, since: reactor::now() })
}

/// What is held, and so many bytes more.
fn may_hold(inner: &StoreInner, more: u64) -> bool {
    let held = inner.counters.unlinked_bytes.get() + more;
    !inner.is_closed() && inner.has_space_for(&inner.options.topics_dir(), HELD_OF_FREE_ONE_IN * held)
}

/// Until the store is closed.
pub(crate) async fn run(inner: Rc<StoreInner>) {
    let unlinked = &inner.unlinked;
    while !inner.is_closed() {
        if unlinked.files.borrow().is_empty() {
            unlinked.news.notified().await;
        } else if !free_some(&inner).await {
            let _ = reactor::timeout(HOUSEKEEPING_INTERVAL, unlinked.news.notified()).await;
        }
    }
    unlinked.files.borrow_mut().clear();
}

/// Looks at each file once; whether one went.
async fn free_some(inner: &StoreInner) -> bool {
    let (count, mut went) = (inner.unlinked.files.borrow().len(), false);
    for _ in 0..count {
        let Some(mut held) = inner.unlinked.files.borrow_mut().pop_front() else { break };
        if may_hold(inner, 0) {
            if held.file.is_alone() {
                // If that fails the rest goes at once.
                let _ = shorten(inner, &mut held).await;
            } else if held.since.elapsed() < UNLINKED_WAITED_FOR {
                inner.unlinked.files.borrow_mut().push_back(held);
                reactor::give_way().await;
                continue;
            }
        }
        let all = &inner.counters.unlinked_bytes;
        all.set(all.get() - held.bytes);
        went = true;
        reactor::give_way().await;
    }
    went
}

async fn shorten(inner: &StoreInner, held: &mut Held) -> io::Result<()> {
    // Else a power cut might bring the name back, with a part of the bytes.
    match reactor::fs::sync_dir(&held.dir).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let unit = FREED_A_STEP_BYTES.next_multiple_of(reactor::fs::cached_piece_bytes_max());
    let all = &inner.counters.unlinked_bytes;
    while held.bytes > 0 && may_hold(inner, 0) {
        let units = held.bytes.div_ceil(unit).saturating_sub(1 + all.get() / FREED_FASTER_EACH_BYTES);
        let (left, began) = (units * unit, reactor::now());
        assert!(left < held.bytes);
        held.file.set_len(left).await?;
        // A journal discards what one of its commits has freed, of seconds if nobody syncs.
        held.file.sync_data().await?;
        all.set(all.get() - (held.bytes - left));
        inner.counters.freed_in_steps_bytes.add(held.bytes - left);
        held.bytes = left;
        pause(inner, (began.elapsed() * FREEING_RESTS_TIMES).min(HOUSEKEEPING_INTERVAL)).await;
    }
    Ok(())
}
