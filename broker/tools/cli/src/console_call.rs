//! Runs one web console command in a child process, which `broker/admin/src/console.rs` starts.
//!
//! The first line of standard input is a JSON object. Its `way` field comes from the broker and says how to
//! connect to it, and for which address. Its `call` field comes from the browser and is untrusted until the broker
//! has authenticated its credentials. For that reason, only commands that name no local file are allowed, and their
//! connection and schema registry options are ignored. The rest of standard input is the command's input.
//!
//! A request for the admin `api` has the field `http` instead of `call`.

use std::sync::OnceLock;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_client::client_settings::{self, CLI_CLIENT_ID, ClientSettings};
use broker_client::connection::{self, Connection};
use broker_client::error::CliError;
use broker_client::operation;
use broker_client::output::{self, OutputFormat};
use broker_operations::access::CheckCaller;
use broker_operations::connections::CONSOLE_CLIENT_ID;
use serde_json::Value;
use wire::kafka::ErrorCode;
use wire_client::properties::Login;
use wire_client::sasl::Credentials;
use wire_tls::trust;

use crate::args::disks::DisksCommand;
use crate::args::functions::FunctionCommand;
use crate::args::user::UserCommand;
use crate::args::{Args, ClusterCommand, Command};
use crate::commands::amqp;

pub(crate) fn run() -> Result<(), CliError> {
    // Make the OOM killer choose this process rather than the broker.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    // This fails only if the limit is already lower.
    let _ = reactor::process::limit_memory(broker_admin::limits::CONSOLE_MEMORY_BYTES_MAX);
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    let header: Value = serde_json::from_str(&line).map_err(|error| CliError::Usage(error.to_string()))?;
    let (endpoint, call) = (&header["way"], &header["call"]);
    if let Some(http) = header.get("http") {
        let mechanisms: Vec<_> =
            strings(&endpoint["mechanisms"]).filter_map(|name| name.parse().ok()).collect();
        return crate::api::serve(http, &mechanisms, |command, login| {
            execute(endpoint, CLI_CLIENT_ID, command, login)
        });
    }
    let args = Args::parse_words(strings(&call["words"])).map_err(CliError::Usage)?;
    let command = args
        .command
        .filter(is_allowed_in_console)
        .ok_or_else(|| CliError::Usage("this command is not available in the console".to_owned()))?;
    let login = call.get("login").filter(|login| login.is_object());
    let outcome = execute(endpoint, CONSOLE_CLIENT_ID, &command, login.map(parse_login).transpose()?);
    let is_rejection = |error: &CliError| error.has_code(&[ErrorCode::SaslAuthenticationFailed]);
    // The rejected login may have been another one, such as that of a link.
    if call["session"].is_string()
        && outcome.as_ref().is_err_and(is_rejection)
        && Connection::open(client_settings::server()).is_err_and(|error| is_rejection(&error))
    {
        std::process::exit(broker_admin::limits::CONSOLE_LOGIN_REJECTED);
    }
    outcome
}

/// Runs a command against the broker that `endpoint` describes.
fn execute(
    endpoint: &Value,
    client_id: &'static str,
    command: &Command,
    login: Option<Credentials>,
) -> Result<(), CliError> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let trusted = strings(&endpoint["trusted"])
        .filter_map(|certificate| BASE64_STANDARD.decode(certificate).ok())
        .map(Into::into);
    let tls = endpoint["trusted"].is_array().then(|| trust::client_config(trusted.collect())).transpose()?;
    let address_overrides = endpoint["detours"].as_array().into_iter().flatten();
    client_settings::install(ClientSettings {
        server: text(&endpoint["detours"][0][0]),
        client_id,
        tls,
        login: login.map(Login::Fixed),
        address_overrides: address_overrides.map(|pair| (text(&pair[0]), text(&pair[1]))).collect(),
    });
    if let Some(urls) = endpoint["registry"]["url"].as_str() {
        broker_schema::printing::init_for_console(
            urls,
            endpoint["registry"]["config"].as_str().map(std::path::Path::new),
        );
    }
    output::set_format(OutputFormat::Json);
    endpoint["caller"].as_str().map_or_else(|| super::execute(command), |caller| execute_for(caller, command))
}

/// Runs a command, unless ACLs favor this node's address over the IP address `caller`.
fn execute_for(caller: &str, command: &Command) -> Result<(), CliError> {
    static DENIAL: OnceLock<String> = OnceLock::new();
    let (request, purpose) =
        (CheckCaller { host: caller.to_owned() }, format!("act for a client at {caller}"));
    let check = move |connection: &mut Connection| {
        operation::call_on(connection, &request, &purpose).inspect_err(|error| {
            if error.has_code(&[ErrorCode::ClusterAuthorizationFailed]) {
                let _ = DENIAL.set(error.to_string());
            }
        })
    };
    if check(&mut Connection::open(client_settings::server())?)?.depends_on_host {
        // Each node may see this process at a different address.
        connection::require(move |connection| check(connection).map(drop));
    }
    let outcome = super::execute(command);
    // Some commands skip the nodes to which they cannot connect.
    DENIAL.get().map_or(outcome, |denial| Err(CliError::AccessDenied(denial.clone())))
}

fn parse_login(login: &Value) -> Result<Credentials, CliError> {
    let field = |name: &str| login[name].as_str().unwrap_or_default();
    let mechanism = field("mechanism").parse().map_err(CliError::AccessDenied)?;
    Ok(Credentials::new(mechanism, field("user"), field("password")))
}

fn strings(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn is_allowed_in_console(command: &Command) -> bool {
    use Command as C;
    match command {
        C::Topic(_)
        | C::Group(_)
        | C::Queue(_)
        | C::Half(_)
        | C::Transactions(_)
        | C::Config(_)
        | C::Quota(_)
        | C::Link(_)
        | C::Mqtt(_)
        | C::Forward(_)
        | C::Namespace(_)
        | C::Remote(_)
        | C::Connection(_)
        | C::Acl(_)
        | C::Search(_)
        | C::Find(_)
        | C::Flow(_)
        | C::Route(_)
        | C::Discards(_)
        | C::Timers(_)
        | C::Status(_) => true,
        C::Cluster(noun) => matches!(
            noun.verb,
            ClusterCommand::Status { .. }
                | ClusterCommand::Losses
                | ClusterCommand::ClearLosses { .. }
                | ClusterCommand::MayStop { .. }
                | ClusterCommand::Balance { .. }
        ),
        C::Backup(args) => !args.verb.uses_files(),
        C::Disks(verb) => matches!(verb, DisksCommand::List(_)),
        C::Amqp(args) => !amqp::uses_local_resources(&args.verb),
        C::Produce(args) => args.files.is_empty(),
        C::Consume(args) => args.exit && args.group.is_none() && args.share_group.is_none(),
        // A console command is killed at its time limit, which would leave a transaction open.
        C::Redrive(args) => args.dead || args.record.is_some() || args.time_limit_ms.is_some(),
        C::Function(noun) => match noun.verb {
            // A browser must never start a program on the broker's host.
            FunctionCommand::Run(_) => false,
            FunctionCommand::List | FunctionCommand::Describe { .. } | FunctionCommand::Delete { .. } => true,
        },
        C::User(noun) => match &noun.verb {
            UserCommand::Create(args) | UserCommand::Password { args, .. } => args.password_file.is_none(),
            UserCommand::List
            | UserCommand::Describe { .. }
            | UserCommand::Grant { .. }
            | UserCommand::Revoke { .. }
            | UserCommand::Can(_)
            | UserCommand::Disable(_)
            | UserCommand::Enable { .. }
            | UserCommand::Delete(_) => true,
        },
        C::Serve(_)
        | C::Apply(_)
        | C::Upgrade { .. }
        | C::Health(_)
        | C::Http(_)
        | C::Context(_)
        | C::Debug(_)
        | C::Completions { .. }
        | C::Man { .. }
        | C::Version
        | C::ConfigDocs
        | C::ConsoleCall => false,
    }
}
