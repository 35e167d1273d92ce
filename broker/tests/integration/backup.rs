//! Tests the contents of cluster backups and definitions files.

mod faults;
mod mistakes;

use testkit::backups::{dump, produce};
use testkit::{Bucket, Cli, Cluster, LONG_TIMEOUT, PASSWORD, eventually_within};

const SETTINGS: [&str; 3] = [
    "group.initial.rebalance.delay.ms=0",
    "offsets.topic.num.partitions=2",
    "share.coordinator.state.topic.num.partitions=2",
];

fn secure_cluster(nodes: usize, bucket: &Bucket, cores: &str) -> Cluster {
    Cluster::secure(nodes, &[&SETTINGS[..], &[&bucket.settings()[1], cores]].concat())
}

fn define_everything(cluster: &Cluster) {
    for line in [
        "config set log.retention.ms=999999999",
        "topic create orders -p 1 --config delay.enable=true",
        "topic create jobs -p 1",
        "topic create paid --config view.source=jobs --config view.filter=paid",
        "queue create workers --topic jobs --delivery-limit 9",
        &format!("user create carol --password-file {}", cluster.password_file().display()),
        "acl allow carol read --topic jobs",
        "quota set --user carol --consume 50MB/s",
        "quota set --client-id * --produce 90MB/s",
        "namespace create acme --partitions 2",
        "user grant carol --namespace acme --role write",
        "amqp exchange declare events --type topic",
        "amqp exchange declare later --type x-delayed-message --arg x-delayed-type=direct",
        "amqp policy set limits ^mail max-length=100",
        "queue create mail --type quorum",
        "queue create inbox --vhost acme",
        "amqp bind events mail --key mail.*",
    ] {
        cluster.cli().ok(line);
    }
}

fn assert_definitions_take_effect(cluster: &Cluster) {
    let carol = cluster.cli_as("carol").env("CORELANE_SASL_MECHANISM", "SCRAM-SHA-256");
    carol.ok("consume jobs --exit");
    carol.fails("consume orders --exit");
    for line in ["create --cluster", "restore --cluster", "delete 1", "cancel", "export", "list", "status"] {
        assert!(carol.fails(&format!("backup {line}")).to_lowercase().contains("authoriz"), "{line}");
    }
    assert!(cluster.cli().fails("topic create acme.big -p 2").contains("acme"));
    cluster.cli().ok("amqp publish --exchange events --key mail.new routed");
}

/// Returns the exported definitions without the bootstrap user, whose salt differs between clusters.
fn definitions(cli: &Cli) -> Vec<String> {
    let text = cli.ok("backup export").replace("\"replication_factor\":3", "\"replication_factor\":1");
    assert!(!text.contains(PASSWORD));
    text.lines().filter(|line| !line.contains("\"name\":\"admin\"")).map(str::to_owned).collect()
}

fn take_mail(cli: &Cli, count: usize) -> String {
    cli.ok(&format!("queue get mail -n {count} --raw")).replace('\n', "")
}

#[test]
fn restore_keeps_users_offsets_queues_and_hidden_records() {
    let bucket = Bucket::new();
    let original = secure_cluster(1, &bucket, "cores=2");
    let cli = original.cli();
    define_everything(&original);
    cli.ok_with_input("produce jobs", "a\nb\nc\nd\n");
    assert_eq!(cli.ok("consume jobs --group readers --count 1"), "a\n");
    assert_eq!(cli.ok("consume jobs --share-group workers --count 2"), "a\nb\n");
    for body in ["x", "y", "z"] {
        cli.ok(&format!("amqp publish --queue mail {body}"));
    }
    assert_eq!(take_mail(&cli, 1), "x");
    for value in ["undecided", "committed", "rolled back"] {
        cli.ok_with_input("produce orders --header x-half=shop", value);
    }
    cli.ok_with_input("produce orders --delay 7d", "next week");
    cli.ok("half commit orders-0-1");
    cli.ok("half rollback orders-0-2");
    assert_eq!(cli.ok("consume orders --count 1"), "committed\n");
    cli.ok_with_input("produce orders --delay 3s", "soon");
    original.cli_as("admin").ok("backup create --cluster");
    let expected = definitions(&cli);
    drop(original);

    let open = Cluster::with_bucket(1, &bucket, &[]);
    assert!(open.cli().fails("backup restore --cluster").contains("authorizer.class.name"));
    drop(open);

    let restored = secure_cluster(3, &bucket, "cores=1");
    let cli = restored.cli();
    // A client that connects too early has this effect.
    cli.ok("topic create __consumer_offsets -p 5");
    restored.cli_as("admin").ok("backup restore --cluster --replication-factor 3");
    assert_eq!(definitions(&cli), expected);
    assert_definitions_take_effect(&restored);
    assert_eq!(take_mail(&cli, 9), "yzrouted");
    assert_eq!(cli.ok("consume jobs --group readers --count 3"), "b\nc\nd\n");
    assert_eq!(cli.ok("consume jobs --share-group workers --count 2"), "c\nd\n");
    assert_eq!(cli.ok("consume orders --count 2"), "committed\nsoon\n");
    cli.fails("half commit orders-0-2");
    cli.ok("half commit orders-0-0");
    assert_eq!(cli.ok("consume orders --count 3"), "committed\nsoon\nundecided\n");
    cli.ok("timers cancel orders-0-3");
    assert!(!restored.logs().contains(PASSWORD));
}

#[test]
fn import_adds_only_what_is_missing_and_rejects_bad_files() {
    let (original, copy) = (Cluster::secure(1, &SETTINGS), Cluster::secure(1, &SETTINGS));
    define_everything(&original);
    let (file, cli) = (original.cli().ok("backup export"), copy.cli());
    let error_of = |text: &str| String::from_utf8(cli.run(&["backup", "import", "-"], text).stderr).unwrap();
    assert!(error_of(&file[..file.len() / 2]).contains("is not JSON"));
    assert!(error_of("{\"queues\":[]}").contains("RabbitMQ"));
    assert!(error_of(&file.replace("\"host\"", "\"hots\"")).contains("hots"));
    assert_eq!(cli.ok("topic list"), "");
    assert!(error_of(&file.replace("delay.enable", "delay.unable")).contains("Topic 'orders'"));
    assert!(cli.ok_with_input("backup import -", &file).starts_with("created 1 definition;"));
    assert_eq!(definitions(&cli), definitions(&original.cli()));
    assert_definitions_take_effect(&copy);
    assert_eq!(take_mail(&cli, 9), "routed");
    cli.ok("quota set --user carol --consume 1MB/s --force");
    assert!(cli.ok_with_input("backup import -", &file).starts_with("created 0 "));
    assert!(cli.fails("backup create --cluster").contains("remote.log.storage.url"));
    assert!(cli.fails("config set backup.interval.ms=1000").contains("remote.log.storage.url"));
}

#[test]
fn restore_keeps_the_log_start_and_the_effective_retention() {
    let bucket = Bucket::new();
    let original = Cluster::with_bucket(1, &bucket, &["log.retention.ms=-1"]);
    let cli = original.cli();
    for (topic, start) in [("trimmed", 7), ("emptied", 20)] {
        cli.ok(&format!("topic create {topic} -p 1"));
        produce(&original, topic, 0..20);
        cli.ok(&format!("topic trim {topic} --before {start} -y"));
    }
    cli.ok("backup create --cluster");
    let (other_bucket, expected) = (Bucket::new(), dump(&cli, "trimmed"));
    let mut restored = Cluster::with_bucket(1, &other_bucket, &["log.retention.ms=1"]);
    restored.cli().ok(&format!("backup restore {}", bucket.url()));
    restored.kill_all();
    restored.restart_all();
    assert!(restored.cli().ok("backup export").contains("\"retention.ms\":\"-1\""));
    assert_eq!(dump(&restored.cli(), "trimmed"), expected);
    produce(&restored, "emptied", 0..1);
    assert!(dump(&restored.cli(), "emptied").starts_with("20,"));

    // The original cluster gets a deleted topic back.
    assert!(cli.fails("backup restore --cluster").contains("--topics"));
    assert!(cli.fails("backup restore --cluster --topics trimmed").contains("already exists"));
    assert!(cli.fails("backup restore --cluster --topics trim").contains("No topic"));
    cli.ok("topic delete trimmed");
    cli.ok("backup restore --cluster --topics trim.*");
    assert_eq!(dump(&cli, "trimmed"), expected);
}

#[test]
fn restore_accepts_topics_that_conflict_with_later_defaults() {
    let bucket = Bucket::new();
    let (original, restored) = (Cluster::with_bucket(1, &bucket, &[]), Cluster::with_bucket(1, &bucket, &[]));
    let cli = original.cli();
    cli.ok("topic create tiered -p 1 -c remote.storage.enable=true -c local.retention.ms=2d");
    cli.ok("topic create delayed -p 1 -c delay.enable=true");
    cli.ok("config set log.retention.ms=1d log.cleanup.policy=compact");
    cli.ok("backup create --cluster");
    restored.cli().ok("backup restore --cluster");
    assert_eq!(definitions(&restored.cli()), definitions(&cli));
}

#[test]
fn tiered_topic_is_restored_without_the_original_objects() {
    let bucket = Bucket::new();
    let settings = [
        "remote.log.object.bytes=200000",
        "remote.log.manager.task.interval.ms=100",
        "remote.log.claim.interval.ms=100",
    ];
    let original = Cluster::with_bucket(1, &bucket, &settings);
    let cli = original.cli();
    cli.ok("topic create events -p 1 -c remote.storage.enable=true -c segment.bytes=1048576 -c local.retention.bytes=1");
    let is_trimmed = |cluster: &Cluster| cluster.metric("corelane_stored_bytes") < 2.5e6;
    produce(&original, "events", 0..5_000);
    eventually_within(LONG_TIMEOUT, "the local log is trimmed", || is_trimmed(&original));
    cli.ok("backup create --cluster");
    produce(&original, "events", 5_000..5_010);
    cli.ok("backup create --cluster");
    let (second, expected) = (cli.json("backup list")[1].clone(), dump(&cli, "events"));
    assert!(second["added_bytes"].as_u64().unwrap() < 2_500_000, "{second}");
    cli.ok("backup delete 1");
    drop(original);
    std::fs::remove_dir_all(bucket.path().join(second["cluster"].as_str().unwrap())).unwrap();

    let restored = Cluster::with_bucket(1, &bucket, &settings);
    let cli = restored.cli();
    cli.ok("backup restore --cluster");
    cli.ok("status");
    std::fs::remove_dir_all(bucket.path().join("backups")).unwrap();
    assert!(is_trimmed(&restored));
    produce(&restored, "events", 5_010..9_000);
    eventually_within(LONG_TIMEOUT, "tiering continues", || is_trimmed(&restored));
    let records = dump(&cli, "events");
    assert!(records.starts_with(&expected) && records.lines().count() == 9_000);
}
