//! The threads that run the calls of a [`Bucket`](crate::Bucket), with their timeouts and rate limits.

use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_channel::{Receiver, Sender};
use futures_util::future::{Either, select};
use tokio::sync::{Mutex, Semaphore};
use tokio::time::Instant;

use crate::bucket::BucketOptions;
use crate::error::BucketError;
use crate::limits::{BLOCKING_THREADS_MAX, QUEUED_CALLS_MAX, RUNNING_CALLS_MAX};
use crate::request::{Call, Request};

/// The limits that all threads share.
struct CallLimits {
    timeout: Duration,
    copy: Throttle,
    fetch: Throttle,
}

/// Delays transfers so that their average rate stays within a limit.
struct Throttle {
    bytes_per_second: u64,
    next_start: Mutex<Instant>,
}

impl Throttle {
    fn new(bytes_per_second: u64) -> Self {
        Self { bytes_per_second: bytes_per_second.max(1), next_start: Mutex::new(Instant::now()) }
    }

    async fn admit(&self, bytes: usize) {
        let mut next_start = self.next_start.lock().await;
        if *next_start > Instant::now() {
            tokio::time::sleep_until(*next_start).await;
        }
        *next_start = Instant::now() + Duration::from_secs_f64(bytes as f64 / self.bytes_per_second as f64);
    }
}

/// Starts the threads, which run until the returned sender and all of its clones are dropped.
pub(crate) fn start(options: &BucketOptions) -> io::Result<Sender<Call>> {
    let (sender, calls) = async_channel::bounded(QUEUED_CALLS_MAX);
    let limits = Arc::new(CallLimits {
        timeout: options.timeout,
        copy: Throttle::new(options.copy_bytes_per_second),
        fetch: Throttle::new(options.fetch_bytes_per_second),
    });
    for index in 0..options.threads.max(1) {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .max_blocking_threads(BLOCKING_THREADS_MAX)
            .thread_name("bucket-io")
            .build()?;
        let serving = serve(calls.clone(), Arc::clone(&limits));
        std::thread::Builder::new()
            .name(format!("bucket-{index}"))
            .spawn(move || runtime.block_on(serving))?;
    }
    Ok(sender)
}

async fn serve(calls: Receiver<Call>, limits: Arc<CallLimits>) {
    let running = Arc::new(Semaphore::new(RUNNING_CALLS_MAX));
    while let Ok(permit) = Arc::clone(&running).acquire_owned().await
        && let Ok(call) = calls.recv().await
    {
        let limits = Arc::clone(&limits);
        tokio::spawn(async move {
            run(call, &limits).await;
            drop(permit);
        });
    }
}

/// Runs a call until it completes, it times out, or its caller stops waiting.
async fn run(call: Call, limits: &CallLimits) {
    let Call { backend: Some(backend), key, request, mut reply } = call else { return };
    let work = pin!(async {
        match &request {
            Request::PutObject(parts) => limits.copy.admit(parts.iter().map(bytes::Bytes::len).sum()).await,
            Request::GetBlocks(blocks) => {
                limits.fetch.admit(blocks.iter().map(|block| block.bytes as usize).sum()).await;
            }
            _ => {}
        }
        tokio::time::timeout(limits.timeout, backend.execute(&key, request)).await.unwrap_or_else(|_| {
            let timeout_ms = limits.timeout.as_millis();
            Err(BucketError::Unavailable(format!("the request for {key} timed out after {timeout_ms} ms")))
        })
    });
    let Either::Right((result, _)) = select(reply.cancellation(), work).await else { return };
    let _ = reply.send(result);
}
