//! Benchmarks executor overhead: waking and polling a task (with one task and with many), and spawning and
//! awaiting a task.
//!
//! Run with `cargo bench -p reactor --bench tasks`.

use std::future::poll_fn;
use std::hint::black_box;
use std::task::Poll;

use reactor::{Builder, Priority};

const RUNS: usize = 15;
const POLLS: u64 = 400_000;

/// Wakes itself `times` times, once per poll, and then completes.
async fn self_wake(mut times: u64) {
    poll_fn(move |context| {
        if times == 0 {
            return Poll::Ready(());
        }
        times -= 1;
        context.waker().wake_by_ref();
        Poll::Pending
    })
    .await;
}

/// Returns the nanoseconds per poll with `tasks` runnable tasks.
async fn measure_poll(tasks: u64) -> f64 {
    let start = reactor::now();
    let handles: Vec<_> =
        (0..tasks).map(|_| reactor::spawn(Priority::Latency, "round", self_wake(POLLS / tasks))).collect();
    for task in handles {
        task.await;
    }
    start.elapsed().as_nanos() as f64 / POLLS as f64
}

/// Returns the nanoseconds needed to spawn and await one task.
async fn measure_spawn() -> f64 {
    let start = reactor::now();
    for number in 0..POLLS / 4 {
        black_box(reactor::spawn(Priority::Latency, "one", async move { number }).await);
    }
    start.elapsed().as_nanos() as f64 / (POLLS / 4) as f64
}

fn main() {
    let run = || async {
        let mut samples = vec![Vec::new(); 3];
        for _ in 0..RUNS {
            samples[0].push(measure_poll(1).await);
            samples[1].push(measure_poll(1000).await);
            samples[2].push(measure_spawn().await);
        }
        samples
    };
    match Builder::new("bench").run(run) {
        Ok(samples) => {
            for (name, mut ns) in
                ["poll, one task", "poll, 1000 tasks", "spawn and await"].iter().zip(samples)
            {
                ns.sort_by(f64::total_cmp);
                println!("{name:18} {:6.1} ns [{:.1}-{:.1}]", ns[RUNS / 2], ns[0], ns[RUNS - 1]);
            }
        }
        Err(error) => println!("{error}"),
    }
}
