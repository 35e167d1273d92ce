//! `corelane --ephemeral`: a throwaway broker for the tests of an application.
//!
//! It serves every protocol on a free loopback port, and prints the addresses as one line of JSON. On SIGTERM,
//! SIGINT or SIGHUP, or when its parent process ends, it removes its directory and exits. There is no orderly shutdown, which
//! would wait for clients in order to protect data that is about to be deleted.

mod directory;

use std::io::{self, Write as _};
use std::net::SocketAddr;
use std::os::unix::process::parent_id;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;

use broker_bucket::OpenBucket;
use broker_config::listener::Service;
use broker_config::{BrokerConfig, ConfigError, LoadedConfig, Sources};
use reactor::signal;
use serde_json::{Value, json};

use self::directory::Directory;
use super::{StartupFailure, abort_on_panic, log_warnings, logging, print_stderr};
use crate::limits::PARENT_CHECK_INTERVAL;
use crate::machine::Machine;
use crate::start::Broker;

/// Starts the HTTP proxy for a Kafka listener, and returns the address of the proxy.
pub type StartProxy = fn(SocketAddr) -> io::Result<SocketAddr>;

const FLAG: &str = "--ephemeral";
const LISTENERS: [&str; 6] = ["PLAINTEXT", "AMQP", "MANAGEMENT", "MQTT", "STOMP", "ROCKETMQ"];
const FREE_PORT: &str = "127.0.0.1:0";

/// The defaults that differ from those of a regular broker.
const DEFAULTS: [(&str, &str); 14] = [
    // Many brokers share a machine with the tests. The commit log admits AMQP's largest default message.
    ("cores", "1"),
    ("cores.pin", "false"),
    ("memory.bytes", "1GiB"),
    ("commit.log.bytes", "64MiB"),
    // These work without a warning in any container and on any file system.
    ("io.backend", "epoll"),
    ("storage.o_direct", "false"),
    ("storage.volatile", "true"),
    ("free.bytes.min", "0"),
    ("log.level", "warn"),
    // The first use of a group or a transaction takes no time.
    ("group.initial.rebalance.delay.ms", "0"),
    ("group.streams.initial.rebalance.delay.ms", "0"),
    ("offsets.topic.num.partitions", "1"),
    ("share.coordinator.state.topic.num.partitions", "1"),
    ("transaction.state.log.num.partitions", "1"),
];

/// The settings that the flag replaces in a file and in the environment, and rejects in `--set`.
const REPLACED: [&str; 4] = ["listeners", "admin.listener", "log.dirs", "log.dir"];
/// The settings that the flag rejects in every source.
const REJECTED: [&str; 3] = ["advertised.listeners", "cluster", "commit.log.dir"];
const CONTRADICTION: &str =
    "--ephemeral runs one node, and chooses its addresses and its directory; remove this setting";

/// Runs the broker until the process exits. Returns only if it has no parent or cannot create its directory.
pub fn run(sources: Sources, open_bucket: OpenBucket, start_proxy: StartProxy) -> ExitCode {
    let parent = parent_id();
    if is_adopted_by(parent) {
        print_stderr(
            "--ephemeral ends with its parent, which has already ended; start it with `exec`, or wait for it",
        );
        return ExitCode::FAILURE;
    }
    if parent == 1 {
        print_stderr("the parent of --ephemeral is process 1, so the broker runs until it receives a signal");
    }
    abort_on_panic();
    // Signals must be blocked before any thread starts.
    let directory = match signal::block()
        .and_then(|()| signal::block_hangup())
        .and_then(|()| Directory::create())
    {
        Ok(directory) => Arc::new(directory),
        Err(error) => {
            let base = std::env::temp_dir();
            print_stderr(&format!("cannot create a directory in {}: {error}; check TMPDIR", base.display()));
            return ExitCode::FAILURE;
        }
    };
    exit_after(&directory, || drop(signal::wait()));
    exit_after(&directory, || drop(signal::wait_for_hangup()));
    // `PR_SET_PDEATHSIG` would also fire when only the thread that has spawned this process ends.
    exit_after(&directory, move || {
        while parent_id() == parent {
            std::thread::sleep(PARENT_CHECK_INTERVAL);
        }
    });
    let (_broker, description) = match start(sources, &directory.data_dir(), open_bucket, start_proxy) {
        Ok(started) => started,
        Err(StartupFailure { reason, exit_code }) => {
            print_stderr(&reason);
            exit(&directory, exit_code);
        }
    };
    // A closed pipe also reveals a parent that had ended before its ID was read.
    if io::stdout().write_all(format!("{description}\n").as_bytes()).is_err() {
        exit(&directory, 1);
    }
    directory.remove_abandoned_siblings();
    loop {
        std::thread::park();
    }
}

/// Returns whether `parent` cannot have started this process, which either leads a session or inherits its parent's.
fn is_adopted_by(parent: u32) -> bool {
    let session_of = |process: u32| {
        let status = std::fs::read_to_string(format!("/proc/{process}/stat")).ok()?;
        // The name is followed by the state, the parent, the process group and the session.
        status.rsplit_once(')')?.1.split_whitespace().nth(3)?.parse::<u32>().ok()
    };
    let own = std::process::id();
    session_of(own).zip(session_of(parent)).is_some_and(|(session, other)| session != own && session != other)
}

/// Starts a thread that ends the process once `wait` returns.
fn exit_after(directory: &Arc<Directory>, wait: impl FnOnce() + Send + 'static) {
    let directory = Arc::clone(directory);
    std::thread::spawn(move || {
        wait();
        exit(&directory, 0);
    });
}

fn exit(directory: &Directory, code: u8) -> ! {
    // The lock blocks every thread that would report its missing files, and a second caller.
    let _stderr = io::stderr().lock();
    directory.remove();
    std::process::exit(code.into())
}

/// Starts the broker and the HTTP proxy, and returns the broker with the description of its addresses.
fn start(
    sources: Sources,
    data_dir: &Path,
    open_bucket: OpenBucket,
    start_proxy: StartProxy,
) -> Result<(Broker, Value), StartupFailure> {
    let LoadedConfig { mut config, warnings } = Machine::detect().adapt(load(sources, data_dir)?)?;
    let style = logging::init(Some(&config.operation));
    log_warnings(&warnings, style);
    // If descriptors run out later, the failing accept or partition reports it.
    let _ = reactor::process::raise_descriptor_limit();
    log_warnings(&Broker::prepare(&mut config)?, style);
    let broker = Broker::start(config.clone(), open_bucket)?;
    let proxy = start_proxy(broker.addresses[0].shared).map_err(|error| StartupFailure {
        reason: format!("cannot start the HTTP proxy: {error}"),
        exit_code: 1,
    })?;
    let description = describe(&broker, &config, proxy);
    Ok((broker, description))
}

fn load(mut sources: Sources, data_dir: &Path) -> Result<LoadedConfig, ConfigError> {
    let is_fixed = |name: &str| REPLACED.contains(&name) || REJECTED.contains(&name);
    if let Some(pair) =
        sources.set.iter().find(|pair| pair.split_once('=').is_some_and(|(name, _)| is_fixed(name.trim())))
    {
        return Err(ConfigError(format!("--set {pair}: {CONTRADICTION}")));
    }
    sources.defaults.extend(DEFAULTS.map(|(name, value)| (FLAG, name, value.to_owned())));
    sources.flags.extend([
        (FLAG, "listeners", LISTENERS.map(|name| format!("{name}://{FREE_PORT}")).join(",")),
        (FLAG, "admin.listener", FREE_PORT.to_owned()),
        (FLAG, "log.dirs", data_dir.display().to_string()),
    ]);
    let loaded = sources.load()?;
    match REJECTED.into_iter().find(|name| loaded.config.settings.explicit(name).is_some()) {
        Some(name) => Err(loaded.config.reject(name, CONTRADICTION)),
        None => Ok(loaded),
    }
}

/// Builds the JSON object that `docs/develop/testing.md` documents.
fn describe(broker: &Broker, config: &BrokerConfig, proxy: SocketAddr) -> Value {
    let mut description =
        json!({ "pid": std::process::id(), "data_dir": config.data_dir().display().to_string() });
    let mut add = |name: &str, address: SocketAddr, url_prefix: Option<&str>| {
        description[name] = json!({ "address": address.to_string(), "host": address.ip().to_string(), "port": address.port() });
        if let Some(prefix) = url_prefix {
            description[name]["url"] = format!("{prefix}{address}").into();
        }
    };
    let has_guest = config.administrators.guest_disabled_reason.is_none();
    for (listener, bound) in config.listeners.iter().zip(&broker.addresses) {
        let service = listener.protocol.service();
        let url_prefix = match service {
            Service::Kafka | Service::RocketMq => None,
            Service::Amqp if has_guest => Some("amqp://guest:guest@"),
            Service::Amqp => Some("amqp://"),
            Service::Management => Some("http://"),
            Service::Mqtt | Service::Stomp => Some("tcp://"),
        };
        add(service.name(), bound.shared, url_prefix);
    }
    add("http", proxy, Some("http://"));
    if let Some(address) = broker.admin_address {
        add("admin", address, Some("http://"));
    }
    description
}

#[cfg(test)]
mod tests {
    use super::*;

    fn load_with(set: &[&str], environment: &[(&str, &str)]) -> Result<LoadedConfig, ConfigError> {
        let set = set.iter().map(|pair| (*pair).to_owned()).collect();
        let environment =
            environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect();
        load(Sources { environment, set, ..Sources::default() }, Path::new("/data"))
    }

    #[test]
    fn defaults_can_be_overridden_but_addresses_cannot() {
        let environment = [("CORELANE_CORES", "2"), ("CORELANE_ADMIN_LISTENER", "0.0.0.0:9644")];
        let LoadedConfig { config, warnings } = load_with(&["free.bytes.min=7"], &environment).unwrap();
        assert!(warnings.is_empty(), "{warnings:?}");
        assert_eq!((config.server.cores, config.store.free_bytes_min), (Some(2), 7));
        assert_eq!(config.group.initial_rebalance_delay_ms, 0);
        assert_eq!(config.admin_address, FREE_PORT.parse().ok());
    }

    #[test]
    fn contradicting_settings_are_rejected() {
        let from_set = load_with(&["log.dirs=/kept"], &[]);
        let from_environment = load_with(&[], &[("CORELANE_ADVERTISED_LISTENERS", "PLAINTEXT://other:1")]);
        for loaded in [from_set, from_environment] {
            assert!(loaded.unwrap_err().0.ends_with(CONTRADICTION));
        }
    }
}
