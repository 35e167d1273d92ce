//! The audit log: lines with the target `audit`, of what ACLs have refused and of what clients have changed.
//!
//! A client can be refused a million times a second. So each thread tells of a thing at once, and at the end of an
//! [`AUDIT_PERIOD`] how often it came again. Each user has lines of its own: none hides another's.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use tracing::info;

use crate::limits::{AUDIT_LINES_A_USER, AUDIT_NAME_BYTES, AUDIT_PERIOD, AUDIT_USERS_MAX};
use crate::metadata::records::acl::{Access, Resource};
use crate::session::Session;

/// What has come of a wish.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// ACLs do not allow it.
    Refused,
    /// It is done, and is no change of metadata: what, in a few words.
    Done(&'static str),
}

struct Line {
    what: (Outcome, IpAddr, Access, Resource),
    name: String,
    repeats: u64,
}

#[derive(Default)]
struct OfUser {
    lines: Vec<Line>,
    left_out: u64,
}

#[derive(Default)]
struct Period {
    users: BTreeMap<String, OfUser>,
    left_out: u64,
}

thread_local! {
    static PERIOD: RefCell<Period> = RefCell::default();
}

/// Writes a line, or counts it.
#[cold]
pub fn note(session: &Session, outcome: Outcome, access: Access, (resource, name): (Resource, &str)) {
    let Some(user) = session.principal.user() else { return };
    let name =
        (0..=name.len().min(AUDIT_NAME_BYTES)).rev().find_map(|end| name.get(..end)).unwrap_or_default();
    let what = (outcome, session.address.ip().to_canonical(), access, resource);
    PERIOD.with_borrow_mut(|period| {
        if period.users.len() < AUDIT_USERS_MAX && !period.users.contains_key(user) {
            period.users.insert(user.to_owned(), OfUser::default());
        }
        let Some(own) = period.users.get_mut(user) else {
            period.left_out += 1;
            return;
        };
        if let Some(known) = own.lines.iter_mut().find(|line| line.what == what && line.name == name) {
            known.repeats += 1;
        // Counted apart: nobody hides what he deletes behind what he is refused.
        } else if own.lines.iter().filter(|line| line.what.0 == outcome).count() < AUDIT_LINES_A_USER {
            let line = Line { what, name: name.to_owned(), repeats: 0 };
            line.write(user, 1);
            own.lines.push(line);
        } else {
            own.left_out += 1;
        }
    });
}

/// Of a change of metadata that is durable. None is left out: each has cost the disk more than its line does.
pub fn changed(session: &Session, change: &str) {
    info!(target: "audit", user = session.principal.user(), client = %session.address.ip().to_canonical(), change, "changed");
}

/// Ends period after period, on the executor of whichever thread.
pub async fn keep<S: Future, R: Future>(sleep: impl Fn(Duration) -> S, rest: impl Fn() -> R) {
    loop {
        sleep(AUDIT_PERIOD).await;
        end_period(&rest).await;
    }
}

/// Writes what this thread has counted, with a `rest` after each line, and begins anew.
pub async fn end_period<F: Future>(rest: impl Fn() -> F) {
    let Period { users, left_out } = PERIOD.take();
    for (user, own) in users {
        for line in own.lines.iter().filter(|line| line.repeats > 0) {
            line.write(&user, line.repeats);
            rest().await;
        }
        if own.left_out > 0 {
            info!(target: "audit", user, times = own.left_out, "left out");
            rest().await;
        }
    }
    if left_out > 0 {
        info!(target: "audit", times = left_out, "left out");
    }
}

impl Line {
    fn write(&self, user: &str, times: u64) {
        let (outcome, client, operation, resource) = self.what;
        let said = if let Outcome::Done(what) = outcome { what } else { "refused" };
        info!(target: "audit", user, %client, ?operation, ?resource, name = self.name, times, "{said}");
    }
}
