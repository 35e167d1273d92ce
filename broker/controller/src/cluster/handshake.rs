//! The handshake that authenticates connections between nodes. An accepted peer can vote, append and
//! truncate.
//!
//! 1. The initiator sends [`MAGIC`] to the Kafka client port.
//! 2. The acceptor sends a challenge.
//! 3. The initiator sends its identity, the connection's purpose, its own challenge and its proof.
//! 4. The acceptor sends its identity and proof, or the reason for rejection.
//!
//! A proof is the HMAC-SHA-256 (RFC 2104) of the role and both challenges, keyed with the cluster secret.
//! Without a secret, the initiator must connect from an address in the seed list, in a node registration, or
//! in the seed list of a member that this node is trying to reach.
//!
//! The initiator always uses its own secret. While the secret is being changed, the acceptor also accepts an
//! alternate one or none, and responds with whichever the initiator used.
//!
//! A node with logins and a node that is open to anonymous clients refuse each other; see [`Protection`].
//!
//! On a TLS listener the handshake runs inside TLS, and the proofs are bound to that session. Otherwise
//! nothing is encrypted, and an attacker who can listen at a node's address can relay the handshake to
//! another node and take over the connection.

use std::cell::{Cell, Ref, RefCell};
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use broker_config::cluster::{ClusterConfig, Protection, Secret};
use broker_config::ids::NodeId;
use broker_config::listener::ListenerId;
use broker_consensus::quorum::{Index, Member};
use broker_metadata::records::local::{ClusterBootstrap, DiskInfo};
use broker_metadata::records::registration::{DiskProgress, NodeRegistration, Registrations};
use broker_metadata::version;
use broker_security::auth::certificates::Certificates;
use broker_security::auth::crypto_pool::CryptoPool;
use broker_security::auth::listener_security::ListenerSecurity;
use broker_security::transport::Transport;
use broker_security::transport::handshake::tls_handshake;
use bytes::Bytes;
use hmac::{Hmac, Mac as _};
use reactor::{Instant, Priority, TcpStream};
use rkyv::{Archive, Deserialize, Serialize};
use sha2::Sha256;
use tracing::error;
use wire_tls::explain::explain_io_error;

use super::discovery::DialTarget;
use super::frame;
use super::resolver::Resolver;
use crate::limits::{HANDSHAKE_BYTES_MAX, HANDSHAKES_MAX, LOOKUP_INTERVAL, PEER_ERROR_LOG_INTERVAL};

/// Sent in place of the length of a Kafka frame, which is never negative.
pub const MAGIC: i32 = i32::from_be_bytes(*b"\xc0\x1aPR");
/// The version of the handshake and framing, sent outside any archive. It does not change with the cluster [`version`],
/// so that nodes of any two builds can exchange their [`Capabilities`] and tell each other why they are refused.
const PROTOCOL_VERSION: u8 = 2;

type Challenge = [u8; 16];

/// What a node reports about itself in the handshake.
#[derive(Debug, Clone, Archive, Serialize, Deserialize)]
pub(super) struct Identity {
    pub(super) disk: DiskInfo,
    /// A random id generated at each startup.
    pub(super) incarnation: u64,
    /// The configured node id, if any.
    pub(super) node: Option<NodeId>,
    pub(super) seeds: Vec<String>,
    pub(super) origin: DataDirOrigin,
    #[rkyv(with = rkyv::with::Skip)]
    pub(super) capabilities: Capabilities,
}

/// The part of a node's identity that travels in the frame body, to which a release can append bytes.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Capabilities {
    /// The highest cluster version that the node supports.
    pub(super) version: u8,
    pub(super) is_vote_only: bool,
    /// It is left out if it is unspecified, as it always is in 0.1.0.
    pub(super) protection: Protection,
}

impl Capabilities {
    fn encode(self) -> Vec<Bytes> {
        let protection = (self.protection != Protection::Unspecified).then_some(self.protection as u8);
        vec![[self.version, self.is_vote_only.into()].into_iter().chain(protection).collect()]
    }

    fn decode(body: &[u8]) -> io::Result<Self> {
        let [version, is_vote_only, ..] = *body else {
            return Err(frame::malformed("the peer's capabilities are incomplete"));
        };
        let protection = body.get(2).copied().map(Protection::from_code).unwrap_or_default();
        Ok(Self { version, is_vote_only: is_vote_only == 1, protection })
    }

    /// Checks that the node can serve in a cluster at version `cluster`, which is 0 before the cluster exists.
    fn check_version(self, cluster: u8) -> Result<(), String> {
        let required = cluster.max(version::OLDEST);
        if self.version < required {
            return Err(version::unsupported_version_message(required, self.version));
        }
        Ok(())
    }
}

/// How a data directory was used before this startup.
#[derive(Debug, Clone, Archive, Serialize, Deserialize)]
#[allow(missing_docs, reason = "rkyv's derive macros generate undocumented types")]
pub enum DataDirOrigin {
    /// The directory is new.
    Empty,
    /// It belonged to a standalone broker.
    Standalone { cluster_id: String, node: NodeId },
    /// It belongs to a member of this cluster. The registrations are the newest that the node knows.
    Member(Registrations, ClusterBootstrap),
}

impl DataDirOrigin {
    pub(crate) fn cluster_id(&self) -> Option<&str> {
        match self {
            Self::Empty => None,
            Self::Standalone { cluster_id, .. } | Self::Member(_, ClusterBootstrap { cluster_id, .. }) => {
                Some(cluster_id)
            }
        }
    }
}

/// The reason why a data directory can no longer be used in its cluster.
#[derive(Debug, Clone, Copy)]
pub enum EvictionReason {
    /// The cluster has no registration for this disk.
    NotRegistered,
    /// The directory contains less than it did earlier.
    StaleCopy,
}

/// Logs the reason and terminates the process. Nothing in the data directory is deleted.
pub async fn exit_evicted(why: EvictionReason) {
    let reason = match why {
        EvictionReason::NotRegistered => {
            "the node was removed or its disk was declared lost; it needs an empty data directory to \
             rejoin"
        }
        EvictionReason::StaleCopy => {
            "the directory is a stale copy and lacks data that the node has acknowledged; start the \
             node with an empty data directory and run `corelane cluster replace`"
        }
    };
    error!(reason, "this data directory is no longer valid in its cluster; exiting");
    reactor::process::exit_fatal().await;
}

/// The purpose of a peer connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Archive, Serialize, Deserialize)]
pub(super) enum Purpose {
    /// Learn the peer's identity.
    Probe,
    /// Learn the peer's identity and request a registration. `position` is the initiator's index in its own
    /// seed list.
    Join { position: u32, replaces_disk: bool },
    /// Send quorum messages.
    Quorum,
    /// Replicate records to one of the peer's shards.
    Replication { from: u32, to: u32 },
    /// Send RPCs to one of the peer's shards.
    Rpc { from: u32, to: u32 },
    /// Open tunnels through the peer's shard with this index. This needs [`version::NODE_WIDE_CALLS`].
    Trunk { lane: u32 },
}

#[derive(Archive, Serialize, Deserialize)]
struct Hello {
    identity: Identity,
    purpose: Purpose,
    challenge: Challenge,
    proof: Vec<u8>,
}

type Welcome = Result<(Identity, Vec<u8>), String>;

/// The local node's identity and handshake state.
pub(super) struct LocalNode {
    pub(super) config: Arc<ClusterConfig>,
    /// The security settings of all listeners, indexed by [`ListenerId`].
    security: Vec<Arc<ListenerSecurity>>,
    blocking_pool: CryptoPool,
    pub(super) identity: RefCell<Identity>,
    /// The last index of the Raft log at startup.
    last_index: Index,
    /// Set when the registrations change, and cleared by the quorum driver.
    pub(super) registrations_changed: Cell<bool>,
    is_exiting: Cell<bool>,
    /// The cluster version of this node's image, which peers must support.
    pub(super) version: Cell<u8>,
    /// The addresses of the seeds and of the registered nodes.
    pub(super) resolver: Resolver,
    /// When a problem was last logged for each key.
    last_logged: RefCell<BTreeMap<String, Instant>>,
}

impl LocalNode {
    pub(super) fn new(
        config: Arc<ClusterConfig>,
        security: Vec<Arc<ListenerSecurity>>,
        identity: RefCell<Identity>,
        last_index: Index,
    ) -> Self {
        let resolver = Resolver::default();
        config.nodes.iter().for_each(|entry| resolver.refresh(entry, LOOKUP_INTERVAL));
        Self {
            config,
            security,
            blocking_pool: CryptoPool::for_cluster(),
            identity,
            last_index,
            registrations_changed: Cell::new(true),
            is_exiting: Cell::new(false),
            version: Cell::new(0),
            resolver,
            last_logged: RefCell::default(),
        }
    }

    /// Rate-limits log lines about peers. Returns whether a line for `key` may be logged now.
    pub(super) fn should_log(&self, key: &str) -> bool {
        let mut logged = self.last_logged.borrow_mut();
        logged.retain(|_, at| at.elapsed() < PEER_ERROR_LOG_INTERVAL);
        logged.len() < HANDSHAKES_MAX
            && !logged.contains_key(key)
            && logged.insert(key.to_owned(), reactor::now()).is_none()
    }

    /// Returns the newest known registrations, or `None` before the node has joined a cluster.
    pub(super) fn registrations(&self) -> Option<Ref<'_, Registrations>> {
        Ref::filter_map(self.identity.borrow(), |identity| {
            if let DataDirOrigin::Member(registrations, _) = &identity.origin {
                Some(registrations)
            } else {
                None
            }
        })
        .ok()
    }

    /// Merges a peer's registrations with the local ones and returns the peer's member identity, or `None` if
    /// it is not registered.
    ///
    /// # Errors
    /// Returns the reason if the two nodes do not belong to the same cluster.
    pub(super) fn resolve_member(&self, other: &Identity) -> Result<Option<Member>, String> {
        let theirs = match (&self.identity.borrow().origin, &other.origin) {
            (DataDirOrigin::Member(_, ours), DataDirOrigin::Member(registrations, theirs))
                if ours == theirs =>
            {
                registrations
            }
            (ours, theirs) => {
                return Err(match ours.cluster_id().zip(theirs.cluster_id()) {
                    Some((ours, theirs)) => format!(
                        "the nodes belong to different clusters: {ours} and {}",
                        theirs.escape_debug()
                    ),
                    None if ours.cluster_id().is_some() => "the peer has not joined a cluster yet".to_owned(),
                    None => "this node has not joined a cluster yet".to_owned(),
                });
            }
        };
        self.merge_registrations(theirs);
        if self.is_exiting.get() {
            return Err("the data directory is no longer valid in its cluster".to_owned());
        }
        Ok(self.registrations().and_then(|registrations| registrations.by_disk(other.disk.id)?.member()))
    }

    /// Merges newer information from `received`. Terminates the process if that shows the local data
    /// directory to be unregistered or stale.
    pub(super) fn merge_registrations(&self, received: &Registrations) {
        let Identity { origin: DataDirOrigin::Member(registrations, _), disk, incarnation, .. } =
            &mut *self.identity.borrow_mut()
        else {
            return;
        };
        if !received.is_valid() {
            return;
        }
        let older = if received.version > registrations.version {
            self.registrations_changed.set(true);
            &std::mem::replace(registrations, received.clone())
        } else {
            received
        };
        for registration in &mut registrations.nodes {
            registration.progress = registration
                .disk
                .and_then(|disk| older.by_disk(disk))
                .map_or(registration.progress, |other| other.progress.max(registration.progress));
        }
        let why = match registrations.by_disk(disk.id) {
            None => EvictionReason::NotRegistered,
            Some(NodeRegistration { progress, .. })
                if progress.incarnation != *incarnation && progress.index > self.last_index =>
            {
                EvictionReason::StaleCopy
            }
            Some(_) => return,
        };
        if !self.is_exiting.replace(true) {
            reactor::spawn(Priority::Latency, "evicted", exit_evicted(why)).detach();
        }
    }

    /// Records how much of the Raft log a member has reported to have on disk.
    pub(super) fn record_progress(&self, member: Member, progress: DiskProgress) {
        if let DataDirOrigin::Member(registrations, _) = &mut self.identity.borrow_mut().origin {
            let matching =
                registrations.nodes.iter_mut().filter(|registration| registration.member() == Some(member));
            matching.for_each(|registration| registration.progress = registration.progress.max(progress));
        }
    }

    /// Returns whether the node has been evicted and is about to exit.
    pub(super) fn is_exiting(&self) -> bool {
        self.is_exiting.get()
    }

    /// Connects to `target` and performs the handshake. If the handshake exceeds `handshake_timeout`, that
    /// timeout is raised for the caller's next attempt.
    ///
    /// The timeout for the TCP connection does not grow. The kernel retransmits ever more rarely within one
    /// attempt, so longer attempts would delay the recovery from a network partition.
    ///
    /// # Errors
    /// Returns `ConnectionRefused` if nothing listens there, and `PermissionDenied` if either side rejects
    /// the other.
    pub(super) async fn connect(
        &self,
        target: &DialTarget,
        purpose: Purpose,
        handshake_timeout: &Cell<Duration>,
    ) -> io::Result<(Transport, Identity)> {
        let (timeouts, timeout) = (&self.config.timeouts, handshake_timeout.get());
        let socket = reactor::timeout(timeouts.connection_setup, TcpStream::connect(target.address))
            .await
            .map_err(|_| io::ErrorKind::TimedOut)??;
        let handshake = async {
            let start_tls = |certificates: &Certificates| certificates.client_connection(&target.entry);
            let stream = self.wrap_transport(Rc::new(socket), target.listener, start_tls).await?;
            let other = self.initiate_handshake(&stream, purpose).await.map_err(explain_io_error)?;
            Ok((stream, other))
        };
        reactor::timeout(timeout, handshake).await.map_err(|_| {
            handshake_timeout.set(timeouts.next_handshake(timeout));
            io::Error::new(io::ErrorKind::TimedOut, format!("the handshake timed out after {timeout:?}"))
        })?
    }

    /// Wraps a fresh socket in the peer transport, performing the TLS handshake if the listener uses TLS.
    pub(super) async fn wrap_transport(
        &self,
        socket: Rc<TcpStream>,
        listener: ListenerId,
        start_tls: impl FnOnce(&Certificates) -> io::Result<rustls::Connection>,
    ) -> io::Result<Transport> {
        socket.set_nodelay(true)?;
        let Some(certificates) = &self.security[listener.0].certificates else {
            return Ok(Transport::plain(socket));
        };
        Ok(tls_handshake(socket, start_tls(certificates)?, &self.blocking_pool).await?.0)
    }

    async fn initiate_handshake(&self, stream: &Transport, purpose: Purpose) -> io::Result<Identity> {
        stream.send(vec![Bytes::copy_from_slice(&MAGIC.to_be_bytes())]).await?;
        let greeting = frame::read_exact(stream, 1 + size_of::<Challenge>()).await?;
        if greeting[0] != PROTOCOL_VERSION {
            return Err(denied(format!(
                "the peer uses protocol version {}, but this node uses {PROTOCOL_VERSION}",
                greeting[0]
            )));
        }
        let (secret, challenge): (_, Challenge) =
            (self.config.secret.as_ref(), reactor::blocking::random_bytes()?);
        let challenges = [&greeting[1..], &stream.channel_binding()?[..], &challenge[..]].concat();
        let hello = Hello {
            identity: self.identity.borrow().clone(),
            purpose,
            challenge,
            proof: prove(secret, b"hello", &challenges),
        };
        frame::send(stream, &hello, hello.identity.capabilities.encode()).await?;
        let (welcome, body) = frame::receive::<Welcome>(stream, HANDSHAKE_BYTES_MAX).await?;
        let ((other, proof), capabilities) = (welcome.map_err(denied)?, Capabilities::decode(&body)?);
        verify_proof(secret, b"welcome", &challenges, &proof)
            .and_then(|()| self.check_capabilities(capabilities))
            .map_err(denied)?;
        Ok(Identity { capabilities, ..other })
    }

    /// Performs the acceptor's side of the handshake after [`MAGIC`] was read. If the initiator is
    /// authenticated, `authorize` decides whether its purpose is granted.
    pub(super) async fn accept_handshake<T>(
        &self,
        stream: &Transport,
        authorize: impl FnOnce(&Identity, Purpose) -> Result<T, String>,
    ) -> io::Result<T> {
        let challenge: Challenge = reactor::blocking::random_bytes()?;
        stream.send(vec![[&[PROTOCOL_VERSION], &challenge[..]].concat().into()]).await?;
        let (mut hello, body) = frame::receive::<Hello>(stream, HANDSHAKE_BYTES_MAX).await?;
        hello.identity.capabilities = Capabilities::decode(&body)?;
        let from = stream.socket().peer_addr()?.ip().to_canonical();
        let challenges = [&challenge[..], &stream.channel_binding()?[..], &hello.challenge[..]].concat();
        let verdict = self.authenticate(from, &challenges, &hello.proof).and_then(|secret| {
            self.check_capabilities(hello.identity.capabilities)?;
            Ok((secret, authorize(&hello.identity, hello.purpose)?))
        });
        let welcome: Welcome = match &verdict {
            Ok((secret, _)) => Ok((self.identity.borrow().clone(), prove(*secret, b"welcome", &challenges))),
            Err(reason) => Err(reason.clone()),
        };
        let body = self.identity.borrow().capabilities.encode();
        frame::send(stream, &welcome, body).await?;
        verdict.map(|(_, granted)| granted).map_err(denied)
    }

    fn check_capabilities(&self, peer: Capabilities) -> Result<(), String> {
        peer.check_version(self.version.get())?;
        self.config.protection.check_peer(peer.protection)
    }

    /// Checks an initiator's proof. Returns the secret that it used, or `None` if its address vouches for it.
    fn authenticate(&self, from: IpAddr, challenges: &[u8], proof: &[u8]) -> Result<Option<&Secret>, String> {
        let (own, transition) = (self.config.secret.as_ref(), &self.config.transition);
        if proof.is_empty() && (own.is_none() || transition.is_secret_optional) {
            return self.check_address(from).map(|()| None);
        }
        let verify = |secret| verify_proof(secret, b"hello", challenges, proof).map(|()| secret);
        match (verify(own), &transition.alternate_secret) {
            (Err(_), Some(alternate)) => verify(Some(alternate)),
            (outcome, _) => outcome,
        }
    }

    fn check_address(&self, from: IpAddr) -> Result<(), String> {
        if self.resolver.contains(from) {
            return Ok(());
        }
        Err(format!(
            "{from} is not an address in the cluster list; set cluster.secret.file to accept nodes from \
         other addresses"
        ))
    }
}

/// Returns the HMAC of a handshake, or `None` without a secret. `challenges` is the acceptor's challenge, the
/// channel binding and the initiator's challenge, in that order.
fn handshake_hmac(secret: Option<&Secret>, role: &[u8], challenges: &[u8]) -> Option<Hmac<Sha256>> {
    Some(Hmac::<Sha256>::new_from_slice(&secret?.0).ok()?.chain_update(role).chain_update(challenges))
}

/// Returns the proof to send, which is empty without a secret.
fn prove(secret: Option<&Secret>, role: &[u8], challenges: &[u8]) -> Vec<u8> {
    handshake_hmac(secret, role, challenges)
        .map_or_else(Vec::new, |hmac| hmac.finalize().into_bytes().to_vec())
}

fn verify_proof(secret: Option<&Secret>, role: &[u8], challenges: &[u8], proof: &[u8]) -> Result<(), String> {
    match handshake_hmac(secret, role, challenges) {
        None if proof.is_empty() => Ok(()),
        Some(expected) if !proof.is_empty() => {
            expected.verify_slice(proof).map_err(|_| "the cluster secrets differ".to_owned())
        }
        _ => Err("only one of the two nodes has cluster.secret.file".to_owned()),
    }
}

/// Returns a `PermissionDenied` error. The reason is sanitized, because it may come from an unauthenticated
/// peer.
fn denied(reason: String) -> io::Error {
    let sanitized: String = reason.chars().filter(|char| !char.is_control()).take(300).collect();
    io::Error::new(io::ErrorKind::PermissionDenied, sanitized)
}

#[cfg(test)]
mod tests {
    use golden::{archive, assert_bytes, assert_variants};

    use super::*;

    fn check(supported: u8, cluster: u8) -> Result<(), String> {
        let capabilities = Capabilities::decode(&[supported, 0]).unwrap();
        capabilities.check_version(cluster).map_err(|reason| denied(reason).to_string())
    }

    #[test]
    fn peer_must_support_the_cluster_version() {
        assert_eq!(
            [check(version::NEWEST, version::NEWEST), check(version::NEXT, version::NEWEST)],
            [Ok(()), Ok(())]
        );
        assert!(check(version::NEWEST, version::NEXT).unwrap_err().contains("upgrade the node"));
    }

    #[test]
    fn development_build_is_refused_with_the_way_out_even_before_bootstrap() {
        let reason = check(20, 0).unwrap_err();
        assert!(reason.contains("development build") && reason.ends_with("amqp shovel`"), "{reason}");
    }

    #[test]
    fn handshake_keeps_its_format() {
        let identity = Identity {
            disk: DiskInfo { id: 1, shards: 2 },
            incarnation: 3,
            node: Some(NodeId(4)),
            seeds: vec!["a:1".to_owned()],
            origin: DataDirOrigin::Empty,
            capabilities: Capabilities { version: 27, is_vote_only: true, ..Capabilities::default() },
        };
        let capabilities = identity.capabilities.encode().concat();
        let [welcome, rejection]: [Welcome; 2] = [Ok((identity.clone(), vec![7])), Err("reason".to_owned())];
        // The integration test `data_format::handshake` sends this hello to a node.
        let hello = Hello { identity, purpose: Purpose::Probe, challenge: [5; 16], proof: vec![6; 32] };
        assert_bytes!("handshake", [archive(&hello), archive(&welcome), archive(&rejection), capabilities]);
        let protections = [Protection::Logins, Protection::Open].map(|protection| {
            let encoded = Capabilities { protection, ..Capabilities::default() }.encode().concat();
            assert_eq!(Capabilities::decode(&encoded).unwrap().protection, protection);
            encoded
        });
        assert_bytes!("protection", protections);
        let purposes = [
            Purpose::Probe,
            Purpose::Join { position: 5, replaces_disk: true },
            Purpose::Quorum,
            Purpose::Replication { from: 5, to: 6 },
            Purpose::Rpc { from: 5, to: 6 },
            Purpose::Trunk { lane: 5 },
        ];
        assert_variants!("purpose", purposes);
        let bootstrap = ClusterBootstrap { cluster_id: "id".to_owned(), initial_nodes: Vec::new() };
        let origins = [
            DataDirOrigin::Empty,
            DataDirOrigin::Standalone { cluster_id: "id".to_owned(), node: NodeId(1) },
            DataDirOrigin::Member(Registrations { version: 1, nodes: Vec::new() }, bootstrap),
        ];
        assert_variants!("data_dir_origin", origins);
    }
}
