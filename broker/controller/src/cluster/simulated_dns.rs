//! A name server for the simulator. It serves all simulated nodes on the calling thread.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::Duration;

thread_local! {
    /// The addresses of each `host:port` entry, and how long a lookup of it takes.
    static RECORDS: RefCell<BTreeMap<String, (Vec<SocketAddr>, Duration)>> =
        const { RefCell::new(BTreeMap::new()) };
}

/// Makes lookups of the `host:port` `entry` return `addresses` after `delay`. Without addresses, they fail.
pub fn set(entry: &str, addresses: &[SocketAddr], delay: Duration) {
    RECORDS.with_borrow_mut(|records| records.insert(entry.to_owned(), (addresses.to_vec(), delay)));
}

/// Returns the result of a simulated lookup, or `None` if [`set`] was never called for `entry`.
pub(super) async fn look_up(entry: &str) -> Option<io::Result<Vec<SocketAddr>>> {
    let (addresses, delay) = RECORDS.with_borrow(|records| records.get(entry).cloned())?;
    reactor::sleep(delay).await;
    Some(if addresses.is_empty() { Err(io::Error::other("simulated lookup failure")) } else { Ok(addresses) })
}
