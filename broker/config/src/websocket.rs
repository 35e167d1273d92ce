//! Settings for MQTT and STOMP clients that connect over WebSocket.

use crate::definition::settings;

settings! {
    /// Settings for MQTT and STOMP clients that connect over WebSocket.
    pub struct WebSocketSettings in WEBSOCKET {
        /// The web pages that may connect to MQTT and STOMP listeners, as a comma-separated list of origins in
        /// the form scheme://host or scheme://host:port. These pages may also log in as guest or with the
        /// browser's client certificate. If not set, any page may connect with a password, and only pages
        /// served from loopback may log in as guest.
        "websocket.allowed.origins" => allowed_origins: Vec<String> = None;
    }
}

impl WebSocketSettings {
    /// Rejects an entry that no browser would send. The error has the name of the setting and the reason.
    pub(crate) fn check(&self) -> Result<(), (&'static str, String)> {
        let is_origin = |entry: &str| {
            entry.split_once("://").is_some_and(|(scheme, authority)| {
                let port = authority.rsplit_once(':').unwrap_or_default().1;
                !authority.contains(['/', '*', ' '])
                    && !matches!((scheme, port), ("http", "80") | ("https", "443"))
            })
        };
        let Some(entry) = self.allowed_origins.iter().find(|entry| !is_origin(entry)) else { return Ok(()) };
        let reason = format!(
            "{entry} is not an origin such as https://app.example.com, which has no path, wildcard or default port"
        );
        Err(("websocket.allowed.origins", reason))
    }
}
