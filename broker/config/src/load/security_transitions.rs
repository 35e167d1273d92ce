//! Loads the configurations that occur while the security between nodes changes.

use super::tests::Setup;
use crate::listener::ListenerId;

/// Returns a cluster node with these space-separated properties. `SECRET` stands for a valid secret file.
fn node(properties: &str) -> Setup {
    let setup = Setup::default();
    let secret = setup.write("secret", "sixteen-bytes-or-more");
    setup.with_file(&format!(
        "cluster=a,b,c
         authorizer.class.name=StandardAuthorizer
         listeners=PLAINTEXT://localhost:9092,SSL://localhost:9093,SASL_SSL://localhost:0,AMQP://localhost:5672
         {}",
        properties.replace(' ', "\n").replace("SECRET", &secret)
    ))
}

#[test]
fn transitional_settings_that_cannot_take_effect_are_rejected() {
    for (properties, reason) in [
        ("inter.broker.alternate.listener.name=OTHER", "no Kafka listener"),
        ("inter.broker.alternate.listener.name=AMQP", "no Kafka listener"),
        ("inter.broker.alternate.listener.name=plaintext", "already the inter-broker listener"),
        ("inter.broker.alternate.listener.name=SASL_SSL", "fixed port"),
        ("cluster.secret.alternate.file=/dev/null", "16 to 4096 bytes"),
        ("cluster.secret.optional=true", "requires cluster.secret.file"),
        (
            "cluster.secret.optional=true cluster.secret.file=SECRET inter.broker.listener.name=SSL",
            "TLS or SASL",
        ),
    ] {
        let (error, (key, _)) = (node(properties).error(), properties.split_once('=').unwrap());
        assert!(error.starts_with(key) && error.contains(reason), "{properties}: {error}");
    }
}

#[test]
fn plaintext_peers_are_accepted_only_during_the_transition_and_with_a_warning() {
    for (transitional, expected) in [
        ("", ([false, true, false], 0)),
        ("cluster.secret.alternate.file=SECRET", ([false, true, false], 1)),
        (
            "inter.broker.alternate.listener.name=PLAINTEXT cluster.secret.optional=true",
            ([true, true, false], 2),
        ),
    ] {
        let loaded =
            node(&format!("cluster.secret.file=SECRET inter.broker.listener.name=SSL {transitional}")).load();
        let accepts_peers = [0, 1, 2].map(|index| loaded.config.accepts_peers_on(ListenerId(index)));
        let reminders = loaded.warnings.iter().filter(|warning| warning.contains("is unfinished")).count();
        assert_eq!((accepts_peers, reminders), expected, "{transitional}");
    }
}
