//! `corelane serve`: loads the configuration, starts the broker, waits for a signal, and shuts down.
//!
//! The exit code is 0 after a requested shutdown, and 1 if startup failed or a storage directory was
//! displaced. A configuration error exits with [`CONFIGURATION_EXIT_CODE`], which tells a supervisor not to
//! restart the broker. A cluster node that could not finish its handover exits with [`HANDOVER_EXIT_CODE`].

pub mod disks;
pub mod ephemeral;
mod logging;
mod supervisor;

use std::io::{IsTerminal as _, Write as _};
use std::net::ToSocketAddrs as _;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

pub use broker_admin::{ConsoleFile, install_console_files};
use broker_bucket::OpenBucket;
use broker_config::listener::{Addresses, Listener, Service};
use broker_config::operation::ConsoleAccess;
use broker_config::{BrokerConfig, ConfigError, LoadedConfig, Sources, absolute_path};
use reactor::{SyncMethod, signal};
use tracing::{Level, error, info, warn};

use crate::limits;
use crate::machine::Machine;
use crate::start::Broker;
use crate::start::error::StartError;
use logging::MessageStyle;

/// The exit code that shells use for a process terminated by SIGINT.
const SECOND_SIGNAL_EXIT_CODE: i32 = 130;
/// `EX_CONFIG` from sysexits.h. The systemd unit lists it in `RestartPreventExitStatus`.
const CONFIGURATION_EXIT_CODE: u8 = 78;
/// `EX_TEMPFAIL` from sysexits.h.
const HANDOVER_EXIT_CODE: u8 = 75;

/// Runs the broker until SIGTERM or SIGINT. A second signal exits immediately, like a crash, and the next
/// start recovers. SIGHUP is ignored.
pub fn run(sources: &Sources, open_bucket: OpenBucket) -> ExitCode {
    let started = Instant::now();
    abort_on_panic();
    let loaded = sources.load().and_then(|loaded| Machine::detect().adapt(loaded));
    let style = match &loaded {
        Ok(loaded) => logging::init(Some(&loaded.config.operation)),
        Err(_) => logging::init(sources.operation().as_ref()),
    };
    let loaded = loaded.map_err(StartupFailure::from);
    match loaded.and_then(|loaded| start(loaded, style, open_bucket)) {
        Ok((broker, config, signals)) => {
            print_banner(&broker, &config, started);
            supervisor::notify(supervisor::READY);
            config.data_dirs().iter().for_each(|dir| log_read_ahead(dir, style));
            let reason = wait_for_shutdown(&signals, &broker, &config);
            supervisor::notify(supervisor::STOPPING);
            info!("shutting down: finishing in-flight requests and flushing segments");
            let has_handed_over = broker.stop();
            if has_handed_over {
                info!("stopped");
            } else {
                error!(code = HANDOVER_EXIT_CODE, "stopped without finishing the handover");
            }
            match reason {
                ShutdownReason::Signal if has_handed_over => ExitCode::SUCCESS,
                ShutdownReason::Signal => ExitCode::from(HANDOVER_EXIT_CODE),
                ShutdownReason::Displaced => ExitCode::FAILURE,
            }
        }
        Err(StartupFailure { reason, exit_code }) => {
            match style {
                MessageStyle::Plain => print_stderr(&reason),
                MessageStyle::Logged => error!(%reason, "failed to start"),
            }
            ExitCode::from(exit_code)
        }
    }
}

/// Why the broker shuts down.
enum ShutdownReason {
    Signal,
    /// A storage directory is no longer at its configured path.
    Displaced,
}

/// Blocks until the broker should shut down. Exits the process if a shard of a cluster node is blocked, because the node
/// would otherwise keep its leaderships, and a shutdown would wait for that shard.
fn wait_for_shutdown(signals: &Signals, broker: &Broker, config: &BrokerConfig) -> ShutdownReason {
    let (timeout, mut was_blocked) = (Duration::from_millis(config.store.disk_timeout_ms), false);
    loop {
        match signals.first.recv_timeout(limits::DIRECTORY_CHECK_INTERVAL) {
            Err(RecvTimeoutError::Timeout) => {}
            Ok(()) | Err(RecvTimeoutError::Disconnected) => return ShutdownReason::Signal,
        }
        let blocked = broker.blocked_dir(limits::DIRECTORY_CHECK_INTERVAL, timeout);
        if let Some(dir) = blocked.filter(|_| !was_blocked) {
            error!(dir = %dir.display(), "a shard is blocked, probably by a hung disk");
            if config.cluster.is_some() {
                std::process::exit(1);
            }
        }
        was_blocked = blocked.is_some();
        if let Some(dir) = broker.displaced_dir() {
            let dir = dir.display();
            error!(%dir, "storage directory was moved or mounted over; shutting down using the original directory");
            return ShutdownReason::Displaced;
        }
    }
}

/// A startup failure: the error message and the exit code.
struct StartupFailure {
    reason: String,
    exit_code: u8,
}

impl From<ConfigError> for StartupFailure {
    fn from(error: ConfigError) -> Self {
        let exit_code = if error.is_transient() { 1 } else { CONFIGURATION_EXIT_CODE };
        Self { reason: error.to_string(), exit_code }
    }
}

impl From<StartError> for StartupFailure {
    fn from(error: StartError) -> Self {
        let exit_code = if error.is_configuration() { CONFIGURATION_EXIT_CODE } else { 1 };
        Self { reason: error.to_string(), exit_code }
    }
}

/// Prints a message to standard error. Write errors are ignored, because a closed pipe must not stop the
/// broker.
pub fn print_stderr(message: &str) {
    let _ = writeln!(logging::stderr(), "corelane: {message}");
}

/// Implements `--check`: validates the configuration without changing anything, and exits with the code that
/// a real start would fail with.
pub fn check(sources: &Sources, open_bucket: OpenBucket) -> ExitCode {
    abort_on_panic();
    let machine = Machine::detect();
    let loaded = sources.load().and_then(|loaded| machine.adapt(loaded));
    let checked = loaded.map_err(StartupFailure::from).and_then(|mut loaded| {
        // Like a start, the check opens all files of a commit log at once.
        let _ = reactor::process::raise_descriptor_limit();
        loaded.warnings.extend(Broker::prepare(&mut loaded.config)?);
        loaded.warnings.extend(Broker::check(&loaded.config, open_bucket)?);
        Ok(loaded)
    });
    let LoadedConfig { config, warnings } = match checked {
        Ok(loaded) => loaded,
        Err(StartupFailure { reason, exit_code }) => {
            print_stderr(&reason);
            return ExitCode::from(exit_code);
        }
    };
    for warning in warnings {
        print_stderr(&warning);
    }
    for listener in config.listeners.iter().filter(|it| !it.protocol.service().has_vhosts()) {
        let (host, port) = (listener.advertised_host.as_str(), listener.advertised_port);
        if (host, port).to_socket_addrs().is_err() {
            print_stderr(&format!(
                "the advertised address {host}:{port} does not resolve on this machine; if clients \
                 cannot resolve it either, change advertised.listeners"
            ));
        }
    }
    let listeners: Vec<String> = config
        .listeners
        .iter()
        .map(|listener| {
            let (address, host, port) =
                (listener.address, &listener.advertised_host, listener.advertised_port);
            if listener.protocol.service() == Service::Kafka {
                format!("the broker would listen on {address}, advertised as {host}:{port}")
            } else if listener.protocol.service() == Service::RocketMq {
                let protocol = listener.protocol.word();
                format!("the broker would listen on {address} for {protocol}, advertised as {host}:{port}")
            } else {
                format!("the broker would listen on {address} for {}", listener.protocol.word())
            }
        })
        .collect();
    let text = format!(
        "the configuration is valid: {}; it would store data in {}",
        listeners.join("; "),
        format_data_dirs(&config)
    );
    let backend = config.server.io_backend.word();
    let _ = writeln!(std::io::stdout(), "{text}\nI/O backend: {backend}\n{}", machine.describe(&config));
    ExitCode::SUCCESS
}

/// Aborts the process on any panic. A panic in one thread would otherwise leave a partly working broker. The
/// next start recovers all acknowledged records.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

fn start(
    mut loaded: LoadedConfig,
    style: MessageStyle,
    open_bucket: OpenBucket,
) -> Result<(Broker, BrokerConfig, Signals), StartupFailure> {
    log_warnings(&loaded.warnings, style);
    // Block signals before starting any thread. A thread without the mask would receive the signal and
    // terminate the process.
    signal::block()
        .and_then(|()| signal::block_hangup())
        .map_err(|error| StartupFailure { reason: format!("cannot mask signals: {error}"), exit_code: 1 })?;
    let signals = Signals::listen();
    // A failure is not fatal. If descriptors run out later, the failing accept or partition reports it.
    if let Err(error) = reactor::process::raise_descriptor_limit() {
        warn!(%error, "failed to raise the open file limit");
    }
    log_warnings(&Broker::prepare(&mut loaded.config)?, style);
    let broker = Broker::start(loaded.config.clone(), open_bucket)?;
    info!(backend = %loaded.config.server.io_backend.word(), "I/O backend selected");
    signals.serving.store(true, Ordering::SeqCst);
    Ok((broker, loaded.config, signals))
}

fn log_warnings(warnings: &[String], style: MessageStyle) {
    for warning in warnings {
        match style {
            MessageStyle::Plain if tracing::enabled!(Level::WARN) => print_stderr(warning),
            MessageStyle::Plain => {}
            MessageStyle::Logged => warn!(%warning, "configuration warning"),
        }
    }
}

/// Warns about a large disk read-ahead, which makes commits queue behind the reads of lagging consumers.
fn log_read_ahead(dir: &Path, style: MessageStyle) {
    let Some(bytes) = reactor::blocking::read_ahead_bytes(dir) else { return };
    if bytes <= limits::READ_AHEAD_WARNING_BYTES || !tracing::enabled!(Level::WARN) {
        return;
    }
    let (dir, kib) = (dir.display(), bytes >> 10);
    match style {
        MessageStyle::Plain => print_stderr(&format!(
            "the disk of {dir} has a read-ahead of {kib} KiB, so consumers of old data can delay \
             producers; run `deploy/tune.sh --apply` to set it to 512 KiB"
        )),
        MessageStyle::Logged => {
            warn!(%dir, kib, "disk read-ahead is large, so consumers of old data can delay producers; see deploy/tune.sh");
        }
    }
}

/// Prints the startup banner: one item per line on a terminal, and otherwise a single line that scripts can
/// wait for.
fn print_banner(broker: &Broker, config: &BrokerConfig, started: Instant) {
    let replayed: u64 = broker.recovered().iter().map(|shard| shard.report.commits).sum();
    if replayed > 0 {
        info!(commits = replayed, "commit logs replayed");
    }
    let mut items = banner_items(broker, config);
    items.push(format!("started in {:.2} s", started.elapsed().as_secs_f64()));
    if cfg!(debug_assertions) {
        items.push("debug build, not for measurements: use --release".to_owned());
    }
    let mut out = std::io::stdout();
    let text = if out.is_terminal() {
        items.push("press Ctrl-C to stop".to_owned());
        items.join("\n  ")
    } else {
        items.join(" | ")
    };
    let _ = writeln!(out, "{text}");
}

fn banner_items(broker: &Broker, config: &BrokerConfig) -> Vec<String> {
    let listening = format_listeners(&broker.addresses, &config.listeners);
    let mut items = vec![format!("corelane {} is ready on {listening}", env!("CARGO_PKG_VERSION"))];
    let shard_addresses = broker.addresses.iter().flat_map(|addresses| &addresses.per_shard);
    let ports: Vec<String> = shard_addresses.map(|address| address.port().to_string()).collect();
    if !ports.is_empty() {
        items.push(format!("shards on ports {}", ports.join(", ")));
    }
    let admin = broker.admin_address.map_or_else(|| "none".to_owned(), |address| address.to_string());
    items.push(format!("admin on {admin}"));
    if let Some(address) = broker.admin_address.filter(|_| config.operation.console != ConsoleAccess::Off) {
        let host =
            if address.ip().is_unspecified() { format!("localhost:{}", address.port()) } else { admin };
        let scheme = if config.operation.admin_uses_https() { "https" } else { "http" };
        items.push(format!("console at {scheme}://{host}"));
    }
    let direct = if config.store.o_direct == Some(false) { " (without O_DIRECT)" } else { "" };
    let volatile = if config.store.volatile { " (storage.volatile=true: for evaluation only)" } else { "" };
    let new = if broker.is_new { " (new)" } else { "" };
    items.push(format!("data in {}{new}{direct}{volatile}", format_data_dirs(config)));
    let shards = broker.recovered();
    let cores = if shards.len() == 1 { "1 core".to_owned() } else { format!("{} cores", shards.len()) };
    if let Some(slowest) = shards.iter().map(|shard| &shard.sync).max_by_key(|sync| sync.latency) {
        let method = match slowest.method {
            SyncMethod::LinkedFdatasync => "fdatasync",
            SyncMethod::WriteDsync => "dsync",
        };
        let ms = slowest.latency.as_secs_f64() * 1e3;
        items.push(format!("{cores}, disk sync latency {ms:.2} ms ({method})"));
    }
    items
}

fn format_data_dirs(config: &BrokerConfig) -> String {
    let dirs: Vec<_> =
        config.data_dirs().iter().map(|dir| absolute_path(dir).display().to_string()).collect();
    dirs.join(",")
}

/// Formats the bound addresses, with the listener names if there is more than one listener.
fn format_listeners(addresses: &[Addresses], listeners: &[Listener]) -> String {
    let shared = |(bound, listener): (&Addresses, &Listener)| match addresses {
        [_] => bound.shared.to_string(),
        _ => format!("{} ({})", bound.shared, listener.name),
    };
    addresses.iter().zip(listeners).map(shared).collect::<Vec<_>>().join(", ")
}

/// Handles SIGTERM, SIGINT and SIGHUP, beginning before the broker starts.
struct Signals {
    /// Whether the broker has started and needs an orderly shutdown. Before that, a signal exits the process
    /// immediately and the next start recovers.
    serving: Arc<AtomicBool>,
    first: Receiver<()>,
}

impl Signals {
    fn listen() -> Self {
        let serving = Arc::new(AtomicBool::new(false));
        let (sender, first) = sync_channel(1);
        let is_serving = Arc::clone(&serving);
        std::thread::spawn(|| {
            while signal::wait_for_hangup().is_ok() {
                info!("ignoring SIGHUP; restart the broker to reload its configuration");
            }
        });
        std::thread::spawn(move || {
            match signal::wait() {
                Ok(signal) => info!(?signal, "signal received"),
                Err(error) => {
                    error!(%error, "cannot wait for signals");
                    loop {
                        std::thread::park();
                    }
                }
            }
            if !is_serving.load(Ordering::SeqCst) {
                info!("stopped during startup");
                std::process::exit(0);
            }
            // The main thread is waiting on this channel, or soon will be.
            let _ = sender.send(());
            let _ = signal::wait_for_another();
            warn!(code = SECOND_SIGNAL_EXIT_CODE, "received a second signal; exiting immediately");
            std::process::exit(SECOND_SIGNAL_EXIT_CODE);
        });
        Self { serving, first }
    }
}
