//! Loads configurations in the style of Kafka's distribution, its common container images and Strimzi.

use super::tests::{Setup, error_of};
use crate::BrokerConfig;
use crate::listener::ListenerId;

/// Returns each listener as `NAME BOUND ADVERTISED`.
fn listeners(config: &BrokerConfig) -> Vec<String> {
    let describe = |listener: &crate::listener::Listener| {
        format!(
            "{} {} {}:{}",
            listener.name, listener.address, listener.advertised_host, listener.advertised_port
        )
    };
    config.listeners.iter().map(describe).collect()
}

/// One of three nodes that are both brokers and controllers.
const COMBINED_NODE: &str = "
    process.roles=broker,controller
    node.id=2
    controller.quorum.voters=1@kafka-1:9093,2@kafka-2:9094,3@kafka-3:9095
    controller.listener.names=CONTROLLER
    listeners=CONTROLLER://0.0.0.0:9094,INSIDE://:19092
    advertised.listeners=INSIDE://kafka-2:19092
    listener.security.protocol.map=INSIDE:PLAINTEXT,CONTROLLER:PLAINTEXT
    inter.broker.listener.name=INSIDE
    default.replication.factor=3
    min.insync.replicas=2
";

#[test]
fn single_node_kraft_file_runs_standalone() {
    for quorum in ["voters=1@localhost:9093", "bootstrap.servers=localhost:9093"] {
        let loaded = Setup::file(&format!(
            "process.roles=broker,controller
             node.id=1
             controller.quorum.{quorum}
             listeners=PLAINTEXT://:9092,CONTROLLER://:9093
             advertised.listeners=PLAINTEXT://localhost:9092,CONTROLLER://localhost:9093
             controller.listener.names=CONTROLLER
             inter.broker.listener.name=PLAINTEXT
             num.io.threads=8
             share.coordinator.state.topic.replication.factor=1
             group.coordinator.rebalance.protocols=classic,consumer,streams
             connections.max.idle.ms=-1"
        ))
        .load();
        assert!(loaded.config.cluster.is_none());
        assert_eq!(listeners(&loaded.config), ["PLAINTEXT [::]:9092 localhost:9092"]);
        let [_ignored, _open] = loaded.warnings.as_slice() else { panic!("{:?}", loaded.warnings) };
        assert!(loaded.config.group.has_protocol("streams"));
    }
}

#[test]
fn combined_kraft_nodes_form_a_cluster_on_their_controller_listeners() {
    let dynamic = "controller.quorum.voters=
                   controller.quorum.bootstrap.servers=kafka-3:9095,kafka-1:9093,kafka-2:9094";
    for extra in ["", dynamic] {
        let loaded = Setup::file(&format!("{COMBINED_NODE}{extra}")).load();
        let (config, cluster) = (&loaded.config, loaded.config.cluster.as_ref().unwrap());
        assert_eq!(cluster.nodes, ["kafka-1:9093", "kafka-2:9094", "kafka-3:9095"]);
        let peer_only: Vec<_> =
            config.listeners.iter().map(|listener| (listener.name.as_str(), listener.is_peer_only)).collect();
        assert_eq!(
            (peer_only, cluster.listener),
            (vec![("INSIDE", false), ("CONTROLLER", true)], ListenerId(1))
        );
        assert!(config.accepts_peers_on(ListenerId(1)) && !config.accepts_peers_on(ListenerId(0)));
        let [_open] = loaded.warnings.as_slice() else { panic!("{:?}", loaded.warnings) };
    }
}

#[test]
fn explicit_cluster_takes_precedence_over_the_kraft_quorum() {
    let config = Setup::file(&format!("{COMBINED_NODE}process.roles=broker\ncluster=a,b")).load().config;
    assert_eq!(config.cluster.unwrap().nodes, ["a:19092", "b:19092"]);
    assert_eq!(config.listeners.len(), 1);
}

#[test]
fn member_of_a_larger_cluster_never_runs_alone() {
    let protocols =
        |inside: &str| format!("listener.security.protocol.map=INSIDE:{inside},CONTROLLER:PLAINTEXT");
    for (extra, key, remedy) in [
        ("process.roles=controller", "process.roles", "set cluster"),
        ("process.roles=broker", "controller.quorum.voters", "set cluster"),
        ("node.id=4", "controller.quorum.voters", "set cluster"),
        ("controller.quorum.voters=1@kafka-1:9093", "controller.quorum.voters", "set cluster"),
        (
            "controller.quorum.voters=\ncontroller.quorum.bootstrap.servers=192.0.2.1:9094",
            "controller.quorum.bootstrap.servers",
            "set cluster",
        ),
        ("controller.quorum.voters=\nzookeeper.connect=zookeeper:2181", "zookeeper.connect", "set cluster"),
        ("controller.quorum.voters=", "default.replication.factor", "set cluster"),
        (&protocols("SSL"), "controller.quorum.voters", "map CONTROLLER to SSL"),
        (&protocols("SASL_PLAINTEXT"), "controller.quorum.voters", "set cluster.secret.file"),
    ] {
        let error = error_of(&format!("{COMBINED_NODE}{extra}"));
        assert!(error.starts_with(key) && error.contains(remedy), "{extra}: {error}");
    }
}

#[test]
fn zookeeper_configuration_must_state_whether_it_is_a_cluster() {
    let setups: [fn() -> Setup; 4] = [
        || Setup::file("zookeeper.connect=a:2181\nbroker.id=0\noffsets.topic.replication.factor=1"),
        || Setup::file("zookeeper.connect=a:2181,b:2181,c:2181/kafka"),
        || Setup::default().env("KAFKA_ZOOKEEPER_CONNECT=a:2181"),
        || Setup::default().env("KAFKA_CFG_ZOOKEEPER_CONNECT=a:2181"),
    ];
    for setup in setups {
        let error = setup().error();
        assert!(error.contains("set cluster") && error.contains("standalone node, remove"), "{error}");
        assert!(setup().env("CORELANE_CLUSTER=a,b,c").load().config.cluster.is_some());
        assert!(setup().env("CORELANE_ZOOKEEPER_CONNECT=").load().config.cluster.is_none());
    }
}

#[test]
fn confluent_environment_with_only_advertised_listeners_binds_all_interfaces() {
    let variables = "
        KAFKA_BROKER_ID=7
        KAFKA_ADVERTISED_LISTENERS=PLAINTEXT://broker:29092,PLAINTEXT_HOST://localhost:9092
        KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=PLAINTEXT:PLAINTEXT,PLAINTEXT_HOST:PLAINTEXT
        KAFKA_OFFSETS_TOPIC_REPLICATION_FACTOR=1
        KAFKA_CONFLUENT_LICENSE_TOPIC_REPLICATION_FACTOR=1
        KAFKA_JMX_PORT=9101
        KAFKA_HEAP_OPTS=-Xmx1g";
    for prefix in ["KAFKA_", "CORELANE_"] {
        let image = "CORELANE_DEFAULT_LISTENERS=PLAINTEXT://:9092";
        let loaded = Setup::default().env(image).env(&variables.replace("KAFKA_", prefix)).load();
        assert_eq!(loaded.config.server.node_id, 7);
        assert_eq!(
            listeners(&loaded.config),
            ["PLAINTEXT [::]:29092 broker:29092", "PLAINTEXT_HOST [::]:9092 localhost:9092"]
        );
        let [_ignored, _open, _also_open] = loaded.warnings.as_slice() else {
            panic!("{:?}", loaded.warnings)
        };
    }
}

#[test]
fn advertised_listeners_in_a_file_expose_no_more_than_they_name() {
    let derived = "advertised.listeners=A://a.example:1,B://127.0.0.1:2
                   listener.security.protocol.map=A:plaintext,B:PLAINTEXT";
    assert_eq!(
        listeners(&Setup::file(derived).load().config),
        ["A [::]:1 a.example:1", "B 127.0.0.1:2 127.0.0.1:2"]
    );
    let renamed = Setup::file("advertised.listeners=PLAINTEXT://a.example:1");
    assert_eq!(listeners(&renamed.load().config), ["PLAINTEXT 127.0.0.1:9092 a.example:1"]);
    assert!(renamed.load().warnings[0].contains("only local clients can connect"));
    let in_image = renamed.env("CORELANE_DEFAULT_LISTENERS=PLAINTEXT://:9092").load();
    assert_eq!(listeners(&in_image.config), ["PLAINTEXT [::]:9092 a.example:1"]);
}

#[test]
fn bitnami_environment_is_read_and_corelane_variables_override_it() {
    let loaded = Setup::default()
        .env(
            "CORELANE_NUM_PARTITIONS=5
              KAFKA_CFG_NUM_PARTITIONS=2
              KAFKA_ENABLE_KRAFT=yes
              KAFKA_CLUSTER_ID=abcdefghijklmnopqrstuv
              KAFKA_BROKER_ID=0
              KAFKA_CFG_NODE_ID=0
              KAFKA_CFG_PROCESS_ROLES=controller,broker
              KAFKA_CFG_CONTROLLER_QUORUM_VOTERS=0@kafka:9093
              KAFKA_CFG_LISTENERS=PLAINTEXT://:9092,CONTROLLER://:9093
              KAFKA_CFG_ADVERTISED_LISTENERS=PLAINTEXT://kafka:9092",
        )
        .load();
    let BrokerConfig { server, log, cluster, .. } = loaded.config;
    assert_eq!((server.node_id, server.cluster_id, log.num_partitions, cluster), (0, None, 5, None));
    let [_ignored, _open] = loaded.warnings.as_slice() else { panic!("{:?}", loaded.warnings) };
}

#[test]
fn advertised_host_name_becomes_a_listener() {
    let config =
        Setup::default().env("KAFKA_ADVERTISED_HOST_NAME=kafka\nKAFKA_ADVERTISED_PORT=19092").load().config;
    assert_eq!(listeners(&config), ["PLAINTEXT [::]:9092 kafka:19092"]);
}

#[test]
fn variables_of_a_kafka_client_do_not_configure_the_broker() {
    let loaded = Setup::default().env("KAFKA_HOME=/opt/kafka\nKAFKA_COMPRESSION_TYPE=none").load();
    assert_eq!(loaded.config.settings.explicit("compression.type"), None);
    assert_eq!(
        loaded.warnings,
        ["KAFKA_COMPRESSION_TYPE is ignored; to use it, rename it to CORELANE_COMPRESSION_TYPE"]
    );
}

#[test]
fn sasl_environment_supplies_jaas_options_and_keystore_path() {
    let setup = Setup::default();
    let jaas = setup.write("jaas.conf", "KafkaServer { PlainLoginModule required user_ann=\"a\"; };");
    let loaded = setup
        .env(&format!(
            "KAFKA_LISTENERS=SASL_SSL://127.0.0.1:1,SSL-INTERNAL://127.0.0.1:2
             KAFKA_LISTENER_SECURITY_PROTOCOL_MAP=SASL_SSL:SASL_SSL,SSL-INTERNAL:SSL
             KAFKA_LISTENER_NAME_SASL__SSL_SCRAM___SHA___512_SASL_JAAS_CONFIG=ScramLoginModule required;
             KAFKA_LISTENER_NAME_SSL___INTERNAL_SSL_KEYSTORE_LOCATION=/internal.pem
             KAFKA_SSL_KEYSTORE_FILENAME=broker.pem
             KAFKA_AUTHORIZER_CLASS_NAME=StandardAuthorizer
             KAFKA_OPTS=-Xmx1g -Djava.security.auth.login.config={jaas}"
        ))
        .load();
    let read = |listener, mechanism| loaded.config.settings.for_listener(listener, mechanism).read().unwrap();
    assert_eq!(read("SASL_SSL", Some("PLAIN")).jaas.unwrap().0, "PlainLoginModule required user_ann=\"a\";");
    assert_eq!(read("SASL_SSL", Some("SCRAM-SHA-512")).jaas.unwrap().0, "ScramLoginModule required;");
    assert_eq!(read("SASL_SSL", None).keystore_file.unwrap(), "/etc/kafka/secrets/broker.pem");
    assert_eq!(read("SSL-INTERNAL", None).keystore_file.unwrap(), "/internal.pem");
}

#[test]
fn override_cannot_turn_off_https_on_the_admin_port() {
    let setup = Setup::file("admin.listener=https://:9644").env("CORELANE_ADMIN_LISTENER=0.0.0.0:9644");
    assert!(setup.error().contains("would turn off TLS"));
}

#[test]
fn strimzi_file_resolves_placeholders_despite_an_unused_custom_provider() {
    let setup = Setup::default().env("STRIMZI_BROKER_ID=3");
    setup.write("rack.id", "zone-b\n");
    let dir = setup.dir.path().display().to_string();
    let config = setup
        .with_file(&format!(
            "node.id=${{strimzienv:STRIMZI_BROKER_ID}}
             broker.rack=${{strimzidir:{dir}:rack.id}}
             cruise.control.metrics.reporter.ssl.keystore.password=${{strimzisecrets:ns/name:key}}
             config.providers=strimzienv,strimzisecrets,strimzidir
             config.providers.strimzienv.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
             config.providers.strimzienv.param.allowlist.pattern=.*
             config.providers.strimzisecrets.class=io.strimzi.kafka.KubernetesSecretConfigProvider
             config.providers.strimzidir.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider
             config.providers.strimzidir.param.allowed.paths={dir}"
        ))
        .load()
        .config;
    assert_eq!((config.server.node_id, config.server.rack.as_deref()), (3, Some("zone-b")));
}
