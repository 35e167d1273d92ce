//! Tests `corelane apply`.

use std::fmt::Write as _;
use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::Arc;

use broker_config::ids::NodeId;
use broker_config::{BrokerConfig, Settings};
use broker_controller::message_loss::Search;
use broker_metadata::image::{LocalContext, MetadataImage};
use broker_metadata::records::Record;
use broker_metadata::records::messaging::{BindingRecord, MessagingRecord, QueueRecord};
use testkit::{Broker, Cli, Cluster, program};
use wire::amqp::{Table, Value};

const SHOP: &str = r#"
  - binding: {source: events, destination: mail, routing_key: "mail.*"}
  - topic: {name: orders, partitions: 2, replication_factor: 1, configs: {retention.ms: 3d}}
  - view: {name: paid, configs: {view.source: orders, view.filter: paid}}
  - queue: {name: mail, kind: quorum, arguments: {x-message-ttl: 1h}}
  - exchange: {name: events, kind: topic}
  - policy: {name: limits, pattern: ^mail, apply_to: queues, definition: {max-length: 100}}
  - user: {name: shop, password: {env: SECRET}}
  - grant: {user: shop, kind: topic, name: orders, rights: {read: true, write: true, manage: true}}
  - quota: {entity: {user: shop}, name: producer_byte_rate, value: 10MB/s}
  - quota: {entity: {client-id: "*"}, name: consumer_byte_rate, value: 1GiB/s}
  - namespace: {name: acme, quotas: {max_partitions: 2, max_storage_bytes: 1GB}, defaults: {retention.ms: 1h}}
  - queue: {name: 2024, vhost: acme}
  - vhost: {name: plain, settings: {description: For tests}}
  - acl: {principal: "User:audit", operation: describe, resource: cluster, name: kafka-cluster}
  - group_config: {name: workers, configs: {share.record.lock.duration.ms: 20s}}
"#;

/// Applies definitions, the first of which is in line 3. Returns the exit code, and all output.
fn apply(cli: &Cli, definitions: &str, options: &str) -> (i32, String) {
    let arguments: Vec<_> = ["apply", "-"].into_iter().chain(options.split_whitespace()).collect();
    let output = cli.run(&arguments, &format!("corelane_definitions: 2\ndefinitions:{definitions}"));
    (output.status.code().unwrap(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
}

#[track_caller]
fn expect(cli: &Cli, definitions: &str, options: &str, code: i32, text: &str) -> String {
    let (actual, output) = apply(cli, definitions, options);
    assert!(actual == code && output.contains(text), "expected {code} and '{text}', got {actual}:\n{output}");
    output
}

fn without(definitions: &str, word: &str) -> String {
    definitions.split_inclusive('\n').filter(|line| !line.contains(word)).collect()
}

#[test]
fn secure_cluster_follows_the_file() {
    let cluster = Cluster::secure(3, &[]);
    let dir = tempfile::tempdir().unwrap();
    cluster.cli().ok("acl allow alice all --cluster");
    cluster.cli().ok("user grant alice read,write,manage --topic * --group * --force");
    let cli = &cluster.cli_as("alice").env("SECRET", "first-secret");
    let shop = |password: &str| {
        std::fs::write(dir.path().join("password"), password).unwrap();
        let cli = cluster.cli_as("shop").env("CORELANE_SASL_MECHANISM", "SCRAM-SHA-512");
        cli.env("CORELANE_SASL_PASSWORD_FILE", dir.path().join("password"))
    };
    expect(cli, SHOP, "--diff", 1, "15 to create");
    assert_eq!(cli.ok("topic list"), "");
    expect(cli, SHOP, "", 0, "15 created");
    let export = cli.ok("backup export");
    expect(cli, SHOP, "--prune", 0, "0 created, 0 changed, 0 deleted, 15 unchanged");
    assert_eq!(cli.ok("backup export"), export);
    for text in [r#""x-message-ttl":3600000"#, r#""value":10000000"#, r#""max_storage_bytes":"1000000000""#] {
        assert!(export.contains(text), "{text} in {export}");
    }
    for name in ["all.json", "all.yaml --no-secrets"] {
        let file = format!("{}/{name}", dir.path().display());
        cli.ok(&format!("backup export {file}"));
        cli.ok(&format!("apply {} --prune --diff", file.split(' ').next().unwrap()));
    }
    assert!(!std::fs::read_to_string(dir.path().join("all.yaml")).unwrap().contains("salt"));
    shop("first-secret").ok("config set --topic orders segment.ms=1d");

    let edited = SHOP
        .replace("partitions: 2, replication_factor: 1", "partitions: 3, replication_factor: 3")
        .replace(", manage: true", "")
        .replace("10MB/s", "20MB/s")
        .replace("max_partitions: 2", "max_partitions: 5");
    let cli = &cli.clone().env("SECRET", "second-secret");
    let output = expect(cli, &edited, "", 0, "5 changed");
    assert!(
        output.contains("configs.segment.ms: 86400000 -> (none)") && !output.contains("secret"),
        "{output}"
    );
    expect(cli, &edited, "--diff", 0, "15 unchanged");
    shop("first-secret").fails("topic list");
    shop("second-secret").ok("topic list");
    shop("second-secret").fails("config set --topic orders segment.ms=1d");
    let logs = cluster.logs();
    assert!(
        logs.contains("set the replication factor of topic orders to 3") && !logs.contains("second-secret")
    );
    let grant = "\n  - grant: {user: shpo, kind: topic, name: a, rights: {read: true}}";
    expect(cli, grant, "--diff", 1, "has a user 'shpo'");
    let third = cli.ok("user password shop --keep-old");
    expect(cli, &edited, "", 0, "the file has that one");
    expect(&cli.clone().env("SECRET", third.trim()), &edited, "--diff", 0, "old password of user shop");
    shop(third.trim()).ok("topic list");
    shop("second-secret").ok("topic list");
    cluster.cli().ok("acl allow shop all --cluster");
    let hash = "[rabbit_password_hashing_sha256, c2FsdHNhbHRzYWx0c2FsdHNhbHRzYWx0c2FsdHNhbHRzYWx0]";
    expect(
        &shop(third.trim()),
        &format!("\n  - user: {{name: shop, password_hash: {hash}}}"),
        "",
        2,
        "lock you out",
    );
    expect(&cluster.cli_as("bob"), " []", "--prune", 1, "uthoriz");

    expect(cli, &without(&edited, "- user"), "--prune", 2, "which is not in the file and would be pruned");
    expect(cli, " []", "--prune --delete-messages", 0, "16 deleted");
    expect(cli, " []", "--prune --diff", 0, "keeping user admin");
    shop("second-secret").fails("topic list");
    cli.ok("topic create still-allowed");
}

#[test]
fn invalid_file_changes_nothing_and_names_the_line() {
    let broker = Broker::start();
    let cli = &broker.cli();
    cli.ok("topic create old -p 2");
    cli.ok("queue create jobs");
    let export = cli.ok("backup export");
    for (definitions, reason) in [
        ("topic: {name: a, partitons: 2}", "did you mean 'partitions'"),
        ("topic: {name: a, partitions: many}", "must be an integer"),
        ("topic: {name: a, name: b}", "given twice"),
        ("topic: {name: new}", "already defined in line 3"),
        ("topic: {name: a, configs: {retention.ms: 3 fortnights}}", "retention.ms"),
        ("topic: {name: a b}", "topic \"a b\""),
        ("topic: {name: old, partitions: 1}", "would not be an increase"),
        ("topic: {name: jobs}", "AMQP queue"),
        ("topic: {name: *a}", "YAML"),
        ("queue: {name: jobs, kind: quorum}", "cannot change"),
        ("queue: {name: a, vhost: missing}", "not found"),
        ("binding: {source: missing, destination: jobs}", "no exchange"),
        ("user: {name: a, password: hunter2}", "env, file"),
        ("user: {name: a, password:hunter2}", "a colon and a space"),
        ("user: {name: a, password: {hunter2}}", "env, file"),
        ("user: {name: a password:hunter2}", "run into the next field"),
        ("user: {name: a password hunter2}", "run into the next field"),
        ("user: {name: a, tags: [b password=hunter2], password: {env: HOME}}", "run into the next field"),
        ("user: {name: 'a, password: hunter2'}", "check the commas and quotes"),
        ("user: {name: a, password: with,hunter2}", "cannot have the field '...'"),
        ("user: {name: a, password:hunter2, password:hunter2}", "given twice"),
        ("grant: {user: a pasword:hunter2, kind: topic, name: a}", "run into the next field"),
        ("user: {name: a, password: {env: hunter2}}", "not set"),
        ("user: {name: a, password: {file: hunter2}}", "password file"),
        ("user: {name: a, password: with,hunter2: b}", "cannot have the field '...'"),
        ("broker_config: {name: ssl.key.password=hunter2, value: x}", "the name of a setting"),
        ("user: {name: a}", "needs a password"),
        (
            "topic: {name: n.a, partitions: 2}\n  - namespace: {name: n, quotas: {max_partitions: 1}}",
            "partitions",
        ),
    ] {
        let output = expect(cli, &format!("\n  - topic: {{name: new}}\n  - {definitions}\n"), "", 2, reason);
        assert!(output.contains("-:4: ") && !output.contains("hunter2"), "{output}");
    }
    for truncated in ["", "\n  - topic: {name: old}\n\0", "\n  - topic: {name: old}\n---\n- topic: {name: a}"]
    {
        expect(cli, truncated, "--prune --delete-messages", 2, "");
    }
    assert_eq!(cli.ok("backup export"), export);
}

#[test]
fn messages_are_deleted_only_on_request_and_never_if_protected() {
    const KEPT: &str = "
  - topic: {name: orders, configs: {retention.ms: 3d}}
  - topic: {name: plain}
  - queue: {name: mail}
  - policy: {name: limits, pattern: ^mail, definition: {max-length: 100}}
  - policy: {name: fallback, pattern: ^mail, priority: -1, definition: {max-length: 1}}
";
    let broker = Broker::start();
    let cli = &broker.cli();
    expect(cli, KEPT, "", 0, "5 created");
    cli.ok_with_input("produce orders", "a\n");
    assert_eq!(cli.ok("consume orders --group readers --count 1"), "a\n");
    let export = cli.ok("backup export");
    let shorter_default = format!("{KEPT}  - broker_config: {{name: log.retention.ms, value: 1h}}\n");
    for (definitions, holder) in [
        (KEPT.replace("3d", "2d"), "topic 'orders'"),
        (KEPT.replace("3d", "3d, retention.bytes: 1GB"), "topic 'orders'"),
        (KEPT.replace("3d", "3d, cleanup.policy: compact"), "topic 'orders'"),
        (KEPT.replace("100", "99"), "queue 'mail'"),
        (KEPT.replace("100", "100, expires: 1h"), "queue 'mail'"),
        (without(KEPT, "limits"), "queue 'mail'"),
        (without(KEPT, "orders"), "topic 'orders'"),
        (without(KEPT, "- queue"), "queue 'mail'"),
        (shorter_default.clone(), "topic 'plain'"),
    ] {
        let output = expect(cli, &definitions, "--prune", 1, "needs --delete-messages");
        assert!(output.contains(&format!("can delete messages of {holder}")), "{output}");
    }
    assert_eq!(cli.ok("backup export"), export);
    // The topic gets its own retention before the default shrinks.
    let exempt = shorter_default.replace("{name: plain}", "{name: plain, configs: {retention.ms: 7d}}");
    let output = expect(cli, &exempt, "--diff", 1, "+ broker_config log.retention.ms");
    assert!(output.starts_with("~ topic plain") && !output.contains("retains less"), "{output}");
    expect(cli, &KEPT.replace("3d", "4d"), "--diff", 1, "the cluster differs");

    let protected =
        KEPT.replace("3d", "3d, deletion.protection: true").replace("mail}", "mail, protected: true}");
    expect(cli, &protected, "", 0, "2 changed");
    assert!(cli.ok("backup export").contains("\"protected\":true"));
    let all = "--prune --delete-messages";
    for definitions in [
        without(&protected, "orders"),
        without(&protected, "- queue"),
        protected.replace("3d", "2d"),
        protected.replace("100", "99"),
        KEPT.to_owned(),
    ] {
        expect(cli, &definitions, all, 2, "protect");
    }
    expect(cli, &protected.replace("true", "false"), "", 0, "2 changed");
    cli.ok("amqp bind amq.direct mail --key a");
    expect(cli, " []", all, 0, "6 deleted");
    cli.ok("topic describe __consumer_offsets");
}

#[test]
fn routes_and_filters_that_keep_messages_end_only_on_request() {
    const KEPT: &str = "
  - queue: {name: mail, kind: quorum, arguments: {x-message-ttl: 1h}, protected: false}
  - queue: {name: dead}
  - exchange: {name: dlx}
  - policy: {name: letters, pattern: ^mail, definition: {dead-letter-exchange: dlx, dead-letter-routing-key: k}}
  - binding: {source: dlx, destination: dead, routing_key: k}
  - binding: {source: dlx, destination: dead, routing_key: unrelated}
  - exchange: {name: later, kind: x-delayed-message, arguments: {x-delayed-type: direct}}
  - binding: {source: later, destination: mail}
  - group_config: {name: workers, configs: {deletion.protection: false}}
";
    let broker = Broker::start();
    let cli = &broker.cli();
    for (is_protected, options, code) in [("false", "--prune", 1), ("true", "--prune --delete-messages", 2)] {
        let kept = KEPT.replace("false", is_protected);
        expect(cli, &kept, "", 0, "");
        for (definitions, cause) in [
            (without(&kept, "letters"), "dead letters lose their route"),
            (without(&kept, "dead, routing_key: k"), "dead letters lose their route"),
            (without(&kept, "source: later"), "delayed messages lose their route"),
            (kept.replace("key: k}}", "key: k, delivery-limit: 0}}"), "lower limit"),
            (kept.replace("{deletion", "{share.filter: paid, deletion"), "new filter"),
            (kept.replace("{deletion", "{share.delivery.count.limit: 9, deletion"), "lower limit"),
        ] {
            expect(cli, &definitions, options, code, cause);
        }
        expect(cli, &without(&kept, "unrelated"), "--prune", 0, "1 deleted");
    }
    let queue = "\n  - queue: {name: a, arguments: {x-dead-letter-exchange: typo}}";
    expect(cli, queue, "", 0, "exchange 'typo' does not exist");
}

#[test]
fn unbinding_examines_only_the_queues_whose_dead_letters_take_the_binding() {
    let config = BrokerConfig::new(Settings::default()).unwrap();
    let local = LocalContext { node: NodeId(1), settings: Arc::clone(&config.settings) };
    let binding = |name: &str, key: String| BindingRecord {
        vhost: "/".to_owned(),
        source: "amq.topic".to_owned(),
        destination: name.to_owned(),
        is_to_queue: true,
        routing_key: key,
        arguments: Vec::new(),
    };
    let mut records: Vec<Record> = Vec::new();
    for number in 0..200_u8 {
        let (name, mut arguments) = (format!("q{number:03}"), Table::default());
        arguments.set("x-dead-letter-exchange", Value::String("amq.topic".into()));
        arguments.set("x-dead-letter-routing-key", Value::String(name.clone().into()));
        let queue = QueueRecord {
            id: [number + 1; 16],
            vhost: "/".to_owned(),
            name: name.clone(),
            kind: "classic".to_owned(),
            is_durable: true,
            is_auto_delete: false,
            arguments: arguments.to_bytes(),
            topic: [1; 16],
            owns_topic: false,
        };
        records.push(MessagingRecord::Queue(queue).into());
        records.push(MessagingRecord::Binding(binding(&name, format!("{name}.#"))).into());
    }
    records.push(MessagingRecord::Binding(binding("q000", "q008.#".to_owned())).into());
    let image = MetadataImage::empty(local).unwrap().apply(&records).unwrap().image;
    for (name, expected) in [("q007", vec!["queue 'q007' in vhost '/'"]), ("q008", Vec::new())] {
        let removal = [MessagingRecord::RemoveBinding(binding(name, format!("{name}.#"))).into()];
        let search = Search::run(&image, &config, &removal, &|_| true);
        assert_eq!(search.losses.iter().map(|loss| loss.holder.to_string()).collect::<Vec<_>>(), expected);
        assert_eq!(search.work, 0);
    }
}

#[test]
fn any_name_survives_both_formats() {
    let (broker, dir) = (Broker::start(), tempfile::tempdir().unwrap());
    let cli = broker.cli();
    // Other programs write surrogate pairs, and the first format has unprintable characters without escapes.
    let queue =
        "\"vhost\":\"/\",\"kind\":\"classic\",\"durable\":true,\"auto_delete\":false,\"arguments\":\"\"";
    let name = "\\ud83d\\ude00 \u{7f}\u{85}\u{2028}\u{feff} #: \\\"";
    let old =
        format!(r#"{{"corelane_definitions":1,"definitions":[{{"queue":{{"name":"{name}",{queue}}}}}]}}"#);
    cli.ok_with_input("backup import -", &old);
    for file in ["all.json", "all.yaml"].map(|name| dir.path().join(name).display().to_string()) {
        cli.ok(&format!("backup export {file}"));
        assert_eq!(cli.json(&format!("apply {file} --prune --diff"))["unchanged"], 1);
    }
    let export: serde_json::Value = serde_json::from_str(&cli.ok("backup export")).unwrap();
    assert_eq!(export["definitions"][0]["queue"]["name"], "\u{1f600} \u{7f}\u{85}\u{2028}\u{feff} #: \"");
}

#[test]
fn rerun_finishes_what_a_failure_has_interrupted() {
    const COUNT: usize = 1_500;
    let (mut broker, dir) = (Broker::spawn(&[]), tempfile::tempdir().unwrap());
    let (mut text, file) =
        ("corelane_definitions: 2\ndefinitions:\n".to_owned(), dir.path().join("quotas.yaml"));
    for number in 0..COUNT {
        writeln!(
            text,
            "- quota: {{entity: {{client-id: c{number:0>80}}}, name: producer_byte_rate, value: 1MB}}"
        )
        .unwrap();
    }
    std::fs::write(&file, text).unwrap();
    let mut command = Command::new(program());
    command.args(["apply", "--server", broker.bootstrap()]).arg(&file);
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    // The output exceeds the pipe's buffer, so the command cannot finish before it is read.
    let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap).peekable();
    assert!(lines.peek().is_some());
    broker.kill();
    let made = lines.filter(|line| line.starts_with('+')).count();
    let error = String::from_utf8(child.wait_with_output().unwrap().stderr).unwrap();
    assert!(made < COUNT && error.contains(&format!("made {made} of {COUNT} changes")), "{error}");

    broker.restart();
    let summary = broker.cli().json(&format!("apply {}", file.display()));
    let [created, unchanged] = ["created", "unchanged"].map(|key| summary[key].as_u64().unwrap() as usize);
    assert!(unchanged >= made && created + unchanged == COUNT, "{summary}");
    broker.cli().ok(&format!("apply {} --diff", file.display()));
}
