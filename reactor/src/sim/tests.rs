//! Tests of the simulator's virtual time, determinism, crashes and disk faults.

use std::cell::Cell;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;

use super::*;
use crate::{File, OpenOptions, SyncMethod, TcpListener, TcpStream, fs, now, sleep};

fn deadline() -> Instant {
    now() + Duration::from_secs(60)
}

#[test]
fn virtual_time_skips_ahead_to_timers() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(1 << 30, None);
    let slept = Rc::new(Cell::new(0));
    let done = slept.clone();
    let start = now();
    let reactor = simulation.start(machine, move || async move {
        for _ in 0..100 {
            sleep(Duration::from_millis(100)).await;
            done.set(done.get() + 1);
        }
    });
    assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
    assert_eq!(slept.get(), 100);
    assert!(start.elapsed() >= Duration::from_secs(10));
}

/// Runs an echo server and a client that also writes a file. Returns the trace hash.
fn run_echo_workload(seed: u64) -> u64 {
    let simulation = Simulation::new(Options::new(seed));
    let (server, client) = (simulation.machine(1 << 30, None), simulation.machine(1 << 30, None));
    simulation.start(server, || async {
        let listener =
            TcpListener::bind("127.0.0.1:9092".parse().unwrap(), &crate::ListenOptions::default()).unwrap();
        loop {
            let (stream, _) = listener.accept().await.unwrap();
            crate::spawn(Priority::Latency, "echo", async move {
                while let Ok(bytes) = stream.recv().await {
                    if bytes.is_empty() {
                        break;
                    }
                    let copy = Bytes::copy_from_slice(&bytes);
                    if stream.send(vec![copy.slice(..1), copy.slice(1..)]).await.is_err() {
                        break;
                    }
                }
            })
            .detach();
        }
    });
    let reactor = simulation.start(client, || async {
        sleep(Duration::from_millis(1)).await;
        let stream = TcpStream::connect("127.0.0.1:9092".parse().unwrap()).await.unwrap();
        let file =
            File::open(Path::new("/data"), &OpenOptions::new().write(true).create(true)).await.unwrap();
        for round in 0..50u8 {
            let sent = Bytes::from(vec![round; 5_000]);
            stream.send(vec![sent.clone()]).await.unwrap();
            let (count, echoed) = stream.recv_into(BytesMut::with_capacity(5_000), 5_000).await;
            assert_eq!(count.unwrap(), 5_000);
            assert_eq!(echoed, sent);
            file.write_at(echoed.freeze(), u64::from(round) * 5_000).await.unwrap();
        }
        file.sync_data().await.unwrap();
    });
    assert!(
        simulation.run_until(deadline(), || simulation.has_exited(reactor)),
        "{}",
        simulation.last_events()
    );
    simulation.trace_hash()
}

#[test]
fn trace_is_determined_by_seed() {
    assert_eq!(run_echo_workload(7), run_echo_workload(7));
    assert_ne!(run_echo_workload(7), run_echo_workload(8));
}

async fn commit(path: &str, byte: u8, method: SyncMethod) -> io::Result<()> {
    let options = OpenOptions::new().read(true).write(true).create(true).direct(true);
    let file = File::open(Path::new(path), &options).await?;
    let mut block = crate::aligned(4096);
    block.resize(4096, byte);
    file.write_and_sync(block.freeze(), 0, method).await?;
    fs::sync_dir(Path::new("/")).await
}

#[test]
fn synced_data_survives_power_cut_and_unsynced_may_not() {
    let mut lost = 0;
    for seed in 0..60 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(1 << 30, None);
        let method = if seed % 2 == 0 { SyncMethod::LinkedFdatasync } else { SyncMethod::WriteDsync };
        let reactor = simulation.start(machine, move || async move {
            commit("/kept", 1, method).await.unwrap();
            let options = OpenOptions::new().write(true).create(true);
            let unsynced = File::open(Path::new("/lost"), &options).await.unwrap();
            unsynced.write_at(Bytes::from(vec![2; 4096]), 0).await.unwrap();
        });
        assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
        simulation.power_cut(machine);
        let files = simulation.files(machine);
        assert!(files.contains(&("/kept".to_owned(), 4096)), "{files:?}");
        lost += u32::from(!files.contains(&("/lost".to_owned(), 4096)));
        let reactor = simulation.start(machine, || async {
            let file = File::open(Path::new("/kept"), &OpenOptions::new().read(true)).await.unwrap();
            let (count, bytes) = file.read_at(BytesMut::with_capacity(8192), 8192, 0).await;
            assert_eq!((count.unwrap(), &bytes[..]), (4096, &[1; 4096][..]));
        });
        assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
    }
    assert!(lost > 10, "{lost}");
}

#[test]
fn power_cut_resets_connections() {
    let simulation = Simulation::new(Options::new(3));
    let (server, client) = (simulation.machine(1 << 30, None), simulation.machine(1 << 30, None));
    simulation.start(server, || async {
        let listener =
            TcpListener::bind("127.0.0.1:1".parse().unwrap(), &crate::ListenOptions::default()).unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        let _ = stream.recv().await;
        std::future::pending::<()>().await;
    });
    let failed = Rc::new(Cell::new(false));
    let seen = failed.clone();
    let reactor = simulation.start(client, move || async move {
        sleep(Duration::from_millis(5)).await;
        let stream = TcpStream::connect("127.0.0.1:1".parse().unwrap()).await.unwrap();
        seen.set(stream.recv().await.is_err());
    });
    simulation.run_until(now() + Duration::from_millis(200), || false);
    simulation.power_cut(server);
    assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
    assert!(failed.get());
}

#[test]
fn fatal_exit_stops_all_reactors_of_process() {
    let simulation = Simulation::new(Options::new(7));
    let (machine, other) = (simulation.machine(1 << 30, None), simulation.machine(1 << 30, None));
    let steps = Rc::new(Cell::new(0));
    let counted = steps.clone();
    simulation.start(machine, || async move {
        loop {
            sleep(Duration::from_millis(1)).await;
            counted.set(counted.get() + 1);
        }
    });
    let bystander = simulation.start(other, std::future::pending::<()>);
    simulation.start(machine, || async {
        sleep(Duration::from_millis(20)).await;
        crate::process::exit_fatal().await;
    });
    assert!(simulation.run_until(deadline(), || simulation.has_self_terminated(machine)));
    let before = steps.get();
    simulation.run_until(now() + Duration::from_millis(20), || false);
    assert_eq!((before > 10, steps.get()), (true, before));
    assert!(!simulation.has_exited(bystander) && !simulation.has_self_terminated(other));
    simulation.start(machine, std::future::pending::<()>);
    assert!(!simulation.has_self_terminated(machine), "a new process has started");
}

#[test]
fn full_disk_and_fault_rule_return_errors() {
    let simulation = Simulation::new(Options::new(4));
    let machine = simulation.machine(64 << 10, None);
    simulation.fail(
        machine,
        Fault { on: FaultOp::Sync, path: "/bad".into(), errno: libc::EIO, after: 1, times: 1 },
    );
    let reactor = simulation.start(machine, || async {
        let file = File::open(Path::new("/big"), &OpenOptions::new().write(true).create(true)).await.unwrap();
        let error = file.write_at(Bytes::from(vec![1; 128 << 10]), 0).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        for expected in [true, false, true] {
            let synced = commit("/bad", 1, SyncMethod::LinkedFdatasync).await;
            assert_eq!(synced.is_ok(), expected, "{synced:?}");
        }
    });
    assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
    assert_eq!(simulation.disk_stats(machine).failed, 1);
}

/// Writes several files and syncs only their file system. With `flush`, also syncs one file to flush the
/// device cache.
async fn write_and_sync_file_system(flush: bool) -> io::Result<()> {
    let root = File::open(Path::new("/"), &OpenOptions::new().read(true)).await?;
    let options = OpenOptions::new().write(true).create(true).direct(true);
    let mut last = None;
    for number in 0..5 {
        let file = File::open(Path::new(&format!("/{number}")), &options).await?;
        let mut block = crate::aligned(4096);
        block.resize(4096, 7);
        file.write_at(block.freeze(), 0).await?;
        last = Some(file);
    }
    fs::sync_dir(Path::new("/")).await?;
    fs::sync_file_system(&root).await?;
    match last {
        Some(file) if flush => file.sync_data().await,
        _ => Ok(()),
    }
}

#[test]
fn file_system_sync_is_durable_only_after_device_flush() {
    let mut lost = 0;
    for seed in 0..60 {
        let flush = seed % 2 == 0;
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(1 << 30, None);
        let reactor = simulation
            .start(machine, move || async move { write_and_sync_file_system(flush).await.unwrap() });
        assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
        assert_eq!(simulation.disk_stats(machine).file_system_syncs, 1);
        simulation.power_cut(machine);
        let intact = simulation.files(machine).iter().filter(|(_, length)| *length == 4096).count();
        assert!(intact == 5 || !flush, "seed {seed}: {intact}");
        lost += 5 - intact;
    }
    assert!(lost > 20, "{lost}");
}

#[test]
fn writeback_error_is_reported_once_per_open_handle() {
    let simulation = Simulation::new(Options::new(1));
    let machine = simulation.machine(1 << 30, None);
    let path = "/file".to_owned();
    simulation.fail(machine, Fault { on: FaultOp::Sync, path, errno: libc::EIO, after: 0, times: 1 });
    let reactor = simulation.start(machine, || async {
        let open = async |path: &str, write| {
            let options = OpenOptions::new().read(true).write(write).create(write);
            File::open(Path::new(path), &options).await.unwrap()
        };
        let (first, second) = (open("/", false).await, open("/", false).await);
        open("/file", true).await.write_at(Bytes::from_static(&[7; 4096]), 0).await.unwrap();
        for root in [&first, &second] {
            assert!(fs::sync_file_system(root).await.is_err());
            fs::sync_file_system(root).await.unwrap();
        }
        fs::sync_file_system(&open("/", false).await).await.unwrap();
        assert!(open("/file", true).await.sync_data().await.is_err());
        open("/file", true).await.sync_data().await.unwrap();
    });
    assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
}

#[test]
fn flush_covers_only_earlier_file_system_syncs() {
    let mut lost = 0;
    for seed in 0..40 {
        let simulation = Simulation::new(Options::new(seed));
        let machine = simulation.machine(1 << 30, None);
        let reactor = simulation.start(machine, || async {
            commit("/other", 1, SyncMethod::LinkedFdatasync).await.unwrap();
            let other = File::open(Path::new("/other"), &OpenOptions::new().write(true)).await.unwrap();
            let writer = crate::spawn(Priority::Latency, "writer", write_and_sync_file_system(false));
            while !writer.is_finished() {
                other.sync_data().await.unwrap();
            }
        });
        assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
        simulation.power_cut(machine);
        lost += simulation.files(machine).iter().filter(|(_, length)| *length != 4096).count();
    }
    assert!(lost > 0, "{lost}");
}

#[test]
fn one_failing_file_fails_file_system_sync() {
    let simulation = Simulation::new(Options::new(5));
    let machine = simulation.machine(1 << 30, None);
    simulation
        .fail(machine, Fault { on: FaultOp::Sync, path: "/3".into(), errno: libc::EIO, after: 0, times: 1 });
    let reactor = simulation.start(machine, || async {
        let error = write_and_sync_file_system(true).await.unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EIO));
        write_and_sync_file_system(true).await.unwrap();
    });
    assert!(simulation.run_until(deadline(), || simulation.has_exited(reactor)));
    assert_eq!(simulation.disk_stats(machine).failed, 1);
}
