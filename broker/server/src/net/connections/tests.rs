//! Tests the closing and eviction of a shard's connections.

use std::net::TcpListener;

use reactor::Priority;

use super::*;

/// Registers one connection for each address. All of them share a single socket.
async fn open(addresses: impl Iterator<Item = [u8; 4]>) -> (Rc<Connections>, Vec<Registration>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let stream = Rc::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
    let connections = Rc::new(Connections::default());
    let from = |address| SocketAddr::from((address, 9));
    let positions = || FetchPositions::new(reactor::resource::MemoryPool::new(1 << 20));
    let open = addresses
        .map(|address| {
            connections.register(stream.clone(), from(address), ListenerId(0), Service::Kafka, positions())
        })
        .collect();
    (connections, open)
}

#[test]
fn closing_many_idle_connections_yields() {
    const COUNT: usize = 100_000;
    let test = || async {
        let (connections, _open) = open(std::iter::repeat_n([10, 0, 0, 1], COUNT)).await;
        let (polls, done) = (Rc::new(Cell::new(0)), Rc::new(Cell::new(false)));
        let others = {
            let (polls, done) = (polls.clone(), done.clone());
            async move {
                while !done.get() {
                    polls.set(polls.get() + 1);
                    reactor::yield_now().await;
                }
            }
        };
        let others = reactor::spawn(Priority::Latency, "poll-counter", others);
        let mut closed_count = 0;
        connections.close_idle(Duration::ZERO, |_, _, _| closed_count += 1).await;
        done.set(true);
        others.await;
        assert_eq!(closed_count, COUNT);
        assert!(polls.get() > 5, "the other task ran only {} times", polls.get());
    };
    reactor::Builder::new("test").run(test).unwrap();
}

#[test]
fn connection_blocked_by_broker_is_not_idle() {
    let test = || async {
        let (connections, open) = open(std::iter::once([10, 0, 0, 1])).await;
        let activity = &open[0].activity;
        activity.frame_started();
        activity.frame_blocked();
        connections
            .close_idle(Duration::ZERO, |_, _, _| {
                panic!("a connection that waits for the broker must stay open")
            })
            .await;
        activity.frame_started();
        let closed_count = Cell::new(0);
        connections.close_idle(Duration::ZERO, |_, _, _| closed_count.set(closed_count.get() + 1)).await;
        assert_eq!(closed_count.get(), 1);
    };
    reactor::Builder::new("test").run(test).unwrap();
}

#[test]
fn descriptors_are_freed_when_spread_over_many_addresses() {
    let test = || async {
        let (connections, _open) = open((0..36).map(|number| [10, 0, 0, number % 12])).await;
        assert!(!connections.try_free_descriptor(10, |_| {}).await, "most descriptors are in use elsewhere");
        assert!(connections.try_free_descriptor(9, |_| {}).await);
    };
    reactor::Builder::new("test").run(test).unwrap();
}

#[test]
fn largest_address_loses_its_longest_idle_connections() {
    let test = || async {
        let addresses = (0..30).map(|number| [10, 0, 0, if number % 3 == 0 { 1 } else { 2 }]);
        let (connections, open) = open(addresses).await;
        reactor::sleep(Duration::from_millis(2)).await;
        for registered in open.iter().take(15) {
            registered.activity.request_completed();
        }
        open[29].activity.frame_read(false);
        let closed_ids = RefCell::new(Vec::new());
        let record = |activity: &Activity| closed_ids.borrow_mut().push(activity.peer.connection);
        assert!(!connections.try_free_descriptor(21, record).await, "no address reaches the threshold");
        assert!(connections.try_free_descriptor(20, record).await);
        closed_ids.borrow_mut().sort_unstable();
        assert_eq!(*closed_ids.borrow(), [1, 16, 17, 19, 20, 22, 23, 25, 26, 28]);
        let must_not_evict =
            |_: &Activity| panic!("freed descriptors must be used before more connections are evicted");
        for _ in 1..10 {
            connections.consume_freed_descriptor();
            assert!(connections.try_free_descriptor(1, must_not_evict).await);
        }
        connections.consume_freed_descriptor();
        let more = Cell::new(0);
        assert!(connections.try_free_descriptor(1, |_: &Activity| more.set(more.get() + 1)).await);
        assert!(more.get() > 0, "eviction must resume once the freed descriptors are used up");
        drop(open);
        assert!(connections.count_by_network.borrow().is_empty());
    };
    reactor::Builder::new("test").run(test).unwrap();
}
