//! One address cannot take all connections of a node.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use testkit::{Broker, LONG_TIMEOUT, retry};
use wire::kafka::api_versions::ApiVersionsRequest;
use wire::kafka::frame;

/// Connects from the loopback address that ends in `host`. Returns `None` if the broker closes the connection.
fn try_connect(broker: &Broker, host: u8) -> Option<TcpStream> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_io().build().unwrap();
    let connected = async {
        let socket = tokio::net::TcpSocket::new_v4()?;
        socket.bind(([127, 0, 0, host], 0).into())?;
        socket.connect(broker.bootstrap().parse().unwrap()).await?.into_std()
    };
    let mut stream = runtime.block_on(connected).unwrap();
    stream.set_nonblocking(false).unwrap();
    stream.set_read_timeout(Some(LONG_TIMEOUT)).unwrap();
    let request = frame::request(0, 7, None, &ApiVersionsRequest::default()).into_contiguous();
    stream.write_all(&request).and_then(|()| stream.read_exact(&mut [0; 4])).ok().map(|()| stream)
}

/// Waits for the slots of closed connections, such as the readiness probe's.
fn connect(broker: &Broker, host: u8) -> TcpStream {
    retry(LONG_TIMEOUT, || try_connect(broker, host).ok_or(())).unwrap()
}

#[test]
fn one_address_leaves_connections_for_others() {
    let broker = Broker::spawn(&["cores=2", "max.connections=390"]);
    let mut open: Vec<_> = (0..384).map(|_| connect(&broker, 2)).collect();
    assert!((0..20).all(|_| try_connect(&broker, 2).is_none()), "the share applies across all shards");
    assert!(try_connect(&broker, 3).is_some());
    drop(open.pop());
    connect(&broker, 2);
}

#[test]
fn one_address_leaves_a_few_connections_of_a_small_limit() {
    let broker = Broker::spawn(&["cores=2", "max.connections=40"]);
    let _first: Vec<_> = (0..36).map(|_| connect(&broker, 2)).collect();
    assert!((0..20).all(|_| try_connect(&broker, 2).is_none()));
    let _second: Vec<_> = (0..4).map(|_| connect(&broker, 3)).collect();
}

#[test]
fn one_address_may_use_all_of_a_tiny_limit() {
    let broker = Broker::spawn(&["max.connections=7"]);
    let _open: Vec<_> = (0..7).map(|_| connect(&broker, 2)).collect();
}

#[test]
fn configured_limit_replaces_the_share_of_an_address() {
    let broker = Broker::spawn(&["max.connections=130", "max.connections.per.ip.overrides=127.0.0.2:129"]);
    let _open: Vec<_> = (0..129).map(|_| connect(&broker, 2)).collect();
    assert!(try_connect(&broker, 2).is_none());
}
