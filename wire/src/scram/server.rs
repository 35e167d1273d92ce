//! The server side of SCRAM. A [client-first message](ClientFirst) is met with a [`Challenge`], which
//! verifies the client's proof.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::Credential;
use crate::limits::SCRAM_MESSAGE_BYTES_MAX;

/// A parsed client-first message: `n,,n=USER,r=NONCE`.
pub struct ClientFirst<'a> {
    /// The user name that the client claims.
    pub user: String,
    header: &'a str,
    bare: &'a str,
    nonce: &'a str,
}

/// The server's state after it has sent the server-first message.
pub struct Challenge {
    /// The user name from the client-first message.
    pub user: String,
    /// The credential to verify the proof against.
    pub credential: Credential,
    /// The first two messages, which form the start of the `AuthMessage`.
    transcript: String,
    binding: String,
    /// The client's and the server's part of the nonce.
    nonce: (String, String),
}

impl<'a> ClientFirst<'a> {
    /// Parses a client-first message. Returns `None` if it is malformed or requests channel binding, a
    /// delegation token or another authorization identity.
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let text = decode_text(message)?;
        let (authzid, bare) = text.strip_prefix("n,").or_else(|| text.strip_prefix("y,"))?.split_once(',')?;
        let mut parts = bare.split(',');
        let (name, nonce) = (parts.next()?.strip_prefix("n=")?, parts.next()?.strip_prefix("r=")?);
        let is_valid = (authzid.is_empty() || authzid.strip_prefix("a=") == Some(name))
            && name.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"))
            && !nonce.is_empty()
            && nonce.bytes().all(|byte| byte.is_ascii_graphic())
            && parts.all(|extension| {
                !extension.eq_ignore_ascii_case("tokenauth=true") && !extension.starts_with("m=")
            });
        let user = name.replace("=2C", ",").replace("=3D", "=");
        is_valid.then(|| Self { user, header: &text[..text.len() - bare.len()], bare, nonce })
    }

    /// Returns the challenge and the server-first message. `server_nonce` must be random, printable and free
    /// of commas.
    pub fn challenge(self, credential: Credential, server_nonce: &str) -> (Challenge, String) {
        let server_first = format!(
            "r={}{server_nonce},s={},i={}",
            self.nonce,
            BASE64.encode(&credential.salt),
            credential.iterations
        );
        let (transcript, binding) = (format!("{},{server_first}", self.bare), BASE64.encode(self.header));
        (
            Challenge {
                user: self.user,
                credential,
                transcript,
                binding,
                nonce: (self.nonce.to_owned(), server_nonce.to_owned()),
            },
            server_first,
        )
    }
}

impl Challenge {
    /// Verifies the client-final message. Returns the server-final message, or `None` if the proof is
    /// invalid.
    pub fn verify(&self, message: &[u8]) -> Option<String> {
        let (rest, proof) = decode_text(message)?.rsplit_once(",p=")?;
        let (mut parts, credential) = (rest.split(','), &self.credential);
        let (binding, nonce) = (parts.next()?.strip_prefix("c=")?, parts.next()?.strip_prefix("r=")?);
        // The nonce must match ours (CVE-2024-56128). librdkafka before 2.6.1 sends its own part twice.
        let between = nonce.strip_suffix(&self.nonce.1)?.strip_prefix(&self.nonce.0)?;
        let (proof, auth_message) = (BASE64.decode(proof).ok()?, format!("{},{rest}", self.transcript));
        let is_valid = (between.is_empty() || between == self.nonce.0)
            && binding == self.binding
            && proof.len() == credential.hash.output_len()
            && credential.matches_client_key(&credential.xor_client_signature(&proof, &auth_message));
        is_valid.then(|| {
            format!("v={}", BASE64.encode(credential.hash.sign(&credential.server_key, &auth_message)))
        })
    }
}

fn decode_text(message: &[u8]) -> Option<&str> {
    std::str::from_utf8(message).ok().filter(|text| text.len() <= SCRAM_MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scram::{Hash, ITERATIONS_MIN};

    const CLIENT_NONCE: &str = "rOprNGfwEbeRWgbNEkqO";
    const SERVER_NONCE: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";

    /// Returns the challenge of the RFC 7677 example and its salted password.
    fn example() -> (Challenge, Vec<u8>) {
        let salt = BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap();
        let (first, salted) = (
            format!("n,,n=user,r={CLIENT_NONCE}"),
            Hash::Sha256.salt_password("pencil", &salt, ITERATIONS_MIN),
        );
        (
            ClientFirst::parse(first.as_bytes())
                .unwrap()
                .challenge(Credential::new(Hash::Sha256, &salt, ITERATIONS_MIN, &salted), SERVER_NONCE)
                .0,
            salted,
        )
    }

    #[test]
    fn rfc_7677_example_verifies_and_any_bit_flip_fails() {
        let (challenge, proof) = (
            example().0,
            format!("c=biws,r={CLIENT_NONCE}{SERVER_NONCE},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="),
        );
        assert_eq!(
            challenge.verify(proof.as_bytes()).unwrap(),
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
        );
        for bit in 0..proof.len() * 8 {
            let mut changed = proof.clone().into_bytes();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(challenge.verify(&changed).or(challenge.verify(&changed[..bit / 8])), None, "{bit}");
        }
        assert!(
            challenge.credential.verify_password("pencil") && !challenge.credential.verify_password("pen")
        );
    }

    #[test]
    fn valid_proof_with_wrong_nonce_or_header_is_rejected() {
        let (challenge, salted) = example();
        let verifies = |rest: String| {
            let proof = challenge.credential.xor_client_signature(
                &Hash::Sha256.client_key(&salted),
                &format!("{},{rest}", challenge.transcript),
            );
            challenge.verify(format!("{rest},p={}", BASE64.encode(proof)).as_bytes()).is_some()
        };
        assert!(
            verifies(format!("c=biws,r={CLIENT_NONCE}{CLIENT_NONCE}{SERVER_NONCE}"))
                && !verifies(format!("c=eSws,r={CLIENT_NONCE}{SERVER_NONCE}"))
        );
        for nonce in [
            CLIENT_NONCE,
            SERVER_NONCE,
            &format!("x{CLIENT_NONCE}{SERVER_NONCE}"),
            &format!("{CLIENT_NONCE}x{SERVER_NONCE}"),
            &format!("{CLIENT_NONCE}{SERVER_NONCE}x"),
        ] {
            assert!(!verifies(format!("c=biws,r={nonce}")), "{nonce}");
        }
    }

    #[test]
    fn client_first_is_unescaped_and_validated() {
        assert_eq!(ClientFirst::parse(b"n,a=a=3D2C=2C,n=a=3D2C=2C,r=x,e=f").unwrap().user, "a=2C,");
        for invalid in [
            "",
            "n,a=root,n=a,r=x",
            "p=tls-unique,,n=a,r=x",
            "n,,m=x,n=a,r=x",
            "n,,n=a=,r=x",
            "n,,n=a,r=",
            "n,,n=a,r=x,tokenauth=true",
        ] {
            assert!(ClientFirst::parse(invalid.as_bytes()).is_none(), "{invalid}");
        }
    }
}
