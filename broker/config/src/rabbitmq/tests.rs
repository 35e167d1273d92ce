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
    let set = vec!["unrestricted.access=loopback".to_owned()];
    Sources { file, environment, set, ..Sources::default() }.load()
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
    for key in ["collect_statistics_interval", "num_acceptors.ssl"] {
        assert!(conf(&format!("{key} = 1")).unwrap().warnings[0].contains(key));
    }
    assert!(conf("auth_backends.1 = internal\nlog.console = true").unwrap().warnings.is_empty());
    let starts = |terms| load(&[("rabbitmq.conf", ""), ("advanced.config", terms)], "").is_ok();
    assert_eq!(["% Empty\n[ ].", "[{rabbit, [{auth_backends, []}]}]."].map(starts), [true, false]);
}

#[test]
fn terms_take_effect_are_ignored_or_stop_the_start_like_keys() {
    let with = |terms| load(&[("rabbitmq.conf", "consumer_timeout = 5"), ("advanced.config", terms)], "");
    let loaded = with("[{rabbit, [{consumer_timeout, undefined}]}].").unwrap();
    assert!(loaded.config.amqp.consumer_timeout_ms.is_none() && loaded.warnings.is_empty());
    let loaded = with(
        r#"% A comment
        [{kernel, [{net_ticktime, 120}]},
         {rabbit, [{default_pass, <<"100% x">>}, {loopback_users, [<<"ann">>]}, {max_message_size, 67_108_864},
                   {tcp_listeners, [{"127.0.0.1", 1}]}, {permit_deprecated_features, #{global_qos => true}}]}]."#,
    )
    .unwrap();
    assert!(listeners(&loaded).starts_with("AMQP 127.0.0.1:1,"));
    assert!(loaded.warnings.iter().any(|warning| warning.contains("kernel.net_ticktime")));
    let amqp = loaded.config.amqp;
    assert!(amqp.is_loopback_user("ann", false) && amqp.message_bytes_max == 64 << 20);
    assert_eq!(amqp.default_password.unwrap().0, "100% x");
    for terms in [
        "[{rabbit, [{auth_backends, [{rabbit_auth_backend_ldap, rabbit_auth_backend_internal}]}]}].",
        "[{rabbitmq_auth_backend_ldap, [{servers, [\"secret\"]}]}].",
        "[{rabbit, [{ssl_options, [{verify_fun, {a, b}}]}]}].",
        "[{rabbit, [{tcp_listen_options, [{ip, {127, 0, 0, 1}}]}]}].",
        "[{rabbit, [{cluster_nodes, {['rabbit@a'], disc}}]}].",
        "[{rabbit, [{default_pass, {encrypted, <<\"secret\">>}}]}].",
        "[\"other.config\"].",
        "[{rabbit, [{heartbeat, 1}]}",
    ] {
        let error = with(terms).unwrap_err().0;
        assert!(error.contains("advanced.config") && !error.contains("secret"), "{error}");
    }
}

#[test]
fn message_size_above_the_highest_value_is_lowered() {
    let loaded = conf("max_message_size = 536870912").unwrap();
    assert_eq!(loaded.config.amqp.message_bytes_max, 96 << 20);
    assert!(loaded.warnings[0].contains("max_message_size"));
}

#[test]
fn anonymous_logins_need_a_key_and_apply_to_its_protocols() {
    let users = |text| {
        let files = [("rabbitmq.conf", text), ("enabled_plugins", "[rabbitmq_mqtt,rabbitmq_stomp].")];
        let settings = load(&files, "").unwrap().config.settings;
        ["AMQP", "MQTT", "STOMP"].map(|name| {
            let security = settings.for_listener(name, None).read().unwrap();
            let login = security.anonymous_user.zip(security.anonymous_password);
            login.map(|(user, password)| format!("{user}:{}", password.0)).unwrap_or_default()
        })
    };
    assert_eq!(users(""), ["", "", ""]);
    assert_eq!(users("mqtt.allow_anonymous = true"), ["", "guest:guest", ""]);
    assert_eq!(users("mqtt.allow_anonymous = true\nanonymous_login_user = none"), ["", "", ""]);
    assert_eq!(users("anonymous_login_user = a\nanonymous_login_pass = b"), ["a:b", "a:b", ""]);
    assert_eq!(
        users("anonymous_login_user = a\nauth_mechanisms.1 = PLAIN\nmqtt.allow_anonymous = false"),
        [""; 3]
    );
    assert_eq!(users("mqtt.default_user = a\nstomp.default_user = b"), ["", "a:guest", "b:guest"]);
}

#[test]
fn oauth_keys_configure_all_listeners_but_those_of_kafka() {
    let base = "auth_backends.1 = oauth2\nauth_oauth2.resource_server_id = shop\nauth_oauth2.issuer = https://a/b/\n";
    let security = |more: &str, listener| {
        conf(&format!("{base}{more}")).unwrap().config.settings.for_listener(listener, None).read().unwrap()
    };
    let amqp = security("", "AMQP");
    assert!(
        amqp.accepts_scoped_tokens && amqp.requires_token && !security("", "PLAINTEXT").accepts_scoped_tokens
    );
    assert_eq!(amqp.keys_url.unwrap(), "https://a/b/.well-known/openid-configuration");
    assert_eq!(amqp.issuer, None);
    for more in ["auth_oauth2.jwks_uri = https://a/keys", "auth_oauth2.discovery_endpoint_path = about"] {
        assert_eq!(security(more, "AMQP").issuer.unwrap(), "https://a/b/");
    }
    assert_eq!(security("auth_oauth2.resource_server_type = mq", "AMQP").resource_type.unwrap(), "mq");
    assert_eq!((amqp.audiences, amqp.scope_prefix), (vec!["shop".to_owned()], "shop.".to_owned()));
    let more = "auth_backends.2 = internal\nauth_oauth2.scope_prefix = ''\nauth_oauth2.additional_scopes_key = a b.c\n\
                auth_oauth2.preferred_username_claims.10 = y\nauth_oauth2.preferred_username_claims.2 = x\n\
                auth_oauth2.scope_aliases.1.alias = api://ops\nauth_oauth2.scope_aliases.1.scope = tag:monitoring\n\
                auth_oauth2.scope_aliases.dev = read:*/* write:*/*";
    let management = security(more, "MANAGEMENT");
    assert!(!management.requires_token && management.scope_prefix.is_empty());
    assert_eq!([management.scope_claims, management.preferred_user_claims], [["a", "b.c"], ["x", "y"]]);
    assert_eq!(management.scope_aliases, ["api://ops=tag:monitoring", "dev=read:*/* write:*/*"]);
    for key in [
        "auth_oauth2.signing_keys.a",
        "auth_oauth2.resource_servers.1.additional_scopes_key",
        "auth_oauth2.scope_pattern_syntax",
        "auth_backends.2.authz",
    ] {
        assert!(conf(&format!("{base}{key} = oauth2")).unwrap_err().0.contains(key));
    }
}
