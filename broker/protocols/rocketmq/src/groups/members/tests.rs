use std::time::Duration;

use broker_config::ids::{NodeId, ShardId};

use super::*;
use crate::groups::testing::for_each_seed;

fn at(seconds: u64) -> Instant {
    Instant::from_ns(0) + Duration::from_secs(seconds)
}

fn gateway(node: i32) -> ShardAddress {
    ShardAddress { node: NodeId(node), shard: ShardId(0) }
}

fn member(client_id: &str) -> Member {
    Member {
        client_id: client_id.to_owned(),
        address: String::new(),
        language: 0,
        version: 0,
        is_broadcast: false,
        is_push: true,
        starts_from_time: false,
        subscriptions: Vec::new(),
    }
}

fn report(roster: &mut Roster, node: i32, members: Vec<Member>, now: Instant) {
    roster.report(gateway(node), members, now, |_| Ok::<_, ()>(())).unwrap();
}

#[test]
fn client_that_reconnects_to_another_gateway_causes_no_rebalance() {
    let mut roster = Roster::new(0, at(0), false);
    report(&mut roster, 1, vec![member("a")], at(0));
    report(&mut roster, 2, vec![member("a")], at(5));
    assert!(roster.expire(at(0) + GATEWAY_TIMEOUT));
    assert_eq!((roster.generation(), roster.membership(at(10)).client_ids), (1, vec!["a".to_owned()]));
}

#[test]
fn new_coordinator_lists_no_members_until_all_gateways_could_report() {
    let mut roster = Roster::new(0, at(0), true);
    report(&mut roster, 1, vec![member("a")], at(1));
    assert!(roster.membership(at(1)).client_ids.is_empty());
    assert_eq!(roster.membership(at(0) + MEMBER_RECOVERY_TIME).client_ids, ["a"]);
}

#[test]
fn refused_report_keeps_the_previous_members_alive() {
    let mut roster = Roster::new(0, at(0), false);
    report(&mut roster, 1, vec![member("a")], at(0));
    roster.report(gateway(1), vec![member("b")], at(9), |_| Err(())).unwrap_err();
    assert!(!roster.expire(at(18)));
    assert_eq!(roster.membership(at(18)).client_ids, ["a"]);
}

#[test]
fn generation_changes_exactly_when_the_reported_clients_do() {
    for_each_seed(20, |rng| {
        let (mut now, mut generation) = (at(0), u64::MAX - rng.u64(..20));
        let mut roster = Roster::new(generation, now, false);
        let (mut reports, mut listed) = (BTreeMap::<i32, (Vec<Member>, Instant)>::new(), BTreeSet::new());
        for _ in 0..200 {
            now = now + Duration::from_secs(rng.u64(..4));
            if rng.u8(..4) == 0 {
                let expired = reports.extract_if(.., |_, (_, at)| now.since(*at) >= GATEWAY_TIMEOUT).count();
                assert_eq!(roster.expire(now), expired > 0);
            } else {
                let (node, is_accepted) = (rng.i32(0..3), rng.u8(..5) > 0);
                let members: Vec<_> = (0..rng.usize(..4))
                    .map(|_| Member { is_push: rng.bool(), ..member(["", "a", "b", "é"][rng.usize(..4)]) })
                    .collect();
                let previous = reports.remove(&node).map(|(members, _)| members).unwrap_or_default();
                let accept = |_: &[&Member]| if is_accepted { Ok(()) } else { Err(()) };
                let outcome = roster.report(gateway(node), members.clone(), now, accept);
                assert_eq!(outcome.is_ok(), is_accepted || members == previous);
                reports.insert(node, (if is_accepted { members } else { previous }, now));
            }
            let all = reports.values().flat_map(|(members, _)| members);
            let client_ids: BTreeSet<_> = all.map(|member| member.client_id.clone()).collect();
            generation = generation.wrapping_add(u64::from(client_ids != listed));
            listed = client_ids;
            let membership = roster.membership(now);
            assert_eq!(
                (membership.generation, membership.client_ids),
                (generation, Vec::from_iter(listed.clone()))
            );
            assert!(roster.gateways().eq(reports.keys().copied().map(gateway)));
        }
        roster.expire(now + GATEWAY_TIMEOUT);
        assert_eq!(roster.memory_bytes(), 0);
    });
}
