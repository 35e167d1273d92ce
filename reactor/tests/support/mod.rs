//! Helpers shared by the reactor's integration tests.
#![allow(dead_code, clippy::unwrap_used)] // each test file uses only some helpers, and tests may panic

use reactor::{Builder, ListenOptions, TcpListener, TcpStream};

/// Runs a future on a new reactor and propagates panics.
pub(crate) fn on_reactor<F, Fut, T>(main: F) -> T
where
    F: FnOnce() -> Fut,
    Fut: Future<Output = T> + 'static,
    T: 'static,
{
    // Concurrent tests can exceed a shell's default of 1,024.
    reactor::process::raise_descriptor_limit().unwrap();
    Builder::new("test").run(main).unwrap()
}

/// Returns `true`, and says so, if a test of the ring itself cannot run here.
pub(crate) fn skips_without_io_uring() -> bool {
    let is_unavailable = reactor::Backend::process_default() != reactor::Backend::IoUring;
    if is_unavailable {
        // Unlike `eprintln!`, this is not captured by the test harness.
        let note = format!("skipped {}: io_uring is unavailable\n", std::thread::current().name().unwrap());
        std::io::Write::write_all(&mut std::io::stderr(), note.as_bytes()).unwrap();
    }
    is_unavailable
}

/// Returns a listener on a free loopback port.
pub(crate) fn listen() -> TcpListener {
    TcpListener::bind("127.0.0.1:0".parse().unwrap(), &ListenOptions::default()).unwrap()
}

/// Returns the client and server ends of a new loopback connection.
pub(crate) async fn pair() -> (TcpStream, TcpStream) {
    let listener = listen();
    let client = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let (server, _) = listener.accept().await.unwrap();
    (client, server)
}

/// Polls a future once.
pub(crate) async fn poll_once<F: Future + Unpin>(future: &mut F) -> std::task::Poll<F::Output> {
    std::future::poll_fn(|context| std::task::Poll::Ready(std::pin::Pin::new(&mut *future).poll(context)))
        .await
}

/// Waits until exactly `count` operations are in flight.
pub(crate) async fn wait_for_in_flight(count: usize) {
    for _ in 0..5000 {
        if reactor::stats().operations_in_flight == count {
            return;
        }
        reactor::sleep(std::time::Duration::from_millis(1)).await;
    }
    panic!("{} operations still in flight, {count} expected", reactor::stats().operations_in_flight);
}

/// Returns test data in which every byte differs from its neighbors.
pub(crate) fn pattern(length: usize) -> Vec<u8> {
    (0..length as u32).map(|i| (i.wrapping_mul(31) + (i >> 8) * 17 + (i >> 16)) as u8).collect()
}
