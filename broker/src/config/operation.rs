//! Settings for those who run a node: where it is looked at, and how it talks.

use std::fmt;
use std::net::{Ipv6Addr, SocketAddr, ToSocketAddrs as _};

use crate::config::definition::{Check, choice, settings};

choice! {
    /// How log lines look.
    pub enum LogFormat {
        /// For people.
        Text = "text",
        /// One JSON object a line, for collectors.
        Json = "json",
    }
}

choice! {
    /// To whom the console is shown.
    pub enum ConsoleAccess {
        /// Browsers on this machine.
        Loopback = "loopback",
        /// Whoever reaches the admin port.
        Open = "open",
        /// Nobody.
        Off = "off",
    }
}

settings! {
    /// Where a node is looked at, and how it talks.
    pub struct OperationSettings in OPERATION {
        /// Where metrics and health are served over HTTP, as host:port; an empty host is every address of the machine, port 0
        /// is any, none is nowhere. Whoever reaches it may read all of them.
        "admin.listener" => admin_listener: String = Some("127.0.0.1:9644"), check: Check::NotEmpty;
        /// To whom the admin port shows the console. loopback: to browsers on this machine, or tunnelled to it. open: to whoever
        /// reaches it, who then is a client on this machine, with the rights of the login if there is one. off: to nobody.
        "console" => console: ConsoleAccess = Some("loopback"), check: Check::OneOf(ConsoleAccess::WORDS);
        /// The listener whose client the console is. Unless it is set, the first with logins, or else the first.
        "console.listener.name" => console_listener: Option<String> = None;
        /// For so many pairs of group and topic at most the lag is a metric, with their names, whatever ACLs say. 0: for none.
        "metrics.lag.series.max" => lag_series_max: u32 = Some("1000"), check: Check::Between(0, 10_000);
        /// text: log lines for people. json: one object a line.
        "log.format" => log_format: LogFormat = Some("text"), check: Check::OneOf(LogFormat::WORDS);
        /// Which log lines are written: error, warn, info, debug or trace, also by module, as in
        /// info,broker::net=debug. The variable RUST_LOG is stronger.
        "log.level" => log_level: String = Some("info"), check: Check::NotEmpty;
    }
}

impl OperationSettings {
    /// The address of the admin port; `None` when there is to be none.
    ///
    /// # Errors
    /// What is wrong with the setting.
    pub fn admin_address(&self) -> Result<Option<SocketAddr>, String> {
        if self.admin_listener.eq_ignore_ascii_case("none") {
            return Ok(None);
        }
        let wrong = |error: &dyn fmt::Display| format!("{error}; write it as host:port, or none");
        if let Some(port) = self.admin_listener.strip_prefix(':') {
            let port = port.parse::<u16>().map_err(|error| wrong(&error))?;
            return Ok(Some(SocketAddr::new(Ipv6Addr::UNSPECIFIED.into(), port)));
        }
        let found = self.admin_listener.to_socket_addrs();
        let address = found.map_err(|error| wrong(&error))?.next();
        address.map(Some).ok_or_else(|| "this host has no address on this machine".to_owned())
    }
}
