//! The console's login sessions, which let a page be reloaded without storing a password in the browser.
//!
//! The browser keeps only a random token. The credentials stay in this process's memory, and the broker checks
//! them again for every command, so a session grants nothing that the password no longer does.

use std::collections::HashMap;
use std::fmt;
use std::io;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use serde_json::{Value, json};
use tokio::time::Instant;

use crate::limits::{CONSOLE_SESSION_IDLE_TIMEOUT, CONSOLE_SESSIONS_MAX};

/// The credentials of each session and the time of their last use, by token.
#[derive(Default)]
pub(crate) struct Sessions(HashMap<String, (Value, Instant)>);

/// Prints only the count, because tokens and credentials are secrets.
impl fmt::Debug for Sessions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} sessions", self.0.len())
    }
}

impl Sessions {
    /// Starts a session with credentials that the broker has accepted, and returns its token. At the limit, the
    /// least recently used session ends.
    pub(crate) fn start(&mut self, login: &Value, now: Instant) -> io::Result<String> {
        self.expire(now);
        if self.0.len() >= CONSOLE_SESSIONS_MAX {
            let oldest =
                self.0.iter().min_by_key(|(_, (_, used_at))| *used_at).map(|(token, _)| token.clone());
            self.end(&oldest.unwrap_or_default());
        }
        let token = BASE64_URL_SAFE_NO_PAD.encode(reactor::blocking::random_bytes::<32>()?);
        let field = |name: &str| login[name].as_str().unwrap_or_default();
        let login =
            json!({ "mechanism": field("mechanism"), "user": field("user"), "password": field("password") });
        self.0.insert(token.clone(), (login, now));
        Ok(token)
    }

    /// Returns the credentials of a session and extends it, or `None` if it has ended.
    pub(crate) fn resume(&mut self, token: &str, now: Instant) -> Option<Value> {
        self.expire(now);
        let (login, used_at) = self.0.get_mut(token)?;
        *used_at = now;
        Some(login.clone())
    }

    pub(crate) fn end(&mut self, token: &str) {
        self.0.remove(token);
    }

    fn expire(&mut self, now: Instant) {
        self.0.retain(|_, (_, used_at)| now.duration_since(*used_at) < CONSOLE_SESSION_IDLE_TIMEOUT);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn session_lasts_while_it_is_used() {
        let (mut sessions, start) = (Sessions::default(), Instant::now());
        let token = sessions.start(&json!({ "user": "pat" }), start).unwrap();
        let almost = CONSOLE_SESSION_IDLE_TIMEOUT * 9 / 10;
        assert_eq!(sessions.resume("guess", start), None);
        for step in 1..=2 {
            assert_eq!(sessions.resume(&token, start + almost * step).unwrap()["user"], "pat");
        }
        assert_eq!(sessions.resume(&token, start + almost * 4), None);
    }

    #[test]
    fn least_recently_used_session_ends_at_the_limit() {
        let (mut sessions, start) = (Sessions::default(), Instant::now());
        let at = |step: usize| start + Duration::from_millis(step as u64);
        let tokens: Vec<_> =
            (0..=CONSOLE_SESSIONS_MAX).map(|step| sessions.start(&json!({}), at(step)).unwrap()).collect();
        let ended = tokens.iter().filter(|token| sessions.resume(token, at(tokens.len())).is_none());
        assert_eq!(ended.collect::<Vec<_>>(), [&tokens[0]]);
    }
}
