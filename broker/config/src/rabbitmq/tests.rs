//! Tests of the translation of RabbitMQ deployments.

use crate::security::ClientAuth;
use crate::{ConfigError, LoadedConfig, Sources};

/// Loads `files`, of which the first is given to `--config`, with variables that are separated by semicolons.
fn load(files: &[(&str, &str)], variables: &str) -> Result<LoadedConfig, ConfigError> {
    let dir = tempfile::tempdir().unwrap();
    std::fs::create_dir(dir.path().join("conf.d")).unwrap();
    for (name, text) in files {
        std::fs::write(dir.path().join(name), text).unwrap();
    }
    let pairs = variables.split(';').filter_map(|pair| pair.split_once('='));
    let environment = pairs.map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
    let file = files.first().map(|(name, _)| dir.path().join(name));
    Sources { file, environment, ..Sources::default() }.load()
}

fn conf(text: &str) -> Result<LoadedConfig, ConfigError> {
    load(&[("rabbitmq.conf", text)], "")
}

/// Describes the listeners after the first, and checks that the Kafka and admin ports have stayed on loopback.
fn listeners(loaded: &LoadedConfig) -> String {
    let (kafka, others) = loaded.config.listeners.split_first().unwrap();
    assert!(kafka.address.ip().is_loopback() && loaded.config.admin_address.unwrap().ip().is_loopback());
    others.iter().map(|it| format!("{} {}", it.name, it.address)).collect::<Vec<_>>().join(", ")
}

#[test]
fn listeners_follow_the_keys_and_the_plugins() {
    for (text, plugins, expected) in [
        ("", "[rabbitmq_management].", "AMQP [::]:5672, MANAGEMENT [::]:15672"),
        ("management.ssl.certfile = /c", "[rabbitmq_management].", "AMQP [::]:5672, MANAGEMENTS [::]:15671"),
        ("listeners.tcp.a = ::1:1\nlisteners.tcp.b = 2", "[].", "AMQP [::1]:1, AMQP_2 [::]:2"),
        (
            "listeners.tcp = none\nlisteners.ssl.1 = 1\nmanagement.listener.ssl = true\nmanagement.listener.port = 2",
            "[rabbitmq_shovel_management].",
            "AMQPS [::]:1, MANAGEMENTS [::]:2",
        ),
        (
            "web_mqtt.tcp.ip = 127.0.0.1",
            "% A comment\n[ rabbitmq_web_mqtt ].",
            "AMQP [::]:5672, MQTT [::]:1883, WEB_MQTT 127.0.0.1:15675",
        ),
    ] {
        assert_eq!(
            listeners(&load(&[("rabbitmq.conf", text), ("enabled_plugins", plugins)], "").unwrap()),
            expected
        );
    }
}

#[test]
fn variables_alone_expose_no_port() {
    let with = |more: &str| load(&[], &format!("RABBITMQ_DEFAULT_USER=ann;{more}"));
    assert_eq!(listeners(&with("").unwrap()), "AMQP 127.0.0.1:5672, MANAGEMENT 127.0.0.1:15672");
    let kafka_only = with("CORELANE_LISTENERS=PLAINTEXT://127.0.0.1:1").unwrap();
    assert!(listeners(&kafka_only).is_empty() && kafka_only.config.amqp.default_user.is_none());
    assert!(kafka_only.warnings[0].contains("RABBITMQ_DEFAULT_USER is ignored"));
    assert!(
        with("CORELANE_DEFAULT_LISTENERS=PLAINTEXT://:9092").unwrap_err().0.contains("--target rabbitmq")
    );
    assert_eq!(listeners(&load(&[], "RABBITMQ_HOST=elsewhere").unwrap()), "");
}

#[test]
fn later_sources_override_earlier_ones() {
    let files = [
        (
            "broker.conf",
            "default_user = a\ndefault_pass = 'x#$(SECRET)' # why\nheartbeat = 1\nchannel_max = 1",
        ),
        ("conf.d/20.conf", "heartbeat = 3#4\ndisk_free_limit.absolute = 2Gi"),
        ("conf.d/10.conf", "heartbeat = 2"),
        ("conf.d/30.conf.old", "heartbeat = 4"),
    ];
    let variables = "SECRET=y;RABBITMQ_DEFAULT_USER=b;CORELANE_AMQP_CHANNEL_MAX=5;\
                     RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS=+S 2 -rabbit log [{a, b}] consumer_timeout 6";
    let config = load(&files, variables).unwrap().config;
    let amqp = config.amqp;
    assert_eq!([amqp.default_user.unwrap(), amqp.default_password.unwrap().0], ["b", "x#y"]);
    assert_eq!((amqp.heartbeat_seconds, amqp.channel_max, amqp.consumer_timeout_ms), (3, 5, Some(6)));
    assert_eq!(config.store.free_bytes_min, 2 << 30);
}

#[test]
fn default_user_and_loopback_users_follow_rabbitmq() {
    let amqp = |text| conf(text).unwrap().config.amqp;
    assert_eq!(amqp("management.load_definitions = /d").default_user.unwrap(), "guest");
    assert_eq!(amqp("load_definitions = /d\ndefault_user = a").default_user, None);
    let own_definitions = load(&[("rabbitmq.conf", "")], "CORELANE_AMQP_DEFINITIONS_PATH=/d").unwrap();
    assert_eq!(own_definitions.config.amqp.default_user, None);
    let restricted = |text| ["guest", "a"].map(|user| amqp(text).is_loopback_user(user, false));
    assert_eq!(restricted(""), [true, false]);
    assert_eq!(restricted("loopback_users.guest = false"), [false, false]);
    assert_eq!(restricted("loopback_users.a = true"), [false, true]);
}

#[test]
fn tls_options_apply_only_to_their_listeners() {
    let text = "listeners.ssl.1 = 1\nmanagement.ssl.port = 2\nssl_options.verify = verify_peer\n\
                ssl_options.versions.1 = tlsv1.2\nssl_options.ciphers.1 = ECDHE-RSA-AES256-GCM-SHA384";
    let settings = conf(text).unwrap().config.settings;
    let [amqp, management] =
        ["AMQPS", "MANAGEMENTS"].map(|name| settings.for_listener(name, None).read().unwrap());
    assert_eq!([amqp.client_auth, management.client_auth], [ClientAuth::Required, ClientAuth::None]);
    assert_eq!(
        [amqp.tls_versions, amqp.cipher_suites],
        [["TLSv1.2"], ["TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384"]]
    );
}

#[test]
fn unsupported_security_settings_stop_the_start_and_others_warn() {
    for line in [
        "auth_backends.1 = ldap",
        "auth_mechanisms.1 = EXTERNAL",
        "cluster_formation.peer_discovery_backend = k8s",
        "default_pass = #secret",
        "default_pass = $(MISSING)",
        "default_pass = encrypted:secret",
        "default_password = secret",
        "mqtt.vhost = devices",
        "ssl_options.crl_check = true",
        "ssl_options.depth = 0",
    ] {
        let error = conf(line).unwrap_err().0;
        assert!(error.contains("rabbitmq.conf line 1") && !error.contains("secret"), "{error}");
    }
    for key in ["collect_statistics_interval", "num_acceptors.ssl", "max_message_size"] {
        assert!(conf(&format!("{key} = 1")).unwrap().warnings[0].contains(key));
    }
    assert!(conf("auth_backends.1 = internal\nlog.console = true").unwrap().warnings.is_empty());
    let starts = |terms| load(&[("rabbitmq.conf", ""), ("advanced.config", terms)], "").is_ok();
    assert_eq!(["% Empty\n[ ].", "[{rabbit, [{auth_backends, []}]}]."].map(starts), [true, false]);
}
