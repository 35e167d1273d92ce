//! Recognizes the requests that a web page makes through a visitor's browser, for all HTTP listeners.
//!
//! A browser marks a request to another site with `Origin` or `Sec-Fetch-Site`, which a page can neither set nor
//! remove. After DNS rebinding, a page's requests are same-origin, but they carry the attacker's name in `Host`.

use std::net::{IpAddr, Ipv4Addr};

/// The request headers that identify a web page.
#[derive(Debug, Clone, Copy)]
pub struct WebHeaders<'a> {
    host: Option<&'a str>,
    origin: Option<&'a str>,
    fetch_site: Option<&'a str>,
}

impl<'a> WebHeaders<'a> {
    /// Reads the headers through `header`, which takes a lowercase name.
    pub fn new<V: AsRef<[u8]> + ?Sized + 'a>(header: impl Fn(&'static str) -> Option<&'a V>) -> Self {
        let text = |name| header(name).map(|value| std::str::from_utf8(value.as_ref()).unwrap_or_default());
        Self { host: text("host"), origin: text("origin"), fetch_site: text("sec-fetch-site") }
    }

    /// Returns whether a page of another origin has made the request.
    pub fn is_cross_site(&self) -> bool {
        // `Sec-Fetch-Site` stays correct behind a proxy that rewrites `Host`, but browsers omit it over plain HTTP.
        match (self.fetch_site, self.origin) {
            (Some(site), _) => !matches!(site, "none" | "same-origin"),
            (None, Some(origin)) => {
                let both = origin.split_once("://").zip(self.host);
                both.is_none_or(|((_, authority), host)| !authority.eq_ignore_ascii_case(host))
            }
            (None, None) => false,
        }
    }

    /// Returns whether a browser has marked the request as made by a page, of any origin.
    pub fn is_from_page(&self) -> bool {
        self.origin.is_some() || self.fetch_site.is_some_and(|site| site != "none")
    }

    /// Returns the IP address to which the request is addressed, as [`literal_address`] does.
    pub fn host_address(&self) -> Option<IpAddr> {
        literal_address(self.host?)
    }

    /// Returns the name to which the request is addressed, unless it is `localhost` or an IP address. Only such a
    /// request can come from DNS rebinding.
    pub fn foreign_host(&self) -> Option<&'a str> {
        self.host.filter(|host| literal_address(host).is_none()).map(without_port)
    }

    /// Returns why a listener without authentication must reject the request, if so. `trusts_loopback` says that
    /// the listener relies on being reachable only from this machine.
    pub fn rejection(&self, trusts_loopback: bool) -> Option<&'static str> {
        if self.is_cross_site() {
            return Some("This port does not accept requests from the pages of other sites.");
        }
        (trusts_loopback && self.foreign_host().is_some()).then_some(
            "To prevent DNS rebinding, this port accepts only localhost or an IP address as the host.",
        )
    }
}

/// Returns the IP address in `host[:port]`, or `None` if the host is a DNS name other than `localhost`.
pub fn literal_address(authority: &str) -> Option<IpAddr> {
    match without_port(authority) {
        host if host.eq_ignore_ascii_case("localhost") => Some(Ipv4Addr::LOCALHOST.into()),
        host => host.trim_matches(['[', ']']).parse().ok(),
    }
}

/// Returns the host in `host[:port]`.
pub fn without_port(authority: &str) -> &str {
    authority
        .rsplit_once(':')
        .filter(|(_, port)| port.parse::<u16>().is_ok())
        .map_or(authority, |(host, _)| host)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_same_origin_is_not_cross_site() {
        let is_cross =
            |origin, fetch_site| WebHeaders { host: Some("a:1"), origin, fetch_site }.is_cross_site();
        assert!(
            !is_cross(None, None) && !is_cross(None, Some("none")) && !is_cross(Some("http://A:1"), None)
        );
        assert!(!is_cross(Some("https://proxy"), Some("same-origin")));
        assert!(is_cross(Some("http://a:2"), None) && is_cross(Some("null"), None));
        assert!(is_cross(None, Some("same-site")) && is_cross(Some("http://a:1"), Some("cross-site")));
    }

    #[test]
    fn names_that_resemble_addresses_are_not_literal() {
        for host in ["localhost", "LOCALHOST:1", "10.0.0.1:1", "[::1]", "[::1]:1"] {
            assert!(literal_address(host).is_some(), "{host}");
        }
        for host in ["", "localhost.example", "127.0.0.1.example:1", "localhost:1@example"] {
            assert!(literal_address(host).is_none(), "{host}");
        }
    }
}
