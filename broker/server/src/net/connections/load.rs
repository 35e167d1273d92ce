//! Samples the [load](crate::client_load) of a shard's active connections.

use std::cell::{Cell, RefCell};
use std::sync::Arc;
use std::time::Duration;

use broker_metrics::clients::ClientTotals;
use reactor::{Instant, YieldBudget};

use super::{Activity, Connections};
use crate::client_load::{ClientName, ConnectionRates, Load, LoadTable, RecentClients};
use crate::limits::{ACTIVITY_INTERVAL, CONNECTIONS_PER_YIELD};

/// The load of one shard's clients.
#[derive(Default)]
pub(super) struct ShardLoad {
    /// The IDs of the connections that have had traffic or a pause in the current interval.
    active: RefCell<Vec<u64>>,
    current: RefCell<LoadTable>,
    /// The number of complete samples.
    samples: Cell<u64>,
    rates: RefCell<Arc<[(ClientName, Load)]>>,
    totals: RefCell<Arc<[ClientTotals]>>,
}

impl Connections {
    /// Returns the load of each client per second, during the last complete interval.
    pub fn client_rates(&self) -> Arc<[(ClientName, Load)]> {
        self.load.rates.borrow().clone()
    }

    /// Returns the counters of the clients that have recently had the most traffic.
    pub fn client_totals(&self) -> Arc<[ClientTotals]> {
        self.load.totals.borrow().clone()
    }

    /// Records that a quota pauses the connection with this ID from now on.
    #[inline]
    pub fn count_throttle(&self, id: u64, pause: Duration) {
        if !pause.is_zero()
            && let Some(activity) = self.open.borrow().get(&id)
        {
            activity.load.throttle(reactor::now(), pause);
            self.list_as_active(activity);
        }
    }

    /// Counts the further load of a connection for `user`. This is for a protocol in which each request has its own login.
    pub fn count_for_user(&self, activity: &Activity, user: &str) {
        if activity.load.request_user.borrow().as_deref().is_some_and(|previous| previous != user) {
            self.keep_load(activity);
        }
        activity.load.request_user.replace(Some(user.into()));
    }

    /// Counts the bytes that a connection has received and sent.
    #[inline]
    pub(in crate::net) fn count_traffic(&self, activity: &Activity, bytes_in: u64, bytes_out: u64) {
        activity.load.bytes_in.update(|total| total + bytes_in);
        activity.load.bytes_out.update(|total| total + bytes_out);
        self.list_as_active(activity);
    }

    /// Completes a sample after each interval. Never returns.
    pub(crate) async fn sample_load(&self) {
        let (mut recent, mut started_at) = (RecentClients::default(), reactor::now());
        let mut active = Vec::new();
        loop {
            reactor::tick(ACTIVITY_INTERVAL).await;
            let now = reactor::now();
            let elapsed = now.since(std::mem::replace(&mut started_at, now));
            // The two lists take turns, so that requests find the capacity that they need.
            std::mem::swap(&mut active, &mut *self.load.active.borrow_mut());
            let mut budget = YieldBudget::every(CONNECTIONS_PER_YIELD);
            for id in &active {
                if let Some(activity) = self.open.borrow().get(id) {
                    self.sample_connection(activity, now, elapsed);
                }
                budget.step().await;
            }
            active.shrink_to(2 * active.len());
            active.clear();
            let rows = self.load.current.take().into_rows();
            self.load.totals.replace(recent.update(&rows));
            let rates = rows.into_iter().map(|(name, load)| (name, load.per_second(elapsed)));
            self.load.rates.replace(rates.collect());
            self.load.samples.update(|count| count + 1);
        }
    }

    /// Keeps the load of a connection that closes or changes its user, including the rest of its pause.
    pub(super) fn keep_load(&self, activity: &Activity) {
        if activity.load.is_listed.get() {
            self.move_load(activity, None);
        }
    }

    /// Returns the load of a connection during the last complete interval.
    pub(super) fn rates_of(&self, activity: &Activity) -> ConnectionRates {
        let (sample, rates) = activity.load.sampled.get();
        if sample >= self.load.samples.get() { rates } else { ConnectionRates::default() }
    }

    #[inline]
    fn list_as_active(&self, activity: &Activity) {
        if !activity.load.is_listed.replace(true) {
            self.load.active.borrow_mut().push(activity.peer.connection);
        }
    }

    fn sample_connection(&self, activity: &Activity, now: Instant, elapsed: Duration) {
        let load = self.move_load(activity, Some(now)).per_second(elapsed);
        let rates = ConnectionRates {
            in_byte_rate: load.bytes_in,
            out_byte_rate: load.bytes_out,
            throttled_percent: load.throttled_percent(),
        };
        activity.load.sampled.set((self.load.samples.get() + 1, rates));
        activity.load.is_listed.set(false);
        if activity.load.has_throttle() {
            self.list_as_active(activity);
        }
    }

    /// Moves the load of a connection up to `end` into the current table, and returns it.
    fn move_load(&self, activity: &Activity, end: Option<Instant>) -> Load {
        let (peer, session) = (&activity.peer, activity.peer.session.borrow());
        let user =
            session.principal.user().filter(|_| !self.unauthenticated.borrow().contains(&peer.connection));
        // Clients choose these names, and they become the labels of metrics.
        let printable = |name: &str| name.replace(char::is_control, "\u{fffd}");
        let name = ClientName {
            user: printable(activity.load.request_user.borrow().as_deref().or(user).unwrap_or_default())
                .into(),
            client_id: printable(peer.client_id.get().map_or("", |id| id)).into(),
            protocol: activity.protocol.name().into(),
        };
        let load = activity.load.take(end, session.address.ip().to_canonical());
        self.load.current.borrow_mut().add(name, load);
        load
    }
}
