//! The broker's side: a client's [first](First) message gets a [`Challenge`], and its second must be the proof.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;

use super::Credential;
use crate::limits::SCRAM_MESSAGE_BYTES_MAX;

/// `n,,n=USER,r=NONCE`.
pub struct First<'a> {
    /// Who the client says that it is.
    pub user: String,
    header: &'a str,
    bare: &'a str,
    nonce: &'a str,
}

/// What was said so far.
pub struct Challenge {
    /// As in the first message.
    pub user: String,
    /// What he is to prove.
    pub credential: Credential,
    /// The two messages.
    said: String,
    binding: String,
    /// The client's part, and the broker's.
    nonce: (String, String),
}

impl<'a> First<'a> {
    /// None of a message that is malformed, or wants channel binding, a delegation token, or to act as another.
    pub fn parse(message: &'a [u8]) -> Option<Self> {
        let text = text(message)?;
        let (acts_as, bare) = text.strip_prefix("n,").or_else(|| text.strip_prefix("y,"))?.split_once(',')?;
        let mut parts = bare.split(',');
        let (name, nonce) = (parts.next()?.strip_prefix("n=")?, parts.next()?.strip_prefix("r=")?);
        let is_sound = (acts_as.is_empty() || acts_as.strip_prefix("a=") == Some(name))
            && name.split('=').skip(1).all(|rest| rest.starts_with("2C") || rest.starts_with("3D"))
            && !nonce.is_empty()
            && nonce.bytes().all(|byte| byte.is_ascii_graphic())
            && parts.all(|extension| {
                !extension.eq_ignore_ascii_case("tokenauth=true") && !extension.starts_with("m=")
            });
        let user = name.replace("=2C", ",").replace("=3D", "=");
        is_sound.then(|| Self { user, header: &text[..text.len() - bare.len()], bare, nonce })
    }

    /// With the answer. `chance` is printable, without a comma.
    pub fn challenge(self, credential: Credential, chance: &str) -> (Challenge, String) {
        let answer = format!(
            "r={}{chance},s={},i={}",
            self.nonce,
            BASE64.encode(&credential.salt),
            credential.iterations
        );
        let (said, binding) = (format!("{},{answer}", self.bare), BASE64.encode(self.header));
        (
            Challenge {
                user: self.user,
                credential,
                said,
                binding,
                nonce: (self.nonce.to_owned(), chance.to_owned()),
            },
            answer,
        )
    }
}

impl Challenge {
    /// The broker's own proof, if that of the client holds.
    pub fn verify(&self, message: &[u8]) -> Option<String> {
        let (rest, proof) = text(message)?.rsplit_once(",p=")?;
        let (mut parts, credential) = (rest.split(','), &self.credential);
        let (binding, nonce) = (parts.next()?.strip_prefix("c=")?, parts.next()?.strip_prefix("r=")?);
        // It must be ours (CVE-2024-56128). librdkafka before 2.6.1 says its own part twice.
        let between = nonce.strip_suffix(&self.nonce.1)?.strip_prefix(&self.nonce.0)?;
        let (proof, signed) = (BASE64.decode(proof).ok()?, format!("{},{rest}", self.said));
        let holds = (between.is_empty() || between == self.nonce.0)
            && binding == self.binding
            && proof.len() == credential.hash.bytes()
            && credential.is_of(&credential.masked(&proof, &signed));
        holds.then(|| format!("v={}", BASE64.encode(credential.hash.sign(&credential.server_key, &signed))))
    }
}

fn text(message: &[u8]) -> Option<&str> {
    std::str::from_utf8(message).ok().filter(|text| text.len() <= SCRAM_MESSAGE_BYTES_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::scram::{Hash, ITERATIONS_MIN};

    const CLIENTS: &str = "rOprNGfwEbeRWgbNEkqO";
    const OURS: &str = "%hvYDpWUa2RaTCAfuxFIlj)hNlF$k0";

    /// With the salted password.
    fn example() -> (Challenge, Vec<u8>) {
        let salt = (&BASE64.decode("W22ZaJ0SNY7soEsUEjb6gQ==").unwrap()[..], ITERATIONS_MIN);
        let (first, salted) = (format!("n,,n=user,r={CLIENTS}"), Hash::Sha256.salted("pencil", salt));
        (
            First::parse(first.as_bytes())
                .unwrap()
                .challenge(Credential::new(Hash::Sha256, salt, &salted), OURS)
                .0,
            salted,
        )
    }

    #[test]
    fn the_example_of_rfc_7677_holds_and_with_any_bit_changed_it_does_not() {
        let (challenge, proof) =
            (example().0, format!("c=biws,r={CLIENTS}{OURS},p=dHzbZapWIk4jUhN+Ute9ytag9zjfMHgsqmmiz7AndVQ="));
        assert_eq!(
            challenge.verify(proof.as_bytes()).unwrap(),
            "v=6rriTRBi23WpRR/wtup+mMhUZUn/dB5nLTJRsjl95G4="
        );
        for bit in 0..proof.len() * 8 {
            let mut changed = proof.clone().into_bytes();
            changed[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(challenge.verify(&changed).or(challenge.verify(&changed[..bit / 8])), None, "{bit}");
        }
        assert!(challenge.credential.fits("pencil") && !challenge.credential.fits("pen"));
    }

    #[test]
    fn who_knows_the_password_must_repeat_nonce_and_header_all_the_same() {
        let (challenge, salted) = example();
        let holds = |rest: String| {
            let proof = challenge
                .credential
                .masked(&Hash::Sha256.client_key(&salted), &format!("{},{rest}", challenge.said));
            challenge.verify(format!("{rest},p={}", BASE64.encode(proof)).as_bytes()).is_some()
        };
        assert!(
            holds(format!("c=biws,r={CLIENTS}{CLIENTS}{OURS}"))
                && !holds(format!("c=eSws,r={CLIENTS}{OURS}"))
        );
        for nonce in [
            CLIENTS,
            OURS,
            &format!("x{CLIENTS}{OURS}"),
            &format!("{CLIENTS}x{OURS}"),
            &format!("{CLIENTS}{OURS}x"),
        ] {
            assert!(!holds(format!("c=biws,r={nonce}")), "{nonce}");
        }
    }

    #[test]
    fn a_first_message_names_one_user() {
        assert_eq!(First::parse(b"n,a=a=3D2C=2C,n=a=3D2C=2C,r=x,e=f").unwrap().user, "a=2C,");
        for refused in [
            "",
            "n,a=root,n=a,r=x",
            "p=tls-unique,,n=a,r=x",
            "n,,m=x,n=a,r=x",
            "n,,n=a=,r=x",
            "n,,n=a,r=",
            "n,,n=a,r=x,tokenauth=true",
        ] {
            assert!(First::parse(refused.as_bytes()).is_none(), "{refused}");
        }
    }
}
