//! The client at the other end of a connection: its identity, and whether it is still there.

use std::cell::{Cell, OnceCell, RefCell};
use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use broker_metadata::session::Session;
use broker_metrics::attention::describe_client;
use futures_channel::oneshot;
use futures_util::future::{Either, select};
use reactor::Instant;
use reactor::resource::ClientKey;
use reactor::sync::Notify;
use wire::kafka::{Str, Uuid};

use crate::limits::{LISTED_CLIENT_ID_CHARS_MAX, USED_TOPICS_MAX};
use crate::read::positions::FetchPositions;
use crate::read::subscriptions::KeptSubscriptions;

/// How long a client's requests may wait.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum WaitPolicy {
    /// Requests wait for as long as they specify.
    #[default]
    Full,
    /// The current request should complete early, because the client has queued more requests behind it.
    Short,
    /// Requests must not wait, because the client has closed its side or the broker is shutting down.
    None,
}

/// Tracks whether a client is still connected and whether its requests should complete early. Tasks can wait
/// for either to change.
#[derive(Default)]
pub struct ClientLiveness {
    wait_policy: Cell<WaitPolicy>,
    /// When the last request was read while the client was still connected.
    last_seen: Cell<Option<Instant>>,
    wake: Notify,
}

impl ClientLiveness {
    /// Records that a request was read at `now`.
    pub fn record_request(&self, now: Instant) {
        if !self.is_closed() {
            self.last_seen.set(Some(now));
        }
    }

    /// Estimates when a request that was read at `read_at` was sent. A request that was queued behind others
    /// can be read long after its client has disconnected.
    pub fn estimate_sent_at(&self, read_at: Instant) -> Instant {
        self.last_seen.get().map_or(read_at, |seen| seen.min(read_at))
    }

    /// Records that the client has closed its side or the broker is shutting down. Requests stop waiting for
    /// timeouts but still get responses, because a half-closed client may keep reading.
    pub fn mark_closed(&self) {
        self.wait_policy.set(WaitPolicy::None);
        self.wake.notify_all();
    }

    /// Asks the current request to complete early, because more requests have been queued behind it for a
    /// while.
    pub fn expedite(&self) {
        self.wait_policy.set(self.wait_policy.get().max(WaitPolicy::Short));
        self.wake.notify_all();
    }

    /// Reverts [`Self::expedite`] after the request has completed.
    pub fn clear_expedite(&self) {
        if self.wait_policy.get() == WaitPolicy::Short {
            self.wait_policy.set(WaitPolicy::Full);
        }
    }

    /// Returns whether the current request should complete with whatever is available.
    pub fn is_expedited(&self) -> bool {
        self.wait_policy.get() > WaitPolicy::Full
    }

    /// Waits until the current request should complete with whatever is available.
    pub async fn expedited(&self) {
        while !self.is_expedited() {
            self.wake.notified().await;
        }
    }

    /// Returns whether the client has closed its side or the broker is shutting down.
    pub fn is_closed(&self) -> bool {
        self.wait_policy.get() == WaitPolicy::None
    }

    /// Waits until the client closes its side or the broker starts shutting down.
    pub async fn closed(&self) {
        while !self.is_closed() {
            self.wake.notified().await;
        }
    }

    /// Awaits `future`. Drops `interest` if the client closes its side or the broker shuts down first, which
    /// signals to the serving task that it may give up.
    pub async fn cancel_on_close<T>(
        &self,
        interest: oneshot::Sender<()>,
        future: impl Future<Output = T>,
    ) -> T {
        // Poll for the close first, so that it is detected before any work is done for the client.
        match select(pin!(self.closed()), pin!(future)).await {
            Either::Right((output, _)) => output,
            Either::Left(((), future)) => {
                drop(interest);
                future.await
            }
        }
    }

    /// Awaits `future`, but for no longer than `grace` after the client closes its side or the broker shuts
    /// down. Returns `None` on timeout.
    pub async fn timeout_after_close<T>(
        &self,
        grace: Duration,
        future: impl Future<Output = T>,
    ) -> Option<T> {
        let expired = async {
            self.closed().await;
            reactor::sleep(grace).await;
        };
        match select(pin!(future), pin!(expired)).await {
            Either::Left((output, _)) => Some(output),
            Either::Right(_) => None,
        }
    }
}

/// The basis of a connection's identity, which decides whether deleting the user ends it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Login {
    /// A password in the metadata.
    StoredPassword,
    /// An entry of `rocketmq.credentials.file`.
    AccessKey,
    /// A certificate, a token, a password in the configuration, or no authentication.
    External,
}

/// The client of one connection. All requests on the connection share it.
pub struct Peer {
    /// The connection's ID within the shard.
    pub connection: u64,
    /// The first client ID sent on the connection, truncated for display.
    pub client_id: OnceCell<Box<str>>,
    /// The virtual host that an AMQP, MQTT or STOMP client has opened.
    pub vhost: OnceCell<Str>,
    /// The topics that the client has fetched from.
    pub read_topics: UsedTopics,
    /// The offsets at which the client fetches.
    pub fetch_positions: FetchPositions,
    /// The topics that the client has produced to, directly or through a queue or a rule.
    pub written_topics: UsedTopics,
    /// When the connection was accepted.
    pub opened: reactor::Instant,
    /// Whether the client is still connected, and how long its requests may wait.
    pub liveness: ClientLiveness,
    /// The time after which requests are no longer served because the SASL session has expired. `None` if it
    /// never expires.
    pub served_until: Cell<Option<Instant>>,
    /// How the client has logged in, once [`revocation`](crate::net::revocation) watches the connection.
    pub(crate) login: Cell<Option<Login>>,
    /// Whether the client appears to be a producer, judging by its requests so far.
    pub is_producer: Cell<bool>,
    /// Until when the client may have batches to send for a transactional call that it has begun here.
    pub(crate) in_call_until: Cell<Instant>,
    /// Whether the client's batches are [forwarded](crate::append::forward) instead of being redirected.
    pub forwarding: Cell<ForwardingState>,
    /// The current session. Each request takes a copy when it arrives.
    pub session: RefCell<Session>,
    /// The subscriptions that the next fetch may reuse.
    pub(crate) subscriptions: KeptSubscriptions,
}

/// The states of a connection with regard to [forwarding](crate::append::forward).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ForwardingState {
    /// The client has not shown yet whether it needs forwarding.
    Undecided,
    /// The client follows redirects.
    Needless,
    /// The client's batches are forwarded.
    Enabled,
    /// The shard is stopping, and closes its sending side behind the outstanding responses.
    Dismissed,
    /// It has done so. Further requests are served without a response.
    HalfClosed,
}

impl Peer {
    /// Sets [`Self::client_id`], unless the connection has one.
    #[inline]
    pub fn set_client_id(&self, id: &str) {
        self.client_id.get_or_init(|| id.chars().take(LISTED_CLIENT_ID_CHARS_MAX).collect());
    }

    /// Returns the deadline for a wait of `wait`, capped by the expiry of the SASL session.
    pub fn deadline(&self, wait: Duration) -> Instant {
        let deadline = reactor::now() + wait;
        self.served_until.get().map_or(deadline, |until| until.min(deadline))
    }

    /// Returns whether the SASL session has expired, so that no request may start.
    pub fn is_session_expired(&self) -> bool {
        self.served_until.get().is_some_and(|until| reactor::now() >= until)
    }

    /// Describes the client by its ID, its user and its address, so that an operator can find the application.
    pub fn describe(&self) -> String {
        let Session { principal, address, .. } = &*self.session.borrow();
        let address = SocketAddr::new(address.ip().to_canonical(), address.port()).to_string();
        describe_client(
            self.client_id.get().map_or("", |id| id),
            principal.user().unwrap_or_default(),
            &address,
        )
    }

    /// Returns the client's socket address.
    pub fn address(&self) -> SocketAddr {
        self.session.borrow().address
    }
}

/// A bounded set of the topics that a connection has used, for listing the clients of a topic. Once it is full, each
/// new topic replaces another.
#[derive(Default)]
pub struct UsedTopics {
    last: Cell<u64>,
    sorted: RefCell<Vec<u64>>,
}

impl UsedTopics {
    /// Adds a topic. Repeating the previous topic costs one comparison.
    #[inline]
    pub fn insert(&self, topic: Uuid) {
        let key = Self::key_of(topic);
        if self.last.replace(key) != key {
            self.insert_key(key);
        }
    }

    /// Returns whether no topic has been added.
    pub fn is_empty(&self) -> bool {
        self.sorted.borrow().is_empty()
    }

    /// Returns whether the set has a topic.
    pub fn contains(&self, topic: Uuid) -> bool {
        self.sorted.borrow().binary_search(&Self::key_of(topic)).is_ok()
    }

    fn insert_key(&self, key: u64) {
        let mut sorted = self.sorted.borrow_mut();
        match sorted.binary_search(&key) {
            Ok(_) => {}
            Err(at) if sorted.len() < USED_TOPICS_MAX => sorted.insert(at, key),
            Err(at) => sorted[at.min(USED_TOPICS_MAX - 1)] = key,
        }
    }

    /// Topic IDs are random, so 64 bits distinguish them.
    #[inline]
    fn key_of(topic: Uuid) -> u64 {
        u128::from_be_bytes(topic.0) as u64
    }
}

/// The client on whose behalf one request runs.
pub struct Caller<'a> {
    /// The connection on which the request arrived.
    pub peer: &'a Peer,
    /// The session against which the request is authorized.
    pub session: &'a Session,
    /// The name that the client gave itself, which selects its quotas. It may be empty.
    pub client_id: &'a str,
    /// The key to which the request's memory and CPU time are charged.
    pub key: ClientKey,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn used_topics_stay_bounded_and_keep_the_latest() {
        let (used, topic) =
            (UsedTopics::default(), |number: u128| Uuid((number * 7_919 % 1_009).to_be_bytes()));
        for number in 1..1_009 {
            assert!(!used.contains(topic(number)));
            used.insert(topic(number));
            assert!(used.contains(topic(number)));
        }
        assert_eq!((1..1_009).filter(|number| used.contains(topic(*number))).count(), USED_TOPICS_MAX);
    }

    #[test]
    fn closing_client_cancels_serving_task() {
        let run = || async {
            let liveness = ClientLiveness::default();
            let (interest, canceled) = oneshot::channel();
            assert_eq!(liveness.cancel_on_close(interest, async { 7 }).await, 7);
            assert!(canceled.await.is_err());
            let (interest, canceled) = oneshot::channel();
            let served = async {
                liveness.mark_closed();
                canceled.await.is_err()
            };
            assert!(liveness.cancel_on_close(interest, served).await);
        };
        reactor::Builder::new("test").run(run).unwrap();
    }

    #[test]
    fn wait_is_bounded_after_client_closes() {
        let run = || async {
            let liveness = ClientLiveness::default();
            let soon = liveness.timeout_after_close(Duration::ZERO, reactor::sleep(Duration::from_millis(1)));
            assert_eq!(soon.await, Some(()), "the client is still connected");
            liveness.mark_closed();
            assert_eq!(
                liveness.timeout_after_close(Duration::ZERO, std::future::pending::<()>()).await,
                None
            );
            assert_eq!(
                liveness.timeout_after_close(Duration::ZERO, async { 7 }).await,
                Some(7),
                "a ready result must be returned"
            );
        };
        reactor::Builder::new("test").run(run).unwrap();
    }
}
