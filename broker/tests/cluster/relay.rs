//! Cables between processes, without root: nodes call each other through relays, which hold back what one says to another while that is cut.

use std::collections::BTreeSet;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Condvar, Mutex};
use std::time::Duration;

use crate::support::free_port;

/// Nodes are known by their places, from 0.
#[derive(Default)]
pub(crate) struct Cables {
    /// From whom to whom nothing passes.
    cut: Mutex<BTreeSet<(usize, usize)>>,
    mended: Condvar,
    /// Bytes a second that a connection carries at most; 0 is any.
    pub(crate) rate: AtomicUsize,
    /// Of each node.
    pids: Mutex<Vec<u32>>,
}

impl Cables {
    /// Lets another port lead to that of a node; answers which.
    pub(crate) fn relay(self: &Arc<Self>, to: usize, port: u16) -> u16 {
        let (cables, own) = (Arc::clone(self), free_port());
        let listener = TcpListener::bind(("127.0.0.1", own)).unwrap();
        std::thread::spawn(move || {
            for caller in listener.incoming().map_while(Result::ok) {
                let Ok(called) = TcpStream::connect(("127.0.0.1", port)) else { continue };
                let from = cables.node_of(&caller).unwrap_or(to);
                cables.pass((from, to), caller.try_clone().unwrap(), called.try_clone().unwrap());
                cables.pass((to, from), called, caller);
            }
        });
        own
    }

    /// The processes of the nodes are others.
    pub(crate) fn set_pids(&self, pids: Vec<u32>) {
        *self.pids.lock().unwrap() = pids;
    }

    pub(crate) fn cut(&self, from: usize, to: usize) {
        self.cut.lock().unwrap().insert((from, to));
    }

    pub(crate) fn mend(&self) {
        self.cut.lock().unwrap().clear();
        self.mended.notify_all();
    }

    fn pass(self: &Arc<Self>, way: (usize, usize), mut from: TcpStream, mut to: TcpStream) {
        let cables = Arc::clone(self);
        std::thread::spawn(move || {
            let (mut bytes, _) = (vec![0; 1 << 16], to.set_nodelay(true));
            loop {
                let count = from.read(&mut bytes).unwrap_or(0);
                let micros = (count * 1_000_000).checked_div(cables.rate.load(Ordering::SeqCst));
                std::thread::sleep(Duration::from_micros(micros.unwrap_or(0) as u64));
                drop(cables.mended.wait_while(cables.cut.lock().unwrap(), |cut| cut.contains(&way)));
                if count == 0 || to.write_all(&bytes[..count]).is_err() {
                    return drop(to.shutdown(Shutdown::Both));
                }
            }
        });
    }

    /// All call from one address, so it is looked up which process has the socket.
    fn node_of(&self, caller: &TcpStream) -> Option<usize> {
        let ends = [caller.peer_addr().ok()?, caller.local_addr().ok()?]
            .map(|end| format!("0100007F:{:04X}", end.port()));
        let (table, ends) = (std::fs::read_to_string("/proc/net/tcp").ok()?, ends.join(" "));
        let inode = table.lines().find(|line| line.contains(&ends))?.split_whitespace().nth(9)?;
        let socket = std::path::PathBuf::from(format!("socket:[{inode}]"));
        self.pids.lock().unwrap().iter().position(|pid| {
            let mut open = std::fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
            open.any(|each| std::fs::read_link(each.path()).is_ok_and(|target| target == socket))
        })
    }
}
