//! `corelane http`: a proxy through which HTTP clients produce and consume.
//!
//! The proxy is an ordinary Kafka client that logs in with the credentials of each request, so the brokers apply
//! their ACLs and quotas. It stores nothing: a consumer's position is a cursor that the consumer sends back, or a
//! group's committed offsets. Any number of proxies can therefore run behind a load balancer.
//!
//! Unlike the other commands, it is asynchronous, on one tokio thread, because it holds thousands of long polls and
//! each one waits for several leaders. A request passes through `server`, `access` and `routes` to `produce`,
//! `consume` or `groups`, which call the brokers through `client`.
//!
//! See `design/tools.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod access;
pub mod args;
mod body;
mod client;
mod connection;
mod consume;
mod cursor;
mod error;
mod groups;
mod limits;
mod memory;
mod metrics;
mod page;
mod pool;
mod produce;
mod query;
mod remainder;
mod response;
mod routes;
mod server;

use std::collections::BTreeMap;
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::PathBuf;
use std::rc::Rc;

use broker_client::client_properties::ClientProperties;
use broker_client::error::CliError;
use broker_client::output::note;
use broker_client::{client_settings, contexts};
use broker_config::security::SecuritySettings;
use broker_security::auth::certificates::Certificates;
use reactor::signal;
use tokio::sync::watch;
use wire_client::sasl::Mechanism;

pub use crate::access::parse_authorization;
use crate::args::HttpArgs;

/// The state that all requests share.
struct Proxy {
    policy: access::Policy,
    brokers: Rc<client::Brokers>,
    producers: produce::Producers,
    remainders: remainder::Remainders,
    metrics: metrics::Metrics,
    /// Becomes true on SIGTERM or Ctrl-C.
    stopping: watch::Receiver<bool>,
}

impl Proxy {
    fn new(policy: access::Policy, brokers: client::Brokers, stopping: watch::Receiver<bool>) -> Self {
        Self {
            policy,
            brokers: Rc::new(brokers),
            producers: produce::Producers::default(),
            remainders: remainder::Remainders::default(),
            metrics: metrics::Metrics::default(),
            stopping,
        }
    }
}

/// Runs `corelane http` until SIGTERM or Ctrl-C.
pub fn run(args: &HttpArgs) -> Result<(), CliError> {
    let (server, security) = contexts::resolve(&args.server)?;
    let server = server.unwrap_or_else(|| client_settings::server().to_owned());
    if !server.split(',').all(|address| address.contains(':') && !address.contains('/')) {
        return Err(CliError::Usage("--server expects host:port, such as 127.0.0.1:9092".to_owned()));
    }
    let properties = ClientProperties::load(&security)?;
    if security.sasl_user.is_some()
        || security.sasl_password_file.is_some()
        || properties.login(Mechanism::DEFAULT).is_ok()
        || properties.login(Mechanism::OAuthBearer).is_ok()
    {
        return Err(CliError::Usage(
            "the proxy logs in with the credentials of each request; remove the SASL user, password and OAuth \
             client from its options, environment, context and --command-config"
                .to_owned(),
        ));
    }
    let tls = properties.uses_tls.then(|| properties.tls_config()).transpose()?;
    if tls.as_ref().is_some_and(|tls| tls.client_auth_cert_resolver.has_certs()) {
        note("unless the listener requires SASL, every caller has the permissions of the client certificate");
    }
    let certificates = args.https_cert.is_some().then(|| load_certificates(args)).transpose()?;
    let listener = bind(args)?;
    let address = listener.local_addr()?;
    let policy = access::Policy::new(args, address, properties.mechanism(&security)?);
    reactor::process::raise_descriptor_limit()?;
    let proxy = Proxy::new(policy, client::Brokers::new(&server, tls), watch_signals()?);
    let runtime = new_runtime()?;
    if !proxy.policy.admits_anonymous && runtime.block_on(proxy.brokers.admit_anonymous()) {
        return Err(CliError::Usage(format!(
            "{server} does not ask the proxy's clients to log in, and other machines can reach {address}; use a \
             listener with SASL, or pass --allow-host with the proxy's host name to serve anyone"
        )));
    }
    let scheme = if certificates.is_some() { "https" } else { "http" };
    note(&format!("the HTTP proxy for {server} is ready on {scheme}://{address}"));
    let outcome =
        tokio::task::LocalSet::new().block_on(&runtime, server::serve(proxy, listener, certificates));
    runtime.shutdown_background();
    Ok(outcome?)
}

/// Starts a proxy for the plaintext Kafka listener `broker`, on a thread that runs until the process exits. Returns its
/// address, which is a free port on the broker's host.
pub fn spawn(broker: SocketAddr) -> io::Result<SocketAddr> {
    let listener = TcpListener::bind((broker.ip(), 0))?;
    listener.set_nonblocking(true)?;
    let (address, runtime) = (listener.local_addr()?, new_runtime()?);
    std::thread::Builder::new().name("http".to_owned()).spawn(move || {
        let args = HttpArgs { listen: address.to_string(), ..HttpArgs::default() };
        let policy = access::Policy::new(&args, address, Mechanism::DEFAULT);
        // Dropping the sender would stop the proxy.
        let (_sender, stopping) = watch::channel(false);
        let proxy = Proxy::new(policy, client::Brokers::new(&broker.to_string(), None), stopping);
        if let Err(error) =
            tokio::task::LocalSet::new().block_on(&runtime, server::serve(proxy, listener, None))
        {
            note(&format!("the HTTP proxy failed: {error}"));
        }
    })?;
    Ok(address)
}

fn new_runtime() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .max_blocking_threads(limits::BLOCKING_THREADS_MAX)
        .build()
}

fn bind(args: &HttpArgs) -> Result<TcpListener, CliError> {
    let default_host = if args.listen.starts_with(':') { "0.0.0.0" } else { "" };
    let address = format!("{default_host}{}", args.listen);
    let listener = TcpListener::bind(&address)
        .map_err(|error| CliError::Failed(format!("cannot listen on {address}: {error}; check --listen")))?;
    if !listener.local_addr()?.ip().is_loopback() && args.https_cert.is_none() && !args.allow_plaintext {
        return Err(CliError::Usage(format!(
            "other machines can reach {address}, and would send their passwords unencrypted; pass --https-cert, or \
             --allow-plaintext on a trusted network"
        )));
    }
    listener.set_nonblocking(true)?;
    Ok(listener)
}

fn load_certificates(args: &HttpArgs) -> Result<Certificates, CliError> {
    let path = |file: &Option<PathBuf>| file.as_ref().map(|file| file.display().to_string());
    let (keystore_file, key_file) = (path(&args.https_cert), path(&args.https_key));
    SecuritySettings::from_properties(&BTreeMap::new())
        .and_then(|defaults| {
            Certificates::open(SecuritySettings { keystore_file, key_file, ..defaults }, false)
        })
        .map_err(|(setting, reason)| {
            let file = if setting == "ssl.key.location" { &args.https_key } else { &args.https_cert };
            CliError::Usage(format!("cannot use {} for HTTPS: {reason}", path(file).unwrap_or_default()))
        })
}

/// Returns a flag that the first signal sets. A second signal ends the process. No other thread may exist yet.
fn watch_signals() -> Result<watch::Receiver<bool>, CliError> {
    signal::block()?;
    // Nothing waits for SIGHUP, which is thereby ignored, as in the broker.
    signal::block_hangup()?;
    let (sender, receiver) = watch::channel(false);
    std::thread::spawn(move || {
        let _ = signal::wait();
        sender.send_replace(true);
        let _ = signal::wait_for_another();
        std::process::exit(1);
    });
    Ok(receiver)
}
