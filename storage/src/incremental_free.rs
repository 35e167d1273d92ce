//! Frees the space of deleted segments in steps on file systems mounted with `discard`.
//!
//! A device may stall all writes while it discards, for half a second per GiB, which delays every commit. A
//! large segment is therefore opened before it is unlinked, and one task per shard repeatedly shortens it by
//! a few MiB, syncs and pauses.
//!
//! A file is shortened only if nothing else can reach it, so in-flight responses, running backups and hard
//! links still see all of its bytes. If disk space is low, files are freed all at once.

use std::io;
use std::path::Path;
use std::rc::Rc;

use reactor::{File, OpenOptions};

use crate::limits::{
    FREE_PAUSE_FACTOR, FREE_SPEEDUP_BACKLOG_BYTES, FREE_STEP_BYTES, HOUSEKEEPING_INTERVAL,
    UNLINKED_CLOSE_TIMEOUT, UNLINKED_FILES_MAX, UNLINKED_SPACE_DIVISOR,
};
use crate::shard_state::StoreInner;
use crate::shard_state::unlinked::UnlinkedFile;
use crate::writeback::scheduling::sleep_unless_closed;

/// Unlinks a segment file that a durable checkpoint records as deleted.
pub(crate) async fn unlink(inner: &StoreInner, path: &Path) -> io::Result<()> {
    let unlinked = open_for_freeing(inner, path).await;
    reactor::fs::remove_file(path).await?;
    if let Some(unlinked) = unlinked {
        let pending_bytes = &inner.counters.unlinked_bytes;
        pending_bytes.set(pending_bytes.get() + unlinked.bytes);
        inner.unlinked.files.borrow_mut().push_back(unlinked);
        inner.unlinked.wake.notify_one();
    }
    Ok(())
}

/// Opens a file so that it can be freed in steps. Returns `None` if its space should be freed by the unlink
/// itself.
async fn open_for_freeing(inner: &StoreInner, path: &Path) -> Option<UnlinkedFile> {
    if !inner.unlinked.is_enabled || inner.unlinked.files.borrow().len() >= UNLINKED_FILES_MAX {
        return None;
    }
    let file = File::open(path, &OpenOptions::new().write(true)).await.ok()?;
    let bytes = file.size().await.ok()?;
    let is_incremental =
        bytes > FREE_STEP_BYTES && !file.share().uses_scarce_descriptor() && can_defer(inner, bytes);
    is_incremental.then_some(UnlinkedFile {
        file,
        dir: path.parent()?.to_owned(),
        bytes,
        since: reactor::now(),
    })
}

/// Returns whether there is enough free space to defer freeing the pending bytes plus `more`.
fn can_defer(inner: &StoreInner, more: u64) -> bool {
    let held = inner.counters.unlinked_bytes.get() + more;
    !inner.is_closed() && inner.has_space_for(&inner.options.topics_dir(), UNLINKED_SPACE_DIVISOR * held)
}

/// Frees unlinked files until the store is closed.
pub(crate) async fn run(inner: Rc<StoreInner>) {
    let unlinked = &inner.unlinked;
    while !inner.is_closed() {
        if unlinked.files.borrow().is_empty() {
            unlinked.wake.notified().await;
        } else if !free_some(&inner).await {
            let _ = reactor::timeout(HOUSEKEEPING_INTERVAL, unlinked.wake.notified()).await;
        }
    }
    unlinked.files.borrow_mut().clear();
}

/// Visits each pending file once. Returns whether any was freed.
async fn free_some(inner: &StoreInner) -> bool {
    let count = inner.unlinked.files.borrow().len();
    let mut freed_any = false;
    for _ in 0..count {
        let Some(mut unlinked) = inner.unlinked.files.borrow_mut().pop_front() else { break };
        if can_defer(inner, 0) {
            if unlinked.file.is_unlinked_and_exclusive() {
                // On failure, closing the file frees the rest at once.
                let _ = shorten(inner, &mut unlinked).await;
            } else if unlinked.since.elapsed() < UNLINKED_CLOSE_TIMEOUT {
                inner.unlinked.files.borrow_mut().push_back(unlinked);
                reactor::yield_if_needed().await;
                continue;
            }
        }
        let pending_bytes = &inner.counters.unlinked_bytes;
        pending_bytes.set(pending_bytes.get() - unlinked.bytes);
        freed_any = true;
        reactor::yield_if_needed().await;
    }
    freed_any
}

async fn shorten(inner: &StoreInner, unlinked: &mut UnlinkedFile) -> io::Result<()> {
    // Make the unlink durable first. Otherwise, a power failure could bring back a partly shortened file.
    match reactor::fs::sync_dir(&unlinked.dir).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let unit = FREE_STEP_BYTES.next_multiple_of(reactor::fs::folio_bytes_max());
    let pending_bytes = &inner.counters.unlinked_bytes;
    while unlinked.bytes > 0 && can_defer(inner, 0) {
        // Free one unit per step, plus one for every `FREE_SPEEDUP_BACKLOG_BYTES` still waiting to be freed.
        let units = unlinked
            .bytes
            .div_ceil(unit)
            .saturating_sub(1 + pending_bytes.get() / FREE_SPEEDUP_BACKLOG_BYTES);
        let (remaining, started) = (units * unit, reactor::now());
        assert!(remaining < unlinked.bytes);
        unlinked.file.set_len(remaining).await?;
        // The file system discards everything that one journal transaction has freed at once. Without a sync,
        // a transaction would collect seconds' worth of steps.
        unlinked.file.sync_data().await?;
        pending_bytes.set(pending_bytes.get() - (unlinked.bytes - remaining));
        inner.counters.freed_in_steps_bytes.add(unlinked.bytes - remaining);
        unlinked.bytes = remaining;
        sleep_unless_closed(inner, (started.elapsed() * FREE_PAUSE_FACTOR).min(HOUSEKEEPING_INTERVAL)).await;
    }
    Ok(())
}
