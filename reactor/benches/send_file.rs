//! Benchmarks four ways of sending a file to a socket:
//!
//! - from memory;
//! - `send_file` with the file in the page cache (`sendfile`);
//! - `send_file` with a cold cache (splices on kernel workers);
//! - direct reads followed by sends.
//!
//! The server runs on core 0 and the receiver on core 1. `cargo bench -p reactor --bench send_file -- --runs
//! 5 --dir .` prints the median and range of MB/s and of CPU seconds per GB (for the reactor thread, and for
//! the process excluding the receiver), and the polls that stalled the reactor for more than a millisecond.
#![allow(clippy::unwrap_used, clippy::undocumented_unsafe_blocks, clippy::multiple_unsafe_ops_per_block)] // benchmark code

mod support;

use std::io::Read;
use std::net::SocketAddr;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};
use std::time::Instant;

use bytes::Bytes;
use reactor::limits::READ_BUFFER_BYTES;
use reactor::{Builder, File, ListenOptions, OpenOptions, TcpListener};

use support::{argument, cpu_seconds, format_range, pin, thread_clock};

const FILE_BYTES: u64 = 256 << 20;

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum SendMethod {
    Memory,
    Cached,
    Cold,
    Direct,
}

struct Run {
    mb_per_second: f64,
    thread_s_per_gb: f64,
    process_s_per_gb: f64,
    long_polls: Vec<reactor::LongPolls>,
}

/// Reads until end of stream. Returns the CPU seconds that the receiver used.
fn receive(address: SocketAddr) -> f64 {
    pin(1);
    let start = cpu_seconds(thread_clock());
    let mut stream = std::net::TcpStream::connect(address).unwrap();
    let mut buffer = vec![0; 1 << 20];
    while stream.read(&mut buffer).unwrap() > 0 {}
    cpu_seconds(thread_clock()) - start
}

fn evict(path: &Path) {
    let file = std::fs::File::open(path).unwrap();
    file.sync_all().unwrap();
    unsafe { libc::posix_fadvise(file.as_raw_fd(), 0, 0, libc::POSIX_FADV_DONTNEED) };
}

async fn send(stream: &reactor::TcpStream, file: &File, method: SendMethod, memory: &Bytes) {
    let step = argument("step", 1 << 20);
    let shared = file.share();
    let mut position = 0;
    while position < FILE_BYTES {
        match method {
            SendMethod::Memory => stream.send(vec![memory.slice(..step as usize)]).await.unwrap(),
            SendMethod::Cached | SendMethod::Cold => stream.send_file(&shared, position, step).await.unwrap(),
            SendMethod::Direct => stream.send(read(file, position, step as usize).await).await.unwrap(),
        }
        position += step;
    }
}

/// Reads a range one read buffer at a time, as the broker does on the first read of a segment.
async fn read(file: &File, position: u64, length: usize) -> Vec<Bytes> {
    let mut parts = Vec::new();
    for offset in (0..length).step_by(READ_BUFFER_BYTES) {
        let buffer = reactor::read_buffer().await.unwrap();
        let wanted = READ_BUFFER_BYTES.min(length - offset);
        let (count, buffer) = file.read_fixed(buffer, wanted, position + offset as u64).await;
        assert_eq!(count.unwrap(), wanted);
        parts.push(buffer.freeze());
    }
    parts
}

async fn run(path: PathBuf, method: SendMethod) -> Run {
    let file =
        File::open(&path, &OpenOptions::new().read(true).direct(method == SendMethod::Direct)).await.unwrap();
    let (_, memory) = file.read_at(reactor::aligned(4 << 20), 4 << 20, 0).await;
    let memory = memory.freeze();
    let listener = TcpListener::bind("127.0.0.1:0".parse().unwrap(), &ListenOptions::default()).unwrap();
    let address = listener.local_addr().unwrap();
    let receiver = std::thread::spawn(move || receive(address));
    let (stream, _) = listener.accept().await.unwrap();
    let (thread, process) = (cpu_seconds(thread_clock()), cpu_seconds(libc::CLOCK_PROCESS_CPUTIME_ID));
    let start = Instant::now();
    send(&stream, &file, method, &memory).await;
    let seconds = start.elapsed().as_secs_f64();
    let thread = cpu_seconds(thread_clock()) - thread;
    drop(stream);
    let receiving = receiver.join().unwrap();
    let process = cpu_seconds(libc::CLOCK_PROCESS_CPUTIME_ID) - process - receiving;
    let gb = FILE_BYTES as f64 / 1e9;
    Run {
        mb_per_second: gb * 1e3 / seconds,
        thread_s_per_gb: thread / gb,
        process_s_per_gb: process / gb,
        long_polls: reactor::stats().long_polls,
    }
}

fn main() {
    let runs = argument("runs", 3);
    let dir: PathBuf = argument("dir", PathBuf::from(env!("CARGO_TARGET_TMPDIR")));
    let path = dir.join("send_file.bench");
    std::fs::write(&path, vec![7; FILE_BYTES as usize]).unwrap();
    let methods = [SendMethod::Memory, SendMethod::Cached, SendMethod::Cold, SendMethod::Direct];
    let mut results: [Vec<Run>; 4] = std::array::from_fn(|_| Vec::new());
    for _ in 0..runs {
        for (method, results) in methods.iter().zip(&mut results) {
            let (path, method) = (path.clone(), *method);
            if matches!(method, SendMethod::Cold | SendMethod::Direct) {
                evict(&path);
            } else {
                std::fs::read(&path).unwrap();
            }
            let main = move || run(path, method);
            results.push(Builder::new("send").cpu(Some(0)).spawn(main).unwrap().join().unwrap());
        }
    }
    for (method, results) in methods.iter().zip(&results) {
        let column = |f: fn(&Run) -> f64| results.iter().map(f).collect::<Vec<_>>();
        println!(
            "{method:?}: {} MB/s, thread {} s/GB, process {} s/GB",
            format_range(&column(|run| run.mb_per_second), 0),
            format_range(&column(|run| run.thread_s_per_gb), 3),
            format_range(&column(|run| run.process_s_per_gb), 3),
        );
        for run in results {
            println!("  {:?}", run.long_polls);
        }
    }
    drop(std::fs::remove_file(&path));
}
