//! The client side of SCRAM, as a state machine that turns server messages into client messages.

use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use subtle::ConstantTimeEq as _;

use super::{Credential, Hash};
use crate::limits::SCRAM_ITERATIONS_MAX;

/// The base64 encoding of the GS2 header `n,,`, which declares no channel binding.
const NO_BINDING: &str = "biws";

/// The client's state in a SCRAM exchange.
pub struct ScramClient {
    hash: Hash,
    /// The `client-first-message-bare`: `n=USER,r=NONCE`.
    client_first_bare: String,
    nonce: String,
    state: State,
}

enum State {
    /// Waiting for the server-first message with the salt.
    AwaitingServerFirst,
    /// Waiting for the server-final message, which must carry this signature.
    AwaitingServerFinal(Vec<u8>),
}

impl ScramClient {
    /// Starts an exchange. `nonce` must be random, printable and free of commas.
    pub fn new(hash: Hash, user: &str, nonce: String) -> Self {
        // Escape the two characters that are SCRAM delimiters.
        let user = user.replace('=', "=3D").replace(',', "=2C");
        Self {
            hash,
            client_first_bare: format!("n={user},r={nonce}"),
            nonce,
            state: State::AwaitingServerFirst,
        }
    }

    /// Returns the client-first message.
    pub fn first_message(&self) -> String {
        format!("n,,{}", self.client_first_bare)
    }

    /// Handles a server message and returns the next client message, or `None` once the server's signature is
    /// verified.
    pub fn respond(&mut self, message: &[u8], password: &str) -> Result<Option<String>, String> {
        let message = std::str::from_utf8(message).map_err(|_| "SCRAM server message is not valid UTF-8")?;
        if let Some(error) = attribute(message, 'e') {
            return Err(format!("server rejected the SCRAM proof: {error}"));
        }
        match &self.state {
            State::AwaitingServerFirst => self.final_message(message, password).map(Some),
            State::AwaitingServerFinal(expected) => {
                let proof = attribute(message, 'v').and_then(|proof| BASE64.decode(proof).ok());
                let proof = proof.ok_or("SCRAM server-final message has no signature")?;
                let proven = bool::from(expected.ct_eq(&proof));
                if proven { Ok(None) } else { Err("SCRAM server signature is invalid".to_owned()) }
            }
        }
    }

    fn final_message(&mut self, message: &str, password: &str) -> Result<String, String> {
        let nonce = attribute(message, 'r').ok_or("SCRAM server-first message has no nonce")?;
        if !nonce.starts_with(&self.nonce) || nonce.len() == self.nonce.len() {
            return Err("SCRAM server nonce does not extend the client nonce".to_owned());
        }
        let salt = attribute(message, 's')
            .and_then(|salt| BASE64.decode(salt).ok())
            .ok_or("SCRAM server-first message has no valid salt")?;
        let iterations = attribute(message, 'i').and_then(|count| count.parse::<NonZeroU32>().ok());
        let iterations = iterations.filter(|count| count.get() <= SCRAM_ITERATIONS_MAX);
        let iterations =
            iterations.ok_or("SCRAM server-first message has a missing or invalid number of iterations")?;

        let salted = self.hash.salt_password(password, &salt, iterations);
        let credential = Credential::new(self.hash, &salt, iterations, &salted);
        let without_proof = format!("c={NO_BINDING},r={nonce}");
        let auth_message = format!("{},{message},{without_proof}", self.client_first_bare);
        let proof = credential.xor_client_signature(&self.hash.client_key(&salted), &auth_message);
        self.state = State::AwaitingServerFinal(self.hash.sign(&credential.server_key, &auth_message));
        Ok(format!("{without_proof},p={}", BASE64.encode(proof)))
    }
}

/// Returns the value of the attribute `name` in a message.
fn attribute(message: &str, name: char) -> Option<&str> {
    message.split(',').find_map(|part| part.strip_prefix(name)?.strip_prefix('='))
}

#[cfg(test)]
mod tests {
    use super::*;

    const NONCE: &str = "rOprNGfwEbeRWgbNEkqO";
    const SERVER_NONCE: &str = "rOprNGfwEbeRWgbNEkqO%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";
    const SALT: &str = "W22ZaJ0SNY7soEsUEjb6gQ==";

    fn server_first(iterations: &str) -> String {
        format!("r={SERVER_NONCE},s={SALT},i={iterations}")
    }

    #[test]
    fn matches_rfc_7677_example() {
        let mut scram = ScramClient::new(Hash::Sha256, "user", NONCE.to_owned());
        assert_eq!(scram.first_message(), format!("n,,n=user,r={NONCE}"));
        let proof = scram.respond(server_first("4096").as_bytes(), "pencil").unwrap().unwrap();
        let expected = format!("c=biws,r={SERVER_NONCE},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ=");
        assert_eq!(proof, expected);
        let end = scram.respond(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4=", "pencil");
        assert_eq!(end, Ok(None));
    }

    #[test]
    fn sha_512_matches_reference_implementation() {
        let mut scram = ScramClient::new(Hash::Sha512, "user", NONCE.to_owned());
        let proof = scram.respond(server_first("4096").as_bytes(), "pencil").unwrap().unwrap();
        assert!(proof.ends_with(SHA_512_PROOF), "{proof}");
        assert_eq!(scram.respond(SHA_512_VERIFIER.as_bytes(), "pencil"), Ok(None));
    }

    #[test]
    fn invalid_server_signature_is_rejected() {
        let mut scram = ScramClient::new(Hash::Sha256, "user", NONCE.to_owned());
        scram.respond(server_first("4096").as_bytes(), "pencil").unwrap();
        let forged = scram.respond(b"v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G5=", "pencil");
        assert!(forged.is_err());
        assert!(scram.respond(b"nothing", "pencil").unwrap_err().contains("no signature"));
        assert!(scram.respond(b"e=invalid-proof", "pencil").unwrap_err().contains("invalid-proof"));
    }

    #[test]
    fn invalid_server_first_message_is_rejected() {
        let handle = |message: &str| {
            ScramClient::new(Hash::Sha256, "user", NONCE.to_owned()).respond(message.as_bytes(), "pencil")
        };
        assert!(handle(&format!("r=other,s={SALT},i=4096")).unwrap_err().contains("nonce"));
        assert!(handle(&format!("r={NONCE},s={SALT},i=4096")).unwrap_err().contains("nonce"));
        assert!(handle(&format!("r={SERVER_NONCE},i=4096")).unwrap_err().contains("salt"));
        for count in ["0", "-1", "4000000000", "x"] {
            assert!(handle(&server_first(count)).unwrap_err().contains("iterations"), "{count}");
        }
    }

    #[test]
    fn delimiters_in_user_name_are_escaped() {
        assert_eq!(
            ScramClient::new(Hash::Sha256, "a=b,c", "n".to_owned()).first_message(),
            "n,,n=a=3Db=2Cc,r=n"
        );
    }

    /// Computed with Python's `hashlib` and `hmac`.
    const SHA_512_PROOF: &str =
        ",p=gMGXRcevScNtxZ6/8lQYpGtnsNAc3mGcmNomv+xnoOMw+3R2xNJdMNnzMlTN8PPC6wdp6dybEmDYXYTxwnYPJQ==";
    const SHA_512_VERIFIER: &str =
        "v=ZQnYEgWQMFmmsM8aQMF0nDDCy/AgCzkwk8CmMZYcMg0vSVlKDanekLtifDSeVGT4+5ZxXnJq199RVG2rR7N7Zw==";
}
