//! How a connection between two nodes begins. Whoever is taken for a peer can vote, append and cut.
//!
//! The caller sends [`MAGIC`] to the port of Kafka's clients → the other a challenge → the caller who he is, what he wants, a challenge of
//! his own and his proof → the other who he is and his proof, or why not. A proof is HMAC-SHA-256 (RFC 2104) of the secret over the role and both
//! challenges. Without a secret a caller must come from an address of the list, or of a seat. Where the listener speaks TLS all this is within that, and the proofs
//! are of that one session. Else nothing is encrypted, and who can answer at a node's address can pass a handshake on to another, and go on in it.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::rc::Rc;
use std::sync::Arc;

use bytes::Bytes;
use hmac::{Hmac, Mac as _};
use reactor::{Instant, Priority, TcpStream};
use rkyv::{Archive, Deserialize, Serialize};
use sha2::Sha256;
use tracing::error;

use super::frame::{self, malformed};
use crate::auth::aside::Aside;
use crate::auth::certificates::Certificates;
use crate::auth::gate::Gate;
use crate::auth::pem::in_words;
use crate::config::cluster::ClusterConfig;
use crate::ids::NodeId;
use crate::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKE_WITHIN, HANDSHAKES_MAX, PEER_LOGGED_EVERY};
use crate::metadata::records::member::{Disk, Founding};
use crate::metadata::records::seat::{Reached, Seat, Seats};
use crate::metadata::version;
use crate::quorum::{Index, Member};
use crate::transport::Transport;
use crate::transport::handshake::shake_hands;

/// In place of the length of a Kafka frame, which is never negative.
pub const MAGIC: i32 = i32::from_be_bytes(*b"\xc0\x1aPR");
/// Of the handshake and the frames. It lies outside of any archive; what a cluster's [`version`] is, is [`Told`].
const VERSION: u8 = 2;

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
    pub(super) past: Past,
    #[rkyv(with = rkyv::with::Skip)]
    pub(super) told: Told,
}

/// What a node says in the body of its frame, where later programs can add bytes and older ones read none.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Told {
    /// The newest version of a cluster that it knows.
    pub(super) version: u8,
    pub(super) only_votes: bool,
}

impl Told {
    fn body(self) -> Vec<Bytes> {
        vec![vec![self.version, self.only_votes.into()].into()]
    }

    fn of(body: &[u8]) -> Self {
        Self {
            version: body.first().copied().unwrap_or(version::OLDEST),
            only_votes: body.get(1) == Some(&1),
        }
    }
}

/// Whose a data folder has been.
#[derive(Debug, Clone, Archive, Serialize, Deserialize)]
#[allow(missing_docs, reason = "rkyv's derive declares types of its own")]
pub enum Past {
    /// Nobody's.
    None,
    /// That of a broker that was alone.
    Alone { cluster_id: String, node: NodeId },
    /// That of a node of this cluster; with the newest seats that it knows.
    Member(Seats, Founding),
}

impl Past {
    pub(super) fn cluster_id(&self) -> Option<&str> {
        match self {
            Self::None => None,
            Self::Alone { cluster_id, .. } | Self::Member(_, Founding { cluster_id, .. }) => Some(cluster_id),
        }
    }
}

/// Why a data folder is no longer its node's.
#[derive(Debug, Clone, Copy)]
pub enum Unseated {
    /// The cluster has no seat for it.
    Gone,
    /// It has less than it had.
    Older,
}

/// Says so, and ends the process. Nothing in the folder is removed.
pub async fn end_unseated(why: Unseated) {
    let reason = match why {
        Unseated::Gone => {
            "the node was removed, or this disk was given up; to join again it needs an empty folder"
        }
        Unseated::Older => {
            "it is an older copy, and lacks what the node has promised; start the node with an empty folder, and run `corelane cluster replace`"
        }
    };
    error!(reason, "this data folder has no place in its cluster, and the node ends");
    reactor::process::end().await;
}

/// What a caller wants.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// To hear who the other is.
    Ask,
    /// The same, and to get a seat: it is at this place of its list.
    Join { place: u32, replaces: bool },
    /// To send it messages.
    Quorum,
    /// To feed one of its shards.
    Stream { from: u32, to: u32 },
    /// To ask one of its shards about transactions. Since version 5.
    Calls { from: u32, to: u32 },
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
    gate: Arc<Gate>,
    aside: Aside,
    pub(super) identity: RefCell<Identity>,
    /// Of the quorum's log, at the start.
    last_index: Index,
    /// The seats have changed since this was taken.
    pub(super) has_news: Cell<bool>,
    is_ending: Cell<bool>,
    /// Of the cluster, as this node's image has it.
    pub(super) version: Cell<u8>,
    /// Of each entry of the list and each seat, as last looked up.
    addresses: RefCell<BTreeMap<String, Vec<SocketAddr>>>,
    /// When something was logged of whom.
    logged: RefCell<BTreeMap<String, Instant>>,
}

impl Own {
    pub(super) fn new(
        config: Arc<ClusterConfig>,
        gate: Arc<Gate>,
        identity: RefCell<Identity>,
        last_index: Index,
    ) -> Self {
        let literal = |entry: &String| Some((entry.clone(), vec![entry.parse().ok()?]));
        let addresses = RefCell::new(config.list.iter().filter_map(literal).collect());
        Self {
            config,
            gate,
            aside: Aside::of_nodes(),
            identity,
            last_index,
            has_news: Cell::new(true),
            is_ending: Cell::new(false),
            version: Cell::new(version::OLDEST),
            addresses,
            logged: RefCell::default(),
        }
    }

    /// Whether it is time to tell of trouble with somebody again.
    pub(super) fn may_log(&self, whom: &str) -> bool {
        let mut logged = self.logged.borrow_mut();
        logged.retain(|_, at| at.elapsed() < PEER_LOGGED_EVERY);
        logged.len() < HANDSHAKES_MAX
            && !logged.contains_key(whom)
            && logged.insert(whom.to_owned(), reactor::now()).is_none()
    }

    /// The newest that it knows; none before it is of a cluster.
    pub(super) fn seats(&self) -> Option<Ref<'_, Seats>> {
        Ref::filter_map(self.identity.borrow(), |own| {
            if let Past::Member(seats, _) = &own.past { Some(seats) } else { None }
        })
        .ok()
    }

    /// Who another is in this node's cluster, by the newer of what both know; none if he has no seat there.
    ///
    /// # Errors
    /// Why they are not of one cluster.
    pub(super) fn member(&self, other: &Identity) -> Result<Option<Member>, String> {
        let theirs = match (&self.identity.borrow().past, &other.past) {
            (Past::Member(_, own), Past::Member(seats, theirs)) if own == theirs => seats,
            (own, theirs) => {
                return Err(match own.cluster_id().zip(theirs.cluster_id()) {
                    Some((own, theirs)) => format!("two clusters: {own} and {}", theirs.escape_debug()),
                    None => "one of the two is of no cluster yet".to_owned(),
                });
            }
        };
        self.learn(theirs);
        if self.is_ending.get() {
            return Err("the data folder has no place in its cluster".to_owned());
        }
        Ok(self.seats().and_then(|seats| seats.of(other.disk.id)?.member()))
    }

    /// Takes in what is news of these. The process ends when its folder is not what they say.
    pub(super) fn learn(&self, told: &Seats) {
        let Identity { past: Past::Member(seats, _), disk, life, .. } = &mut *self.identity.borrow_mut()
        else {
            return;
        };
        if !told.are_sound() {
            return;
        }
        let older = if told.version > seats.version {
            self.has_news.set(true);
            &std::mem::replace(seats, told.clone())
        } else {
            told
        };
        for seat in &mut seats.all {
            seat.reached = seat
                .disk
                .and_then(|disk| older.of(disk))
                .map_or(seat.reached, |other| other.reached.max(seat.reached));
        }
        let why = match seats.of(disk.id) {
            None => Unseated::Gone,
            Some(Seat { reached, .. }) if reached.life != *life && reached.index > self.last_index => {
                Unseated::Older
            }
            Some(_) => return,
        };
        if !self.is_ending.replace(true) {
            reactor::spawn(Priority::Latency, "unseated", end_unseated(why)).detach();
        }
    }

    /// A member has said how much its disk has.
    pub(super) fn note_reached(&self, member: Member, reached: Reached) {
        if let Past::Member(seats, _) = &mut self.identity.borrow_mut().past {
            let own = seats.all.iter_mut().filter(|seat| seat.member() == Some(member));
            own.for_each(|seat| seat.reached = seat.reached.max(reached));
        }
    }

    /// Whether it has just found that it must not go on.
    pub(super) fn is_ending(&self) -> bool {
        self.is_ending.get()
    }

    /// Calls an entry of the list.
    ///
    /// # Errors
    /// `ConnectionRefused` when no process listens there; `PermissionDenied` when it does not take this one, or is not taken.
    pub(super) async fn call(&self, entry: &str, purpose: Purpose) -> io::Result<(Transport, Identity)> {
        let addresses = self.look_up(entry).await?;
        let calling = async {
            let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
            for address in addresses {
                connected = TcpStream::connect(address).await;
                if connected.is_ok() {
                    break;
                }
            }
            let stream = self.secure(Rc::new(connected?), |own| own.call(entry)).await?;
            let other = self.say_hello(&stream, purpose).await.map_err(in_words)?;
            Ok((stream, other))
        };
        reactor::timeout(HANDSHAKE_WITHIN, calling).await.map_err(|_| io::ErrorKind::TimedOut)?
    }

    /// A connection on which nothing was said yet, as the nodes speak.
    pub(super) async fn secure(
        &self,
        socket: Rc<TcpStream>,
        end: impl FnOnce(&Certificates) -> io::Result<rustls::Connection>,
    ) -> io::Result<Transport> {
        socket.set_nodelay(true)?;
        let Some(own) = &self.gate.certificates else { return Ok(Transport::plain(socket)) };
        Ok(shake_hands(socket, end(own)?, &self.aside).await?.0)
    }

    async fn say_hello(&self, stream: &Transport, purpose: Purpose) -> io::Result<Identity> {
        stream.send(vec![Bytes::copy_from_slice(&MAGIC.to_be_bytes())]).await?;
        let first = frame::exactly(stream, 1 + size_of::<Challenge>()).await?;
        if first[0] != VERSION {
            return Err(denied(format!("it speaks version {} to peers, this node {VERSION}", first[0])));
        }
        let (theirs, challenge) =
            (&[&first[1..], &stream.binding()?].concat(), reactor::blocking::random_bytes()?);
        let proof =
            self.proof(b"hello", theirs, &challenge).map(|proof| proof.finalize().into_bytes().to_vec());
        let hello = Hello {
            identity: self.identity.borrow().clone(),
            purpose,
            challenge,
            proof: proof.unwrap_or_default(),
        };
        frame::send(stream, &hello, hello.identity.told.body()).await?;
        let (welcome, body) = frame::receive::<Welcome>(stream, HANDSHAKE_BYTES_MAX).await?;
        let ((other, proof), told) = (welcome.map_err(denied)?, Told::of(&body));
        check(self.proof(b"welcome", theirs, &challenge), &proof)
            .and_then(|()| self.check_version(told))
            .map_err(denied)?;
        Ok(Identity { told, ..other })
    }

    fn check_version(&self, told: Told) -> Result<(), String> {
        if told.version < self.version.get() {
            Err(version::too_old(self.version.get(), told.version))
        } else {
            Ok(())
        }
    }

    /// With somebody who has sent [`MAGIC`]. If he is a peer, `judge` says whether he gets what he wants.
    pub(super) async fn answer<T>(
        &self,
        stream: &Transport,
        judge: impl FnOnce(&Identity, Purpose) -> Result<T, String>,
    ) -> io::Result<T> {
        let challenge: Challenge = reactor::blocking::random_bytes()?;
        stream.send(vec![[&[VERSION], &challenge[..]].concat().into()]).await?;
        let challenge = [&challenge[..], &stream.binding()?].concat();
        let (mut hello, body) = frame::receive::<Hello>(stream, HANDSHAKE_BYTES_MAX).await?;
        hello.identity.told = Told::of(&body);
        let from = stream.socket().peer_addr()?.ip().to_canonical();
        let judged = check(self.proof(b"hello", &challenge, &hello.challenge), &hello.proof)
            .and_then(|()| self.check_address(from))
            .and_then(|()| self.check_version(hello.identity.told))
            .and_then(|()| judge(&hello.identity, hello.purpose));
        let proof = self
            .proof(b"welcome", &challenge, &hello.challenge)
            .map(|proof| proof.finalize().into_bytes().to_vec());
        let welcome: Welcome = match &judged {
            Ok(_) => Ok((self.identity.borrow().clone(), proof.unwrap_or_default())),
            Err(reason) => Err(reason.clone()),
        };
        let body = self.identity.borrow().told.body();
        frame::send(stream, &welcome, body).await?;
        judged.map_err(denied)
    }

    /// Nobody is there any more.
    pub(super) fn forget(&self, entry: &str) {
        self.addresses.borrow_mut().remove(entry);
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
            self.addresses.borrow_mut().entry(entry.to_owned()).or_insert_with(|| vec![address]);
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
