//! The addresses, credentials and TLS settings of the two brokers. Errors never quote a URL, which may have a password.

use std::path::Path;
use std::sync::Arc;

use broker_client::args::{SecurityArgs, ServerArgs};
use broker_client::client_properties::ClientProperties;
use broker_client::client_settings::{self, read_password};
use broker_client::contexts;
use broker_client::error::CliError;
use percent_encoding::percent_decode_str;
use rustls::ClientConfig;
use wire_client::properties::Login;

use super::args::ShovelArgs;

/// The default user, and its well-known password.
const GUEST: &str = "guest";

/// One of the two brokers.
pub(super) struct Endpoint {
    /// `source` or `target`.
    pub(super) role: &'static str,
    /// `--from` or `--to`.
    pub(super) option: &'static str,
    /// The `host:port` of at least one node. They are tried in order.
    pub(super) addresses: Vec<String>,
    /// The only virtual host to use, if there is one.
    pub(super) vhost: Option<String>,
    pub(super) user: String,
    pub(super) password: String,
    pub(super) tls: Option<Arc<ClientConfig>>,
}

/// The parts of an AMQP URL.
#[derive(Debug, PartialEq)]
struct Url {
    uses_tls: bool,
    user: Option<String>,
    addresses: Vec<String>,
    vhost: Option<String>,
}

impl Endpoint {
    pub(super) fn source(args: &ShovelArgs, vhost: Option<&str>) -> Result<Self, CliError> {
        let mut url = Url::parse("--from", &args.from)?;
        if vhost.is_some_and(|vhost| vhost.is_empty() || url.vhost.as_ref().is_some_and(|own| own != vhost)) {
            return Err(CliError::Usage(
                "--vhost must not be empty, or differ from the one in --from".to_owned(),
            ));
        }
        url.vhost = url.vhost.or(vhost.or((!args.all).then_some("/")).map(str::to_owned));
        let properties = source_properties(args)?;
        let has_https = args.from_management.as_ref().is_some_and(|url| url.starts_with("https://"));
        url.require_tls("--from", properties.uses_tls && !has_https)?;
        let (user, password) = url.login("--from", args.from_password_file.as_deref())?;
        let tls = url.uses_tls.then(|| properties.tls_config()).transpose()?;
        Ok(Self {
            role: "source",
            option: "--from",
            addresses: url.addresses,
            vhost: url.vhost,
            user,
            password,
            tls,
        })
    }

    pub(super) fn target(args: &ShovelArgs, server: &ServerArgs) -> Result<Self, CliError> {
        let url = Url::parse("--to", &args.to)?;
        let (_, mut security) = contexts::resolve(server)?;
        let has_own_login = url.user.is_some() || args.to_password_file.is_some();
        if has_own_login && !url.uses_tls {
            // A plaintext target with its own user is not the broker of the context, as in a rollback.
            security = SecurityArgs::default();
        }
        security.tls_ca = args.to_tls_ca.clone().or(security.tls_ca);
        if args.to_tls_cert.is_some() {
            (security.tls_cert, security.tls_key) = (args.to_tls_cert.clone(), None);
        }
        let properties = ClientProperties::load(&security)?;
        url.require_tls("--to", properties.uses_tls)?;
        let (user, password) = match client_settings::login().filter(|_| !has_own_login) {
            Some(Login::Fixed(credentials)) if credentials.password().is_some() => {
                (credentials.user.clone(), credentials.password().unwrap_or_default().to_owned())
            }
            Some(_) => {
                return Err(CliError::Usage(
                    "AMQP cannot use a token; name a user in --to, and pass --to-password-file".to_owned(),
                ));
            }
            None => url.login("--to", args.to_password_file.as_deref())?,
        };
        let tls = url.uses_tls.then(|| properties.tls_config()).transpose()?;
        Ok(Self {
            role: "target",
            option: "--to",
            addresses: url.addresses,
            vhost: url.vhost,
            user,
            password,
            tls,
        })
    }
}

/// Returns the TLS settings for the source and for its management API.
pub(super) fn source_properties(args: &ShovelArgs) -> Result<ClientProperties, CliError> {
    let (tls_ca, tls_cert) = (args.from_tls_ca.clone(), args.from_tls_cert.clone());
    ClientProperties::load(&SecurityArgs { tls_ca, tls_cert, ..Default::default() })
}

impl Url {
    fn parse(option: &str, text: &str) -> Result<Self, CliError> {
        let invalid =
            || CliError::Usage(format!("invalid {option}: expected amqp[s]://[USER@]HOST[:PORT][/VHOST]"));
        let decode =
            |part: &str| percent_decode_str(part).decode_utf8().map(String::from).map_err(|_| invalid());
        let (uses_tls, default_port, rest) = match text.split_once("://") {
            Some(("amqp", rest)) => (false, 5672, rest),
            Some(("amqps", rest)) => (true, 5671, rest),
            _ => return Err(invalid()),
        };
        let (user, rest) = match rest.rsplit_once('@') {
            Some(("guest:guest", rest)) => (Some(GUEST.to_owned()), rest),
            Some((user, _)) if user.contains(':') => {
                return Err(CliError::Usage(format!(
                    "{option} contains a password, which other users of this host can see; use {option}-password-file"
                )));
            }
            Some((user, rest)) => (Some(decode(user)?), rest),
            None => (None, rest),
        };
        if rest.contains('?') {
            return Err(invalid());
        }
        let (hosts, vhost) = rest.split_once('/').unwrap_or((rest, ""));
        let address = |host: &str| match host.rsplit_once(':').filter(|_| !host.ends_with(']')) {
            None if !host.is_empty() => Ok(format!("{host}:{default_port}")),
            Some((name, port)) if !name.is_empty() && port.parse::<u16>().is_ok() => Ok(host.to_owned()),
            _ => Err(invalid()),
        };
        let addresses = hosts.split(',').map(address).collect::<Result<_, _>>()?;
        Ok(Self { uses_tls, user, addresses, vhost: Some(decode(vhost)?).filter(|vhost| !vhost.is_empty()) })
    }

    fn require_tls(&self, option: &str, is_required: bool) -> Result<(), CliError> {
        if is_required && !self.uses_tls {
            return Err(CliError::Usage(format!("TLS is configured, so {option} must start with amqps://")));
        }
        Ok(())
    }

    /// Returns the user name and the password.
    fn login(&self, option: &str, password_file: Option<&Path>) -> Result<(String, String), CliError> {
        let user = self.user.as_deref().unwrap_or(GUEST);
        let password = match password_file {
            Some(file) => read_password(file)?,
            None if user == GUEST => GUEST.to_owned(),
            None => return Err(CliError::Usage(format!("the user '{user}' needs {option}-password-file"))),
        };
        Ok((user.to_owned(), password))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_has_default_ports_and_escapes() {
        let expected = Url {
            uses_tls: true,
            user: Some("a@b".to_owned()),
            addresses: ["one:5671", "[::1]:5671", "[::1]:7"].map(str::to_owned).into(),
            vhost: Some("/".to_owned()),
        };
        assert_eq!(Url::parse("--to", "amqps://a%40b@one,[::1],[::1]:7/%2F").unwrap(), expected);
    }

    #[test]
    fn invalid_url_is_rejected_without_quoting_it() {
        for url in
            ["amqp://a:secret@b", "amqp://a:secret/@b", "amqp://a:secret", "secret", "amqp://a/?secret"]
        {
            assert!(!Url::parse("--to", url).unwrap_err().to_string().contains("secret"), "{url}");
        }
    }
}
