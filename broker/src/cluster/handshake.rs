//! How a connection between two nodes begins. Whoever is taken for a peer can vote, append and cut.
//!
//! The caller sends [`MAGIC`] to the port of Kafka's clients → the other a challenge → the caller who he is, what he wants, a challenge of
//! his own and his proof → the other who he is and his proof, or why not. A proof is HMAC-SHA-256 (RFC 2104) of the secret over the role and both
//! challenges. Without a secret a caller must come from an address of the list. Nothing is encrypted, and only the beginning is
//! proven: who can answer at a node's address can pass a handshake on to another, and go on in it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use bytes::Bytes;
use hmac::{Hmac, Mac as _};
use reactor::{Instant, TcpStream};
use rkyv::{Archive, Deserialize, Serialize};
use sha2::Sha256;

use super::frame::{self, malformed};
use crate::config::cluster::ClusterConfig;
use crate::ids::NodeId;
use crate::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKE_WITHIN, HANDSHAKES_MAX, PEER_LOGGED_EVERY};
use crate::metadata::records::member::{Disk, Founding};
use crate::quorum::Member;

/// In place of the length of a Kafka frame, which is never negative.
pub const MAGIC: i32 = i32::from_be_bytes(*b"\xc0\x1aPR");
/// Of all that peers say. It lies outside of any archive.
const VERSION: u8 = 1;

type Challenge = [u8; 16];

/// What a node says of itself.
#[derive(Debug, Clone, Archive, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) disk: Disk,
    /// Drawn at each start.
    pub(super) life: u64,
    /// The number that it was told to have.
    pub(super) node: Option<NodeId>,
    pub(super) list: Vec<String>,
    pub(super) founding: Option<Founding>,
}

/// What a caller wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// To hear who the other is.
    Ask,
    /// To send it messages.
    Quorum,
    /// To feed one of its shards.
    Stream { from: u32, to: u32 },
}

#[derive(Archive, Serialize, Deserialize)]
struct Hello {
    identity: Identity,
    purpose: Purpose,
    challenge: Challenge,
    proof: Vec<u8>,
}

type Welcome = Result<(Identity, Vec<u8>), String>;

/// This node.
pub(super) struct Own {
    pub(super) config: Arc<ClusterConfig>,
    pub(super) identity: RefCell<Identity>,
    /// Of each entry of the list, as last looked up.
    addresses: RefCell<BTreeMap<String, Vec<SocketAddr>>>,
    /// When something was logged of whom.
    logged: RefCell<BTreeMap<String, Instant>>,
}

impl Own {
    pub(super) fn new(config: Arc<ClusterConfig>, identity: RefCell<Identity>) -> Self {
        let literal = |entry: &String| Some((entry.clone(), vec![entry.parse().ok()?]));
        let addresses = RefCell::new(config.list.iter().filter_map(literal).collect());
        Self { config, identity, addresses, logged: RefCell::default() }
    }

    /// Whether it is time to tell of trouble with somebody again.
    pub(super) fn may_log(&self, whom: &str) -> bool {
        let mut logged = self.logged.borrow_mut();
        logged.retain(|_, at| at.elapsed() < PEER_LOGGED_EVERY);
        logged.len() < HANDSHAKES_MAX
            && !logged.contains_key(whom)
            && logged.insert(whom.to_owned(), reactor::now()).is_none()
    }

    /// Who another is in this node's cluster, or why he is not of it.
    pub(super) fn member(&self, other: &Identity) -> Result<Member, String> {
        match (&self.identity.borrow().founding, &other.founding) {
            (Some(own), Some(theirs)) if own == theirs => {
                own.member(other.disk.id).ok_or_else(|| "a disk that is of no node".to_owned())
            }
            (Some(own), Some(theirs)) => {
                Err(format!("two clusters: {} and {}", own.cluster_id, theirs.cluster_id))
            }
            _ => Err("one of the two is of no cluster yet".to_owned()),
        }
    }

    /// Calls an entry of the list.
    ///
    /// # Errors
    /// `ConnectionRefused` when no process listens there; `PermissionDenied` when it does not take this one, or is not taken.
    pub(super) async fn call(&self, entry: &str, purpose: Purpose) -> io::Result<(TcpStream, Identity)> {
        let addresses = self.look_up(entry).await?;
        let calling = async {
            let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
            for address in addresses {
                connected = TcpStream::connect(address).await;
                if connected.is_ok() {
                    break;
                }
            }
            let stream = connected?;
            let other = self.say_hello(&stream, purpose).await?;
            Ok((stream, other))
        };
        reactor::timeout(HANDSHAKE_WITHIN, calling).await.map_err(|_| io::ErrorKind::TimedOut)?
    }

    async fn say_hello(&self, stream: &TcpStream, purpose: Purpose) -> io::Result<Identity> {
        stream.set_nodelay(true)?;
        stream.send(vec![Bytes::copy_from_slice(&MAGIC.to_be_bytes())]).await?;
        let first = frame::exactly(stream, 1 + size_of::<Challenge>()).await?;
        if first[0] != VERSION {
            return Err(denied(format!("it speaks version {} to peers, this node {VERSION}", first[0])));
        }
        let (theirs, challenge) = (&first[1..], reactor::blocking::random_bytes()?);
        let proof =
            self.proof(b"hello", theirs, &challenge).map(|proof| proof.finalize().into_bytes().to_vec());
        let hello = Hello {
            identity: self.identity.borrow().clone(),
            purpose,
            challenge,
            proof: proof.unwrap_or_default(),
        };
        frame::send(stream, &hello, Vec::new()).await?;
        let (other, proof) =
            frame::receive::<Welcome>(stream, HANDSHAKE_BYTES_MAX).await?.0.map_err(denied)?;
        check(self.proof(b"welcome", theirs, &challenge), &proof).map_err(denied)?;
        Ok(other)
    }

    /// With somebody who has sent [`MAGIC`]. If he is a peer, `judge` says whether he gets what he wants.
    pub(super) async fn answer<T>(
        &self,
        stream: &TcpStream,
        judge: impl FnOnce(&Identity, Purpose) -> Result<T, String>,
    ) -> io::Result<T> {
        stream.set_nodelay(true)?;
        let challenge: Challenge = reactor::blocking::random_bytes()?;
        stream.send(vec![[&[VERSION], &challenge[..]].concat().into()]).await?;
        let (hello, _) = frame::receive::<Hello>(stream, HANDSHAKE_BYTES_MAX).await?;
        let from = stream.peer_addr()?.ip().to_canonical();
        let judged = check(self.proof(b"hello", &challenge, &hello.challenge), &hello.proof)
            .and_then(|()| self.check_address(from))
            .and_then(|()| judge(&hello.identity, hello.purpose));
        let proof = self
            .proof(b"welcome", &challenge, &hello.challenge)
            .map(|proof| proof.finalize().into_bytes().to_vec());
        let welcome: Welcome = match &judged {
            Ok(_) => Ok((self.identity.borrow().clone(), proof.unwrap_or_default())),
            Err(reason) => Err(reason.clone()),
        };
        frame::send(stream, &welcome, Vec::new()).await?;
        judged.map_err(denied)
    }

    pub(super) fn is_listed(&self, from: IpAddr) -> bool {
        // Who calls one of the machine's own addresses comes from any of them.
        let is_its =
            |listed: &SocketAddr| listed.ip() == from || listed.ip().is_loopback() && from.is_loopback();
        self.addresses.borrow().values().flatten().any(is_its)
    }

    fn check_address(&self, from: IpAddr) -> Result<(), String> {
        if self.config.secret.is_some() || self.is_listed(from) {
            return Ok(());
        }
        Err(format!("{from} is no address of the list; nodes that come from others need cluster.secret.file"))
    }

    fn proof(&self, role: &[u8], first: &[u8], second: &[u8]) -> Option<Hmac<Sha256>> {
        let proof = Hmac::<Sha256>::new_from_slice(&self.config.secret.as_ref()?.0).ok()?;
        Some(proof.chain_update(role).chain_update(first).chain_update(second))
    }

    /// Anew for each call: containers change their addresses. The system may take seconds, so a thread waits for it.
    async fn look_up(&self, entry: &str) -> io::Result<Vec<SocketAddr>> {
        if let Ok(address) = entry.parse() {
            return Ok(vec![address]);
        }
        let (name, (reply, answer)) = (entry.to_owned(), futures_channel::oneshot::channel());
        let look = move || drop(reply.send(name.to_socket_addrs().map(Vec::from_iter)));
        std::thread::Builder::new().name("look-up".to_owned()).spawn(look)?;
        match answer.await.map_err(malformed)? {
            Ok(found) => {
                self.addresses.borrow_mut().insert(entry.to_owned(), found.clone());
                Ok(found)
            }
            // A cluster goes on while its name server does not.
            Err(error) => self.addresses.borrow().get(entry).cloned().ok_or(error),
        }
    }
}

fn check(expected: Option<Hmac<Sha256>>, proof: &[u8]) -> Result<(), String> {
    match expected {
        None if proof.is_empty() => Ok(()),
        Some(expected) if !proof.is_empty() => {
            expected.verify_slice(proof).map_err(|_| "the secrets differ".to_owned())
        }
        _ => Err("only one of the two has cluster.secret.file".to_owned()),
    }
}

/// The reason may be a stranger's.
fn denied(reason: String) -> io::Error {
    let shown: String = reason.chars().filter(|char| !char.is_control()).take(300).collect();
    io::Error::new(io::ErrorKind::PermissionDenied, shown)
}
