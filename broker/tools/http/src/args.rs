//! Arguments of `corelane http`.

use std::path::PathBuf;

use broker_client::args::ServerArgs;
use clap::Args;

/// Options of `corelane http`.
#[derive(Debug, Clone, Default, Args)]
#[command(after_help = "\
The proxy has no SASL user of its own. It logs in to the brokers with each request's Basic or Bearer credentials.

Examples:
  corelane http
  curl -d hello localhost:8082/topics/orders
  curl localhost:8082/topics/orders/records

See docs/reference/http.md for all endpoints.")]
pub struct HttpArgs {
    /// Address to listen on; any address but loopback requires --https-cert or --allow-plaintext
    #[arg(long, value_name = "HOST:PORT", default_value = "127.0.0.1:8082")]
    pub listen: String,
    /// Serve HTTPS with the certificate chain in this PEM file, which is reloaded when it changes
    #[arg(long, value_name = "FILE")]
    pub https_cert: Option<PathBuf>,
    /// Private key for --https-cert, if it is in a separate file
    #[arg(long, value_name = "FILE", requires = "https_cert")]
    pub https_key: Option<PathBuf>,
    /// Serve plain HTTP to other machines, for example behind a proxy that terminates TLS
    #[arg(long, conflicts_with = "https_cert")]
    pub allow_plaintext: bool,
    /// Accept requests without credentials for this host name, or for all with '*', in addition to localhost and IP
    /// addresses; without it, only a proxy on loopback accepts such requests (repeatable)
    #[arg(long, value_name = "NAME", value_delimiter = ',', value_parser = parse_host)]
    pub allow_host: Vec<String>,
    /// Accept requests from the web pages of this origin (repeatable)
    #[arg(long, value_name = "SCHEME://HOST[:PORT]", value_delimiter = ',', value_parser = parse_origin)]
    pub allow_origin: Vec<String>,
    /// Connection options.
    #[command(flatten)]
    pub server: ServerArgs,
}

fn parse_host(text: &str) -> Result<String, &'static str> {
    if text != "*" && text.contains([':', '/', '*']) {
        return Err("expected a host name without a port, or * alone");
    }
    Ok(text.to_ascii_lowercase())
}

fn parse_origin(text: &str) -> Result<String, &'static str> {
    let origin = text.trim_end_matches('/');
    match origin.split_once("://") {
        Some((_, host)) if !host.contains(['/', '*']) => Ok(origin.to_ascii_lowercase()),
        _ => Err("expected an origin such as https://app.example.com, without a path or wildcards"),
    }
}
