//! Edge cases: full queues, failed linked operations, exited reactors and closed peers.

use std::cell::Cell;
use std::rc::Rc;
use std::task::Waker;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use reactor::{Builder, File, OpenOptions, Priority, SyncMethod};

use crate::support::{on_reactor, pair, pattern, poll_once, skips_without_io_uring, wait_for_in_flight};

#[test]
fn linked_pairs_are_never_split_by_a_full_queue() {
    if skips_without_io_uring() {
        return;
    }
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let path = dir.path().join("file");
    let main = move || async move {
        let file = File::open(&path, &OpenOptions::new().read(true).write(true).create(true)).await.unwrap();
        let base = reactor::stats().operations_in_flight;
        for offset in 0..9 {
            let mut single: Vec<_> = (0..offset).map(|_| Box::pin(file.sync_data())).collect();
            for sync in &mut single {
                assert!(poll_once(sync).await.is_pending());
            }
            let commits: Vec<_> = (0..7u8)
                .map(|i| {
                    let data = Bytes::from(vec![offset as u8 * 10 + i; 4096]);
                    file.write_and_sync(data, u64::from(i) * 4096, SyncMethod::LinkedFdatasync)
                })
                .collect();
            for commit in commits {
                commit.await.unwrap(); // a split pair would report the sync as canceled
            }
            for sync in single {
                sync.await.unwrap();
            }
        }
        wait_for_in_flight(base).await;
        assert!(reactor::stats().submit_queue_full > 9);
    };
    Builder::new("small").ring_entries(8).run(main).unwrap();
}

#[test]
fn completion_queue_overflow_loses_nothing() {
    let main = || async {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let path = dir.path().join("file");
        let file = File::open(&path, &OpenOptions::new().read(true).write(true).create(true)).await.unwrap();
        file.write_at(Bytes::from(pattern(8192)), 0).await.unwrap();
        let done = Rc::new(Cell::new(0));
        let tasks: Vec<_> = (0..2000)
            .map(|_| {
                let (file, done) = (file.clone(), done.clone());
                reactor::spawn(Priority::Latency, "read", async move {
                    let (count, _) = file.read_at(BytesMut::with_capacity(100), 100, 50).await;
                    assert_eq!(count.unwrap(), 100);
                    done.set(done.get() + 1);
                })
            })
            .collect();
        for task in tasks {
            task.await;
        }
        assert_eq!(done.get(), 2000);
    };
    Builder::new("small").ring_entries(4).run(main).unwrap();
}

#[test]
fn failed_write_or_sync_fails_commit() {
    on_reactor(|| async {
        let options = OpenOptions::new().read(true).write(true);
        let full = File::open("/dev/full".as_ref(), &options).await.unwrap();
        let error =
            full.write_and_sync(Bytes::from_static(b"x"), 0, SyncMethod::LinkedFdatasync).await.unwrap_err();
        assert_eq!(error.raw_os_error(), Some(28), "{error}"); // ENOSPC
        // The write succeeds, but /dev/null does not support sync.
        let null = File::open("/dev/null".as_ref(), &options).await.unwrap();
        let commit = null.write_and_sync(Bytes::from_static(b"x"), 0, SyncMethod::LinkedFdatasync);
        assert_eq!(commit.await.unwrap_err().raw_os_error(), Some(22)); // EINVAL
    });
}

#[test]
fn waking_exited_reactor_is_harmless() {
    let (waker_tx, waker_rx) = async_channel::bounded::<Waker>(16);
    let ended = Builder::new("ended").spawn(move || async move {
        for _ in 0..16 {
            let waker = std::future::poll_fn(|context| std::task::Poll::Ready(context.waker().clone())).await;
            waker_tx.send(waker).await.unwrap();
        }
    });
    ended.unwrap().join().unwrap();
    for _ in 0..8 {
        waker_rx.try_recv().unwrap().wake();
    }
    // Wake the rest from another reactor, which may have reused the exited reactor's ID.
    on_reactor(move || async move {
        while let Ok(waker) = waker_rx.try_recv() {
            waker.wake_by_ref();
            reactor::yield_now().await;
            waker.wake();
        }
        reactor::sleep(Duration::from_millis(1)).await;
    });
}

#[test]
fn reactors_can_exit_while_being_woken() {
    let (out, tickets) = async_channel::bounded::<async_channel::Sender<u32>>(1);
    let waker = Builder::new("waker")
        .spawn(move || async move {
            while let Ok(ticket) = tickets.recv().await {
                // The receiving reactor may exit between any two sends.
                for number in 0..10 {
                    let _ = ticket.send(number).await;
                }
            }
        })
        .unwrap();
    for round in 0..100 {
        let out = out.clone();
        let reactor = Builder::new("short").spawn(move || async move {
            let (ticket, numbers) = async_channel::bounded(3);
            out.send(ticket).await.unwrap();
            for number in 0..round % 10 {
                assert_eq!(numbers.recv().await.unwrap(), number);
            }
        });
        reactor.unwrap().join().unwrap();
    }
    drop(out);
    waker.join().unwrap();
}

#[test]
fn join_reports_reactor_panic() {
    let reactor = Builder::new("panicking").spawn(|| async {
        reactor::sleep(Duration::from_millis(1)).await;
        panic!("deliberate panic");
    });
    let error = reactor.unwrap().join().unwrap_err();
    assert!(error.to_string().contains("deliberate panic"), "{error}");
    // The reactor's ID and ring have been released.
    on_reactor(|| async { reactor::sleep(Duration::from_millis(1)).await });
}

#[test]
fn pinning_to_missing_core_fails() {
    let error = Builder::new("nowhere").cpu(Some(1023)).spawn(|| async {}).unwrap_err();
    assert_eq!(error.kind(), std::io::ErrorKind::InvalidInput);
}

#[test]
fn eof_and_reset_are_distinguished() {
    on_reactor(|| async {
        let (client, server) = pair().await;
        server.send(vec![Bytes::from_static(b"last words")]).await.unwrap();
        drop(server);
        assert_eq!(&*client.recv().await.unwrap(), b"last words");
        assert!(client.recv().await.unwrap().is_empty());
        assert!(client.recv().await.unwrap().is_empty());

        let listener = crate::support::listen();
        let peer = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        let (server, _) = listener.accept().await.unwrap();
        server.send(vec![Bytes::from_static(b"unread")]).await.unwrap();
        reactor::sleep(Duration::from_millis(2)).await;
        drop(peer); // closing with unread data resets the connection
        let error = server.recv().await.map(|_| ()).unwrap_err();
        assert_eq!(error.kind(), std::io::ErrorKind::ConnectionReset);
        assert!(server.send(vec![Bytes::from_static(b"x")]).await.is_err());
    });
}

#[test]
fn peer_sees_eof_despite_in_flight_receive() {
    on_reactor(|| async {
        let (client, server) = pair().await;
        let mut waiting = Box::pin(client.recv());
        assert!(poll_once(&mut waiting).await.is_pending());
        reactor::yield_now().await;
        drop(waiting);
        drop(client);
        assert!(reactor::timeout(Duration::from_secs(5), server.recv()).await.unwrap().unwrap().is_empty());
    });
}

#[test]
fn slow_reader_receives_all_data() {
    on_reactor(|| async {
        let (client, server) = pair().await;
        client.set_nodelay(true).unwrap();
        client.set_send_buffer(32 << 10).unwrap();
        server.set_recv_buffer(64 << 10).unwrap();
        let data = Bytes::from(pattern(2 << 20));
        let parts: Vec<Bytes> = (0..1500).map(|i| data.slice(i * 1000..(i + 1) * 1000)).collect();
        let rest = data.slice(1_500_000..);
        let sender = reactor::spawn(Priority::Latency, "sender", async move {
            client.send(parts).await.unwrap();
            client.send(vec![rest]).await.unwrap();
        });
        let mut read_back = BytesMut::new();
        while read_back.len() < data.len() {
            let received = server.recv().await.unwrap();
            assert!(!received.is_empty());
            read_back.extend_from_slice(&received);
            if read_back.len().is_multiple_of(7) {
                reactor::sleep(Duration::from_micros(300)).await;
            }
        }
        assert!(read_back == data);
        sender.await;
    });
}

#[test]
fn slow_reader_receives_whole_file() {
    on_reactor(|| async {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let path = dir.path().join("file");
        let content = pattern(1 << 20);
        // Write with direct I/O, so that the first send misses the page cache and uses a pipe.
        let options = OpenOptions::new().write(true).create(true).direct(true);
        if let Ok(file) = File::open(&path, &options).await {
            let mut bytes = reactor::aligned(1 << 20);
            bytes.extend_from_slice(&content);
            file.write_and_sync(bytes.freeze(), 0, SyncMethod::LinkedFdatasync).await.unwrap();
        } else {
            std::fs::write(&path, &content).unwrap();
        }
        for _ in 0..2 {
            let file = File::open(&path, &OpenOptions::new().read(true)).await.unwrap().share();
            let (client, server) = pair().await;
            client.set_nodelay(true).unwrap();
            client.set_send_buffer(32 << 10).unwrap();
            server.set_recv_buffer(64 << 10).unwrap();
            let sender = reactor::spawn(Priority::Latency, "sender", async move {
                client.send_file(&file, 999, (1 << 20) - 999).await.unwrap();
            });
            let mut read_back = BytesMut::new();
            while read_back.len() < (1 << 20) - 999 {
                read_back.extend_from_slice(&server.recv().await.unwrap());
                if read_back.len().is_multiple_of(11) {
                    reactor::sleep(Duration::from_micros(300)).await;
                }
            }
            assert!(read_back == content[999..]);
            sender.await;
        }
    });
}

#[test]
fn receive_waits_when_buffers_are_exhausted() {
    on_reactor(|| async {
        let buffers = usize::from(reactor::limits::RECV_BUFFERS);
        let mut held = Vec::new();
        let mut streams = Vec::new();
        for _ in 0..buffers {
            let (client, server) = pair().await;
            server.send(vec![Bytes::from_static(b"x")]).await.unwrap();
            held.push(client.recv().await.unwrap());
            streams.push((client, server));
        }
        let (client, server) = pair().await;
        server.send(vec![Bytes::from_static(b"y")]).await.unwrap();
        let starved = reactor::timeout(Duration::from_millis(20), client.recv()).await;
        assert!(starved.is_err());
        assert!(reactor::stats().receive_buffer_waits > 0);
        let release = reactor::spawn(Priority::Latency, "release", async move {
            reactor::sleep(Duration::from_millis(5)).await;
            drop(held);
        });
        let received = reactor::timeout(Duration::from_secs(5), client.recv()).await.unwrap().unwrap();
        assert_eq!(&*received, b"y");
        release.await;
    });
}

#[test]
fn dropped_receiver_passes_buffer_to_next_waiter() {
    on_reactor(|| async {
        let mut held = Vec::new();
        let mut streams = Vec::new();
        for _ in 0..reactor::limits::RECV_BUFFERS {
            let (client, server) = pair().await;
            server.send(vec![Bytes::from_static(b"x")]).await.unwrap();
            held.push(client.recv().await.unwrap());
            streams.push((client, server));
        }
        let (first, to_first) = pair().await;
        let (second, to_second) = pair().await;
        to_first.send(vec![Bytes::from_static(b"1")]).await.unwrap();
        to_second.send(vec![Bytes::from_static(b"2")]).await.unwrap();
        let mut at_first = Box::pin(first.recv());
        let mut at_second = Box::pin(second.recv());
        for _ in 0..5 {
            assert!(poll_once(&mut at_first).await.is_pending());
            assert!(poll_once(&mut at_second).await.is_pending());
            reactor::sleep(Duration::from_millis(1)).await;
        }
        held.pop(); // wakes the first receiver
        drop(at_first);
        let received = reactor::timeout(Duration::from_secs(5), at_second).await.unwrap().unwrap();
        assert_eq!(&*received, b"2");
    });
}

#[test]
fn unread_stream_holds_at_most_one_buffer() {
    on_reactor(|| async {
        let (client, server) = pair().await;
        let mut abandoned = Box::pin(client.recv());
        assert!(poll_once(&mut abandoned).await.is_pending());
        reactor::yield_now().await;
        drop(abandoned);
        let data = Bytes::from(pattern(64 << 20));
        let sent = server.send(vec![data]);
        // The kernel's socket buffers fill up, while the reactor holds at most one buffer.
        assert!(reactor::timeout(Duration::from_millis(100), sent).await.is_err());
        let first = client.recv().await.unwrap();
        assert!(first.len() <= reactor::limits::RECV_BUFFER_BYTES && first[..] == pattern(first.len())[..]);
    });
}

#[test]
fn many_tasks_sleep_and_wake() {
    on_reactor(|| async {
        let woken = Rc::new(Cell::new(0));
        let tasks: Vec<_> = (0..100_000u64)
            .map(|i| {
                let woken = woken.clone();
                reactor::spawn(Priority::Background, "sleeper", async move {
                    reactor::sleep(Duration::from_millis(20 + i % 50)).await;
                    woken.set(woken.get() + 1);
                })
            })
            .collect();
        for task in tasks {
            task.await;
        }
        assert_eq!(woken.get(), 100_000);
    });
}

#[test]
fn reactor_with_many_tasks_exits_promptly() {
    let start = std::time::Instant::now();
    on_reactor(|| async {
        for _ in 0..100_000 {
            let sleeper = reactor::sleep(Duration::from_secs(3600));
            reactor::spawn(Priority::Background, "sleeper", sleeper).detach();
        }
        reactor::sleep(Duration::from_millis(1)).await;
    });
    assert!(start.elapsed() < Duration::from_secs(20));
}

#[test]
fn long_poll_is_reported_by_task_name() {
    on_reactor(|| async {
        let busy = reactor::spawn(Priority::Background, "hog", async {
            let start = reactor::now();
            while start.elapsed() < Duration::from_millis(5) {}
        });
        busy.await;
        let polls = reactor::stats().long_polls;
        let hog = polls.iter().find(|polls| polls.name == "hog").unwrap();
        assert_eq!(hog.count + hog.preempted, 1);
        assert_eq!(hog.count == 1, reactor::take_longest_poll().is_some_and(|(name, _)| name == "hog"));
    });
}

#[test]
fn spinning_reactor_handles_io_and_timers() {
    let main = || async {
        let (client, server) = pair().await;
        for _ in 0..100 {
            client.send(vec![Bytes::from_static(b"x")]).await.unwrap();
            assert_eq!(&*server.recv().await.unwrap(), b"x");
        }
        reactor::sleep(Duration::from_millis(3)).await;
    };
    Builder::new("spin").spin(Duration::from_micros(100)).run(main).unwrap();
}

#[test]
fn spinning_reactor_does_not_sleep_with_background_task_queued() {
    let main = || async {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let path = dir.path().join("file");
        std::fs::write(&path, pattern(4096)).unwrap();
        let reading = reactor::spawn(Priority::Background, "read", async move {
            let file = File::open(&path, &OpenOptions::new().read(true)).await.unwrap();
            for _ in 0..1000 {
                assert_eq!(file.read_at(BytesMut::with_capacity(4096), 4096, 0).await.0.unwrap(), 4096);
            }
        });
        reading.await;
    };
    let spinning = Builder::new("spin").spin(Duration::from_micros(200)).spawn(main).unwrap();
    for _ in 0..1000 {
        if spinning.is_finished() {
            return spinning.join().unwrap();
        }
        std::thread::sleep(Duration::from_millis(10));
    }
    panic!("reactor slept with a task queued");
}

#[test]
fn smallest_ring_fits_linked_pair() {
    let main = || async {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let options = OpenOptions::new().write(true).create(true);
        let file = File::open(&dir.path().join("file"), &options).await.unwrap();
        file.write_and_sync(Bytes::from_static(b"x"), 0, SyncMethod::LinkedFdatasync).await.unwrap();
    };
    Builder::new("small").ring_entries(1).run(main).unwrap();
}

#[test]
fn destructors_can_access_reactor_after_panic() {
    struct Probe(std::sync::mpsc::Sender<bool>);
    impl Drop for Probe {
        fn drop(&mut self) {
            let _ = self.0.send(std::panic::catch_unwind(reactor::random_u64).is_ok());
        }
    }
    let (report, reports) = std::sync::mpsc::channel();
    let panicking = Builder::new("panicking").spawn(move || async move {
        let bad = reactor::spawn(Priority::Latency, "bad", async {
            reactor::yield_now().await;
            panic!("deliberate panic");
        });
        for _ in 0..3 {
            let probe = Probe(report.clone());
            let sleeper = async move {
                let _probe = probe;
                reactor::sleep(Duration::from_secs(3600)).await;
            };
            reactor::spawn(Priority::Latency, "sleeper", sleeper).detach();
        }
        drop(report);
        bad.await;
    });
    assert!(panicking.unwrap().join().is_err());
    assert_eq!(reports.iter().collect::<Vec<_>>(), [true; 3]);
}

#[test]
fn remove_dir_all_does_not_follow_symlink() {
    let dir = tempfile::tempdir().unwrap();
    let (real, link) = (dir.path().join("real"), dir.path().join("link"));
    std::fs::create_dir(&real).unwrap();
    std::fs::write(real.join("kept"), "x").unwrap();
    std::os::unix::fs::symlink(&real, &link).unwrap();
    on_reactor(move || async move {
        reactor::fs::remove_dir_all(&link).await.unwrap();
        assert!(!link.exists() && real.join("kept").exists());
    });
}

#[test]
fn reset_is_an_error_and_clears_unacknowledged_bytes() {
    on_reactor(|| async {
        let (client, server) = pair().await;
        client.send_now(vec![Bytes::from(vec![0; 8 << 20])]).await.0.unwrap();
        assert!(client.unacknowledged_bytes() > 0);
        server.reset().unwrap();
        assert_eq!(
            client.recv().await.err().map(|error| error.kind()),
            Some(std::io::ErrorKind::ConnectionReset)
        );
        assert_eq!(client.unacknowledged_bytes(), 0);
    });
}

#[test]
fn closing_listener_resets_queued_connections() {
    on_reactor(|| async {
        let listener = crate::support::listen();
        let connect = async || reactor::TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let (_first, second) = (connect().await, connect().await);
        let _accepted = listener.accept().await.unwrap();
        listener.close();
        assert_eq!(
            second.recv().await.err().map(|error| error.kind()),
            Some(std::io::ErrorKind::ConnectionReset)
        );
    });
}
