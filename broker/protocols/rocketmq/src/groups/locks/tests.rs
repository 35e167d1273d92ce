use std::time::Duration;

use fastrand::Rng;

use super::*;
use crate::groups::testing::for_each_seed;

const QUEUE: Queue = Queue { topic: [1; 16], index: 0 };
const CLIENTS: [&str; 3] = ["a", "b", ""];
/// How long the Java and Go clients keep consuming after a grant.
const CLIENT_LEASE: Duration = Duration::from_secs(30);

fn at(seconds: u64) -> Instant {
    Instant::from_ns(0) + Duration::from_secs(seconds)
}

fn stored(index: i32, owner: Option<&str>) -> Stored {
    Stored {
        queue: Queue { index, ..QUEUE },
        offset: -1,
        owner: owner.map(str::to_owned),
        registration: None,
        reset: None,
        is_stale: false,
    }
}

#[test]
fn new_coordinator_keeps_a_stored_owner_only_while_its_client_relies_on_the_lock() {
    let (mut leases, states) = (Leases::new(at(100)), [stored(0, Some("a"))]);
    assert_eq!(leases.lock(&states, "b", at(131)), Decision::default());
    assert_eq!([131, 132, 133].map(|now| leases.take_expired_inheritance(at(now))), [false, true, false]);
    assert_eq!(leases.lock(&states, "b", at(133)), Decision { held: vec![QUEUE], changed: vec![QUEUE] });
}

#[test]
fn owner_renews_even_an_expired_lease_without_a_write() {
    let (mut leases, states) = (Leases::new(at(0)), [stored(0, Some("a"))]);
    assert_eq!(leases.lock(&states, "a", at(500)), Decision { held: vec![QUEUE], changed: vec![] });
    assert_eq!(leases.lock(&states, "b", at(559)), Decision::default());
}

#[test]
fn client_releases_only_its_own_locks() {
    let states = [stored(0, Some("a")), stored(1, Some("b")), stored(2, None)];
    assert_eq!(unlock(&states, "a"), Decision { held: vec![], changed: vec![QUEUE] });
}

#[test]
fn failed_takeover_does_not_revive_the_expired_owner() {
    let (mut leases, states) = (Leases::new(at(0)), [stored(0, Some("a"))]);
    assert_eq!(leases.lock(&states, "b", at(60)).changed, [QUEUE]);
    assert_eq!(leases.lock(&states, "b", at(61)).changed, [QUEUE]);
    leases.on_owner_stored(&[QUEUE], at(62));
    assert!(leases.is_locked(&stored(0, Some("b")), at(121)));
}

/// A coordinator and its clients. The vectors have one element for each queue.
struct Run {
    now: Instant,
    leases: Leases,
    states: Vec<Stored>,
    /// The model of `leases`.
    expires_at: Vec<Instant>,
    /// The time until which each client relies on its lock.
    consumes_until: Vec<[Instant; CLIENTS.len()]>,
}

impl Run {
    /// Serves a request, whose queues may repeat. Its write takes time, and may fail after any queue.
    fn request(&mut self, client: usize, is_release: bool, rng: &mut Rng) {
        let id = CLIENTS[client];
        let indexes: Vec<_> = (0..rng.usize(..4)).map(|_| rng.usize(..self.states.len())).collect();
        let states: Vec<_> = indexes.iter().map(|&index| self.states[index].clone()).collect();
        let decision = if is_release { unlock(&states, id) } else { self.leases.lock(&states, id, self.now) };

        let mut expected = Decision::default();
        for (index, state) in indexes.into_iter().zip(&states) {
            let is_owner = state.owner.as_deref() == Some(id);
            if is_release {
                self.consumes_until[index][client] = self.now;
                expected.changed.extend(is_owner.then_some(state.queue));
            } else if is_owner {
                self.expires_at[index] = self.now + LOCK_LEASE;
                expected.held.push(state.queue);
            } else if state.owner.is_none() || self.now >= self.expires_at[index] {
                expected.held.push(state.queue);
                expected.changed.push(state.queue);
            }
        }
        assert_eq!(decision, expected);

        self.now = self.now + Duration::from_secs(rng.u64(..3));
        for queue in &decision.changed {
            if rng.u8(..8) == 0 {
                return;
            }
            self.states[queue.index as usize].owner = (!is_release).then(|| id.to_owned());
        }
        if !is_release {
            self.leases.on_owner_stored(&decision.changed, self.now);
            for queue in &decision.changed {
                self.expires_at[queue.index as usize] = self.now + LOCK_LEASE;
            }
        }
        for queue in &decision.held {
            self.consumes_until[queue.index as usize][client] = self.now + CLIENT_LEASE;
        }
    }
}

#[test]
fn lock_has_one_holder_across_expiry_failed_writes_and_failovers() {
    for_each_seed(30, |rng| {
        let now = at(0);
        let mut run = Run {
            now,
            leases: Leases::new(now),
            states: (0..3).map(|index| stored(index, None)).collect(),
            expires_at: vec![now + INHERITED_LOCK_LEASE; 3],
            consumes_until: vec![[now; CLIENTS.len()]; 3],
        };
        for _ in 0..300 {
            run.now = run.now + Duration::from_secs(rng.u64(..12));
            match rng.u8(..20) {
                0 => {
                    run.leases = Leases::new(run.now);
                    run.expires_at.fill(run.now + INHERITED_LOCK_LEASE);
                }
                1..4 => _ = run.leases.prune(run.now),
                // A commit removes an expired owner.
                4 => {
                    for state in &mut run.states {
                        if !run.leases.is_locked(state, run.now) {
                            state.owner = None;
                        }
                    }
                }
                kind => run.request(rng.usize(..CLIENTS.len()), kind < 8, rng),
            }
            for (index, state) in run.states.iter().enumerate() {
                let is_locked = state.owner.is_some() && run.now < run.expires_at[index];
                assert_eq!(run.leases.is_locked(state, run.now), is_locked);
                for (id, until) in CLIENTS.into_iter().zip(run.consumes_until[index]) {
                    assert!(
                        until <= run.now || (is_locked && state.is_owned_by(id)),
                        "'{id}' has lost its lock"
                    );
                }
            }
        }
        assert_eq!(run.leases.prune(run.now + LOCK_LEASE), 0);
    });
}
