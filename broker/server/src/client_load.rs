//! The traffic and the throttling of each client, which is a protocol, a user and a client ID.
//!
//! A request only adds to the [`LoadMeter`] of its connection. The first addition in a sampling interval also lists the
//! connection as active. The shard moves the figures of those connections into a [`LoadTable`] at the end of the
//! interval, or when one closes, and so never visits an idle connection.

use std::borrow::Cow;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use broker_metrics::clients::ClientTotals;
use broker_operations::connections::OTHERS;
use reactor::Instant;
use serde_derive::{Deserialize, Serialize};

use crate::limits::{LOAD_CLIENTS_MAX, LOAD_IDLE_SAMPLES_MAX};

/// The factor by which earlier traffic loses weight with each sample.
const WEIGHT_DECAY: f64 = 0.9;

/// The identity under which connections are added up.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ClientName {
    /// The user, which is empty before authentication.
    pub user: Cow<'static, str>,
    /// The name that the client gives itself.
    pub client_id: Cow<'static, str>,
    /// The name of the listener's protocol.
    pub protocol: Cow<'static, str>,
}

/// The load of one or more connections, either during an interval or [per second](Self::per_second).
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Load {
    /// The bytes that the broker has received.
    pub bytes_in: u64,
    /// The bytes that the broker has sent.
    pub bytes_out: u64,
    /// The sum of the connections' throttle times.
    pub throttle_us: u64,
    /// The throttle time of the connection that has the most.
    pub longest_throttle_us: u64,
    /// The number of connections.
    pub connections: u64,
    /// The bytes and the address of the connection with the most traffic.
    pub heaviest: Option<(u64, IpAddr)>,
}

/// The load of one connection during its latest sampling interval.
#[derive(Debug, Clone, Copy, Default)]
pub struct ConnectionRates {
    /// The bytes received per second.
    pub in_byte_rate: u64,
    /// The bytes sent per second.
    pub out_byte_rate: u64,
    /// See [`Load::throttled_percent`].
    pub throttled_percent: u8,
}

/// The load of one connection that has not been added to a table yet.
#[derive(Debug, Default)]
pub(crate) struct LoadMeter {
    pub(crate) bytes_in: Cell<u64>,
    pub(crate) bytes_out: Cell<u64>,
    /// Whether the connection is in its shard's list of active ones.
    pub(crate) is_listed: Cell<bool>,
    /// The number of the latest sample that has included the connection, and its result.
    pub(crate) sampled: Cell<(u64, ConnectionRates)>,
    /// The user of the latest request, if each request has its own login.
    pub(crate) request_user: RefCell<Option<Box<str>>>,
    /// The throttle time, including the part that is still ahead.
    throttle_us: Cell<u64>,
    throttled_until: Cell<Instant>,
}

/// The load of a bounded number of clients. A full table adds up its lighter half as [`OTHERS`], so sums stay exact.
#[derive(Debug, Default)]
pub struct LoadTable(BTreeMap<ClientName, Load>);

/// The counters of the clients that have recently had the most traffic on one shard.
#[derive(Default)]
pub(crate) struct RecentClients(BTreeMap<ClientName, RecentClient>);

#[derive(Default)]
struct RecentClient {
    load: Load,
    weight: f64,
    idle_samples: u32,
}

impl ClientName {
    /// Returns the name under which all clients of this user are added up.
    #[must_use]
    pub fn all_of_user(&self) -> Self {
        Self { user: self.user.clone(), client_id: OTHERS.into(), protocol: "".into() }
    }
}

impl Load {
    /// Returns the bytes in both directions.
    pub fn bytes(&self) -> u64 {
        self.bytes_in + self.bytes_out
    }

    /// Converts the load during `elapsed` to rates. They are rounded up, so that only an absence of load is 0.
    #[must_use]
    pub fn per_second(self, elapsed: Duration) -> Self {
        let rate = |amount: u64| (u128::from(amount) * 1_000_000).div_ceil(elapsed.as_micros().max(1)) as u64;
        Self {
            bytes_in: rate(self.bytes_in),
            bytes_out: rate(self.bytes_out),
            throttle_us: rate(self.throttle_us),
            longest_throttle_us: rate(self.longest_throttle_us),
            ..self
        }
    }

    /// Returns the share of the time in which the most throttled connection was paused. The load must be per second.
    pub fn throttled_percent(&self) -> u8 {
        self.longest_throttle_us.div_ceil(10_000).min(100) as u8
    }

    fn add(&mut self, other: Self) {
        self.bytes_in += other.bytes_in;
        self.bytes_out += other.bytes_out;
        self.throttle_us += other.throttle_us;
        self.longest_throttle_us = self.longest_throttle_us.max(other.longest_throttle_us);
        self.connections += other.connections;
        self.heaviest = self.heaviest.max(other.heaviest);
    }
}

impl LoadMeter {
    /// Records that the connection is paused for `pause` from `now`. Overlapping pauses count once.
    pub(crate) fn throttle(&self, now: Instant, pause: Duration) {
        let (start, end) = (self.throttled_until.get().max(now), now + pause);
        self.throttle_us.update(|total| total + end.since(start).as_micros() as u64);
        self.throttled_until.set(start.max(end));
    }

    /// Returns whether a part of the throttle time has yet to be [taken](Self::take).
    pub(crate) fn has_throttle(&self) -> bool {
        self.throttle_us.get() > 0
    }

    /// Removes and returns the load up to `end`, or all of it. `host` is the client's address.
    pub(crate) fn take(&self, end: Option<Instant>, host: IpAddr) -> Load {
        let ahead_us = end.map_or(0, |end| self.throttled_until.get().since(end).as_micros() as u64);
        let throttle_us = self.throttle_us.replace(ahead_us).saturating_sub(ahead_us);
        let (bytes_in, bytes_out) = (self.bytes_in.take(), self.bytes_out.take());
        Load {
            bytes_in,
            bytes_out,
            throttle_us,
            longest_throttle_us: throttle_us,
            connections: 1,
            heaviest: Some((bytes_in + bytes_out, host)),
        }
    }
}

impl LoadTable {
    /// Adds to the load of a client.
    pub fn add(&mut self, name: ClientName, load: Load) {
        self.0.entry(name).or_default().add(load);
        if self.0.len() >= LOAD_CLIENTS_MAX {
            self.merge_lighter_half();
        }
    }

    /// Returns the clients in the order of their names.
    pub fn into_rows(self) -> Vec<(ClientName, Load)> {
        self.0.into_iter().collect()
    }

    /// Gives up the client IDs of the lighter clients, and also their users if there are too many.
    fn merge_lighter_half(&mut self) {
        let mut sizes: Vec<u64> = self.0.values().map(Load::bytes).collect();
        let median = *sizes.select_nth_unstable(LOAD_CLIENTS_MAX / 2).1;
        let lighter: Vec<_> = self.0.extract_if(.., |_, load| load.bytes() <= median).collect();
        for (mut name, load) in lighter {
            name.client_id = OTHERS.into();
            if self.0.len() >= LOAD_CLIENTS_MAX * 3 / 4 && !self.0.contains_key(&name) {
                name.user = OTHERS.into();
            }
            self.0.entry(name).or_default().add(load);
        }
    }
}

impl RecentClients {
    /// Adds the load of an interval, forgets idle and light clients, and returns the counters of the others.
    pub(crate) fn update(&mut self, interval: &[(ClientName, Load)]) -> Arc<[ClientTotals]> {
        self.0.retain(|_, client| {
            client.weight *= WEIGHT_DECAY;
            client.idle_samples += 1;
            client.idle_samples <= LOAD_IDLE_SAMPLES_MAX
        });
        for (name, load) in interval {
            let client = self.0.entry(name.clone()).or_default();
            client.load.add(*load);
            client.weight += load.bytes() as f64;
            client.idle_samples = 0;
        }
        if self.0.len() > LOAD_CLIENTS_MAX {
            let mut weights: Vec<f64> = self.0.values().map(|client| client.weight).collect();
            let cutoff = *weights.select_nth_unstable_by(LOAD_CLIENTS_MAX, |a, b| b.total_cmp(a)).1;
            self.0.retain(|_, client| client.weight > cutoff);
        }
        let totals = self.0.iter().map(|(name, client)| ClientTotals {
            user: name.user.to_string(),
            client_id: name.client_id.to_string(),
            protocol: name.protocol.to_string(),
            bytes_in: client.load.bytes_in,
            bytes_out: client.load.bytes_out,
            throttle_us: client.load.throttle_us,
            weight: client.weight as u64,
        });
        totals.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOST: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    fn client(user: &str, client_id: &str, bytes_in: u64) -> (ClientName, Load) {
        let (user, client_id) = (user.to_owned().into(), client_id.to_owned().into());
        (ClientName { user, client_id, protocol: "kafka".into() }, Load { bytes_in, ..Load::default() })
    }

    #[test]
    fn full_table_keeps_the_heaviest_client_and_the_sums() {
        for users in [3, 50_000] {
            let mut table = LoadTable::default();
            let light = (0..50_000).map(|it| client(&(it % users).to_string(), &it.to_string(), 1 + it % 2));
            for (name, load) in [client("shop", "importer", 9_000)].into_iter().chain(light) {
                table.add(name, load);
                assert!(table.0.len() < LOAD_CLIENTS_MAX);
            }
            let rows = table.into_rows();
            assert!(rows.contains(&client("shop", "importer", 9_000)));
            assert_eq!(rows.iter().map(|(_, load)| load.bytes()).sum::<u64>(), 84_000);
            assert_eq!(rows.iter().any(|(name, _)| name.user == OTHERS), users > 3);
        }
    }

    #[test]
    fn pause_counts_once_in_each_interval_that_it_covers() {
        let (meter, at) = (LoadMeter::default(), |seconds: u64| Instant::from_ns(seconds * 1_000_000_000));
        meter.throttle(at(4), Duration::from_secs(8));
        meter.throttle(at(4), Duration::from_secs(2));
        let percent =
            |end| meter.take(Some(at(end)), HOST).per_second(Duration::from_secs(5)).throttled_percent();
        assert_eq!([5, 10, 15, 20].map(percent), [20, 100, 40, 0]);
        assert!(!meter.has_throttle());
    }

    #[test]
    fn counters_are_bounded_and_end_after_an_idle_time() {
        let mut recent = RecentClients::default();
        for round in 1..=3 {
            let mut rows: Vec<_> = (0..1000).map(|it| client("", &format!("{round}-{it}"), it)).collect();
            rows.push(client("shop", "importer", 9_000));
            let totals = recent.update(&rows);
            assert!(totals.len() <= LOAD_CLIENTS_MAX);
            assert!(totals.iter().any(|it| it.user == "shop" && it.bytes_in == round * 9_000));
        }
        assert!((0..LOAD_IDLE_SAMPLES_MAX).all(|_| !recent.update(&[]).is_empty()));
        assert!(recent.update(&[]).is_empty());
    }
}
