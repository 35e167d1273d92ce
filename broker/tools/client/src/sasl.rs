//! The client's messages in a SASL exchange, without any I/O.

use std::io;

use wire::scram::client::ScramClient;
use wire::scram::{Hash, to_alphanumeric};

use crate::client_settings::Credentials;

/// An exchange with the SCRAM, PLAIN or OAUTHBEARER mechanism.
pub struct Exchange {
    scram: Option<ScramClient>,
    password: String,
}

impl Exchange {
    /// Starts an exchange, and returns it with the client's first message.
    pub fn start(credentials: &Credentials) -> io::Result<(Self, String)> {
        let Credentials { mechanism, user, password } = credentials;
        let nonce = to_alphanumeric(&reactor::blocking::random_bytes::<32>()?);
        let scram = Hash::from_name(mechanism).map(|hash| ScramClient::new(hash, user, nonce));
        let first = match &scram {
            Some(scram) => scram.first_message(),
            None if mechanism == "PLAIN" => format!("\0{user}\0{password}"),
            None => format!("n,,\x01auth=Bearer {password}\x01\x01"),
        };
        Ok((Self { scram, password: password.clone() }, first))
    }

    /// Returns the response to a message of the broker, or `None` once the exchange has succeeded. With SCRAM, this
    /// takes milliseconds of CPU time.
    pub fn respond(&mut self, message: &[u8]) -> Result<Option<String>, String> {
        match &mut self.scram {
            Some(scram) => scram.respond(message, &self.password),
            None if message.is_empty() => Ok(None),
            None => Err("the token was rejected; see the broker log for the reason".to_owned()),
        }
    }
}
