//! A command that the console runs, in a process of its own (`control/admin/console.rs`, decision 0030).
//!
//! The first line of standard input is JSON: `way`, by which the broker says where it is, and `call`, which is the browser's, and a
//! stranger's until the broker has taken its login. So only such commands run as name no file, and whatever they say of servers and logins
//! is passed over. What follows that line is the command's input.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use clap::Parser as _;
use serde_json::Value;

use super::access::{self, Access, Login};
use super::error::CliError;
use super::output::{self, Form};
use crate::args::security::UserCommand;
use crate::args::{Args, ClusterCommand, Command};

pub(super) fn run() -> Result<(), CliError> {
    // When memory runs out it is not the broker that goes.
    let _ = std::fs::write("/proc/self/oom_score_adj", "1000");
    // Refused only where it has less already.
    let _ = reactor::process::limit_memory(crate::control::limits::CONSOLE_MEMORY_BYTES_MAX);
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    let said: Value = serde_json::from_str(&line).map_err(|error| CliError::Usage(error.to_string()))?;
    let (way, call) = (&said["way"], &said["call"]);
    let args = Args::try_parse_from(["corelane"].into_iter().chain(texts(&call["words"])));
    let args = args.map_err(|error| {
        let text = error.to_string();
        CliError::Usage(
            text.split("\n\n").next().unwrap_or_default().trim_start_matches("error: ").to_owned(),
        )
    })?;
    let command = args
        .command
        .filter(is_of_console)
        .ok_or_else(|| CliError::Usage("the console does not run that".to_owned()))?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let login = call.get("login").filter(|login| login.is_object());
    let trusted = texts(&way["trusted"]).filter_map(|each| BASE64_STANDARD.decode(each).ok()).map(Into::into);
    let tls = way["trusted"].is_array().then(|| access::trusting(Some(trusted.collect()))).transpose()?;
    let detours = way["detours"].as_array().into_iter().flatten();
    access::begin(Access {
        server: text(&way["detours"][0][0]),
        tls: tls.map(|tls| tls.with_no_client_auth().into()),
        login: login.map(|of| Login {
            mechanism: text(&of["mechanism"]),
            user: text(&of["user"]),
            password: text(&of["password"]),
        }),
        detours: detours.map(|pair| (text(&pair[0]), text(&pair[1]))).collect(),
    });
    output::set_form(Form::Json);
    super::carry_out(&command)
}

fn texts(list: &Value) -> impl Iterator<Item = &str> {
    list.as_array().into_iter().flatten().filter_map(Value::as_str)
}

fn is_of_console(command: &Command) -> bool {
    use Command as C;
    match command {
        C::Topic(_)
        | C::Group(_)
        | C::Transactions(_)
        | C::Config(_)
        | C::Quota(_)
        | C::Connection(_)
        | C::Acl(_)
        | C::Status(_) => true,
        C::Cluster(noun) => matches!(
            noun.verb,
            ClusterCommand::Status | ClusterCommand::MayStop { .. } | ClusterCommand::Balance { .. }
        ),
        C::Produce(args) => args.files.is_empty(),
        C::Consume(args) => args.exit && args.group.is_none(),
        C::User(noun) => match &noun.verb {
            UserCommand::Create(args) | UserCommand::Password(args) => args.password_file.is_none(),
            UserCommand::List | UserCommand::Delete { .. } => true,
        },
        C::Serve(_)
        | C::Health(_)
        | C::Context(_)
        | C::Backup(_)
        | C::Debug(_)
        | C::Completions { .. }
        | C::Man { .. }
        | C::ConfigDocs
        | C::ConsoleCall => false,
    }
}
