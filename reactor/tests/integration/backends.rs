//! Tests of a specific I/O backend. The other tests run on whichever backend the host allows.

use std::io::Write as _;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use reactor::limits::{ACCEPT_QUEUE_MAX, POOL_WORKERS_MAX};
use reactor::{Backend, Builder, File, OpenOptions, Priority, SyncMethod, TcpStream};

use crate::support::{listen, pair, poll_once, skips_without_io_uring};

fn epoll() -> Builder {
    Builder::new("epoll").backend(Backend::Epoll)
}

/// Runs `test` on an epoll reactor, and fails if it hangs.
fn on_epoll(test: impl Future<Output = ()> + 'static) {
    epoll().run(|| async { reactor::timeout(Duration::from_secs(60), test).await }).unwrap().unwrap();
}

async fn commit_and_read_back() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = dir.path().join("file");
    let file = File::open(&path, &OpenOptions::new().write(true).create(true)).await.unwrap();
    file.write_and_sync(Bytes::from_static(b"x"), 0, SyncMethod::LinkedFdatasync).await.unwrap();
    assert_eq!(std::fs::read(path).unwrap(), b"x");
}

#[test]
fn end_of_stream_that_arrives_with_data_is_reported() {
    on_epoll(async {
        let listener = listen();
        let mut peer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().await.unwrap();
        let mut receive = Box::pin(server.recv());
        assert!(poll_once(&mut receive).await.is_pending());
        reactor::yield_now().await;
        // Both arrive in one event, and no other follows.
        peer.write_all(b"last").unwrap();
        drop(peer);
        assert_eq!(&*receive.await.unwrap(), b"last");
        server.peer_closed().await;
        server.readable().await.unwrap();
        assert!(server.recv().await.unwrap().is_empty());
    });
}

#[test]
fn backlog_larger_than_the_accept_queue_is_accepted() {
    on_epoll(async {
        let listener = listen();
        let connect = |_| std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let clients: Vec<_> = (0..=ACCEPT_QUEUE_MAX).map(connect).collect();
        for client in &clients {
            assert_eq!(listener.accept().await.unwrap().1, client.local_addr().unwrap());
        }
    });
}

#[test]
fn detached_connection_can_return_under_its_old_descriptor() {
    on_epoll(async {
        let (client, mut server) = pair().await;
        for _ in 0..10 {
            client.send(vec![Bytes::from_static(b"x")]).await.unwrap();
            assert_eq!(&*server.recv().await.unwrap(), b"x");
            server = TcpStream::from_detached(server.detach().unwrap());
        }
    });
}

#[test]
fn blocked_reads_do_not_delay_commits() {
    on_epoll(commit_beside_blocked_workers());
}

#[test]
fn blocked_kernel_workers_do_not_delay_commits() {
    if !skips_without_io_uring() {
        let test =
            || async { reactor::timeout(Duration::from_secs(60), commit_beside_blocked_workers()).await };
        Builder::new("ring").backend(Backend::IoUring).run(test).unwrap().unwrap();
    }
}

async fn commit_beside_blocked_workers() {
    let dir = tempfile::tempdir().unwrap();
    let fifo = dir.path().join("fifo");
    assert!(std::process::Command::new("mkfifo").arg(&fifo).status().unwrap().success());
    // Opening a FIFO for reading blocks until it has a writer. With `create`, `io_uring` does that on a worker too.
    let options = OpenOptions::new().read(true).create(true);
    let open = |path: std::path::PathBuf| async move { File::open(&path, &options).await };
    let readers: Vec<_> = (0..3 * POOL_WORKERS_MAX)
        .map(|_| reactor::spawn(Priority::Latency, "open", open(fifo.clone())))
        .collect();
    while reactor::stats().operations_in_flight < readers.len() {
        reactor::yield_now().await;
    }
    commit_and_read_back().await;
    let _writer = std::fs::OpenOptions::new().write(true).open(&fifo).unwrap();
    for reader in readers {
        reader.await.unwrap();
    }
}

#[test]
fn written_out_pages_stay_cached_until_they_are_evicted() {
    // The page cache holds a file in folios of up to this size, and evicts only whole ones.
    let part = reactor::fs::folio_bytes_max();
    let test = move || async move {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let options = OpenOptions::new().read(true).write(true).create(true);
        let file = File::open(&dir.path().join("file"), &options).await.unwrap();
        file.write_at(vec![7; 2 * part as usize].into(), 0).await.unwrap();
        file.write_out(0..u64::MAX).await.unwrap();
        assert!(file.share().is_cached(0..2 * part));
        let other = std::fs::File::open(dir.path().join("file")).unwrap();
        let (descriptor, start) = (std::os::fd::AsRawFd::as_raw_fd(&other), part as libc::off_t);
        // SAFETY: No pointers are passed, and the descriptor is open. Only clean pages are evicted.
        assert_eq!(unsafe { libc::posix_fadvise(descriptor, start, 0, libc::POSIX_FADV_DONTNEED) }, 0);
        assert!(file.share().is_cached(0..part) && !file.share().is_cached(part..2 * part));
        let (read, bytes) = file.read_at(BytesMut::with_capacity(1), 1, part).await;
        assert_eq!((read.unwrap(), &*bytes), (1, &[7][..]));
    };
    epoll().run(test).unwrap();
    Builder::new("default").run(test).unwrap();
}

#[test]
fn reads_do_not_update_the_access_time() {
    on_epoll(async {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, b"x").unwrap();
        let long_ago = std::fs::FileTimes::new().set_accessed(std::time::UNIX_EPOCH);
        std::fs::File::open(&path).unwrap().set_times(long_ago).unwrap();
        let file = File::open(&path, &OpenOptions::new().read(true)).await.unwrap();
        file.read_at(BytesMut::with_capacity(1), 1, 0).await.0.unwrap();
        assert_eq!(std::fs::metadata(path).unwrap().accessed().unwrap(), std::time::UNIX_EPOCH);
    });
}

#[test]
fn commit_fails_if_its_sync_fails() {
    let thread = std::thread::spawn(|| {
        reactor::process::forbid_system_call(libc::SYS_fdatasync).unwrap();
        on_epoll(async {
            let dir = tempfile::tempdir().unwrap();
            let options = OpenOptions::new().write(true).create(true);
            let file = File::open(&dir.path().join("file"), &options).await.unwrap();
            let commit = file.write_and_sync(Bytes::from_static(b"x"), 0, SyncMethod::LinkedFdatasync);
            assert_eq!(commit.await.unwrap_err().raw_os_error(), Some(libc::EPERM));
        });
    });
    thread.join().unwrap();
}

#[test]
fn epoll_works_without_threads_and_precise_timeouts() {
    let thread = std::thread::spawn(|| {
        for call in [libc::SYS_io_uring_setup, libc::SYS_epoll_pwait2, libc::SYS_clone, libc::SYS_clone3] {
            reactor::process::forbid_system_call(call).unwrap();
        }
        on_epoll(async {
            reactor::sleep(Duration::from_micros(1500)).await;
            commit_and_read_back().await;
        });
    });
    thread.join().unwrap();
}

#[test]
fn worker_threads_run_on_the_given_cpus() {
    let all = reactor::allowed_cpus();
    let (first, last) = (all[0], all[all.len() - 1]);
    let found = epoll().cpu(Some(first)).worker_cpus(vec![last]).spawn(move || async move {
        reactor::fixed_buffer().await;
        let tasks = std::fs::read_dir("/proc/self/task").unwrap().flatten();
        let mut statuses = tasks.filter_map(|task| std::fs::read_to_string(task.path().join("status")).ok());
        let affinity = format!("Cpus_allowed_list:\t{last}\n");
        statuses.any(|status| status.starts_with("Name:\tio-worker\n") && status.contains(&affinity))
    });
    assert!(found.unwrap().join().unwrap());
}

#[test]
fn reactors_on_different_backends_wake_each_other() {
    if skips_without_io_uring() {
        return;
    }
    let ((ping, pings), (pong, pongs)) = (async_channel::bounded(1), async_channel::bounded(1));
    let echo = Builder::new("ring").backend(Backend::IoUring).spawn(move || async move {
        while let Ok(number) = pings.recv().await {
            pong.send(number).await.unwrap();
        }
    });
    on_epoll(async move {
        for number in 0..100 {
            ping.send(number).await.unwrap();
            assert_eq!(pongs.recv().await, Ok(number));
        }
    });
    echo.unwrap().join().unwrap();
}

#[test]
fn forbidden_io_uring_gives_actionable_error() {
    let thread = std::thread::spawn(|| {
        reactor::process::forbid_system_call(libc::SYS_io_uring_setup).unwrap();
        assert!(Backend::probe_io_uring().is_err());
        Builder::new("forbidden").backend(Backend::IoUring).run(|| async {}).unwrap_err()
    });
    let error = thread.join().unwrap();
    assert_eq!(error.kind(), std::io::ErrorKind::PermissionDenied);
    assert!(error.to_string().starts_with("io_uring is forbidden here: allow io_uring_setup"), "{error}");
}
