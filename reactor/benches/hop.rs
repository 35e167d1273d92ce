//! Benchmarks cross-core messaging between two reactors, timer accuracy, and the CPU usage of idle reactors.
//!
//! Run with `cargo bench -p reactor --bench hop -- --seconds 1`.
#![allow(clippy::unwrap_used, clippy::undocumented_unsafe_blocks, clippy::multiple_unsafe_ops_per_block)] // benchmark code

mod support;

use std::time::{Duration, Instant};

use async_channel::{Receiver, Sender, bounded};
use reactor::Builder;

use support::{argument, cpu_seconds, percentile};

/// Sends requests to the other reactor, keeping `depth` in flight. Returns the round-trip times in
/// nanoseconds.
async fn run_client(
    request_tx: Sender<u64>,
    response_rx: Receiver<u64>,
    depth: u64,
    duration: Duration,
) -> Vec<u64> {
    let mut latencies = Vec::new();
    let end = reactor::now() + duration;
    for _ in 0..depth {
        request_tx.send(reactor::now().as_ns()).await.unwrap();
    }
    loop {
        let sent = response_rx.recv().await.unwrap();
        let now = reactor::now();
        latencies.push(now.as_ns() - sent);
        if now >= end {
            return latencies;
        }
        request_tx.send(now.as_ns()).await.unwrap();
    }
}

fn ping_pong(depth: u64, duration: Duration, spin: Duration) {
    let (request_tx, request_rx) = bounded(1024);
    let (response_tx, response_rx) = bounded(1024);
    let cpu = cpu_seconds(libc::CLOCK_PROCESS_CPUTIME_ID);
    let start = Instant::now();
    let server = Builder::new("responder").cpu(Some(1)).spin(spin).spawn(move || async move {
        while let Ok(number) = request_rx.recv().await {
            if response_tx.send(number).await.is_err() {
                return;
            }
        }
    });
    let client = Builder::new("ask")
        .cpu(Some(0))
        .spin(spin)
        .spawn(move || run_client(request_tx, response_rx, depth, duration));
    let mut latencies = client.unwrap().join().unwrap();
    server.unwrap().join().unwrap();
    let (elapsed, cpu) = (start.elapsed().as_secs_f64(), cpu_seconds(libc::CLOCK_PROCESS_CPUTIME_ID) - cpu);
    latencies.sort_unstable();
    let count = latencies.len() as f64;
    println!(
        "{depth} in flight, spin {} us: {:.0} k round trips/s, p50 {:.1} us, p99 {:.1} us, {:.2} CPU \
         us each",
        spin.as_micros(),
        count / elapsed / 1e3,
        percentile(&latencies, 50.0),
        percentile(&latencies, 99.0),
        cpu * 1e6 / count,
    );
}

fn measure_idle_cpu(duration: Duration) {
    let reactors: Vec<_> = (0..2)
        .map(|cpu| {
            let main = move || async move {
                let listener = reactor::TcpListener::bind(
                    "127.0.0.1:0".parse().unwrap(),
                    &reactor::ListenOptions::default(),
                );
                let accept = async { listener.unwrap().accept().await.map(drop) };
                drop(reactor::timeout(duration, accept).await);
            };
            Builder::new("idle").cpu(Some(cpu)).spawn(main).unwrap()
        })
        .collect();
    std::thread::sleep(Duration::from_millis(100));
    let cpu = cpu_seconds(libc::CLOCK_PROCESS_CPUTIME_ID);
    let start = Instant::now();
    std::thread::sleep(duration.saturating_sub(Duration::from_millis(200)));
    let utilization = (cpu_seconds(libc::CLOCK_PROCESS_CPUTIME_ID) - cpu) / start.elapsed().as_secs_f64();
    println!("two idle listening reactors: {:.4} % of a core", utilization * 100.0);
    for reactor in reactors {
        reactor.join().unwrap();
    }
}

/// Measures how late timers fire on an otherwise idle reactor.
fn measure_timer_delay(pause: Duration) {
    let main = move || async move {
        let mut late = Vec::new();
        for _ in 0..200 {
            let deadline = reactor::now() + pause;
            reactor::sleep_until(deadline).await;
            late.push(reactor::now().since(deadline).as_nanos() as u64);
        }
        late.sort_unstable();
        late
    };
    let late = Builder::new("timer").cpu(Some(0)).run(main).unwrap();
    println!(
        "a timer of {} us fires late by: p50 {:.0} us, p99 {:.0} us",
        pause.as_micros(),
        percentile(&late, 50.0),
        percentile(&late, 99.0)
    );
}

fn main() {
    let duration = Duration::from_secs_f64(argument("seconds", 0.5));
    for depth in [1, 64] {
        ping_pong(depth, duration, Duration::ZERO);
        ping_pong(depth, duration, Duration::from_micros(20));
    }
    for pause in [100, 1000, 10_000] {
        measure_timer_delay(Duration::from_micros(pause));
    }
    measure_idle_cpu(Duration::from_secs(3));
}
