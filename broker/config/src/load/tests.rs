//! Tests of how settings are loaded from their sources.

use super::*;
use crate::environment::env_var_name;
use crate::operation::LogFormat;
use crate::sections;
use std::io::Write as _;

fn file(text: &str) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().unwrap();
    file.write_all(text.as_bytes()).unwrap();
    file
}

/// A properties file and an environment, with a directory for further files.
pub(super) struct Setup {
    pub(super) dir: tempfile::TempDir,
    sources: Sources,
}

impl Default for Setup {
    fn default() -> Self {
        Self { dir: tempfile::tempdir().unwrap(), sources: Sources::default() }
    }
}

impl Setup {
    pub(super) fn file(text: &str) -> Self {
        Self::default().with_file(text)
    }

    pub(super) fn with_file(mut self, text: &str) -> Self {
        self.sources.file = Some(self.write("server.properties", text).into());
        self
    }

    /// Adds one environment variable for each `NAME=VALUE` line.
    pub(super) fn env(mut self, lines: &str) -> Self {
        let pairs = lines.lines().filter_map(|line| line.trim().split_once('='));
        self.sources.environment.extend(pairs.map(|(name, value)| (name.to_owned(), value.to_owned())));
        self
    }

    /// Writes a file and returns its path.
    pub(super) fn write(&self, name: &str, text: &str) -> String {
        let path = self.dir.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    pub(super) fn load(&self) -> LoadedConfig {
        self.sources.load().unwrap()
    }

    pub(super) fn error(&self) -> String {
        self.sources.load().unwrap_err().0
    }
}

pub(super) fn error_of(text: &str) -> String {
    Setup::file(text).error()
}

#[test]
fn later_sources_take_precedence() {
    let file = file("num.partitions=2\nnode.id=2\nlog.dirs=/file\ncores=1\n");
    let sources = Sources {
        defaults: vec![("--flag", "num.partitions", "9".into()), ("--flag", "broker.rack", "a".into())],
        file: Some(file.path().to_owned()),
        environment: vec![
            ("CORELANE_NODE_ID".into(), "3".into()),
            ("CORELANE_LOG_DIRS".into(), "/environment".into()),
            ("CORELANE_CORES".into(), "2".into()),
            ("CORELANE_STORAGE_O_DIRECT".into(), "false".into()),
            ("HOME".into(), "/".into()),
        ],
        set: vec!["log.dirs=/set".into(), "cores=3".into()],
        flags: vec![("--cores", "cores", "4".into())],
    };
    let loaded = sources.load().unwrap();
    assert_eq!(loaded.config.server.rack.as_deref(), Some("a"));
    assert_eq!(loaded.config.log.num_partitions, 2);
    assert_eq!(loaded.config.server.node_id, 3);
    assert_eq!(loaded.config.server.data_dirs, ["/set"]);
    assert_eq!(loaded.config.server.cores, Some(4));
    assert_eq!(loaded.config.store.o_direct, Some(false));
    assert!(loaded.warnings.is_empty());
    assert_eq!(loaded.config.settings.source("cores"), Some(&Source::Flag("--cores")));
}

#[test]
fn direct_segment_writes_require_direct_io() {
    let error = error_of("storage.segment.writes=direct\nstorage.o_direct=false\n");
    assert!(error.contains("must be auto or buffered with storage.o_direct=false"), "{error}");
}

#[test]
fn log_format_is_available_despite_invalid_configuration() {
    let set = |texts: &[&str]| Sources {
        set: texts.iter().map(|text| (*text).to_owned()).collect(),
        ..Sources::default()
    };
    let sources = set(&["num.partitions=0", "nonsense", "log.format=json"]);
    assert!(sources.load().unwrap_err().to_string().starts_with("num.partitions=0 (from --set)"));
    assert_eq!(sources.operation().unwrap().log_format, LogFormat::Json);
    assert_eq!(set(&["log.format=xml"]).operation().unwrap().log_format, LogFormat::Text);
}

#[test]
fn kubernetes_service_variables_are_ignored() {
    let warns = |variable: &str, value: &str| {
        let environment = vec![(variable.to_owned(), value.to_owned())];
        !Sources { environment, ..Sources::default() }.load().unwrap().warnings.is_empty()
    };
    for (variable, value) in [
        ("CORELANE_SERVICE_HOST", "10.0.0.7"),
        ("CORELANE_SERVICE_PORT", "9092"),
        ("CORELANE_SERVICE_PORT_KAFKA", "9092"),
        ("CORELANE_PORT", "tcp://10.0.0.7:9092"),
        ("CORELANE_PORT_9092_TCP", "tcp://10.0.0.7:9092"),
        ("CORELANE_PORT_9092_TCP_ADDR", "10.0.0.7"),
        ("CORELANE_ADMIN_PORT_9644_TCP_PROTO", "tcp"),
    ] {
        assert!(!warns(variable, value), "{variable}");
    }
    assert!(warns("CORELANE_PORT", "9092"), "this is probably meant as the listener port");
}

#[test]
fn topic_level_retention_setting_is_rejected() {
    let properties = file("retention.ms=-1\n");
    let rejected =
        Sources { file: Some(properties.path().into()), ..Sources::default() }.load().err().unwrap();
    assert!(rejected.0.ends_with("use log.retention.ms to set the default for all topics"), "{rejected}");
}

#[test]
fn misspelled_keys_are_errors_with_a_suggestion() {
    let error = |sources: Sources| sources.load().unwrap_err().to_string();
    let set = |pair: &str| error(Sources { set: vec![pair.to_owned()], ..Sources::default() });
    assert_eq!(set("plugin.option=1"), "plugin.option (from --set): unknown setting");
    for (pair, name) in [
        ("num.partitons=2", "num.partitions"),
        ("log.retension.ms=2", "log.retention.ms"),
        ("min.in.sync.replicas=2", "min.insync.replicas"),
        ("remote.log.storage.ulr=x", "remote.log.storage.url"),
    ] {
        let file = file(pair);
        for text in [set(pair), error(Sources { file: Some(file.path().to_owned()), ..Sources::default() })] {
            assert!(text.ends_with(&format!("; did you mean '{name}'?")), "{text}");
        }
    }
    // This setting of Kafka's clients is two edits away from `fetch.max.bytes`.
    assert!(Setup::file("fetch.min.bytes=1").load().warnings[0].contains("fetch.min.bytes is ignored"));
    let environment = vec![("CORELANE_NUM_PARTITION".into(), "3".into())];
    let text = error(Sources { environment, ..Sources::default() });
    assert!(text.ends_with("unknown setting; did you mean 'CORELANE_NUM_PARTITIONS'?"), "{text}");
}

#[test]
fn unknown_keys_warn_and_ignored_kafka_keys_share_one_warning() {
    let file = file("plugin.option=2\nnum.io.threads=8\nprocess.roles=broker\nreplica.fetch.max.bytes=1\n");
    let sources = Sources {
        file: Some(file.path().to_owned()),
        environment: vec![("KAFKA_CFG_NUM_PARTITION".into(), "3".into())],
        ..Sources::default()
    };
    let warnings = sources.load().unwrap().warnings;
    assert_eq!(warnings[0], "unknown setting plugin.option is ignored");
    assert!(warnings[1].ends_with("_NUM_PARTITION is ignored; did you mean 'CORELANE_NUM_PARTITIONS'?"));
    assert_eq!(
        warnings[2],
        "these Kafka settings do not apply to Corelane and are ignored: num.io.threads, \
         process.roles, replica.fetch.max.bytes"
    );
}

#[test]
fn standalone_node_warns_that_min_isr_is_capped() {
    let LoadedConfig { config, warnings } =
        Setup::file("broker.id=3\nlog.dir=/d\nmin.insync.replicas=2").load();
    assert_eq!((config.server.node_id, config.data_dir()), (3, Path::new("/d")));
    let [warning] = warnings.as_slice() else { panic!("{warnings:?}") };
    assert!(warning.ends_with("these settings are capped at 1: min.insync.replicas"), "{warning}");
}

#[test]
fn log_dirs_wins_over_log_dir_unless_that_would_abandon_data() {
    for text in ["log.dirs=/a\nlog.dir=/b", "log.dir=/b\nlog.dirs=/a"] {
        let loaded = Setup::file(text).load();
        assert_eq!(loaded.config.data_dir(), Path::new("/a"));
        assert_eq!(loaded.warnings, ["log.dir is ignored because log.dirs is set"]);
    }
    let setup = Setup::default();
    setup.write("format", "2");
    let text = format!("log.dirs=/nowhere\nlog.dir={}", setup.dir.path().display());
    assert!(setup.with_file(&text).error().contains("this directory contains data"));
}

#[test]
fn security_or_durability_setting_that_cannot_take_effect_stops_the_start() {
    for line in [
        "create.topic.policy.class.name=example.Policy",
        "alter.config.policy.class.name=example.Policy",
        "client.quota.callback.class=example.Quotas",
        "delegation.token.secret.key=hunter2",
        "security.providers=example.Fips",
        "remote.log.storage.system.enable=true",
        "listener.name.plaintext.max.connections=5",
        "authorizer.classname=StandardAuthorizer",
        "cluster.secret=hunter2",
        "min.in.sync.replicas=2",
        "transaction.state.log.min.insync.replicas=2",
        "replication.factor=3",
        "log.retention.days=30",
        "delete.retention.ms=1",
    ] {
        let (key, value) = line.split_once('=').unwrap();
        let variable = format!("{}={value}", env_var_name(key));
        for error in [error_of(line), Setup::default().env(&variable).error()] {
            assert!(error.starts_with(key) && !error.contains("hunter2"), "{line}: {error}");
        }
    }
    let harmless = "remote.log.storage.system.enable=false\nreplication.factor=1\n\
                    create.topic.policy.class.name=example.Policy\ncreate.topic.policy.class.name=";
    Setup::file(harmless).load();
}

/// Declares the three providers, with access to the variables `APP_*` and to the directory `allowed`, and
/// appends `text`, in which `DIR` stands for the parent of that directory.
fn with_providers(text: &str) -> Setup {
    let setup =
        Setup::default().env("APP_RACK=east\nAPP_SECRET=hunter2\nAPP_NESTED=${env:APP_RACK}\nMY_APP_X=1");
    setup.write("allowed/secrets.properties", "password = a\\:b\n");
    setup.write("allowed/count", "4\n");
    let outside = setup.write("allowed-not/count", "count=hunter2");
    std::os::unix::fs::symlink(outside, setup.dir.path().join("allowed/link")).unwrap();
    let text = format!(
        "config.providers=env,file,dir,vault
         config.providers.env.class=org.apache.kafka.common.config.provider.EnvVarConfigProvider
         config.providers.env.param.allowlist.pattern=APP_.*
         config.providers.file.class=org.apache.kafka.common.config.provider.FileConfigProvider
         config.providers.file.param.allowed.paths=DIR/allowed
         config.providers.dir.class=org.apache.kafka.common.config.provider.DirectoryConfigProvider
         config.providers.dir.param.allowed.paths=/nowhere,DIR/allowed
         config.providers.vault.class=example.VaultProvider
         {text}"
    );
    let text = text.replace("DIR", &setup.dir.path().display().to_string());
    setup.with_file(&text)
}

#[test]
fn placeholders_are_resolved_once_in_every_source() {
    let setup = with_providers(
        "broker.id=${dir:DIR/allowed:count}
         listener.name.plaintext.plain.sasl.jaas.config=\
            a=${file:DIR/allowed/secrets.properties:password} b=${env:APP_NESTED};
         ssl.principal.mapping.rules=RULE:(?<name>.*)/${name}/",
    );
    let LoadedConfig { config, warnings } = setup.env("CORELANE_BROKER_RACK=${env:APP_RACK}-1").load();
    assert_eq!((config.server.node_id, config.server.rack.as_deref()), (4, Some("east-1")));
    let security = config.settings.for_listener("PLAINTEXT", Some("PLAIN")).read().unwrap();
    assert_eq!(security.jaas.unwrap().0, "a=a:b b=${env:APP_RACK};");
    assert_eq!(security.mapping_rules, "RULE:(?<name>.*)/${name}/");
    assert_eq!(warnings, [""; 0]);
}

#[test]
fn unresolved_placeholder_stops_the_start() {
    for (placeholder, reason) in [
        ("${env:APP_MISSING}", "is not set"),
        ("${env:MY_APP_X}", "allowlist.pattern"),
        ("${env:/path:APP_RACK}", "takes no path"),
        ("${file:password}", "needs a path"),
        ("${file:DIR/allowed/secrets.properties:other}", "does not have this key"),
        ("${file:DIR/allowed/missing:password}", "No such file"),
        ("${file:DIR/allowed/../allowed-not/count:count}", "outside allowed.paths"),
        ("${dir:DIR/allowed:link}", "outside allowed.paths"),
        ("${dir:DIR/allowed:../allowed-not/count}", "name of a file"),
        ("${vault:a:b}", "example.VaultProvider is not supported"),
        ("${other:APP_RACK}", "not declared"),
        ("${APP_RACK}", "not declared"),
    ] {
        let error =
            with_providers(&format!("sasl.jaas.config=user_a=\"literal\" user_b=\"{placeholder}\"")).error();
        let names_cause =
            ["sasl.jaas.config", "config.providers", reason].iter().all(|part| error.contains(part));
        assert!(names_cause && !error.contains("literal"), "{placeholder}: {error}");
    }
    assert!(error_of("broker.rack=${env:HOME}").contains("not declared in config.providers"));
    assert!(error_of("config.providers=env").ends_with("config.providers.env.class is not set"));
    let misspelled = with_providers("config.providers.env.param.allow.pattern=A").error();
    assert!(misspelled.ends_with("config.providers.env.param.allowlist.pattern"), "{misspelled}");
}

#[test]
fn resolved_value_appears_in_no_error_and_no_described_security_setting() {
    for key in ["num.partitions", "broker.id", "listeners", "cluster", "authorizer.class.name"] {
        let error = with_providers(&format!("{key}=${{env:APP_SECRET}},x y")).error();
        assert!(error.starts_with(&format!("{key}=[hidden]")) && !error.contains("hunter2"), "{error}");
    }
    let (url, rack) = ("sasl.oauthbearer.jwks.endpoint.url", "broker.rack");
    let setup = with_providers(&format!("{url}=https://idp/${{env:APP_SECRET}}\n{rack}=${{env:APP_RACK}}"));
    let settings = setup.load().config.settings;
    let error = settings.for_listener("A", None).config_error((url, "https://idp/hunter2 failed".to_owned()));
    assert!(!error.0.contains("hunter2"), "{error}");
    assert_eq!([url, rack].map(|name| settings.is_sensitive(find(name).unwrap())), [true, false]);
}

#[test]
fn bootstrap_user_needs_one_password_and_must_be_a_super_user() {
    let setup = Setup::default();
    let user =
        format!("bootstrap.user.name=admin\nbootstrap.user.password.file={}", setup.write("p", "a b\nc"));
    let local = Setup::file(&user).env("CORELANE_UNRESTRICTED_ACCESS=loopback");
    assert_eq!(local.load().config.bootstrap_user.unwrap().password.0, "a b");
    for (text, reason) in [
        ("bootstrap.user.name=admin", "set exactly one of"),
        ("bootstrap.user.password=hunter2\nsuper.users=User:root", "add User:admin to super.users"),
        (&format!("{user}\nbootstrap.user.password=hunter2"), "set exactly one of"),
        (&format!("{user}\nbootstrap.user.password.file=/dev/null"), "first line"),
        (&format!("{user}\nauthorizer.class.name=StandardAuthorizer"), "add User:admin to super.users"),
    ] {
        let error = error_of(text);
        assert!(error.contains(reason) && !error.contains("hunter2"), "{text}: {error}");
    }
}

#[test]
fn invalid_value_error_names_key_value_source_and_allowed_values() {
    let file = file("# one\nnum.partitions=abc\n");
    let text = |sources: Sources| sources.load().unwrap_err().to_string();
    let from_file = text(Sources { file: Some(file.path().to_owned()), ..Sources::default() });
    assert_eq!(
        from_file,
        format!(
            "num.partitions=abc (from {} line 2): Not a number of type INT; allowed: an integer \
             from 1 to 2147483647",
            file.path().display()
        )
    );
    let set = |value: &str| text(Sources { set: vec![value.into()], ..Sources::default() });
    assert!(set("durability=memory").contains("memory is not supported yet"));
    assert!(
        set("durability=memory")
            .ends_with("set it on each topic at its creation; allowed: one of fsync, async")
    );
    assert!(set("record.validation=none").ends_with("allowed: one of full, header"));
    assert!(set("cores").starts_with("--set cores: expected key=value"));
    assert!(set("authorizer.class.name=x.Y").contains("custom Java authorizers are not supported"));
    assert!(set("authorizer.class=StandardAuthorizer").contains("could allow unauthorized access"));
}

#[test]
fn unreadable_file_error_names_the_path() {
    let sources = Sources { file: Some("/nowhere/server.properties".into()), ..Sources::default() };
    let text = sources.load().unwrap_err().to_string();
    assert!(text.starts_with("--config /nowhere/server.properties: No such file"), "{text}");
}

#[test]
fn environment_variable_names_are_unique() {
    let mut names: Vec<_> =
        sections().into_iter().flat_map(|(_, t)| t).map(|definition| env_var_name(definition.name)).collect();
    let total = names.len();
    names.sort_unstable();
    names.dedup();
    assert_eq!(names.len(), total);
}
