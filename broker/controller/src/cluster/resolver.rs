//! Resolves the `host:port` entries of cluster nodes in the background.
//!
//! A lookup can take many seconds or fail, so no connection attempt waits for one. Attempts use the last
//! addresses that a name resolved to, however old they are, and a failed lookup keeps those addresses.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::rc::Rc;
use std::time::Duration;

use reactor::{Instant, Priority};

use crate::limits::ADDRESSES_PER_NAME_MAX;

/// The known addresses of each entry.
#[derive(Default)]
pub(super) struct Resolver(Rc<RefCell<BTreeMap<String, Resolution>>>);

#[derive(Default)]
struct Resolution {
    addresses: Vec<SocketAddr>,
    /// Why the last lookup failed, if it did.
    error: Option<String>,
    /// When the last lookup finished.
    finished_at: Option<Instant>,
    is_in_flight: bool,
}

impl Resolver {
    /// Starts a lookup of `entry`, unless one is in flight or has finished within `age_max`. An IP address
    /// needs no lookup and is known at once.
    pub(super) fn refresh(&self, entry: &str, age_max: Duration) {
        let mut entries = self.0.borrow_mut();
        let resolution = entries.entry(entry.to_owned()).or_default();
        if let Ok(address) = entry.parse() {
            resolution.addresses = vec![address];
            return;
        }
        if resolution.is_in_flight || resolution.finished_at.is_some_and(|at| at.elapsed() < age_max) {
            return;
        }
        resolution.is_in_flight = true;
        let (entries, entry) = (Rc::clone(&self.0), entry.to_owned());
        let lookup = async move {
            let result = look_up(&entry).await;
            let mut entries = entries.borrow_mut();
            let resolution = entries.entry(entry).or_default();
            (resolution.is_in_flight, resolution.finished_at) = (false, Some(reactor::now()));
            resolution.error = result.as_ref().err().map(ToString::to_string);
            if let Ok(mut addresses) = result {
                addresses.truncate(ADDRESSES_PER_NAME_MAX);
                resolution.addresses = addresses;
            }
        };
        reactor::spawn(Priority::Latency, "dns-lookup", lookup).detach();
    }

    /// Returns the addresses that `entry` last resolved to. The list is empty until a lookup has succeeded.
    pub(super) fn addresses(&self, entry: &str) -> Vec<SocketAddr> {
        self.0.borrow().get(entry).map(|resolution| resolution.addresses.clone()).unwrap_or_default()
    }

    /// Returns why the last lookup of `entry` failed, if it did.
    pub(super) fn error(&self, entry: &str) -> Option<String> {
        self.0.borrow().get(entry)?.error.clone()
    }

    /// Returns whether some entry resolves to `ip`.
    pub(super) fn contains(&self, ip: IpAddr) -> bool {
        // A connection to a loopback address can come from any loopback address.
        let matches = |known: &SocketAddr| known.ip() == ip || known.ip().is_loopback() && ip.is_loopback();
        self.0.borrow().values().flat_map(|resolution| &resolution.addresses).any(matches)
    }

    /// Forgets the entries for which `keep` returns `false`. An entry with a lookup in flight stays, so that
    /// a name never occupies more than one thread.
    pub(super) fn retain(&self, keep: impl Fn(&str) -> bool) {
        self.0.borrow_mut().retain(|entry, resolution| resolution.is_in_flight || keep(entry));
    }
}

/// Calls the system's resolver, which blocks, on a thread of its own.
async fn look_up(entry: &str) -> io::Result<Vec<SocketAddr>> {
    #[cfg(feature = "simulator")]
    if let Some(result) = super::simulated_dns::look_up(entry).await {
        return result;
    }
    let (entry, (reply, response)) = (entry.to_owned(), futures_channel::oneshot::channel());
    let lookup = move || drop(reply.send(entry.to_socket_addrs().map(Vec::from_iter)));
    std::thread::Builder::new().name("dns-lookup".to_owned()).spawn(lookup)?;
    response.await.map_err(io::Error::other)?
}
