//! Tests of what a new node or cluster makes of its configuration: Kafka's quorum settings, config providers,
//! the bootstrap user and the replication defaults.

use std::path::Path;
use std::time::Duration;

use testkit::{Broker, free_port};
use wire::kafka::api_versions::ApiVersionsRequest;

/// Returns the value that `DescribeConfigs` reports. `target` holds the arguments of `corelane config get`.
fn described(node: &Broker, target: &str) -> String {
    let table = node.cli().attempt(&format!("config get {target}")).unwrap();
    table.lines().last().unwrap().split_whitespace().nth(1).unwrap().to_owned()
}

fn launch(port: u16, env: &[(&'static str, &Path)], settings: &[String]) -> Broker {
    let settings: Vec<&str> = settings.iter().map(String::as_str).chain(["cores=1"]).collect();
    Broker::launch(port, None, env, &settings)
}

#[test]
fn kraft_configuration_forms_one_cluster_with_safe_defaults() {
    let ports = [0; 3].map(|_| free_port());
    let voters: Vec<_> =
        ports.iter().zip(5..).map(|(port, id)| format!("{id}@127.0.0.1:{}", port + 1)).collect();
    let mut nodes = [0, 1, 2].map(|index| {
        let port = ports[index];
        let settings = [
            format!("node.id={}", index + 5),
            "process.roles=broker,controller".to_owned(),
            format!("controller.quorum.voters={}", voters.join(",")),
            "controller.listener.names=CONTROLLER".to_owned(),
            format!("listeners=CONTROLLER://127.0.0.1:{},PLAINTEXT://127.0.0.1:{port}", port + 1),
            "offsets.topic.num.partitions=1".to_owned(),
        ];
        launch(port, &[], &settings)
    });
    nodes.iter().for_each(Broker::wait_ready);
    nodes[0].cli().attempt("cluster wait").unwrap();

    let controller = format!("127.0.0.1:{}", ports[0] + 1);
    let mut client = wire_client::Client::connect(&controller, "test", Duration::from_secs(10)).unwrap();
    assert!(
        client.call(0, &ApiVersionsRequest::default()).is_err(),
        "the controller listener served a client"
    );

    for command in ["three", "two --replicas 2", "one --replicas 1", "__consumer_offsets"] {
        nodes[0].cli().attempt(&format!("topic create {command}")).unwrap();
    }
    assert_eq!(described(&nodes[0], "default.replication.factor"), "3");
    assert_eq!(described(&nodes[0], "min.insync.replicas"), "2");
    let min_isr = |node: &Broker| {
        ["three", "two", "one", "__consumer_offsets"]
            .map(|topic| described(node, &format!("min.insync.replicas --topic {topic}")))
    };
    assert_eq!(min_isr(&nodes[0]), ["2", "1", "1", "2"]);

    // A node rejoins through the controller listeners, and recovers the default from its metadata.
    nodes[0].kill();
    nodes[0].restart();
    nodes[0].cli().attempt("cluster wait").unwrap();
    assert_eq!(min_isr(&nodes[0]), ["2", "1", "1", "2"]);
}

#[test]
fn password_as_the_only_setting_creates_admin_beside_existing_users() {
    let dir = tempfile::tempdir().unwrap();
    let (data, password) = (dir.path().join("data"), dir.path().join("password"));
    std::fs::write(&password, "initial-secret").unwrap();
    let (port, password) = (free_port(), password.display());
    let mut open = Broker::launch(port, Some(&data), &[], &["cores=1"]);
    open.wait_ready();
    open.cli().attempt("user create alice").unwrap();
    open.stop();
    let listeners = format!("listeners=SASL_PLAINTEXT://127.0.0.1:{port}");
    let setting = format!("bootstrap.user.password.file={password}");
    let secured = Broker::launch(port, Some(&data), &[], &["cores=1", &listeners, &setting]);
    secured.wait_ready();
    let users =
        secured.cli().attempt(&format!("user list --sasl-user admin --sasl-password-file {password}"));
    assert!(users.unwrap().contains("alice"));
}

#[test]
fn bootstrap_user_secures_the_first_start_and_never_resets_a_password() {
    const INITIAL: &str = "initial-secret";
    let dir = tempfile::tempdir().unwrap();
    let [initial, changed, secret] = [INITIAL, "changed-secret", "cluster-secret-of-the-nodes"].map(|text| {
        let path = dir.path().join(text.len().to_string() + &text[..2]);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    });
    for count in [1, 3] {
        let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let start = |port: &u16| {
            let settings = [
                format!("listeners=SASL_PLAINTEXT://127.0.0.1:{port}"),
                format!("cluster={}", if count == 1 { String::new() } else { addresses.join(",") }),
                format!("cluster.secret.file={secret}"),
                "authorizer.class.name=StandardAuthorizer".to_owned(),
                "super.users=User:admin".to_owned(),
                "config.providers=env".to_owned(),
                "config.providers.env.class=EnvVarConfigProvider".to_owned(),
                "bootstrap.user.name=admin".to_owned(),
                "bootstrap.user.password=${env:ADMIN_PASSWORD}".to_owned(),
                "log.level=debug".to_owned(),
            ];
            launch(*port, &[("ADMIN_PASSWORD", Path::new(INITIAL))], &settings)
        };
        let mut nodes: Vec<Broker> = ports.iter().map(start).collect();
        nodes.iter().for_each(Broker::wait_ready);
        let as_admin = |node: &Broker, password_file: &str, command: &str| {
            node.cli().attempt(&format!("{command} --sasl-user admin --sasl-password-file {password_file}"))
        };
        for node in &nodes {
            let settings = as_admin(node, &initial, "config get --all").unwrap();
            assert!(
                settings.contains("bootstrap.user.password") && !settings.contains(INITIAL),
                "{settings}"
            );
            assert!(!node.log().contains(INITIAL));
        }
        as_admin(&nodes[0], &initial, &format!("user password admin --password-file {changed}")).unwrap();
        nodes[0].kill();
        nodes[0].restart();
        as_admin(&nodes[0], &changed, "acl allow ann read --topic t --force").unwrap();
        as_admin(&nodes[0], &initial, "acl list").unwrap_err();
    }
}

#[test]
fn password_that_was_stored_with_its_byte_order_mark_is_migrated() {
    const LITERAL: &str = "\u{feff}initial-secret";
    for count in [1, 3] {
        let dir = tempfile::tempdir().unwrap();
        let [password, secret] = ["password", "secret"].map(|name| dir.path().join(name));
        std::fs::write(&password, format!("{LITERAL}\r\n")).unwrap();
        std::fs::write(&secret, "cluster-secret-of-the-nodes").unwrap();
        let ports: Vec<u16> = (0..count).map(|_| free_port()).collect();
        let addresses: Vec<String> = ports.iter().map(|port| format!("127.0.0.1:{port}")).collect();
        let start_all = |password_setting: String| {
            let start = |port: &u16| {
                let settings = [
                    "cores=1",
                    &format!("listeners=SASL_PLAINTEXT://127.0.0.1:{port}"),
                    &format!("cluster={}", if count == 1 { String::new() } else { addresses.join(",") }),
                    &format!("cluster.secret.file={}", secret.display()),
                    &password_setting,
                ];
                Broker::launch(*port, Some(&dir.path().join(port.to_string())), &[], &settings)
            };
            let nodes: Vec<Broker> = ports.iter().map(start).collect();
            nodes.iter().for_each(Broker::wait_ready);
            nodes
        };
        let login = format!("user list --sasl-user admin --sasl-password-file {}", password.display());
        let mut nodes = start_all(format!("bootstrap.user.password={LITERAL}"));
        nodes[0].cli().attempt(&login).unwrap_err();
        for node in &mut nodes {
            node.kill();
        }
        let nodes = start_all(format!("bootstrap.user.password.file={}", password.display()));
        for node in &nodes {
            node.cli().attempt(&login).unwrap();
        }
        assert!(nodes.iter().any(|node| node.log().contains("without the byte order mark")));
    }
}

#[test]
fn data_is_not_abandoned_where_a_byte_order_mark_hid_log_dirs() {
    let dir = tempfile::tempdir().unwrap();
    let mut node = Broker::launch(free_port(), Some(&dir.path().join("data")), &[], &["cores=1"]);
    node.wait_ready();
    node.stop();
    let utf16 = "\u{feff}cores=1\nlog.dirs=other".encode_utf16().flat_map(u16::to_le_bytes).collect();
    let cases: [(Vec<u8>, bool); 5] = [
        ("\u{feff}log.dirs=other".into(), true),
        (utf16, true),
        ("\u{feff}cores=1\nlog.dirs=other".into(), false),
        ("\u{feff}log.dirs=data".into(), false),
        ("log.dirs=other".into(), false),
    ];
    for (content, is_refused) in cases {
        std::fs::write(dir.path().join("server.properties"), content).unwrap();
        let mut check = std::process::Command::new(testkit::program());
        check.current_dir(&dir).args(["serve", "--check", "--config", "server.properties"]);
        let output = check.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.success(), !is_refused, "{error}");
        assert_eq!(error.contains("other, which has no data, but ./data has"), is_refused, "{error}");
    }
}
