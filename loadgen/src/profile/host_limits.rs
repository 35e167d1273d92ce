//! Benchmarks the machine without a broker: the disk with direct I/O, and the loopback interface.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use reactor::{File, Instant, ListenOptions, OpenOptions, Priority, SyncMethod, TcpListener, TcpStream};
use serde_derive::{Deserialize, Serialize};

use crate::client::ClientError;
use crate::histogram::Histogram;
use crate::limits::{PROFILE_BLOCK_BYTES, PROFILE_LOOPBACK_SEND_BYTES};
use crate::tally::StopFlag;

/// Size of each write in the sync benchmark: the smallest write that a log makes durable.
const SYNC_WRITE_BYTES: usize = 4096;

/// Number of concurrent block reads or writes.
const QUEUE_DEPTH: usize = 16;

/// Number of times the file is written and read. The best throughput is reported.
const PASSES: usize = 3;

/// The numbers of concurrent writers tried in the sync benchmark.
const SYNC_WRITER_COUNTS: [usize; 4] = [1, 4, 16, 64];

/// The numbers of concurrent connections tried in the loopback benchmark.
const CONNECTION_COUNTS: [usize; 3] = [1, 2, 4];

/// The `limits` object of a profile.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Limits {
    pub(crate) sync_p50_ms: f64,
    pub(crate) sync_p99_ms: f64,
    pub(crate) syncs_per_s: f64,
    pub(crate) append_bytes_per_s: f64,
    pub(crate) read_bytes_per_s: f64,
    pub(crate) network_bytes_per_s: f64,
    pub(crate) network: String,
    pub(crate) disk_bytes: u64,
}

/// The size and duration of the benchmarks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BenchmarkSettings {
    /// Size of the file that is written and read.
    pub(crate) file_bytes: u64,
    /// Duration of each timed benchmark.
    pub(crate) duration: Duration,
}

/// Runs the benchmarks. `dir` must be on the broker's data disk. Returns `None` if interrupted.
pub(crate) fn measure(
    dir: &Path,
    settings: BenchmarkSettings,
    stop: &StopFlag,
) -> Result<Option<Limits>, ClientError> {
    let disk_error = |cause| ClientError::Local {
        context: format!("cannot measure the disk in {}", dir.display()),
        cause,
    };
    let disk_bytes = reactor::fs::space(dir).map_err(disk_error)?.total_bytes;
    let (owned_dir, stop_flag) = (dir.to_path_buf(), stop.clone());
    let work = move || async move { benchmark_disk(&owned_dir, settings, &stop_flag).await };
    let Some(disk) = reactor::Builder::new("profile-disk")
        .run(work)
        .map_err(ClientError::reactor_failed)?
        .map_err(disk_error)?
    else {
        return Ok(None);
    };
    let mut network_bytes_per_s: f64 = 0.0;
    for connections in CONNECTION_COUNTS {
        if stop.is_set() {
            return Ok(None);
        }
        let rate = loopback(connections, settings.duration).map_err(|cause| ClientError::Local {
            context: "cannot measure the loopback".to_owned(),
            cause,
        })?;
        network_bytes_per_s = network_bytes_per_s.max(rate);
    }
    Ok(Some(Limits {
        sync_p50_ms: disk.syncs.percentile_ms(50.0),
        sync_p99_ms: disk.syncs.percentile_ms(99.0),
        syncs_per_s: disk.syncs_per_s,
        append_bytes_per_s: disk.append_bytes_per_s,
        read_bytes_per_s: disk.read_bytes_per_s,
        network_bytes_per_s,
        network: "loopback".to_owned(),
        disk_bytes,
    }))
}

struct DiskResults {
    syncs: Histogram,
    syncs_per_s: f64,
    append_bytes_per_s: f64,
    read_bytes_per_s: f64,
}

async fn benchmark_disk(
    dir: &Path,
    settings: BenchmarkSettings,
    stop: &StopFlag,
) -> io::Result<Option<DiskResults>> {
    let path = dir.join(format!("loadgen-profile-{:016x}.tmp", reactor::random_u64()));
    let options = OpenOptions::new().read(true).write(true).create_new(true).direct(true);
    let file = File::open(&path, &options).await?;
    // Unlink the file now so that it disappears however the process ends.
    reactor::fs::remove_file(&path).await?;
    let blocks = (settings.file_bytes / PROFILE_BLOCK_BYTES as u64).max(1);
    // Preallocate the file, as a log does.
    match file.allocate(0, blocks * PROFILE_BLOCK_BYTES as u64).await {
        Err(error) if error.kind() == io::ErrorKind::Unsupported => {}
        allocated => allocated?,
    }
    let mut results = DiskResults {
        syncs: Histogram::new(),
        syncs_per_s: 0.0,
        append_bytes_per_s: 0.0,
        read_bytes_per_s: 0.0,
    };
    for _ in 0..PASSES {
        results.append_bytes_per_s = results.append_bytes_per_s.max(append(&file, blocks).await?);
        if stop.is_set() {
            return Ok(None);
        }
        results.read_bytes_per_s = results.read_bytes_per_s.max(read(&file, blocks).await?);
    }
    for writers in SYNC_WRITER_COUNTS {
        if stop.is_set() {
            return Ok(None);
        }
        let (latencies, rate) = sync(&file, writers, blocks, settings.duration).await?;
        if writers == 1 {
            results.syncs = latencies;
        }
        results.syncs_per_s = results.syncs_per_s.max(rate);
    }
    Ok(Some(results))
}

/// Writes `blocks` blocks sequentially and syncs them. Returns bytes per second.
async fn append(file: &File, blocks: u64) -> io::Result<f64> {
    // Use random data, because some disks skip or deduplicate zeros and repeated patterns.
    let block = random_bytes(PROFILE_BLOCK_BYTES);
    let started = reactor::now();
    for_each_block(
        blocks,
        move |file, position| {
            let block = block.clone();
            async move { file.write_at(block, position).await }
        },
        file,
    )
    .await?;
    file.sync_data().await?;
    Ok((blocks * PROFILE_BLOCK_BYTES as u64) as f64 / started.elapsed().as_secs_f64())
}

/// Reads `blocks` blocks sequentially. Returns bytes per second.
async fn read(file: &File, blocks: u64) -> io::Result<f64> {
    let started = reactor::now();
    for_each_block(
        blocks,
        |file, position| async move {
            let buffer = reactor::aligned(PROFILE_BLOCK_BYTES);
            let (read, _) = file.read_at(buffer, PROFILE_BLOCK_BYTES, position).await;
            match read? {
                PROFILE_BLOCK_BYTES => Ok(()),
                _ => Err(io::ErrorKind::UnexpectedEof.into()),
            }
        },
        file,
    )
    .await?;
    Ok((blocks * PROFILE_BLOCK_BYTES as u64) as f64 / started.elapsed().as_secs_f64())
}

/// Runs `work` on each block in order, with [`QUEUE_DEPTH`] operations in flight.
async fn for_each_block<Fut>(
    blocks: u64,
    work: impl Fn(File, u64) -> Fut + Clone + 'static,
    file: &File,
) -> io::Result<()>
where
    Fut: Future<Output = io::Result<()>> + 'static,
{
    let next = std::rc::Rc::new(std::cell::Cell::new(0));
    let tasks: Vec<_> = (0..QUEUE_DEPTH)
        .map(|_| {
            let (next, work, file) = (next.clone(), work.clone(), file.clone());
            reactor::spawn(Priority::Latency, "block", async move {
                while next.get() < blocks {
                    let block: u64 = next.replace(next.get() + 1);
                    work(file.clone(), block * PROFILE_BLOCK_BYTES as u64).await?;
                }
                Ok(())
            })
        })
        .collect();
    let mut result = Ok(());
    for task in tasks {
        let task_result: io::Result<()> = task.await;
        result = result.and(task_result);
    }
    result
}

/// Runs `writers` concurrent loops of small synced writes for `duration`. Returns the latencies and the syncs
/// per second.
async fn sync(file: &File, writers: usize, blocks: u64, duration: Duration) -> io::Result<(Histogram, f64)> {
    let started = reactor::now();
    let slots = blocks * (PROFILE_BLOCK_BYTES / SYNC_WRITE_BYTES) as u64;
    let tasks: Vec<_> = (0..writers)
        .map(|writer| {
            let file = file.clone();
            reactor::spawn(Priority::Latency, "sync", async move {
                let data = random_bytes(SYNC_WRITE_BYTES);
                let (mut slot, mut latencies) = (writer as u64, Histogram::new());
                while started.elapsed() < duration {
                    let position = slot % slots * SYNC_WRITE_BYTES as u64;
                    let start = reactor::now();
                    file.write_and_sync(data.clone(), position, SyncMethod::LinkedFdatasync).await?;
                    latencies.record(start.elapsed(), 1);
                    slot += writers as u64;
                }
                Ok(latencies)
            })
        })
        .collect();
    let mut all = Histogram::new();
    let mut failed = None;
    for task in tasks {
        let result: io::Result<Histogram> = task.await;
        match result {
            Ok(latencies) => all.add(&latencies),
            Err(error) => failed = Some(error),
        }
    }
    let rate = all.count() as f64 / started.elapsed().as_secs_f64();
    failed.map_or(Ok((all, rate)), Err)
}

/// Returns an aligned buffer of random bytes.
fn random_bytes(length: usize) -> Bytes {
    let mut bytes = reactor::aligned(length);
    while bytes.len() < length {
        let word = reactor::random_u64().to_le_bytes();
        bytes.extend_from_slice(&word[..word.len().min(length - bytes.len())]);
    }
    bytes.freeze()
}

/// Returns the loopback throughput between two reactors over `connections` connections, in bytes per second.
fn loopback(connections: usize, duration: Duration) -> io::Result<f64> {
    let (address_tx, address) = std::sync::mpsc::sync_channel(1);
    let receiver = reactor::Builder::new("profile-receiver").spawn(move || async move {
        let any = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let listener = TcpListener::bind(any, &ListenOptions { reuse_port: false, backlog: 16 })?;
        let _ = address_tx.send(listener.local_addr()?);
        let mut tasks = Vec::new();
        for _ in 0..connections {
            let (stream, _) = listener.accept().await?;
            tasks.push(reactor::spawn(Priority::Latency, "receive", receive(stream)));
        }
        let (mut bytes, mut first, mut last) = (0, None::<Instant>, None::<Instant>);
        for task in tasks {
            let (count, started, ended): (u64, Instant, Instant) = task.await?;
            bytes += count;
            first = Some(first.map_or(started, |first| first.min(started)));
            last = Some(last.map_or(ended, |last| last.max(ended)));
        }
        let seconds = first.zip(last).map_or(0.0, |(first, last)| last.since(first).as_secs_f64());
        Ok::<f64, io::Error>(if seconds > 0.0 { bytes as f64 / seconds } else { 0.0 })
    })?;
    if let Ok(address) = address.recv() {
        let send = move || async move {
            let data = Bytes::from(vec![b'x'; PROFILE_LOOPBACK_SEND_BYTES]);
            let started = reactor::now();
            let mut tasks = Vec::new();
            for _ in 0..connections {
                let stream = TcpStream::connect(address).await?;
                let data = data.clone();
                tasks.push(reactor::spawn(Priority::Latency, "send", async move {
                    while started.elapsed() < duration {
                        stream.send(vec![data.clone()]).await?;
                    }
                    stream.shutdown(reactor::Shutdown::Write)
                }));
            }
            for task in tasks {
                task.await?;
            }
            Ok::<(), io::Error>(())
        };
        reactor::Builder::new("profile-sender").run(send)??;
    }
    receiver.join()?
}

/// Receives until the stream ends. Returns the byte count, the start time and the end time.
async fn receive(stream: TcpStream) -> io::Result<(u64, Instant, Instant)> {
    let started = reactor::now();
    let mut bytes = 0;
    let mut buffer = BytesMut::with_capacity(PROFILE_LOOPBACK_SEND_BYTES);
    loop {
        let (received, returned) = stream.recv_into(buffer, 1).await;
        buffer = returned;
        match received? {
            0 => return Ok((bytes, started, reactor::now())),
            count => bytes += count as u64,
        }
        buffer.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SETTINGS: BenchmarkSettings =
        BenchmarkSettings { file_bytes: 16 << 20, duration: Duration::from_millis(100) };

    #[test]
    fn limits_are_positive_and_no_file_is_left_behind() {
        let dir = tempfile::tempdir().unwrap();
        let limits = measure(dir.path(), SETTINGS, &StopFlag::default()).unwrap().unwrap();
        assert!(limits.sync_p50_ms > 0.0 && limits.sync_p99_ms >= limits.sync_p50_ms, "{limits:?}");
        assert!(limits.syncs_per_s > 1.0 && limits.disk_bytes > 1 << 20, "{limits:?}");
        for rate in [limits.append_bytes_per_s, limits.read_bytes_per_s, limits.network_bytes_per_s] {
            assert!(rate > 1e6, "{limits:?}");
        }
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }

    #[test]
    fn honors_stop_flag_and_reports_missing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let stop = StopFlag::default();
        stop.set();
        assert!(measure(dir.path(), SETTINGS, &stop).unwrap().is_none());
        let error = measure(&dir.path().join("none"), SETTINGS, &stop).unwrap_err();
        assert!(error.to_string().contains("none"), "{error}");
    }
}
