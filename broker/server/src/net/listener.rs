//! Binds listeners and accepts a shard's connections. A connection stays on the shard that accepted it.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::rc::Rc;
use std::time::Duration;

use broker_config::ids::ShardId;
use broker_config::listener::ListenerId;
use broker_metrics::CloseReason;
use broker_security::transport::Transport;
use broker_shard::budgets::connection_counts::ConnectionPriority;
use reactor::{ListenOptions, PortReservation, Priority, TcpListener, TcpStream};
use tracing::{info, warn};

use crate::client_keys::scheduling_group_for;
use crate::context::Context;
use crate::join::join_all;
use crate::limits;
use crate::net::address_shares::AddressPermit;
use crate::net::admission::{self, ConnectionPermit};
use crate::net::connection;
use crate::net::connections::{Activity, Shortage};
use crate::net::protocol::Protocol;
use crate::survey::SURVEY_SHARD;

/// Reserves an address until the shards bind it, and resolves port 0 to an actual port. The shards bind with
/// `SO_REUSEPORT`, so without a reservation a second broker would silently take half of the first one's
/// connections.
///
/// Waits up to `timeout` for the address. The kernel tears down the `io_uring` instances of a killed
/// process, and their sockets, only after the process has exited. A broker that restarts immediately
/// therefore finds its port in use for milliseconds, or for seconds on a busy machine. A machine that is
/// still booting may also lack some of its addresses. The wait ends early if `has_live_owner` finds a live
/// process at the address.
pub fn reserve_with_retry(
    address: SocketAddr,
    timeout: Duration,
    has_live_owner: fn(SocketAddr) -> bool,
) -> std::io::Result<PortReservation> {
    let (mut logged, mut probed) = (false, false);
    let started = reactor::now();
    loop {
        let waited = reactor::now().since(started);
        match reserve(address) {
            Err(error)
                if error.kind() == ErrorKind::AddrNotAvailable
                    && waited < timeout.min(limits::ADDRESS_ASSIGNMENT_TIMEOUT) =>
            {
                if !std::mem::replace(&mut logged, true) {
                    warn!(%address, "listener address is not assigned to this machine; waiting for it");
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            Err(error) if error.kind() == ErrorKind::AddrInUse && waited < timeout => {
                if !std::mem::replace(&mut logged, true) {
                    warn!(%address, "listener address is in use; waiting for it");
                }
                if waited >= limits::PORT_PROBE_DELAY
                    && !std::mem::replace(&mut probed, true)
                    && has_live_owner(address)
                {
                    // A port that was released just before the probe also refuses it.
                    return reserve(address);
                }
                std::thread::sleep(limits::BIND_RETRY_INTERVAL);
            }
            reserved => return reserved,
        }
    }
}

/// Reserves an address without waiting for it.
pub fn reserve(address: SocketAddr) -> std::io::Result<PortReservation> {
    PortReservation::new(address).or_else(|error| match ipv4_fallback(address, &error) {
        Some(address) => PortReservation::new(address).map_err(|_| error),
        None => Err(error),
    })
}

/// Returns the IPv4 wildcard address to fall back to if binding the IPv6 wildcard failed because IPv6 is
/// unavailable.
pub fn ipv4_fallback(address: SocketAddr, error: &std::io::Error) -> Option<SocketAddr> {
    let lacks_ipv6 = address.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != ErrorKind::AddrInUse;
    lacks_ipv6.then(|| SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port()))
}

/// Binds this shard's listener with `SO_REUSEPORT`. The kernel distributes connections among the shards that
/// share a port.
pub fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    TcpListener::bind(address, &ListenOptions { reuse_port: true, backlog: limits::LISTEN_BACKLOG })
}

/// Waits for the accept rate, and applies `max.connections.per.ip` or else the address's share. Returns `None` if the
/// connection is rejected.
async fn admit_address(
    context: &Context,
    stream: &Rc<TcpStream>,
    peer: SocketAddr,
    listener: ListenerId,
    permit: ConnectionPermit,
    wait: Duration,
) -> Option<(ConnectionPermit, AddressPermit)> {
    if !wait.is_zero() {
        context.shard.metrics.accept_throttle_us.add(wait.as_micros() as u64);
        reactor::sleep(wait).await;
    }
    let permit = permit.with_address(peer.ip()).await;
    let is_within_limit = permit.is_some();
    let permits = permit.and_then(|permit| Some((permit, AddressPermit::acquire(context, peer)?)));
    if permits.is_none() {
        pass_to_cluster(context, listener, Rc::clone(stream));
        context.shard.metrics.record_close(CloseReason::ConnectionsPerIpMax);
        if context.shard.log_limiter.allows() {
            if is_within_limit {
                warn!(%peer, "closed connection: its address has nearly all connections that the node can hold");
            } else {
                info!(%peer, "closed connection: max.connections.per.ip reached");
            }
        }
    }
    permits
}

/// The Linux error number for "too many open files" in a process.
const EMFILE: i32 = 24;

/// Returns the number of connections on one shard from which an address is subject to eviction.
fn eviction_threshold(context: &Context) -> usize {
    let shards = u64::from(context.mesh.shards());
    (reactor::process::descriptors_max() / limits::EVICTION_THRESHOLD_DIVISOR / shards) as usize
}

fn report_eviction(context: &Context, activity: &Activity) {
    context.shard.metrics.record_close(CloseReason::Evicted);
    if context.shard.log_limiter.allows() {
        let peer = activity.peer().address();
        info!(%peer, "evicted connection to free capacity: it is unauthenticated or its address has the most connections");
    }
}

/// Evicts connections on this shard for the benefit of another, and returns how many were closed.
async fn evict(context: Rc<Context>, shortage: Shortage) -> usize {
    let on_closed = |activity: &Activity| report_eviction(&context, activity);
    match shortage {
        Shortage::Descriptor => {
            context.connections.evict_for_descriptors(eviction_threshold(&context), on_closed).await
        }
        Shortage::ConnectionSlot => context.connections.evict_unauthenticated(shortage, on_closed).await,
    }
}

/// Evicts connections if necessary, and returns whether a new connection may keep one of the last file
/// descriptors.
async fn free_descriptor(context: &Rc<Context>) -> bool {
    let connections = &context.connections;
    let on_closed = |activity: &Activity| report_eviction(context, activity);
    if connections.try_free_descriptor(eviction_threshold(context), on_closed).await {
        return true;
    }
    // The descriptors may be held by connections to another shard's port (`listen=direct`).
    let freed = evict_on_node(context, Shortage::Descriptor).await;
    connections.add_freed_descriptors(freed);
    freed > 0
}

/// Has all shards evict connections, and returns how many they closed. A shortage affects all shards at once, so the
/// node starts at most one such round per [`limits::REMOTE_EVICTION_INTERVAL`].
async fn evict_on_node(context: &Rc<Context>, shortage: Shortage) -> usize {
    let ask = move |first: Rc<Context>| async move {
        let round = async {
            let call = |shard| first.on_shard(ShardId(shard), move |other| evict(other, shortage));
            join_all((0..first.mesh.shards()).map(call)).await.into_iter().flatten().sum()
        };
        match shortage {
            // Only one shard may count on the descriptors that a round has freed.
            Shortage::Descriptor if first.connections.may_request_remote_eviction() => round.await,
            Shortage::Descriptor => 0,
            Shortage::ConnectionSlot => {
                first.connections.freed_slots.answer(limits::REMOTE_EVICTION_INTERVAL, round).await
            }
        }
    };
    context.on_shard(SURVEY_SHARD, ask).await.unwrap_or(0)
}

/// Applies the accept rate and `max.connections` to a new connection. Returns its permit and how long it must
/// still wait, or `None` if it is rejected.
async fn admit(
    context: &Rc<Context>,
    peer: SocketAddr,
    listener: ListenerId,
) -> Option<(ConnectionPermit, Duration)> {
    let connections = &context.connections;
    // Never block the accept loop of the inter-node listener, because another node may be next in the
    // backlog.
    let is_inter_node = context.config.is_inter_node(listener);
    let wait = admission::throttle(context, !is_inter_node).await?;
    let may_wait = async || {
        let on_closed = |activity: &Activity| report_eviction(context, activity);
        // Otherwise one address could fill the backlog with unauthenticated connections, each of which would
        // use up its grace period before the next is accepted.
        if connections.is_suspect(peer) {
            return false;
        }
        // The limit is node-wide, so unauthenticated connections on other shards may hold all the slots.
        connections.evict_unauthenticated(Shortage::ConnectionSlot, on_closed).await > 0
            || evict_on_node(context, Shortage::ConnectionSlot).await > 0
            || !is_inter_node
    };
    let priority =
        if connections.is_suspect(peer) { ConnectionPriority::Low } else { ConnectionPriority::Normal };
    Some((admission::acquire(context, priority, may_wait).await?, wait))
}

/// Hands a connection that may not be a client to the cluster layer, because a connection limit rejected it
/// or its listener is reserved for nodes. The cluster layer closes it unless the peer is a node.
fn pass_to_cluster(context: &Context, listener: ListenerId, stream: Rc<TcpStream>) {
    if let Some(replica_manager) = &context.replica_manager
        && context.config.accepts_peers_on(listener)
        && let Ok(transport) = Transport::plain(stream).detach()
    {
        replica_manager.cluster().admit_peer(transport, listener, false);
    }
}

/// Accepts connections until the listener is closed, and serves each with `protocol` on its own task.
pub async fn accept<P: Protocol>(
    context: Rc<Context>,
    id: ListenerId,
    listener: Rc<TcpListener>,
    protocol: Rc<P>,
) {
    let connections = &context.connections;
    loop {
        match listener.accept().await {
            // Keep the last descriptors for segment files, which connected clients need in order to write.
            Ok((stream, peer))
                if stream.uses_reserved_descriptor()
                    && (connections.has_many_unauthenticated(peer) || !free_descriptor(&context).await) =>
            {
                drop(stream);
                if context.shard.log_limiter.allows() {
                    warn!(
                        error = "the remaining file descriptors are reserved for log files",
                        "accept failed"
                    );
                }
                reactor::yield_if_needed().await;
            }
            Ok((stream, _)) if context.config.listeners[id.0].is_peer_only => {
                pass_to_cluster(&context, id, stream.into());
                reactor::yield_if_needed().await;
            }
            Ok((stream, peer)) => {
                // An IPv4 client on a dual-stack listener has an IPv4-mapped address.
                let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
                connections.consume_freed_descriptor();
                let metrics = &context.shard.metrics;
                metrics.connections_accepted.add(1);
                let Some((permit, wait)) = admit(&context, peer, id).await else {
                    if context.shard.log_limiter.allows() {
                        info!(%peer, "max.connections or max.connection.creation.rate reached; closing the connection unless it is from a node");
                    }
                    pass_to_cluster(&context, id, stream.into());
                    reactor::yield_if_needed().await;
                    continue;
                };
                // Responses are written whole, so Nagle's algorithm would only add latency.
                if let Err(error) = stream.set_nodelay(true)
                    && context.shard.log_limiter.allows()
                {
                    info!(%peer, %error, "failed to set TCP_NODELAY");
                }
                // The client ID is unknown until the first request.
                let group = scheduling_group_for(context.client_keys.key_for(peer, ""));
                let (context, protocol, stream) = (context.clone(), protocol.clone(), Rc::new(stream));
                let serve = async move {
                    let permit = admit_address(&context, &stream, peer, id, permit, wait).await;
                    if permit.is_some() {
                        connection::serve(&context, stream, peer, id, &protocol).await;
                    }
                };
                reactor::spawn_in_group(group, Priority::Latency, "connection-reader", serve)
                    .for_connection()
                    .detach();
                // Do not let a burst of new connections starve existing ones.
                if reactor::should_yield() {
                    reactor::yield_now().await;
                }
            }
            Err(error) if error.kind() == ErrorKind::NotConnected => return,
            Err(error) => {
                // Descriptors or memory are exhausted. New connections wait in the backlog until some are
                // freed.
                warn!(%error, "accept failed");
                connections.reset_freed_descriptors();
                // Evict only for the per-process limit, not for a system-wide shortage.
                if error.raw_os_error() == Some(EMFILE) {
                    free_descriptor(&context).await;
                }
                reactor::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
