use super::*;

/// Creates a channel in which subscription `i` belongs to consumer `owners[i]`.
fn channel(shared: u16, prefetch: u16, owners: &[u64]) -> Prefetch {
    let mut channel = Prefetch::default();
    channel.set_shared_limit(shared);
    for owner in owners.iter().collect::<BTreeSet<_>>() {
        channel.add_consumer(ConsumerId(*owner), prefetch, false);
    }
    for (index, owner) in owners.iter().enumerate() {
        channel.open(SubscriptionId(index as u64), ConsumerId(*owner));
    }
    channel
}

fn credits(channel: &mut Prefetch) -> Vec<(u64, u32)> {
    std::iter::from_fn(|| channel.next_credit()).map(|(id, credit)| (id.0, credit.messages)).collect()
}

#[test]
fn settlements_and_a_higher_limit_become_credit() {
    let mut channel = channel(0, 10, &[0]);
    assert_eq!(credits(&mut channel), [(0, 10)]);
    channel.delivered(SubscriptionId(0), 10, 100);
    assert_eq!(credits(&mut channel), []);
    channel.settled(Some(ConsumerId(0)), 3);
    assert_eq!(credits(&mut channel), [(0, 3)]);
    channel.set_limit(ConsumerId(0), 12);
    assert_eq!(credits(&mut channel), [(0, 2)]);
}

#[test]
fn subscription_that_resumes_in_a_blocked_channel_gets_its_credit_once() {
    let mut channel = channel(0, 10, &[0, 1]);
    channel.close(SubscriptionId(0));
    channel.open(SubscriptionId(0), ConsumerId(0));
    assert_eq!(credits(&mut channel), [(1, 10), (0, 10)]);
}

#[test]
fn subscriptions_take_turns_with_a_limit_of_one() {
    for (shared, prefetch, owners) in [(1, 0, [0, 1, 2]), (0, 1, [0, 0, 0])] {
        let mut channel = channel(shared, prefetch, &owners);
        for turn in 0..9 {
            assert_eq!(credits(&mut channel), [(turn % 3, 1)]);
            channel.delivered(SubscriptionId(turn % 3), 1, 100);
            assert_eq!(credits(&mut channel), []);
            channel.settled(Some(ConsumerId(owners[turn as usize % 3])), 1);
        }
    }
}

#[test]
fn excess_of_an_idle_subscription_returns_until_it_is_paused() {
    let mut channel = channel(1, 0, &[0, 1]);
    assert_eq!(credits(&mut channel), [(0, 1)]);
    channel.idle(SubscriptionId(0));
    assert_eq!(credits(&mut channel), [(1, 1)]);
    channel.delivered(SubscriptionId(1), 1, 100);
    assert_eq!(channel.room(SubscriptionId(0)), 0);
    assert!(channel.returned(SubscriptionId(0)));
    channel.settled(Some(ConsumerId(1)), 1);
    assert_eq!(channel.room(SubscriptionId(0)), 0);
    channel.paused(SubscriptionId(0));
    assert_eq!(channel.room(SubscriptionId(0)), 1);
}

#[test]
fn full_channel_does_not_block_no_ack() {
    let mut channel = channel(0, 0, &[0]);
    channel.delivered(SubscriptionId(0), CHANNEL_UNSETTLED_MAX, 0);
    channel.add_consumer(ConsumerId(1), 1, true);
    channel.open(SubscriptionId(1), ConsumerId(1));
    assert_eq!(credits(&mut channel), [(1, CREDIT_MESSAGES_MAX)]);
    assert!(!channel.may_get());
}

#[test]
fn only_the_client_restores_link_credit() {
    let (mut channel, consumer) = (channel(0, 0, &[0]), ConsumerId(0));
    channel.set_link_credit(consumer, 3);
    assert_eq!(credits(&mut channel), [(0, 3)]);
    channel.delivered(SubscriptionId(0), 3, 100);
    channel.settled(Some(consumer), 3);
    assert_eq!(credits(&mut channel), []);
    assert_eq!(channel.set_link_credit(consumer, u32::MAX), []);
    assert_eq!(credits(&mut channel), [(0, CREDIT_MESSAGES_MAX)]);
}

#[test]
fn lower_link_credit_pauses_the_host_once() {
    let (mut channel, consumer, id) = (channel(0, 0, &[0]), ConsumerId(0), SubscriptionId(0));
    channel.set_link_credit(consumer, 10);
    assert_eq!(credits(&mut channel), [(0, 10)]);
    assert_eq!(channel.set_link_credit(consumer, 5), [id]);
    assert_eq!(channel.set_link_credit(consumer, 2), []);
    assert_eq!(credits(&mut channel), []);
    channel.paused(id);
    assert_eq!(credits(&mut channel), [(0, 2)]);
}

#[test]
fn next_host_gets_the_remaining_link_credit() {
    let (mut channel, consumer, id) = (channel(0, 0, &[0]), ConsumerId(0), SubscriptionId(0));
    channel.set_link_credit(consumer, 10);
    assert_eq!(credits(&mut channel), [(0, 10)]);
    channel.delivered(id, 4, 100);
    channel.close(id);
    channel.open(id, consumer);
    assert_eq!(credits(&mut channel), [(0, 6)]);
}

/// A host as the gateway's credit makes it behave.
#[derive(Default, Clone)]
struct Host {
    backlog: u32,
    messages: u32,
    bytes: i64,
    owes_notice: bool,
    is_pausing: bool,
}

#[test]
fn random_schedules_keep_the_limits_and_drain_every_queue() {
    for seed in 0..300 {
        let mut random = fastrand::Rng::with_seed(seed);
        let owners: Vec<u64> = (0..random.usize(1..6)).map(|_| random.u64(0..3)).collect();
        let (shared, prefetch) = (random.u16(0..5), random.u16(0..5));
        let mut channel = channel(shared, prefetch, &owners);
        let (mut hosts, mut unsettled) = (vec![Host::default(); owners.len()], Vec::new());
        // With every third seed, consumer 0 has link credit instead of its prefetch limit.
        let mut link_credit = (seed % 3 == 0).then_some(0);
        for step in 0..6_000 {
            if let Some(credit) =
                link_credit.as_mut().filter(|it| **it == 0 || (step < 400 && step % 16 == 0))
            {
                *credit = random.u32(0..6);
                for id in channel.set_link_credit(ConsumerId(0), *credit) {
                    hosts[id.0 as usize].is_pausing = true;
                }
            }
            let index = random.usize(..owners.len());
            let has_link_credit = link_credit.is_some() && owners[index] == 0;
            let (id, host) = (SubscriptionId(index as u64), &mut hosts[index]);
            match random.u8(0..4) {
                0 if step < 200 => host.backlog += random.u32(0..3),
                1 if !unsettled.is_empty() => {
                    channel
                        .settled(Some(ConsumerId(unsettled.swap_remove(random.usize(..unsettled.len())))), 1);
                }
                2 if std::mem::take(&mut host.is_pausing) => {
                    (host.messages, host.bytes) = (0, 0);
                    channel.paused(id);
                }
                _ if host.backlog > 0 && host.messages > 0 && host.bytes > 0 => {
                    let bytes = if random.u8(..10) == 0 { CREDIT_BYTES_MAX } else { 100 };
                    (host.messages, host.bytes) = (host.messages - 1, host.bytes - bytes as i64);
                    if channel.room(id) == 0 {
                        host.is_pausing |= channel.returned(id);
                    } else {
                        assert!(!has_link_credit || link_credit > Some(0), "seed {seed}");
                        link_credit = link_credit.map(|credit| credit - u32::from(has_link_credit));
                        host.backlog -= 1;
                        unsettled.push(owners[index]);
                        channel.delivered(id, 1, bytes);
                    }
                }
                _ if std::mem::take(&mut host.owes_notice) && host.messages > 0 => channel.idle(id),
                _ => {}
            }
            while let Some((id, credit)) = channel.next_credit() {
                let host = &mut hosts[id.0 as usize];
                (host.messages, host.bytes) = (host.messages + credit.messages, host.bytes + credit.bytes);
                host.owes_notice |= credit.is_reserved;
            }
            let own = unsettled.iter().filter(|owner| **owner == owners[index]).count();
            assert!(shared == 0 || unsettled.len() <= shared.into(), "seed {seed}");
            assert!(prefetch == 0 || has_link_credit || own <= prefetch.into(), "seed {seed}");
        }
        assert!(hosts.iter().all(|host| host.backlog == 0), "seed {seed}");
    }
}

#[test]
fn arbitrary_operations_leave_no_reservation_behind() {
    for seed in 0..100 {
        println!("seed {seed}");
        let (mut random, mut channel) = (fastrand::Rng::with_seed(seed), Prefetch::default());
        let (mut consumers, mut subscriptions) = (0_u64, 0_u64);
        for _ in 0..300 {
            let consumer = ConsumerId(consumers.saturating_sub(random.u64(..3)));
            let id = SubscriptionId(subscriptions.saturating_sub(random.u64(..5)));
            match random.u8(..20) {
                0 => {
                    consumers += 1;
                    channel.add_consumer(ConsumerId(consumers), random.u16(..4), random.u8(..4) == 0);
                }
                1..4 => {
                    subscriptions += 1;
                    channel.open(SubscriptionId(subscriptions), consumer);
                }
                4 => channel.remove_consumer(consumer),
                5 => channel.close(id),
                6 => channel.set_limit(consumer, random.u16(..4)),
                7 => channel.set_shared_limit(random.u16(..6)),
                8 => _ = channel.returned(id),
                9 => channel.paused(id),
                10 => channel.idle(id),
                11..14 => channel.delivered(id, channel.room(id).min(2), random.usize(..CREDIT_BYTES_MAX)),
                14..17 => channel.settled(Some(consumer), random.u32(..3)),
                17 => drop(channel.set_link_credit(consumer, random.u32(..4))),
                _ => drop(credits(&mut channel)),
            }
            channel.check_invariants();
        }
        (0..=consumers).for_each(|id| channel.remove_consumer(ConsumerId(id)));
        assert_eq!((channel.shared.reserved, channel.accounts.len()), (0, 0));
    }
}
