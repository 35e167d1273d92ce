//! Loads configurations that are secured, half secured, or open on purpose.

use super::Sources;
use super::tests::Setup;
use crate::cluster::Protection;
use crate::listener::Protocol;

const IMAGE: &str = "CORELANE_DEFAULT_LISTENERS=PLAINTEXT://:9092\nCORELANE_ADMIN_LISTENER=0.0.0.0:9644";
const ACLS: &str = "authorizer.class.name=StandardAuthorizer super.users=User:admin";

/// Returns a node with these space-separated properties. `SECRET` stands for a valid secret file.
fn node(properties: &str) -> Setup {
    let setup = Setup::default();
    let secret = setup.write("secret", "sixteen-bytes-or-more");
    setup.with_file(&properties.replace("ACLS", ACLS).replace(' ', "\n").replace("SECRET", &secret))
}

fn listen(address: &str, set: &[&str]) -> Sources {
    let set = set.iter().map(|pair| (*pair).to_owned()).collect();
    Sources { flags: vec![("--listen", "listeners", address.to_owned())], set, ..Sources::default() }
}

#[test]
fn half_secured_node_names_the_remedy_and_starts_with_the_weakest_opt_out() {
    let secure = "listeners=SASL_PLAINTEXT://:1,PLAINTEXT://:2";
    let cluster = "cluster=a,b,c inter.broker.listener.name=PLAINTEXT";
    for (properties, remedy, opt_out) in [
        ("listeners=SASL_PLAINTEXT://:1", "authorizer.class.name", "all"),
        ("listeners=SASL_PLAINTEXT://127.0.0.1:1", "authorizer.class.name", "loopback"),
        ("listeners=SSL://:1 ssl.client.auth=required", "authorizer.class.name", "all"),
        ("listeners=SSL://:1", "bootstrap.user.password.file", "all"),
        ("listeners=PLAINTEXT://:1 enable=mqtt", "bootstrap.user.password.file", "all"),
        ("listeners=PLAINTEXT://:1,SSL://:2 ssl.client.auth=requested", "SASL", "all"),
        ("listeners=PLAINTEXT://:1 enable=rocketmq rocketmq.credentials.file=keys", "SASL", "all"),
        ("listeners=PLAINTEXT://127.0.0.1:1,ROCKETMQ://:2", "SASL", "all"),
        ("listeners=PLAINTEXT://127.0.0.1:1,AMQP://:2", "SASL", "loopback"),
        ("listeners=PLAINTEXT://127.0.0.1:1,AMQP://:2 console=open admin.listener=:3", "SASL", "all"),
        ("bootstrap.user.name=root bootstrap.user.password=x", "super.users", "loopback"),
        (&format!("{secure} ACLS super.users=User:ANONYMOUS"), "remove User:ANONYMOUS", "all"),
        (&format!("{secure} ACLS allow.everyone.if.no.acl.found=true"), "remove allow.everyone", "all"),
        (
            "listeners=SASL_PLAINTEXT://:1 ACLS allow.everyone.if.no.acl.found=true",
            "remove allow.everyone",
            "all",
        ),
        ("listeners=SASL_PLAINTEXT://127.0.0.1:1,AMQP://:2", "authorizer.class.name", "all"),
        (
            "listeners=PLAINTEXT://127.0.0.1:1,MQTT://:2 ACLS allow.everyone.if.no.acl.found=true",
            "remove allow",
            "all",
        ),
        (&format!("{secure} ACLS {cluster}"), "cluster.secret.file", "all"),
    ] {
        let error = node(properties).error();
        let choice = format!("unrestricted.access={opt_out}");
        assert!(error.contains(remedy) && error.contains(&choice), "{properties}: {error}");
        node(&format!("{properties} {choice}")).load();
        if opt_out == "all" {
            node(&format!("{properties} unrestricted.access=loopback")).error();
        }
    }
}

#[test]
fn secured_local_and_deliberately_open_nodes_need_no_opt_out() {
    let nodes =
        "listeners=SASL_PLAINTEXT://:1,PLAINTEXT://:2 cluster=a,b,c inter.broker.listener.name=PLAINTEXT";
    for properties in [
        "enable=amqp,mqtt,stomp,rocketmq",
        "listeners=PLAINTEXT://:1 enable=rocketmq cluster=a,b,c",
        "listeners=IN://:1,SSL://:2 listener.security.protocol.map=IN:PLAINTEXT,SSL:SSL",
        "listeners=SASL_PLAINTEXT://:1 enable=amqp ACLS",
        "listeners=PLAINTEXT://:1 enable=amqp ACLS",
        &format!("{nodes} ACLS cluster.secret.alternate.file=SECRET"),
        &format!("{nodes} ACLS cluster.secret.file=SECRET cluster.secret.optional=true"),
        "listeners=PLAINTEXT://:1,NODES://:2 listener.security.protocol.map=PLAINTEXT:PLAINTEXT,NODES:SSL \
         controller.listener.names=NODES inter.broker.alternate.listener.name=NODES ssl.client.auth=required \
         cluster=a,b,c cluster.secret.file=SECRET",
    ] {
        let warnings = node(properties).load().warnings.concat();
        let is_open = properties.contains("://:1") && !properties.contains("ACLS");
        assert_eq!(warnings.contains("anyone who can reach"), is_open, "{properties}: {warnings}");
    }
}

#[test]
fn opt_out_for_loopback_confines_users_on_the_network() {
    let super_users = |properties: &str| {
        let config = node(&format!("super.users=User:root {properties}")).load().config;
        config.authorizer.map(|authorizer| Vec::from_iter(authorizer.super_users).join(" "))
    };
    let remote = "listeners=PLAINTEXT://127.0.0.1:1,AMQP://:2 unrestricted.access";
    assert_eq!(super_users(&format!("{remote}=loopback")).unwrap(), "ANONYMOUS root");
    assert_eq!(super_users(&format!("{remote}=all")), None);
    assert_eq!(super_users("enable=amqp unrestricted.access=loopback"), None);
}

#[test]
fn open_console_on_the_network_is_a_warning_without_logins() {
    let warnings = |properties| node(properties).load().warnings.concat();
    assert!(warnings("console=open admin.listener=:3").contains("anyone who can reach the admin port"));
    assert_eq!(warnings("console=open admin.listener=127.0.0.1:3"), "");
}

#[test]
fn image_starts_only_with_a_password_an_opt_out_or_a_written_plaintext_listener() {
    let image = |variables: &str| Setup::default().env(IMAGE).env(variables);
    let error = image("").error();
    assert!(error.contains("BOOTSTRAP_USER_PASSWORD") && error.contains("UNRESTRICTED_ACCESS"), "{error}");
    // Kafka clients of this configuration have never logged in, so they must not be asked to.
    image("CORELANE_BOOTSTRAP_USER_NAME=guest\nCORELANE_BOOTSTRAP_USER_PASSWORD=guest").error();
    for variables in [
        "CORELANE_UNRESTRICTED_ACCESS=all",
        "CORELANE_LISTENERS=PLAINTEXT://:9092",
        "KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://localhost:9092",
    ] {
        assert_eq!(image(variables).load().config.listeners[0].protocol, Protocol::Plaintext, "{variables}");
    }
    node("advertised.listeners=PLAINTEXT://localhost:9092").env(IMAGE).load();

    let config = image("CORELANE_BOOTSTRAP_USER_PASSWORD=x").load().config;
    assert_eq!(config.listeners[0].protocol, Protocol::SaslPlaintext);
    assert_eq!(config.bootstrap_user.unwrap().name, "admin");
    assert_eq!(Vec::from_iter(config.authorizer.unwrap().super_users), ["admin"]);
    let unusable = image("CORELANE_BOOTSTRAP_USER_PASSWORD=x\nCORELANE_LISTENERS=PLAINTEXT://:9092").error();
    assert!(unusable.contains("no Kafka listener uses SASL"), "{unusable}");
}

#[test]
fn address_without_a_protocol_is_not_opened_to_the_network() {
    let protocol = |address, set| listen(address, set).load().map(|it| it.config.listeners[0].protocol);
    assert!(protocol(":9092", &[]).is_err());
    assert_eq!(protocol("127.0.0.1:9092", &[]), Ok(Protocol::Plaintext));
    assert_eq!(protocol("PLAINTEXT://:9092", &[]), Ok(Protocol::Plaintext));
    assert_eq!(protocol(":9092", &["bootstrap.user.password=x"]), Ok(Protocol::SaslPlaintext));
    let listener = &node("bootstrap.user.password=x").load().config.listeners[0];
    assert!(listener.protocol == Protocol::SaslPlaintext && listener.address.ip().is_loopback());
}

#[test]
fn node_with_logins_and_open_node_refuse_each_other_unless_one_opts_out() {
    let protection = |properties: &str| {
        let config = node(&format!("cluster=a,b,c cluster.secret.file=SECRET {properties}")).load().config;
        Protection::from_code(config.cluster.unwrap().protection as u8)
    };
    let (secured, open) = ("listeners=PLAINTEXT://:1,SASL_PLAINTEXT://:2 ACLS", "listeners=PLAINTEXT://:1");
    for (first, second, is_allowed) in [
        (secured, open, false),
        (secured, "", false),
        (secured, &format!("{open} ACLS super.users=User:ANONYMOUS"), false),
        (&format!("{secured} unrestricted.access=loopback"), open, false),
        (secured, secured, true),
        (open, open, true),
        (secured, &format!("{open} ACLS"), true),
        (&format!("{secured} unrestricted.access=all"), open, true),
        (secured, &format!("{open} unrestricted.access=all"), true),
    ] {
        let (one, other) = (protection(first), protection(second));
        let results = [one.check_peer(other), other.check_peer(one)].map(|result| result.is_ok());
        assert_eq!(results, [is_allowed; 2], "{first} and {second}");
    }
}
