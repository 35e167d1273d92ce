//! TCP proxies between nodes, for injecting network faults without root. While a link is blocked, the proxy
//! holds back the data sent over it.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use testkit::free_port;

/// The proxied network between the nodes of a cluster. Nodes are identified by zero-based index.
#[derive(Default)]
pub(crate) struct Network {
    /// Blocked links, as `(from, to)` pairs.
    blocked: Mutex<BTreeSet<(usize, usize)>>,
    healed: Condvar,
    /// Bandwidth limit per connection, in bytes per second. Zero means unlimited.
    pub(crate) rate: AtomicUsize,
    /// Process ID of each node.
    pids: Mutex<Vec<u32>>,
}

impl Network {
    /// Starts a proxy in front of node `to`, which listens on `port`. Returns the proxy's port.
    pub(crate) fn proxy(self: &Arc<Self>, to: usize, port: u16) -> u16 {
        let (network, proxy_port) = (Arc::clone(self), free_port());
        let listener = TcpListener::bind(("127.0.0.1", proxy_port)).unwrap();
        std::thread::spawn(move || {
            for inbound in listener.incoming().map_while(Result::ok) {
                let Ok(outbound) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                let from = network.node_of(&inbound).unwrap_or(to);
                network.forward((from, to), inbound.try_clone().unwrap(), outbound.try_clone().unwrap());
                network.forward((to, from), outbound, inbound);
            }
        });
        proxy_port
    }

    /// Sets the nodes' process IDs. Must be called again whenever a node restarts.
    pub(crate) fn set_pids(&self, pids: Vec<u32>) {
        *self.pids.lock().unwrap() = pids;
    }

    pub(crate) fn block(&self, from: usize, to: usize) {
        self.blocked.lock().unwrap().insert((from, to));
    }

    pub(crate) fn heal(&self) {
        self.blocked.lock().unwrap().clear();
        self.healed.notify_all();
    }

    fn forward(self: &Arc<Self>, link: (usize, usize), mut from: TcpStream, mut to: TcpStream) {
        let network = Arc::clone(self);
        std::thread::spawn(move || {
            let (mut bytes, _) = (vec![0; 1 << 16], to.set_nodelay(true));
            loop {
                let count = from.read(&mut bytes).unwrap_or(0);
                let micros = (count * 1_000_000).checked_div(network.rate.load(Ordering::SeqCst));
                std::thread::sleep(Duration::from_micros(micros.unwrap_or(0) as u64));
                drop(
                    network
                        .healed
                        .wait_while(network.blocked.lock().unwrap(), |blocked| blocked.contains(&link)),
                );
                if count == 0 || to.write_all(&bytes[..count]).is_err() {
                    return drop(to.shutdown(Shutdown::Both));
                }
            }
        });
    }

    /// Returns the node that opened `inbound`. All nodes connect from the same address, so this looks up the
    /// process that owns the socket.
    fn node_of(&self, inbound: &TcpStream) -> Option<usize> {
        let endpoints = [inbound.peer_addr().ok()?, inbound.local_addr().ok()?]
            .map(|end| format!("0100007F:{:04X}", end.port()));
        let (table, endpoints) = (std::fs::read_to_string("/proc/net/tcp").ok()?, endpoints.join(" "));
        let inode = table.lines().find(|line| line.contains(&endpoints))?.split_whitespace().nth(9)?;
        let socket = std::path::PathBuf::from(format!("socket:[{inode}]"));
        self.pids.lock().unwrap().iter().position(|pid| {
            let mut open = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            open.any(|fd| std::fs::read_link(fd.path()).is_ok_and(|target| target == socket))
        })
    }
}
