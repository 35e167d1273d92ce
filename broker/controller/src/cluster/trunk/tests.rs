//! Runs both ends of a trunk over a loopback socket.

use std::rc::Rc;

use golden::{archive, assert_bytes, assert_variants};
use reactor::{ListenOptions, Priority, Task, TcpListener, TcpStream};

use super::*;

const TIMEOUT: Duration = Duration::from_secs(1);

struct Ends {
    handle: TrunkHandle,
    dialed: Task<()>,
    /// The accepting end, which a test starts with [`serve`].
    accepted: Trunk,
    inbound: Receiver<InboundConnection>,
}

fn run<Fut: Future<Output = ()> + 'static>(test: impl FnOnce(Ends) -> Fut + 'static) {
    let main = || async {
        let options = ListenOptions { reuse_port: false, backlog: 1 };
        let listener = TcpListener::bind("127.0.0.1:0".parse().unwrap(), &options).unwrap();
        let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let detach = |socket| Transport::plain(Rc::new(socket)).detach().unwrap();
        let (shard, inbound) = async_channel::bounded(8);
        let (dialed, handle) = Trunk::dialed(detach(client));
        let (accepted, _) = Trunk::accepted(detach(server), NodeId(1), [shard].into());
        let ends = Ends { handle, dialed: serve(dialed), accepted, inbound };
        reactor::timeout(Duration::from_secs(30), test(ends)).await.unwrap();
    };
    reactor::Builder::new("test").run(main).unwrap();
}

fn serve(trunk: Trunk) -> Task<()> {
    reactor::spawn(Priority::Latency, "trunk", trunk.run(TIMEOUT))
}

async fn open(handle: &TrunkHandle, inbound: &Receiver<InboundConnection>, id: u64) -> (Tunnel, Tunnel) {
    let near = handle.open(id, ShardId(5), ShardId(0)).await.unwrap();
    match inbound.recv().await.unwrap() {
        InboundConnection::Stream { from, stream: DetachedStream::Tunnel(far), .. } => {
            assert_eq!(from, ShardAddress::new(NodeId(1), ShardId(5)));
            (near, far)
        }
        other => panic!("{other:?}"),
    }
}

async fn read(tunnel: &Tunnel, count: usize) -> io::Result<BytesMut> {
    tunnel.receive(BytesMut::new(), count).await
}

#[test]
fn unread_tunnel_is_bounded_and_blocks_no_other() {
    run(|Ends { handle, accepted, inbound, .. }| async move {
        serve(accepted).detach();
        let (stalled, unread) = open(&handle, &inbound, 1).await;
        let (near, far) = open(&handle, &inbound, 2).await;
        let sent: Bytes = (0..3 * TUNNEL_WINDOW_BYTES.count()).map(|index| (index % 251) as u8).collect();
        let mut sending = pin!(stalled.send(vec![sent.slice(..7), Bytes::new(), sent.slice(7..)]));
        // This outlasts the trunk's timeout, which a stalled tunnel must not trigger.
        assert!(reactor::timeout(2 * TIMEOUT, sending.as_mut()).await.is_err());
        assert!(unread.chunks.len() <= TUNNEL_WINDOW_BYTES.count() / TUNNEL_CHUNK_BYTES.count());
        for (from, to) in [(&near, &far), (&far, &near)] {
            from.send(vec![Bytes::from_static(b"ping")]).await.unwrap();
            assert_eq!(read(to, 4).await.unwrap(), b"ping"[..]);
        }
        let (result, received) = futures_util::future::join(sending, read(&unread, sent.len())).await;
        assert!(result.is_ok() && received.unwrap() == sent);
    });
}

#[test]
fn closing_reaches_the_other_end_and_the_last_tunnel_closes_the_trunk() {
    run(|Ends { handle, dialed, accepted, inbound }| async move {
        let accepted = serve(accepted);
        let (first, first_far) = open(&handle, &inbound, 1).await;
        let (second, second_far) = open(&handle, &inbound, 2).await;
        let to_missing_shard = handle.open(3, ShardId(0), ShardId(9)).await.unwrap();
        drop((first, second_far));
        for tunnel in [&first_far, &second, &to_missing_shard] {
            assert!(read(tunnel, 1).await.is_err());
        }
        let weak = handle.downgrade();
        drop((handle, to_missing_shard));
        assert!(weak.upgrade().is_some());
        drop(second);
        futures_util::future::join(dialed, accepted).await;
        assert!(weak.upgrade().is_none());
    });
}

#[test]
fn silent_peer_fails_all_tunnels() {
    run(|Ends { handle, accepted, .. }| async move {
        let _never_served = accepted;
        let started = reactor::now();
        let tunnel = handle.open(1, ShardId(0), ShardId(0)).await.unwrap();
        assert!(tunnel.send(vec![Bytes::from_static(b"ping")]).await.is_err());
        assert!(started.elapsed() >= TIMEOUT);
        assert!(handle.open(2, ShardId(0), ShardId(0)).await.is_none());
    });
}

#[test]
fn trunk_frames_keep_their_format() {
    let actions = [Action::Open { from: 5, to: 6 }, Action::Data(7), Action::Grant(7), Action::Close];
    assert_variants!("trunk_action", actions);
    assert_bytes!("trunk_frame", [archive(&vec![Item { tunnel: 1, action: Action::Close }])]);
}
