use std::pin::Pin;
use std::task::Poll;

use futures_util::FutureExt as _;

use super::*;

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;

type Pending = Pin<Box<dyn Future<Output = Reservation>>>;

fn client(address: u64, id: u64) -> ClientKey {
    ClientKey::new([id, address * 10 + id, address])
}

fn pool() -> Rc<MemoryPool> {
    MemoryPool::with_tiers([64 * KIB, 8 * MIB, 8 * MIB])
}

fn reserve(pool: &Rc<MemoryPool>, client: ClientKey, bytes: usize) -> Pending {
    let pool = Rc::clone(pool);
    Box::pin(async move { pool.reserve(client, bytes).await })
}

fn partial(pool: &Rc<MemoryPool>, client: ClientKey, bytes: usize) -> Pending {
    let mut reservation = pool.empty_reservation(client, SizeClass::of(bytes));
    Box::pin(async move {
        reservation.extend_to(bytes).await;
        reservation
    })
}

fn poll(pending: &mut Pending) -> Option<Reservation> {
    pending.as_mut().now_or_never()
}

/// Starts `count` reservations, and returns those that were granted and those that are waiting.
fn start(count: usize, new: impl Fn() -> Pending) -> (Vec<Reservation>, Vec<Pending>) {
    let (mut granted, mut waiting) = (Vec::new(), Vec::new());
    for mut pending in std::iter::repeat_with(new).take(count) {
        match poll(&mut pending) {
            Some(reservation) => granted.push(reservation),
            None => waiting.push(pending),
        }
    }
    (granted, waiting)
}

#[test]
fn try_reserve_leaves_memory_for_other_clients() {
    let pool = MemoryPool::new(1000);
    let mut first = pool.try_reserve(client(1, 1), 500).unwrap();
    assert!(!first.try_resize(501));
    assert!(pool.try_reserve(client(2, 2), 251).is_none());
    let second = pool.try_reserve(client(2, 2), 250).unwrap();
    let overdraft = pool.try_overdraw(client(3, 3), 5000).unwrap();
    assert!(pool.try_overdraw(client(4, 4), 1).is_none());
    assert!(first.try_resize(100));
    assert_eq!(pool.used(), 5350);
    drop((first, second, overdraft));
    assert_eq!(pool.used(), 0);
}

#[test]
fn small_reservation_does_not_wait_for_larger_ones() {
    let pool = pool();
    let (large, _waiting_large) = start(20, || reserve(&pool, client(1, 1), 2 * MIB));
    let (medium, _waiting_medium) = start(20, || reserve(&pool, client(1, 1), MIB));
    assert_eq!((large.len(), medium.len()), (5, 9), "each tier admits its limit and one overdraft");
    assert!(large[0].is_contended());
    assert!(!poll(&mut reserve(&pool, client(1, 1), KIB)).unwrap().is_contended());
}

#[test]
fn client_is_served_before_the_backlog_of_another() {
    let pool = pool();
    let (mut granted, mut backlog) = start(50, || reserve(&pool, client(1, 1), MIB));
    drop(granted.remove(0));
    let mut other = reserve(&pool, client(1, 2), MIB);
    assert!(poll(&mut other).is_none());
    drop(granted.remove(0));
    let _other = poll(&mut other).unwrap();
    assert_eq!(backlog.iter_mut().filter_map(poll).collect::<Vec<_>>().len(), 1);
}

#[test]
fn partial_reservations_of_one_address_leave_half_of_the_tier() {
    let pool = pool();
    let (mut stalled, mut waiting) = start(50, || partial(&pool, client(1, 1), MIB));
    assert_eq!(stalled.len(), 5, "half of the tier and the overdraft");
    let other = poll(&mut partial(&pool, client(2, 1), MIB)).unwrap();
    assert!(stalled[0].is_contended() && !other.is_contended());
    assert!(poll(&mut reserve(&pool, client(1, 1), MIB)).is_some(), "complete reservations are not limited");
    stalled[0].complete();
    assert!(poll(&mut waiting[0]).is_some());
}

#[test]
fn newest_waiter_gets_the_overdraft() {
    let pool = pool();
    let (mut stalled, _waiting) = start(50, || partial(&pool, client(1, 1), MIB));
    let mut newest = partial(&pool, client(1, 1), MIB);
    assert!(poll(&mut newest).is_none());
    drop(stalled.pop());
    assert!(poll(&mut newest).is_some());
}

#[test]
fn oversized_reservations_run_one_at_a_time_and_block_no_others() {
    let pool = pool();
    let (first, mut waiting) = start(2, || partial(&pool, client(1, 1), 100 * MIB));
    assert_eq!(first.len(), 1);
    let smaller = poll(&mut partial(&pool, client(1, 1), 2 * MIB)).unwrap();
    assert!(first[0].is_contended() && !smaller.is_contended());
    drop(first);
    assert!(poll(&mut waiting[0]).is_some());
}

#[test]
fn oversized_waiter_is_served_from_the_tier_once_it_fits() {
    let pool = pool();
    let _slow = poll(&mut partial(&pool, client(1, 1), 100 * MIB)).unwrap();
    let first = poll(&mut reserve(&pool, client(2, 1), 4 * MIB)).unwrap();
    let mut oversized = reserve(&pool, client(3, 1), 6 * MIB);
    assert!(poll(&mut oversized).is_none());
    assert!(poll(&mut reserve(&pool, client(2, 1), 2 * MIB)).is_some(), "it must not hold up others");
    drop(first);
    assert!(poll(&mut oversized).is_some());
    assert!(poll(&mut partial(&pool, client(3, 1), 6 * MIB)).is_none(), "an address gets at most half");
}

/// Returns a reservation that fills the medium tier, and one that holds its overdraft.
fn fill_medium_tier(pool: &Rc<MemoryPool>) -> (Reservation, Reservation) {
    let mut filler = pool.force_reserve(MIB);
    filler.force_resize(8 * MIB);
    (filler, pool.try_overdraw(client(9, 9), MIB).unwrap())
}

#[test]
fn queues_share_a_tier_by_bytes() {
    let pool = pool();
    let (mut filler, _overdraft) = fill_medium_tier(&pool);
    let (_, mut large) = start(10, || partial(&pool, client(1, 1), MIB));
    let (_, mut small) = start(200, || reserve(&pool, client(2, 1), 32 * KIB));
    filler.force_resize(4 * MIB);
    let granted = [&mut large, &mut small].map(|all| all.iter_mut().filter_map(poll).collect::<Vec<_>>());
    assert_eq!(granted.each_ref().map(Vec::len), [2, 64]);
}

#[test]
fn queues_that_empty_after_each_grant_do_not_starve_a_backlog() {
    let pool = pool();
    let (mut filler, _overdraft) = fill_medium_tier(&pool);
    let mut waiting: Vec<_> =
        [1, 1, 1, 2, 3, 4].map(|address| (address, partial(&pool, client(address, 1), MIB))).into();
    assert!(waiting.iter_mut().all(|(_, pending)| poll(pending).is_none()));
    filler.force_resize(7 * MIB);
    for _ in 0..20 {
        let granted = |(index, (_, pending)): (usize, &mut (u64, Pending))| Some((index, poll(pending)?));
        let (index, _reservation) = waiting.iter_mut().enumerate().find_map(granted).unwrap();
        let (address, _) = waiting.remove(index);
        if address != 1 {
            let mut next = partial(&pool, client(address, 1), MIB);
            assert!(poll(&mut next).is_none());
            waiting.push((address, next));
        }
    }
    assert!(waiting.iter().all(|(address, _)| *address != 1));
}

#[test]
fn growing_reservation_is_served_before_new_ones() {
    let pool = pool();
    let (mut granted, mut waiting) = start(30, || reserve(&pool, client(1, 1), 512 * KIB));
    let mut reservation = granted.remove(0);
    let mut growing: Pending = Box::pin(async move {
        reservation.grow_to(MIB).await;
        reservation
    });
    assert!(poll(&mut growing).is_none());
    drop(granted.remove(0));
    let grown = poll(&mut growing).unwrap();
    assert_eq!(grown.bytes(), MIB);
    assert!(waiting.iter_mut().all(|pending| poll(pending).is_none()));
}

#[test]
fn canceled_waiters_release_what_they_were_granted() {
    let pool = pool();
    let (granted, waiting) = start(30, || reserve(&pool, client(1, 1), MIB));
    drop(granted);
    assert_eq!((pool.used(), pool.waiters()), (9 * MIB, 12));
    drop(waiting);
    assert_eq!((pool.used(), pool.waiters()), (0, 0));
}

/// Returns `Pending` once. `reactor::yield_now` would need a running reactor.
async fn pause() {
    let mut has_paused = false;
    let poll = |_: &mut std::task::Context<'_>| {
        if std::mem::replace(&mut has_paused, true) { Poll::Ready(()) } else { Poll::Pending }
    };
    std::future::poll_fn(poll).await;
}

/// Behaves like a request: receives a frame in steps, and then grows by its working memory.
async fn request(pool: Rc<MemoryPool>, client: ClientKey, frame: usize, work: usize) -> Reservation {
    let mut reservation = pool.empty_reservation(client, SizeClass::of(frame));
    while reservation.bytes() < frame {
        if !reservation.try_extend((frame / 4 + 1).min(frame - reservation.bytes())) {
            reservation.extend_to(frame).await;
        }
        pause().await;
    }
    reservation.complete();
    reservation.grow_to(frame + work).await;
    pause().await;
    assert_eq!(reservation.bytes(), frame + work);
    reservation
}

#[test]
fn random_requests_all_finish_within_bounded_memory() {
    const PART_BYTES_MAX: usize = 8 * MIB;
    for seed in 1..=200_u64 {
        let mut state = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15);
        let mut below = |bound: usize| {
            state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
            (state >> 33) as usize % bound
        };
        let pool = MemoryPool::with_tiers([below(64 * KIB), below(6 * MIB), below(32 * MIB)]);
        let bound = pool.limit() + SizeClass::SMALL_BYTES_MAX + SizeClass::MEDIUM_BYTES_MAX;
        let mut requests: Vec<Pending> = Vec::new();
        for _ in 0..60 {
            let [frame, work] = [(); 2].map(|()| {
                let bytes_max = [16 * KIB, MIB, PART_BYTES_MAX][below(3)];
                1 + below(bytes_max)
            });
            let client = client(below(4) as u64, below(3) as u64);
            requests.push(Box::pin(request(Rc::clone(&pool), client, frame, work * below(2))));
        }
        for step in 0.. {
            if requests.is_empty() {
                break;
            }
            assert!(step < 100_000, "seed {seed}: {} requests are deadlocked", requests.len());
            let index = below(requests.len());
            // Some clients disconnect early, but not so late that it could resolve a deadlock.
            if poll(&mut requests[index]).is_some() || (step < 300 && below(50) == 0) {
                drop(requests.swap_remove(index));
            }
            assert!(pool.tiers[..2].iter().all(|tier| tier.used() <= tier.limit() + MIB), "seed {seed}");
            assert!(pool.used() <= bound + 2 * PART_BYTES_MAX, "seed {seed}");
        }
        assert_eq!((pool.used(), pool.waiters()), (0, 0), "seed {seed}");
    }
}
