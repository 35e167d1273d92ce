//! Reads a request's credentials, and keeps web pages from using the proxy through a visitor's browser.
//!
//! After DNS rebinding, a page's requests carry the attacker's name in `Host` and have no valid credentials.
//! Made-up credentials do not help, because a listener without SASL rejects every login.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::rc::Rc;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use broker_config::web::{WebHeaders, literal_address};
use hyper::header::{AUTHORIZATION, HeaderValue, ORIGIN};
use hyper::{HeaderMap, StatusCode};
use wire_client::sasl::{Credentials, Mechanism};

use crate::args::HttpArgs;
use crate::error::HttpError;
use crate::limits::{LOGIN_BYTES_MAX, TOKEN_BYTES_MAX};

/// The sender of a request. Only equal callers share broker connections.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Caller {
    /// A keyed hash of the credentials. It is compared first, so the time of a comparison reveals no password.
    fingerprint: u64,
    pub(crate) credentials: Option<Rc<Credentials>>,
}

/// The rules for admitting requests.
pub(crate) struct Policy {
    hosts: Vec<String>,
    origins: Vec<String>,
    /// Whether only a loopback address protects the endpoints that need no credentials.
    trusts_loopback: bool,
    /// Whether requests without credentials are passed on to the brokers.
    pub(crate) admits_anonymous: bool,
    /// The SASL mechanism for Basic credentials.
    password_mechanism: Mechanism,
    hasher: RandomState,
}

impl Policy {
    /// Creates the rules for a proxy that is bound to `address`.
    pub(crate) fn new(args: &HttpArgs, address: SocketAddr, mechanism: Mechanism) -> Self {
        Self {
            // A broker without logins may rely on being reachable only from its own machine.
            admits_anonymous: address.ip().is_loopback() || !args.allow_host.is_empty(),
            hosts: args.allow_host.clone(),
            origins: args.allow_origin.clone(),
            trusts_loopback: args.https_cert.is_none()
                && literal_address(&args.listen).is_some_and(|ip| ip.is_loopback()),
            password_mechanism: if mechanism == Mechanism::OAuthBearer {
                Mechanism::DEFAULT
            } else {
                mechanism
            },
            hasher: RandomState::new(),
        }
    }

    /// Returns the request's `Origin` if it is allowed, or `None` if no web page has sent the request.
    pub(crate) fn check_origin(&self, headers: &HeaderMap) -> Result<Option<HeaderValue>, HttpError> {
        let is_cross_origin = WebHeaders::new(|name| headers.get(name)).is_cross_site();
        match headers.get(ORIGIN) {
            Some(origin) if self.origins.iter().any(|allowed| origin == allowed) => Ok(Some(origin.clone())),
            None if !is_cross_origin => Ok(None),
            _ => Err(HttpError::new(
                StatusCode::FORBIDDEN,
                "requests from this web page are not allowed; start the proxy with --allow-origin",
            )),
        }
    }

    /// Returns who the request claims to be from. The brokers verify the claim.
    pub(crate) fn caller(&self, headers: &HeaderMap) -> Result<Caller, HttpError> {
        match headers.get(AUTHORIZATION) {
            Some(header) => {
                let credentials =
                    header.to_str().ok().and_then(|text| parse_authorization(text, self.password_mechanism));
                let credentials = credentials.ok_or_else(|| {
                    HttpError::new(
                        StatusCode::UNAUTHORIZED,
                        "the Authorization header is malformed or too long; expected Basic or Bearer credentials",
                    )
                })?;
                Ok(Caller {
                    fingerprint: self.hasher.hash_one(header),
                    credentials: Some(credentials.into()),
                })
            }
            None if !self.admits_anonymous => Err(HttpError::new(
                StatusCode::UNAUTHORIZED,
                "send a user and password, or a token; for a broker without logins, start the proxy with --allow-host",
            )),
            None if self.allows_host(headers) => Ok(Caller { fingerprint: 0, credentials: None }),
            // This is a challenge because some clients send their credentials only in response to one.
            None => Err(HttpError::new(
                StatusCode::UNAUTHORIZED,
                "to prevent DNS rebinding, a request without credentials must be addressed to localhost, an IP \
                 address or a name in the proxy's --allow-host",
            )),
        }
    }

    /// Checks the `Host` of a request whose credentials no broker verifies.
    pub(crate) fn check_host(&self, headers: &HeaderMap) -> Result<(), HttpError> {
        if self.trusts_loopback && !self.allows_host(headers) {
            let message = "to prevent DNS rebinding, use localhost, an IP address or a name in --allow-host";
            return Err(HttpError::new(StatusCode::FORBIDDEN, message));
        }
        Ok(())
    }

    fn allows_host(&self, headers: &HeaderMap) -> bool {
        let host = WebHeaders::new(|name| headers.get(name)).foreign_host();
        host.is_none_or(|host| {
            self.hosts.iter().any(|allowed| allowed == "*" || allowed.eq_ignore_ascii_case(host))
        })
    }
}

/// Converts an `Authorization` header with Basic (RFC 7617) or Bearer (RFC 6750) credentials to a SASL login.
/// Returns `None` if it is malformed or too long.
pub fn parse_authorization(header: &str, password_mechanism: Mechanism) -> Option<Credentials> {
    let (scheme, secret) = header.split_once(' ')?;
    match scheme.to_ascii_lowercase().as_str() {
        "bearer" if secret.len() <= TOKEN_BYTES_MAX => {
            Some(Credentials::new(Mechanism::OAuthBearer, "", secret.trim()))
        }
        "basic" if secret.len() <= LOGIN_BYTES_MAX => {
            let login = String::from_utf8(BASE64_STANDARD.decode(secret.trim()).ok()?).ok()?;
            // A zero byte separates the fields of SASL/PLAIN.
            let (user, password) = login.split_once(':').filter(|_| !login.contains('\0'))?;
            Some(Credentials::new(password_mechanism, user, password))
        }
        _ => None,
    }
}
