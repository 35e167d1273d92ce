//! Atomic commits, over AMQP 0-9-1 and STOMP. The simulator and `broker/tests/e2e` cover crashes during a commit.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use testkit::{Bucket, LONG_TIMEOUT, eventually, eventually_within, metrics};
use wire::amqp::Value as Field;
use wire::amqp::method::{
    BasicAck, BasicConsume, BasicReject, QueueBind, QueueDelete, TxCommit, TxRollback, TxSelect,
};

use super::*;

const CONNECT_FRAME: &str = "CONNECT\naccept-version:1.2\nhost:/\nlogin:guest\npasscode:guest\n\n\0";

/// A channel in transaction mode.
struct Worker(Channel);

impl Worker {
    fn new(node: &Node) -> Self {
        Self::of(node.open_channel("/", "guest", "guest").unwrap())
    }

    fn of(mut channel: Channel) -> Self {
        channel.call(TxSelect {}).unwrap();
        Self(channel)
    }

    /// Receives the next message of a queue, and returns its delivery tag and its body.
    fn receive(&mut self, queue: &str) -> (u64, Vec<u8>) {
        let response = self.0.call(BasicGet { queue: queue.into(), ..Default::default() }).unwrap();
        let Method::BasicGetOk(ok) = response.method else { panic!("{queue} is empty") };
        (ok.delivery_tag, response.body)
    }

    /// Receives and acknowledges the next message of a queue.
    fn take(&mut self, queue: &str) -> Vec<u8> {
        let (delivery_tag, body) = self.receive(queue);
        self.0.session.send(&BasicAck { delivery_tag, multiple: false }.into());
        body
    }

    fn send(&mut self, queue: &str, body: &[u8]) {
        self.send_with("", queue, &Table::default(), body);
    }

    fn send_with(&mut self, exchange: &str, key: &str, headers: &Table, body: &[u8]) {
        let (headers, mut encoded) = (headers.to_bytes(), Vec::new());
        Properties { headers: Some(&headers), ..Default::default() }.encode(&mut encoded);
        let method =
            BasicPublish { exchange: exchange.into(), routing_key: key.into(), ..Default::default() };
        self.0.session.publish(method, &encoded, body);
    }

    /// Waits until the broker has processed the earlier methods.
    fn synchronize(&mut self) {
        self.0.call(TxSelect {}).unwrap();
    }

    /// Returns the reply code and the text of a failure.
    fn commit(&mut self) -> Result<(), String> {
        self.0.session.send(&TxCommit {}.into());
        match self.0.next_method().method {
            Method::TxCommitOk(_) => Ok(()),
            Method::ChannelClose(close) => Err(format!("{} {}", close.reply_code, close.reply_text)),
            other => panic!("{other:?}"),
        }
    }

    #[track_caller]
    fn assert_rolls_back(mut self, code: u16, cause: &str) {
        let error = self.commit().unwrap_err();
        let is_rollback =
            error.starts_with(&code.to_string()) && error.contains("the transaction was rolled back");
        assert!(is_rollback && error.contains(cause), "{error}");
    }
}

/// Starts a node with the queues `in`, which has the message `order`, and `out`.
fn start(settings: &[&str]) -> (Node, Channel) {
    let node = Node::start(&[&["cores=2"], settings].concat());
    let mut channel = node.guest();
    channel.declare("in", Table::default()).unwrap();
    channel.declare("out", Table::default()).unwrap();
    channel.publish("", "in", b"order").unwrap();
    (node, channel)
}

/// Returns a worker whose open transaction turns the order into a payment, and sends `body` to `target`.
fn process_order(node: &Node, target: &str, body: &[u8]) -> Worker {
    let mut worker = Worker::new(node);
    assert_eq!(worker.take("in"), b"order");
    worker.send("out", b"payment");
    worker.send(target, body);
    worker.synchronize();
    worker
}

fn length(channel: &mut Channel, queue: &str) -> u32 {
    let response = channel.call(QueueDeclare { queue: queue.into(), passive: true, ..Default::default() });
    let Method::QueueDeclareOk(ok) = response.unwrap().method else { panic!("{queue} is not declared") };
    ok.message_count
}

fn drain(channel: &mut Channel, queue: &str) -> Vec<String> {
    std::iter::from_fn(|| channel.get(queue)).map(|body| String::from_utf8(body).unwrap()).collect()
}

#[track_caller]
fn assert_unchanged(channel: &mut Channel) {
    eventually("the order is back", || length(channel, "in") == 1);
    assert_eq!(length(channel, "out"), 0);
}

fn limited_to(messages: i64) -> Table {
    Table::default().with("x-max-length", Field::Long(messages)).with("x-overflow", "reject-publish")
}

#[track_caller]
fn await_counts(node: &Node, commits: u32, rollbacks: u32) {
    let count = |name| metrics::sum(&node.broker, name) as u32;
    eventually("the transactions are counted", || {
        ["corelane_amqp10_commits_total", "corelane_amqp10_rollbacks_total"].map(count)
            == [commits, rollbacks]
    });
}

#[test]
fn full_deleted_or_oversized_target_changes_nothing() {
    let (node, mut channel) = start(&[]);
    channel.declare("full", limited_to(1)).unwrap();
    channel.publish("", "full", b"first").unwrap();
    process_order(&node, "full", b"second").assert_rolls_back(406, "is full");
    assert_unchanged(&mut channel);

    channel.declare("gone", Table::default()).unwrap();
    let worker = process_order(&node, "gone", b"lost");
    channel.call(QueueDelete { queue: "gone".into(), ..Default::default() }).unwrap();
    worker.assert_rolls_back(404, "gone");
    process_order(&node, "gone", b"repeated").assert_rolls_back(404, "gone");
    assert_unchanged(&mut channel);

    node.broker.cli().ok("topic create small -p 1 --config max.message.bytes=2000");
    channel.declare("reader", Table::default().with("x-source", "small")).unwrap();
    process_order(&node, "reader", &[7; 3000]).assert_rolls_back(406, "");
    assert_unchanged(&mut channel);

    // The rollbacks have kept no room.
    assert_eq!(drain(&mut channel, "full"), ["first"]);
    let mut worker = process_order(&node, "full", b"second");
    worker.commit().unwrap();
    worker.send("out", b"withdrawn");
    worker.0.call(TxRollback {}).unwrap();
    assert_eq!(
        ["in", "out", "full"].map(|queue| drain(&mut channel, queue).concat()),
        ["", "payment", "second"]
    );
    await_counts(&node, 1, 5);
}

#[test]
fn forbidden_target_changes_nothing() {
    let (node, mut channel) = start(&[]);
    let (cli, password) = (node.broker.cli(), tempfile::NamedTempFile::new().unwrap());
    std::fs::write(&password, "secret").unwrap();
    cli.ok(&format!("user create ann --password-file {}", password.path().display()));
    cli.ok("user grant ann read,write --queue in --queue out");
    cli.ok("user grant ann write --exchange amq.fanout");
    let mut worker = Worker::of(node.open_channel("/", "ann", "secret").unwrap());
    worker.take("in");
    worker.send("out", b"payment");
    worker.send_with("amq.fanout", "", &Table::default(), b"news");
    worker.synchronize();
    cli.ok("user revoke ann write --exchange amq.fanout");
    worker.assert_rolls_back(403, "amq.fanout");
    assert_unchanged(&mut channel);
}

#[test]
fn full_namespace_changes_nothing_but_accepts_acknowledgements() {
    let node = Node::start(&[]);
    let cli = node.broker.cli();
    cli.ok("namespace create acme --storage 1GB");
    cli.ok("user grant guest read,write,manage --all --vhost acme");
    let mut channel = node.log_in_to("acme", "guest", "guest").unwrap();
    channel.declare("in", Table::default()).unwrap();
    channel.declare("out", Table::default()).unwrap();
    channel.publish("", "in", &[7; 5_000]).unwrap();
    let open = || Worker::of(node.open_channel("acme", "guest", "guest").unwrap());
    let mut worker = open();
    worker.take("in");
    worker.send("out", b"payment");
    worker.synchronize();
    cli.ok("namespace alter acme --storage 1KB");
    eventually("the namespace is full", || cli.ok("namespace describe acme").contains("full"));
    worker.assert_rolls_back(406, "storage quota");
    assert_unchanged(&mut channel);

    let mut worker = open();
    worker.take("in");
    worker.commit().unwrap();
    assert_eq!(length(&mut channel, "in"), 0);
}

#[test]
fn full_namespace_rolls_back_a_commit_for_mqtt_subscribers() {
    let node = Node::start(&[]);
    let (cli, mut device) = (node.broker.cli(), node.device(None).unwrap());
    assert!(device.subscribe("news"));
    cli.ok("namespace create acme --storage 1GB");
    cli.ok("user grant guest read,write,manage --all --vhost acme");
    let mut channel = node.log_in_to("acme", "guest", "guest").unwrap();
    channel.declare("in", Table::default()).unwrap();
    channel.publish("", "in", &[7; 5_000]).unwrap();
    let mut worker = Worker::of(node.open_channel("acme", "guest", "guest").unwrap());
    worker.take("in");
    worker.send_with("amq.topic", "news", &Table::default(), b"news");
    worker.synchronize();
    cli.ok("namespace alter acme --storage 1KB");
    eventually("the namespace is full", || cli.ok("namespace describe acme").contains("full"));
    worker.assert_rolls_back(406, "storage quota");
}

#[test]
fn large_commit_succeeds_at_the_partition_quota() {
    let node = Node::start(&[]);
    node.broker.cli().ok("namespace create acme --partitions 1");
    node.broker.cli().ok("user grant guest read,write,manage --all --vhost acme");
    let mut channel = node.log_in_to("acme", "guest", "guest").unwrap();
    channel.declare("out", Table::default()).unwrap();
    let mut worker = Worker::of(node.open_channel("acme", "guest", "guest").unwrap());
    (0..20).for_each(|_| worker.send("out", &vec![7; 100_000]));
    worker.commit().unwrap();
    assert_eq!(length(&mut channel, "out"), 20);
    assert!(channel.declare("another", Table::default()).is_err());
}

#[test]
fn subscribers_that_leave_do_not_fail_commits() {
    let (node, mut channel) = start(&[]);
    let is_running = AtomicBool::new(true);
    let subscribe = |channel: &mut Channel, name: &str| {
        let queue =
            QueueDeclare { queue: name.into(), durable: true, auto_delete: true, ..Default::default() };
        channel.call(queue).unwrap();
        channel
            .call(QueueBind { queue: name.into(), exchange: "amq.fanout".into(), ..Default::default() })
            .unwrap();
    };
    subscribe(&mut channel, "staying");
    let results: Vec<_> = thread::scope(|scope| {
        scope.spawn(|| {
            let mut channel = node.guest();
            for _ in 0..30 {
                subscribe(&mut channel, "leaving");
                channel.call(QueueDelete { queue: "leaving".into(), ..Default::default() }).unwrap();
            }
            is_running.store(false, Ordering::Relaxed);
        });
        let (mut worker, mut results) = (Worker::new(&node), Vec::new());
        while is_running.load(Ordering::Relaxed) && results.last().is_none_or(Result::is_ok) {
            worker.send_with("amq.fanout", "", &Table::default(), b"news");
            results.push(worker.commit());
        }
        results
    });
    assert_eq!(results.last(), Some(&Ok(())));
    assert_eq!(length(&mut channel, "staying") as usize, results.len());
}

#[test]
fn concurrent_commits_fill_a_queue_exactly() {
    let (node, mut channel) = start(&[]);
    channel.declare("limited", limited_to(6)).unwrap();
    let mut workers: Vec<_> = (0..12).map(|_| Worker::new(&node)).collect();
    for worker in &mut workers {
        for queue in ["out", "limited", "limited"] {
            worker.send(queue, b"job");
        }
        worker.synchronize();
    }
    let committed = thread::scope(|scope| {
        let commits: Vec<_> = workers.iter_mut().map(|worker| scope.spawn(|| worker.commit())).collect();
        commits.into_iter().filter_map(|commit| commit.join().unwrap().ok()).count()
    });
    assert_eq!((committed, length(&mut channel, "out"), length(&mut channel, "limited")), (3, 3, 6));
}

#[test]
fn two_sources_are_settled_together_or_not_at_all() {
    let (mut node, mut channel) = start(&[]);
    channel.declare("second", Table::default()).unwrap();
    channel.declare("full", limited_to(0)).unwrap();
    channel.publish("", "second", b"stock").unwrap();
    let ship = |target| {
        let mut worker = process_order(&node, target, b"shipment");
        worker.take("second");
        worker
    };
    ship("full").assert_rolls_back(406, "is full");
    assert_unchanged(&mut channel);
    eventually("the other message is back", || length(&mut channel, "second") == 1);
    ship("out").commit().unwrap();
    node.broker.kill();
    node.broker.restart();
    let mut channel = node.guest();
    assert_eq!(
        ["in", "second", "out"].map(|queue| drain(&mut channel, queue).join(" ")),
        ["", "", "payment shipment"]
    );
}

#[test]
fn commit_reaches_streams_topics_and_delayed_exchanges() {
    let (node, mut channel) = start(&[]);
    let cli = node.broker.cli();
    cli.ok("topic create events -p 3");
    cli.ok("topic create latest -p 1 --config cleanup.policy=compact");
    channel.declare("events-reader", Table::default().with("x-source", "events")).unwrap();
    channel.declare("latest-reader", Table::default().with("x-source", "latest")).unwrap();
    channel.declare("history", Table::default().with("x-queue-type", "stream")).unwrap();
    cli.ok("amqp exchange declare later --type x-delayed-message --arg x-delayed-type=direct");
    for queue in ["soon", "tomorrow"] {
        channel.declare(queue, Table::default()).unwrap();
        cli.ok(&format!("amqp bind later {queue} --key {queue}"));
    }
    for queue in ["history", "out"] {
        cli.ok(&format!("amqp bind amq.fanout {queue}"));
    }
    process_order(&node, "latest-reader", b"no key").assert_rolls_back(406, "topic 'latest' has rejected");
    assert_unchanged(&mut channel);

    let mut worker = Worker::new(&node);
    worker.take("in");
    let group = |key: &str| Table::default().with("x-message-group", key);
    for key in 0..12 {
        worker.send_with("", "events-reader", &group(&key.to_string()), b"event");
    }
    worker.send_with("", "latest-reader", &group("key"), b"value");
    worker.send_with("amq.fanout", "", &Table::default(), b"news");
    for (queue, delay_ms) in [("tomorrow", 86_400_000), ("soon", 100)] {
        worker.send_with(
            "later",
            queue,
            &Table::default().with("x-delay", Field::Long(delay_ms)),
            b"reminder",
        );
    }
    worker.commit().unwrap();
    let records = cli.json_lines("consume events --from beginning --exit");
    assert_eq!(records.len(), 12);
    assert!(
        (0..3).all(|partition| records.iter().any(|record| record["partition"] == partition)),
        "{records:?}"
    );
    assert_eq!(drain(&mut channel, "latest-reader"), ["value"]);
    assert_eq!(
        (drain(&mut channel, "out").concat(), length(&mut channel, "history")),
        ("news".to_owned(), 1)
    );
    eventually("the short delay ends", || channel.get("soon").is_some());
    assert_eq!([length(&mut channel, "tomorrow"), length(&mut channel, "in")], [0, 0]);
}

#[test]
fn rejected_message_becomes_a_dead_letter_only_with_the_commit() {
    let (node, mut channel) = start(&[]);
    let arguments =
        Table::default().with("x-dead-letter-exchange", "").with("x-dead-letter-routing-key", "dead");
    channel.declare("jobs", arguments).unwrap();
    channel.declare("dead", Table::default()).unwrap();
    channel.declare("full", limited_to(0)).unwrap();
    channel.publish("", "jobs", b"poison").unwrap();
    let reject = |target| {
        let mut worker = Worker::new(&node);
        let (delivery_tag, _) = worker.receive("jobs");
        worker.0.session.send(&BasicReject { delivery_tag, requeue: false }.into());
        worker.send(target, b"report");
        worker
    };
    reject("full").assert_rolls_back(406, "is full");
    eventually("the message is back", || length(&mut channel, "jobs") == 1);
    assert_eq!(length(&mut channel, "dead"), 0);
    reject("out").commit().unwrap();
    eventually("the dead letter arrives", || length(&mut channel, "dead") == 1);
    assert_eq!(
        ["jobs", "dead", "out"].map(|queue| drain(&mut channel, queue).concat()),
        ["", "poison", "report"]
    );
}

#[test]
fn stomp_commit_keeps_groups_and_duplicate_ids() {
    let (node, mut channel) = start(&[]);
    node.broker.cli().ok("queue create grouped --type jms");
    channel.declare("full", limited_to(0)).unwrap();
    let run = |sends: &[(&str, &str, &str)], end: &str| {
        let send = |(queue, header, body): &(&str, &str, &str)| {
            format!("SEND\ndestination:/amq/queue/{queue}\ntransaction:t\n{header}\n\n{body}\0")
        };
        let sends: String = sends.iter().map(send).collect();
        let frames =
            format!("{CONNECT_FRAME}BEGIN\ntransaction:t\n\n\0{sends}{end}\ntransaction:t\nreceipt:1\n\n\0");
        node.stomp(&frames, 2).remove(1)
    };
    let (first, second) = (("out", "_AMQ_DUPL_ID:1", "first"), ("out", "_AMQ_DUPL_ID:2", "second"));
    // The ID of a message that was rolled back stays unused.
    let error = run(&[first, ("full", "a:b", "")], "COMMIT");
    assert!(error.starts_with("ERROR") && error.contains("Transaction rolled back"), "{error}");
    assert!(run(&[first], "ABORT").starts_with("RECEIPT"));
    let groups = [("JMSXGroupID:a", "a1"), ("JMSXGroupID:a", "a2"), ("JMSXGroupID:b", "b1")];
    let [a1, a2, b1] = groups.map(|(header, body)| ("grouped", header, body));
    for sends in [[first, first, a1], [first, second, a2], [second, first, b1]] {
        let response = run(&sends, "COMMIT");
        assert!(response.starts_with("RECEIPT"), "{response}");
    }
    assert_eq!(drain(&mut channel, "out"), ["first", "second"]);
    let [mut one, mut other] = [(); 2].map(|()| Worker::new(&node));
    assert_eq!([one.take("grouped"), other.take("grouped")], [b"a1", b"b1"]);
    one.commit().unwrap();
    assert_eq!(one.take("grouped"), b"a2");
    await_counts(&node, 4, 2);
}

#[test]
fn temporary_queues_replies_and_mqtt_subscribers_see_only_committed_messages() {
    let (node, mut channel) = start(&[]);
    channel.declare("full", limited_to(0)).unwrap();
    channel.call(QueueDeclare { queue: "private".into(), exclusive: true, ..Default::default() }).unwrap();
    let (mut requester, mut device) = (node.guest(), node.device(None).unwrap());
    assert!(device.subscribe("news"));
    let pseudo_queue = "amq.rabbitmq.reply-to";
    requester.call(BasicConsume { queue: pseudo_queue.into(), no_ack: true, ..Default::default() }).unwrap();
    let request = Properties { reply_to: Some(pseudo_queue.as_bytes()), ..Default::default() };
    requester.publish_with("", "out", &request, b"request").unwrap();
    let request = channel.call(BasicGet { queue: "out".into(), no_ack: true, ..Default::default() }).unwrap();
    let reply_to = Properties::parse(&request.properties).unwrap().reply_to.unwrap();
    let announce = |target, body: &[u8]| {
        let mut worker = process_order(&node, target, body);
        worker.send("private", body);
        worker.send(str::from_utf8(reply_to).unwrap(), body);
        worker.send_with("amq.topic", "news", &Table::default(), body);
        worker.synchronize();
        worker
    };
    announce("full", b"withdrawn").assert_rolls_back(406, "is full");
    assert_unchanged(&mut channel);
    let mut worker = announce("out", b"committed");
    assert_eq!(length(&mut channel, "private"), 0);
    worker.commit().unwrap();
    assert_eq!(drain(&mut channel, "private"), ["committed"]);
    assert_eq!(requester.receive().unwrap().body, b"committed");
    assert_eq!(device.receive().payload(), "committed");
}

#[test]
fn large_transaction_arrives_in_order_and_leaves_nothing_behind() {
    let (mut node, mut channel) = start(&["log.retention.check.interval.ms=200"]);
    channel.declare("full", limited_to(0)).unwrap();
    let bodies: Vec<_> = (0..60).map(|index| format!("{index:09} ").repeat(10_000)).collect();
    let send_all = |last| {
        let mut worker = Worker::new(&node);
        worker.take("in");
        for body in &bodies {
            worker.send("out", body.as_bytes());
        }
        worker.send(last, b"last");
        worker
    };
    send_all("full").assert_rolls_back(406, "is full");
    assert_unchanged(&mut channel);
    send_all("out").commit().unwrap();
    assert_eq!(metrics::sum(&node.broker, "corelane_discarded_messages_total") as u64, 0);
    node.broker.kill();
    node.broker.restart();
    let mut channel = node.guest();
    assert!(drain(&mut channel, "out") == [bodies, vec!["last".to_owned()]].concat());
    assert_eq!(length(&mut channel, "in"), 0);

    // A delayed message shares the log with the staged ones.
    let send = "SEND\ndestination:/amq/queue/out\nAMQ_SCHEDULED_DELAY:50\nreceipt:1\n\nlater\0";
    assert!(node.stomp(&format!("{CONNECT_FRAME}{send}"), 2)[1].starts_with("RECEIPT"));
    eventually("the delayed message arrives", || length(&mut channel, "out") > 0);
    assert_eq!(drain(&mut channel, "out"), ["later"]);
    assert_eq!(metrics::sum(&node.broker, "corelane_discarded_messages_total") as u64, 0);
    let stored_bytes = || {
        let files = testkit::files_under(&node.broker.data_dir().join("topics"));
        files.iter().filter_map(|file| file.metadata().ok()).map(|it| it.len()).sum::<u64>()
    };
    eventually("the disk space is free", || stored_bytes() < 1 << 20);
}

#[test]
fn commit_that_waits_for_a_target_needs_attention_and_survives_a_crash() {
    let (mut node, mut channel) = start(&["attention.after.ms=1000"]);
    let cli = node.broker.cli();
    cli.ok("topic create events -p 1 --config max.message.bytes=5000");
    channel.declare("reader", Table::default().with("x-source", "events")).unwrap();
    let (mut worker, mut total) = (Worker::new(&node), 0);
    // Each message is a chunk, and most are staged. Compaction, which rejects them for lack of a key,
    // must begin while they are delivered.
    loop {
        let before = total;
        total = 2 * total + 200;
        worker.take("in");
        for _ in before..total {
            worker.send("reader", &[b'x'; 3_000]);
        }
        worker.0.session.send(&TxCommit {}.into());
        worker.0.stream.write_all(&worker.0.session.take_output()).unwrap();
        eventually_within(LONG_TIMEOUT, "a chunk arrives", || length(&mut channel, "reader") > before);
        cli.ok("topic alter events -c cleanup.policy=compact");
        if length(&mut channel, "reader") < total - 20 {
            break;
        }
        cli.ok("topic alter events -c cleanup.policy=delete");
        worker.0.receive().unwrap();
        channel.publish("", "in", b"order").unwrap();
    }
    let is_listed = || {
        let status = cli.ok("status");
        status.contains("holds up 1 committed transaction") && status.contains("the operation failed")
    };
    eventually("the commit is listed", is_listed);
    node.broker.kill();
    node.broker.restart();
    let mut channel = node.guest();
    eventually("the commit is listed again", is_listed);
    assert!(length(&mut channel, "reader") < total);
    assert_eq!(length(&mut channel, "in"), 0);
    cli.ok("topic alter events -c cleanup.policy=delete");
    eventually_within(LONG_TIMEOUT, "the rest arrives", || length(&mut channel, "reader") >= total);
    eventually("the entry ends", || !is_listed());
    assert_eq!([length(&mut channel, "in"), length(&mut channel, "reader")], [0, total]);
}

#[test]
fn backup_contains_each_transaction_whole_or_not_at_all() {
    let bucket = Bucket::new();
    let [enable, url] = bucket.settings();
    let settings = ["cores=2", &enable, &url];
    let node = Node::start(&settings);
    let mut channel = node.guest();
    let queues = ["a", "b", "c", "d"];
    for queue in queues {
        channel.declare(queue, Table::default()).unwrap();
        for coin in 0..8 {
            channel.publish("", queue, format!("{queue}{coin}").as_bytes()).unwrap();
        }
    }
    let (is_done, commits) = (AtomicBool::new(false), AtomicUsize::new(0));
    let swap = |from: [&str; 2]| {
        let mut worker = Worker::new(&node);
        while !is_done.load(Ordering::Relaxed) {
            let coins = from.map(|queue| worker.take(queue));
            worker.send(from[0], &coins[1]);
            worker.send(from[1], &coins[0]);
            worker.commit().unwrap();
            commits.fetch_add(1, Ordering::Relaxed);
        }
    };
    let backups = thread::scope(|scope| {
        for pair in [["a", "b"], ["b", "c"], ["c", "d"], ["d", "a"]] {
            scope.spawn(move || swap(pair));
        }
        let running =
            testkit::retry(LONG_TIMEOUT, || (commits.load(Ordering::Relaxed) > 20).then_some(()).ok_or(()));
        let backups = [(); 3].map(|()| node.broker.cli().attempt("backup create --cluster"));
        is_done.store(true, Ordering::Relaxed);
        running.map(|()| backups)
    });
    drop(node);
    let expected: Vec<_> =
        queues.iter().flat_map(|queue| (0..8).map(move |coin| format!("{queue}{coin}"))).collect();
    for (id, backup) in (1..).zip(backups.unwrap()) {
        backup.unwrap();
        let own = Bucket::new();
        let restored = Node::start(&[&enable, &own.settings()[1]]);
        restored.broker.cli().ok(&format!("backup restore {} --id {id}", bucket.url()));
        let mut channel = restored.guest();
        // A source that was prepared at the cut keeps its message locked until it has asked the anchor.
        eventually("all coins are ready", || queues.iter().all(|queue| length(&mut channel, queue) >= 8));
        let mut coins = queues.map(|queue| drain(&mut channel, queue)).concat();
        coins.sort();
        assert_eq!(coins, expected);
    }
}
