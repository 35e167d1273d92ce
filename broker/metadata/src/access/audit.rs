//! The audit log: log lines with target `audit` for denied requests and for changes made by clients.
//!
//! A client can be denied a million times per second. Each thread therefore logs the first occurrence of an
//! event immediately and the number of repeats at the end of each [`AUDIT_PERIOD`]. Limits apply per user, so
//! one user cannot crowd out another's lines.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::net::IpAddr;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use broker_config::topic_config::DELETION_PROTECTION;
use tracing::{field, info};

use crate::limits::{AUDIT_EVENTS_PER_USER, AUDIT_NAME_BYTES, AUDIT_PERIOD, AUDIT_USERS_MAX};
use crate::messaging::vhost::DEFAULT_VHOST;
use crate::records::acl::{Access, Resource};
use crate::session::Session;

/// The outcome of an audited operation.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The ACLs or other permissions denied the operation.
    Denied,
    /// The operation succeeded and is not a metadata change. Holds a short description.
    Done(&'static str),
}

/// The kind of object that an audited operation names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Subject {
    /// A resource of Kafka's ACLs.
    Acl(Resource),
    /// An MQTT topic name or filter.
    MqttTopic,
    /// An MQTT client ID.
    MqttClientId,
    /// A virtual host.
    Vhost,
    /// An AMQP queue or stream.
    Queue,
    /// An AMQP exchange.
    Exchange,
    /// A client's connection.
    Connection,
    /// The path of an HTTP request.
    HttpPath,
    /// A forward, such as a view or a dead-letter exchange.
    Forward,
}

impl From<Resource> for Subject {
    fn from(resource: Resource) -> Self {
        Self::Acl(resource)
    }
}

/// The kind of an event. Events of one kind with the same user, address and name count as repeats.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) outcome: Outcome,
    pub(super) access: Option<Access>,
    pub(super) subject: Subject,
}

struct AuditEvent {
    key: (Event, IpAddr),
    name: String,
    /// For a denial, the missing permission.
    missing: Option<String>,
    /// For a denial, the rule that decided.
    rule: Option<String>,
    repeats: u64,
}

#[derive(Default)]
struct UserEvents {
    events: Vec<AuditEvent>,
    suppressed: u64,
}

#[derive(Default)]
struct Period {
    users: BTreeMap<String, UserEvents>,
    suppressed: u64,
}

static PROTECTION_REFUSALS: AtomicU64 = AtomicU64::new(0);

thread_local! {
    static PERIOD: RefCell<Period> = RefCell::default();
}

/// Logs an event that corresponds to one of Kafka's operations.
pub fn record(session: &Session, outcome: Outcome, access: Access, subject: impl Into<Subject>, name: &str) {
    log(session, Event { outcome, access: Some(access), subject: subject.into() }, name, None, None);
}

/// Logs a successful operation that is not a metadata change, such as a purge.
pub fn done(session: &Session, description: &'static str, subject: Subject, name: &str) {
    log(session, Event { outcome: Outcome::Done(description), access: None, subject }, name, None, None);
}

/// Logs a denial that no single [`Action`](crate::access::Action) describes. `missing` names the permission.
pub fn refused(session: &Session, subject: Subject, name: &str, missing: &str) {
    log(session, Event { outcome: Outcome::Denied, access: None, subject }, name, Some(&missing), None);
}

/// Logs and counts that deletion protection has rejected a client's request.
pub fn protected(session: &Session, subject: impl Into<Subject>, name: &str) {
    if session.principal.user().is_some() {
        PROTECTION_REFUSALS.fetch_add(1, Ordering::Relaxed);
        let kind = Event { outcome: Outcome::Denied, access: None, subject: subject.into() };
        log(session, kind, name, None, Some(&DELETION_PROTECTION));
    }
}

/// Returns the number of refusals that [`protected`] has counted in this process.
pub fn protection_refusals() -> u64 {
    PROTECTION_REFUSALS.load(Ordering::Relaxed)
}

/// Returns the name under which an object of a virtual host is logged: `VHOST:NAME` outside the default one.
pub fn qualified<'a>(vhost: &str, name: &'a str) -> Cow<'a, str> {
    if vhost == DEFAULT_VHOST { name.into() } else { format!("{vhost}:{name}").into() }
}

/// Logs an event, or counts it if it is a repeat or over the limit.
#[cold]
pub(super) fn log(
    session: &Session,
    kind: Event,
    name: &str,
    missing: Option<&dyn Display>,
    rule: Option<&dyn Display>,
) {
    let Some(user) = session.principal.user() else { return };
    let name =
        (0..=name.len().min(AUDIT_NAME_BYTES)).rev().find_map(|end| name.get(..end)).unwrap_or_default();
    let key = (kind, session.address.ip().to_canonical());
    PERIOD.with_borrow_mut(|period| {
        if period.users.len() < AUDIT_USERS_MAX && !period.users.contains_key(user) {
            period.users.insert(user.to_owned(), UserEvents::default());
        }
        let Some(user_events) = period.users.get_mut(user) else {
            period.suppressed += 1;
            return;
        };
        if let Some(existing) =
            user_events.events.iter_mut().find(|event| event.key == key && event.name == name)
        {
            existing.repeats += 1;
        // Each outcome has its own limit, so that a user cannot hide a deletion behind a flood of denials.
        } else if user_events.events.iter().filter(|event| event.key.0.outcome == kind.outcome).count()
            < AUDIT_EVENTS_PER_USER
        {
            let (missing, rule) = (missing.map(ToString::to_string), rule.map(ToString::to_string));
            let event = AuditEvent { key, name: name.to_owned(), missing, rule, repeats: 0 };
            event.write(user, 1);
            user_events.events.push(event);
        } else {
            user_events.suppressed += 1;
        }
    });
}

/// Logs a durable metadata change. These lines are never suppressed, because each change costs more disk I/O
/// than its line.
pub fn log_change(session: &Session, change: &str) {
    info!(target: "audit", user = session.principal.user(), client = %session.address.ip().to_canonical(), change, "changed");
}

/// Logs a successful change through the admin API, such as `POST /v1/topics`. These lines are never suppressed, because
/// they are the only record of the HTTP client's address, and each request costs far more than its line.
pub fn log_api_change(session: &Session, request: &str) {
    let outcome = Outcome::Done("admin API request");
    let kind = Event { outcome, access: Some(Access::Alter), subject: Subject::HttpPath };
    let name = request.chars().take(AUDIT_NAME_BYTES).collect();
    let event = AuditEvent {
        key: (kind, session.address.ip().to_canonical()),
        name,
        missing: None,
        rule: None,
        repeats: 0,
    };
    if let Some(user) = session.principal.user() {
        event.write(user, 1);
    }
}

/// Logs that a client has read the secret key of the user `name`. These lines are never suppressed.
pub fn log_secret_read(session: &Session, name: &str) {
    info!(target: "audit", user = session.principal.user(), client = %session.address.ip().to_canonical(), name, "read a secret key");
}

/// Flushes this thread's counts once per period, forever. The caller supplies `sleep` and `yield_now` for its
/// executor.
pub async fn flush_periodically<S: Future, R: Future>(
    sleep: impl Fn(Duration) -> S,
    yield_now: impl Fn() -> R,
) {
    loop {
        sleep(AUDIT_PERIOD).await;
        flush_period(&yield_now).await;
    }
}

/// Logs this thread's repeat counts, yielding after each line, and starts a new period.
pub async fn flush_period<F: Future>(yield_now: impl Fn() -> F) {
    let Period { users, suppressed } = PERIOD.take();
    for (user, user_events) in users {
        for event in user_events.events.iter().filter(|event| event.repeats > 0) {
            event.write(&user, event.repeats);
            yield_now().await;
        }
        if user_events.suppressed > 0 {
            info!(target: "audit", user, times = user_events.suppressed, "left out");
            yield_now().await;
        }
    }
    if suppressed > 0 {
        info!(target: "audit", times = suppressed, "left out");
    }
}

impl AuditEvent {
    fn write(&self, user: &str, times: u64) {
        let (Event { outcome, access, subject }, client) = self.key;
        let (operation, missing, rule) =
            (access.map(field::debug), self.missing.as_deref(), self.rule.as_deref());
        let resource: &dyn std::fmt::Debug =
            if let Subject::Acl(resource) = &subject { resource } else { &subject };
        let message = if let Outcome::Done(description) = outcome { description } else { "refused" };
        info!(target: "audit", user, %client, operation, ?resource, name = self.name, times, missing, rule, "{message}");
    }
}
