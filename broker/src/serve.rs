//! `corelane serve`: reads the configuration, starts the broker, waits for a signal, stops.
//!
//! Exit codes: 0 stopped as asked, 1 not started or without its folders, [`CONFIGURATION_EXIT_CODE`] not started because of what somebody
//! configured, so that a supervisor need not try again.

mod log_lines;
mod supervisor;

use std::fmt;
use std::io::{IsTerminal as _, Write as _};
use std::net::ToSocketAddrs as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Instant;

use reactor::{SyncMethod, signal};
use tracing::{Level, error, info, warn};

use crate::args::ServeArgs;
use crate::config::listener::{Addresses, Listener};
use crate::config::operation::ConsoleAccess;
use crate::config::{BrokerConfig, ConfigError, Loaded};
use crate::limits;
use crate::start::Broker;
use crate::start::error::StartError;
use log_lines::Manner;

/// As a shell has it for a process that an interrupt ended.
const SECOND_SIGNAL_EXIT_CODE: i32 = 130;
/// `EX_CONFIG` of sysexits.h. The unit names it in `RestartPreventExitStatus`.
const CONFIGURATION_EXIT_CODE: u8 = 78;

/// Serves until SIGTERM or SIGINT. A second one leaves at once, as a crash would: the next start recovers.
pub fn run(args: &ServeArgs) -> ExitCode {
    let started = Instant::now();
    abort_on_panic();
    let sources = args.sources();
    let loaded = sources.load();
    if args.check {
        return check(loaded);
    }
    let (manner, logging) = match &loaded {
        Ok(loaded) => log_lines::begin(Some(&loaded.config.operation)),
        Err(_) => log_lines::begin(sources.operation().as_ref()),
    };
    let loaded = loaded.map_err(NotStarted::from);
    let loaded = loaded.and_then(|loaded| logging.map_err(NotStarted::configuration).map(|()| loaded));
    match loaded.and_then(|loaded| start(loaded, manner)) {
        Ok((broker, config, signals)) => {
            say_ready(&broker, &config, started);
            supervisor::notify(supervisor::READY);
            log_read_ahead(&config, manner);
            let reason = wait(&signals, &broker);
            supervisor::notify(supervisor::STOPPING);
            info!("stopping: answering what is in flight, writing back");
            broker.stop();
            info!("stopped");
            match reason {
                Reason::Asked => ExitCode::SUCCESS,
                Reason::Displaced => ExitCode::FAILURE,
            }
        }
        Err(NotStarted { reason, exit_code }) => {
            match manner {
                Manner::Sentences => say(&reason),
                Manner::LogLines => error!(%reason, "not started"),
            }
            ExitCode::from(exit_code)
        }
    }
}

/// Why a broker ends.
enum Reason {
    Asked,
    /// One of its folders is not where a start looks for it.
    Displaced,
}

/// Returns when the broker is to end.
fn wait(signals: &Signals, broker: &Broker) -> Reason {
    loop {
        match signals.first.recv_timeout(limits::FOLDERS_LOOKED_AT_EVERY) {
            Err(RecvTimeoutError::Timeout) => {}
            Ok(()) | Err(RecvTimeoutError::Disconnected) => return Reason::Asked,
        }
        if let Some(folder) = broker.displaced() {
            let folder = folder.display();
            error!(%folder, "the folder was moved, or a disk mounted over it: the broker ends in its own");
            return Reason::Displaced;
        }
    }
}

/// Why there is no broker: a sentence, and the number that the process ends with.
struct NotStarted {
    reason: String,
    exit_code: u8,
}

impl NotStarted {
    fn configuration(reason: impl fmt::Display) -> Self {
        Self { reason: reason.to_string(), exit_code: CONFIGURATION_EXIT_CODE }
    }
}

impl From<ConfigError> for NotStarted {
    fn from(error: ConfigError) -> Self {
        Self::configuration(error)
    }
}

impl From<StartError> for NotStarted {
    fn from(error: StartError) -> Self {
        let exit_code = if error.is_configuration() { CONFIGURATION_EXIT_CODE } else { 1 };
        Self { reason: error.to_string(), exit_code }
    }
}

/// One line on standard error. Nobody may be reading any more, which is no reason to end.
fn say(sentence: &str) {
    let _ = writeln!(log_lines::stderr(), "corelane: {sentence}");
}

/// `--check`: says whether a start would take the configuration, ends as that would, and changes nothing.
fn check(loaded: Result<Loaded, ConfigError>) -> ExitCode {
    let checked = loaded.map_err(NotStarted::from).and_then(|mut loaded| {
        log_lines::filter(&loaded.config.operation.log_level).map_err(NotStarted::configuration)?;
        loaded.warnings.extend(Broker::check(&loaded.config)?);
        Ok(loaded)
    });
    let Loaded { config, warnings } = match checked {
        Ok(loaded) => loaded,
        Err(NotStarted { reason, exit_code }) => {
            say(&reason);
            return ExitCode::from(exit_code);
        }
    };
    for warning in warnings {
        say(&warning);
    }
    for listener in &config.listeners {
        let (host, port) = (listener.advertised_host.as_str(), listener.advertised_port);
        if (host, port).to_socket_addrs().is_err() {
            say(&format!(
                "clients are told to connect to {host}:{port}, and this machine does not know that name: if they do not \
                 know it either, change advertised.listeners"
            ));
        }
    }
    let listens: Vec<String> = config
        .listeners
        .iter()
        .map(|each| {
            let (address, host, port) = (each.address, &each.advertised_host, each.advertised_port);
            format!("listens on {address}, clients connect to {host}:{port}")
        })
        .collect();
    let text = format!(
        "the configuration is fine: {}; data in {}",
        listens.join("; "),
        config.whole_data_dir().display()
    );
    let _ = writeln!(std::io::stdout(), "{text}");
    ExitCode::SUCCESS
}

/// A thread that ends by a bug would leave half a broker behind; the whole process ends instead, and the next start
/// recovers what was acknowledged.
fn abort_on_panic() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::abort();
    }));
}

fn start(loaded: Loaded, manner: Manner) -> Result<(Broker, BrokerConfig, Signals), NotStarted> {
    for what in loaded.warnings.iter().chain(&Broker::doubts(&loaded.config)) {
        match manner {
            Manner::Sentences if tracing::enabled!(Level::WARN) => say(what),
            Manner::Sentences => {}
            Manner::LogLines => warn!(%what, "configuration"),
        }
    }
    // Before any thread: a thread without the mask would take the signal and end the process.
    signal::block()
        .map_err(|error| NotStarted { reason: format!("cannot mask signals: {error}"), exit_code: 1 })?;
    let signals = Signals::listen();
    // What there is not enough of is said when it is missed, by the accept or the partition that misses it.
    if let Err(error) = reactor::process::raise_descriptor_limit() {
        warn!(%error, "the limit of open files stays as it is");
    }
    let broker = Broker::start(loaded.config.clone())?;
    signals.serving.store(true, Ordering::SeqCst);
    Ok((broker, loaded.config, signals))
}

/// Consumers of old data make the disk read ahead, and commits wait behind that.
fn log_read_ahead(config: &BrokerConfig, manner: Manner) {
    let folder = config.data_dir();
    let Some(bytes) = reactor::blocking::read_ahead_bytes(folder) else { return };
    if bytes <= limits::READ_AHEAD_LOGGED_FROM_BYTES || !tracing::enabled!(Level::WARN) {
        return;
    }
    let (folder, kib) = (folder.display(), bytes >> 10);
    match manner {
        Manner::Sentences => say(&format!(
            "the disk reads far ahead and producers wait behind readers of old data: that of {folder} reads {kib} KiB \
             ahead, and `deploy/tune.sh --apply` sets that to 512"
        )),
        Manner::LogLines => {
            warn!(%folder, kib, "the disk reads far ahead and producers wait behind readers of old data: see deploy/tune.sh");
        }
    }
}

/// On a terminal a line for each fact; else all in one, which scripts wait for.
fn say_ready(broker: &Broker, config: &BrokerConfig, started: Instant) {
    let replayed: u64 = broker.recovered().iter().map(|shard| shard.report.commits).sum();
    if replayed > 0 {
        info!(commits = replayed, "commit logs replayed");
    }
    let mut facts = facts(broker, config);
    facts.push(format!("started in {:.2} s", started.elapsed().as_secs_f64()));
    let mut out = std::io::stdout();
    let text = if out.is_terminal() {
        facts.push("Ctrl-C stops it".to_owned());
        facts.join("\n  ")
    } else {
        facts.join(" | ")
    };
    let _ = writeln!(out, "{text}");
}

fn facts(broker: &Broker, config: &BrokerConfig) -> Vec<String> {
    let listening = listening(&broker.addresses, &config.listeners);
    let mut facts = vec![format!("corelane {} is ready on {listening}", env!("CARGO_PKG_VERSION"))];
    let of_shards = broker.addresses.iter().flat_map(|each| &each.of_shards);
    let ports: Vec<String> = of_shards.map(|address| address.port().to_string()).collect();
    if !ports.is_empty() {
        facts.push(format!("shards on ports {}", ports.join(", ")));
    }
    let admin = broker.admin_address.map_or_else(|| "none".to_owned(), |address| address.to_string());
    facts.push(format!("admin on {admin}"));
    if let Some(address) = broker.admin_address.filter(|_| config.operation.console != ConsoleAccess::Off) {
        let host =
            if address.ip().is_unspecified() { format!("localhost:{}", address.port()) } else { admin };
        facts.push(format!("console at http://{host}"));
    }
    let direct = if config.store.o_direct { "" } else { " (storage.o_direct=false: for trying out only)" };
    let volatile = if config.store.volatile { " (storage.volatile=true: for trying out only)" } else { "" };
    let new = if broker.is_new { " (new)" } else { "" };
    facts.push(format!("data in {}{new}{direct}{volatile}", config.whole_data_dir().display()));
    let shards = broker.recovered();
    let cores = if shards.len() == 1 { "1 core".to_owned() } else { format!("{} cores", shards.len()) };
    if let Some(slowest) = shards.iter().map(|shard| &shard.sync).max_by_key(|sync| sync.latency) {
        let method = match slowest.method {
            SyncMethod::LinkedFdatasync => "fdatasync",
            SyncMethod::WriteDsync => "dsync",
        };
        let ms = slowest.latency.as_secs_f64() * 1e3;
        facts.push(format!("{cores}, a sync of the disk takes {ms:.2} ms ({method})"));
    }
    facts
}

/// Where clients connect; with the listeners' names when there are several.
fn listening(addresses: &[Addresses], listeners: &[Listener]) -> String {
    let shared = |(each, listener): (&Addresses, &Listener)| match addresses {
        [_] => each.shared.to_string(),
        _ => format!("{} ({})", each.shared, listener.name),
    };
    addresses.iter().zip(listeners).map(shared).collect::<Vec<_>>().join(", ")
}

/// SIGTERM and SIGINT, from before the start on.
struct Signals {
    /// There is something to be stopped in order. Before that the process just ends, and the next start recovers.
    serving: Arc<AtomicBool>,
    first: Receiver<()>,
}

impl Signals {
    fn listen() -> Self {
        let serving = Arc::new(AtomicBool::new(false));
        let (asked, first) = sync_channel(1);
        let is_serving = Arc::clone(&serving);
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
                info!("stopped before clients were served");
                std::process::exit(0);
            }
            // The main thread waits for it, or will.
            let _ = asked.send(());
            let _ = signal::wait_for_another();
            warn!(code = SECOND_SIGNAL_EXIT_CODE, "second signal, leaving at once");
            std::process::exit(SECOND_SIGNAL_EXIT_CODE);
        });
        Self { serving, first }
    }
}
