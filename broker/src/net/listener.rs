//! Accepts connections of one shard. A connection stays on the shard that accepted it.

use std::io::ErrorKind;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::pin::Pin;
use std::rc::Rc;
use std::time::Duration;

use futures_util::future::join_all;
use reactor::{ListenOptions, Priority, TcpListener, TcpStream};
use tracing::{info, warn};

use crate::config::listener::{Addresses, ListenerId};
use crate::handlers::Context;
use crate::handlers::context::Need;
use crate::handlers::origins::share_of;
use crate::ids::ShardId;
use crate::limits;
use crate::metrics::Closed;
use crate::net::admission::{self, Admitted, Pace};
use crate::net::connection;
use crate::net::connections::{Activity, Connections};
use crate::net::neighbour;
use crate::shard::budgets::connection_counts::Newcomer;
use crate::transport::Transport;

/// Finds out whether the addresses are free, and which port "any" is. The shards' own listeners share their port, so
/// without this a second broker would quietly take half of the first one's connections.
///
/// The kernel takes the rings of a killed process apart after the process is gone, and the sockets in them with it: a
/// broker that is started again at once finds its own port taken, for milliseconds or, on a machine without a core to
/// spare, for seconds; `patience` is how long it waits. A machine that boots may not have all of its addresses yet.
///
/// # Errors
/// The address that cannot be had, and why.
pub fn reserve(
    wanted: &[Addresses],
    patience: Duration,
) -> Result<Vec<Addresses>, (SocketAddr, std::io::Error)> {
    // All are held until all are known, or the kernel might choose one twice.
    let mut held = Vec::new();
    let mut bound = |address: SocketAddr| {
        let socket = hold(address, patience).map_err(|error| (address, error))?;
        let found = socket.local_addr().map_err(|error| (address, error))?;
        held.push(socket);
        Ok(found)
    };
    let mut all = Vec::with_capacity(wanted.len());
    for Addresses { shared, of_shards } in wanted {
        let shared = bound(*shared)?;
        let of_shards = of_shards.iter().map(|address| bound(*address)).collect::<Result<_, _>>()?;
        all.push(Addresses { shared, of_shards });
    }
    Ok(all)
}

fn hold(address: SocketAddr, patience: Duration) -> std::io::Result<std::net::TcpListener> {
    let (mut logged, mut asked) = (false, false);
    let began = reactor::now();
    loop {
        let waited = reactor::now().since(began);
        match bind_alone(address) {
            Err(error)
                if error.kind() == ErrorKind::AddrNotAvailable
                    && waited < patience.min(limits::ADDRESS_COMES_WITHIN) =>
            {
                if !std::mem::replace(&mut logged, true) {
                    warn!(%address, "this machine does not have the address, waiting for it");
                }
                std::thread::sleep(Duration::from_millis(50));
            }
            Err(error) if error.kind() == ErrorKind::AddrInUse && waited < patience => {
                if !std::mem::replace(&mut logged, true) {
                    warn!(%address, "address in use, waiting for it");
                }
                if waited >= limits::NEIGHBOUR_ASKED_AFTER
                    && !std::mem::replace(&mut asked, true)
                    && neighbour::answers(address)
                {
                    return Err(error);
                }
                std::thread::sleep(limits::BOUND_AGAIN_AFTER);
            }
            bound => return bound,
        }
    }
}

/// Binds an address that nobody else may have.
pub fn bind_alone(address: SocketAddr) -> std::io::Result<std::net::TcpListener> {
    std::net::TcpListener::bind(address).or_else(|error| match without_ipv6(address, &error) {
        Some(address) => std::net::TcpListener::bind(address).map_err(|_| error),
        None => Err(error),
    })
}

/// What every address of the machine is, if it could not be bound because the machine has none of IPv6.
pub fn without_ipv6(address: SocketAddr, error: &std::io::Error) -> Option<SocketAddr> {
    let is_every = address.ip() == Ipv6Addr::UNSPECIFIED && error.kind() != ErrorKind::AddrInUse;
    is_every.then(|| SocketAddr::new(Ipv4Addr::UNSPECIFIED.into(), address.port()))
}

/// Binds a listener of this shard. All shards share the shared port; the kernel spreads connections over them.
pub fn bind(address: SocketAddr) -> std::io::Result<TcpListener> {
    TcpListener::bind(address, &ListenOptions { reuse_port: true, backlog: limits::LISTEN_BACKLOG })
}

async fn serve(
    context: Rc<Context>,
    stream: Rc<TcpStream>,
    (peer, listener): (SocketAddr, ListenerId),
    connections: Rc<Connections>,
    (admitted, wait): (Admitted, Duration),
) {
    if !wait.is_zero() {
        context.shard.metrics.accept_throttle_us.add(wait.as_micros() as u64);
        reactor::sleep(wait).await;
    }
    if let Some(_admitted) = admitted.from(peer.ip()).await {
        connection::serve(context, stream, (peer, listener), connections).await;
    } else {
        pass_to_cluster(&context, listener, stream);
        context.shard.metrics.closed(Closed::ConnectionsPerIpMax);
        if context.shard.log_pace.allows() {
            info!(%peer, "connection closed: its address has as many as max.connections.per.ip allows");
        }
    }
}

/// Too many open files in the process, as Linux numbers errors.
const EMFILE: i32 = 24;

/// Connections of one address on a shard that are a crowd.
fn crowd(context: &Context) -> usize {
    let shards = u64::from(context.lane.shards());
    (reactor::process::descriptors_max() / limits::CROWD_FROM_ONE_IN / shards) as usize
}

fn closed_for_others(context: &Context, activity: &Activity) {
    context.shard.metrics.closed(Closed::Crowd);
    if context.shard.log_pace.allows() {
        let peer = activity.peer().address();
        info!(%peer, "connection closed: little room is left, and it has not logged in or its address has the most connections");
    }
}

/// From now on other shards may have connections of a crowd closed here.
pub fn make_room_for_others(context: &Context, connections: &Rc<Connections>) {
    let connections = connections.clone();
    let make_room = move |context: Rc<Context>, need: Need| {
        let connections = connections.clone();
        let closing = async move {
            let closed = |activity: &Activity| closed_for_others(&context, activity);
            match need {
                Need::Descriptor => connections.close_for_others(crowd(&context), closed).await,
                Need::Place => connections.close_strangers(need, closed).await,
            }
        };
        Box::pin(closing) as Pin<Box<dyn Future<Output = usize>>>
    };
    let _ = context.make_room.set(Box::new(make_room));
}

/// Whether connections were closed for one more, which took one of the last descriptors.
async fn has_room(context: &Rc<Context>, connections: &Connections) -> bool {
    let closed = |activity: &Activity| closed_for_others(context, activity);
    if connections.has_room_for_more(crowd(context), closed).await {
        return true;
    }
    // Who has the descriptors may have them all by the port of another shard (`listen=direct`).
    if !connections.may_ask_others() {
        return false;
    }
    let made = close_elsewhere(context, Need::Descriptor).await;
    connections.has_room_elsewhere(made);
    made > 0
}

/// Gives how many connections the other shards have closed.
async fn close_elsewhere(context: &Rc<Context>, need: Need) -> usize {
    let others = (0..context.lane.shards()).map(ShardId).filter(|shard| *shard != context.shard.index);
    let asked = others.map(|shard| {
        context.on_shard_uncounted(shard, move |other| async move {
            match other.make_room.get() {
                Some(make_room) => make_room(other.clone(), need).await,
                None => 0,
            }
        })
    });
    join_all(asked).await.into_iter().map(|made| made.unwrap_or(0)).sum()
}

/// With how long it is yet to wait.
async fn admit(
    context: &Rc<Context>,
    (peer, listener): (SocketAddr, ListenerId),
    (pace, connections): (Option<&Pace>, &Connections),
) -> Option<(Admitted, Duration)> {
    // There nobody waits: another node may be behind him.
    let is_of_nodes = context.config.cluster.as_ref().is_some_and(|cluster| cluster.listener == listener);
    let mut wait = Duration::ZERO;
    match pace {
        Some(pace) if is_of_nodes => wait = pace.book(reactor::now())?,
        Some(pace) => pace.next(context).await,
        None => {}
    }
    let may_wait = async || {
        let closed = |activity: &Activity| closed_for_others(context, activity);
        // Else one address fills the kernel's queue with strangers, each of whom has his time before the next is taken.
        if connections.doubts(peer) {
            return false;
        }
        // The places are the node's: strangers may have all of them on other shards.
        connections.close_strangers(Need::Place, closed).await > 0
            || close_elsewhere(context, Need::Place).await > 0
            || !is_of_nodes
    };
    let newcomer = if connections.doubts(peer) { Newcomer::Doubted } else { Newcomer::Plain };
    Some((admission::enter(context, newcomer, may_wait).await?, wait))
}

/// Limits of connections are for clients. Whoever is no node is closed there.
fn pass_to_cluster(context: &Context, listener: ListenerId, stream: Rc<TcpStream>) {
    if let Some(streams) = &context.streams
        && context.config.takes_nodes_at(listener)
        && let Ok(loose) = Transport::plain(stream).give_away()
    {
        streams.cluster().let_in(loose, false);
    }
}

/// Accepts until the listener is closed.
pub async fn accept(
    context: Rc<Context>,
    (id, listener): (ListenerId, Rc<TcpListener>),
    pace: Rc<Option<Pace>>,
    connections: Rc<Connections>,
) {
    loop {
        match listener.accept().await {
            // Segments are opened as they are written, and clients that are connected wait for that.
            Ok((stream, peer))
                if stream.takes_of_the_last()
                    && (connections.has_crowd_of_strangers(peer)
                        || !has_room(&context, &connections).await) =>
            {
                drop(stream);
                if context.shard.log_pace.allows() {
                    warn!(error = "the last descriptors are kept for files", "accept failed");
                }
                reactor::give_way().await;
            }
            Ok((stream, peer)) => {
                // A client of IPv4 at a listener of both.
                let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
                connections.takes_room();
                let metrics = &context.shard.metrics;
                metrics.connections_accepted.add(1);
                let Some(admitted) =
                    admit(&context, (peer, id), (pace.as_ref().as_ref(), &connections)).await
                else {
                    if context.shard.log_pace.allows() {
                        info!(%peer, "connection closed unless it is a node's: max.connections or its rate is reached");
                    }
                    pass_to_cluster(&context, id, stream.into());
                    reactor::give_way().await;
                    continue;
                };
                // Answers are written whole, so waiting for more bytes only adds latency.
                if let Err(error) = stream.set_nodelay(true)
                    && context.shard.log_pace.allows()
                {
                    info!(%peer, %error, "connection without TCP_NODELAY");
                }
                let serve =
                    serve(context.clone(), Rc::new(stream), (peer, id), connections.clone(), admitted);
                // Until it says its name.
                let share = share_of(context.origins.of(peer, ""));
                reactor::spawn_for(share, Priority::Latency, "connection-reader", serve).detach();
                // A crowd of new connections does not go before those that are served.
                if reactor::should_yield() {
                    reactor::yield_now().await;
                }
            }
            Err(error) if error.kind() == ErrorKind::NotConnected => return,
            Err(error) => {
                // Out of descriptors or memory: new connections wait in the backlog until there are some.
                warn!(%error, "accept failed");
                connections.has_no_room();
                // Nobody is closed because the machine has too little.
                if error.raw_os_error() == Some(EMFILE) {
                    has_room(&context, &connections).await;
                }
                reactor::sleep(Duration::from_millis(100)).await;
            }
        }
    }
}
