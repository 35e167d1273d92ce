use std::collections::BTreeSet;

use super::*;

fn binding(queue: &str, key: &str, arguments: Table) -> Arc<Binding> {
    let destination = Destination::Queue(queue.into());
    Arc::new(Binding { source: "x".into(), destination, routing_key: key.into(), arguments })
}

fn routed(bindings: &Bindings, key: &str, headers: &Table) -> Vec<String> {
    let mut names = Vec::new();
    let headers = headers.to_bytes();
    bindings.route(
        "x",
        key,
        &Properties { headers: Some(&headers), ..Properties::default() },
        &mut |destination| {
            let (Destination::Queue(name) | Destination::Exchange(name)) = destination;
            names.push(name.to_string());
        },
    );
    names.sort();
    names
}

fn is_routed(kind: ExchangeKind, binding: Arc<Binding>, key: &str, headers: &Table) -> bool {
    let mut bindings = Bindings::default();
    bindings.insert(kind, binding);
    !routed(&bindings, key, headers).is_empty()
}

fn split(key: &str) -> Vec<&str> {
    if key.is_empty() { Vec::new() } else { key.split('.').collect() }
}

fn matches_naively(pattern: &[&str], key: &[&str]) -> bool {
    match (pattern, key) {
        (["#", rest @ ..], _) => (0..=key.len()).any(|skipped| matches_naively(rest, &key[skipped..])),
        ([first, rest @ ..], [word, key @ ..]) => {
            (*first == "*" || first == word) && matches_naively(rest, key)
        }
        _ => pattern.is_empty() && key.is_empty(),
    }
}

#[test]
fn topic_routing_agrees_with_a_naive_matcher() {
    for seed in 0..50 {
        let mut random = fastrand::Rng::with_seed(seed);
        let mut random_key = |words_max| {
            let words = (0..random.usize(..=words_max)).map(|_| ["a", "b", "", "*", "#"][random.usize(..5)]);
            words.collect::<Vec<_>>().join(".")
        };
        let (mut bindings, mut patterns) = (Bindings::default(), BTreeSet::new());
        for _ in 0..200 {
            let pattern = random_key(5);
            let toggled = binding(&pattern, &pattern, Table::default());
            if patterns.remove(&pattern) {
                bindings.remove(&toggled);
            } else {
                bindings.insert(ExchangeKind::Topic, toggled);
                patterns.insert(pattern);
            }
            let key = random_key(7);
            let expected = patterns.iter().filter(|pattern| matches_naively(&split(pattern), &split(&key)));
            let expected: Vec<_> = expected.cloned().collect();
            assert_eq!(routed(&bindings, &key, &Table::default()), expected, "seed {seed}, key '{key}'");
        }
        let snapshot = bindings.clone();
        snapshot.all().for_each(|binding| bindings.remove(binding));
        assert!(bindings.by_source.is_empty() && bindings.by_destination.is_empty(), "seed {seed}");
        assert_eq!((bindings.count(), snapshot.count()), (0, patterns.len()), "seed {seed}");
        assert_eq!(snapshot.with_source("x").count(), patterns.len(), "seed {seed}");
    }
}

#[test]
fn many_wildcards_do_not_take_exponential_time() {
    let pattern = binding("q", &format!("{}b", "#.a.".repeat(60)), Table::default());
    for (last, expected) in [("b", true), ("c", false)] {
        let key = format!("{}{last}", "a.".repeat(127));
        assert_eq!(is_routed(ExchangeKind::Topic, Arc::clone(&pattern), &key, &Table::default()), expected);
    }
}

#[test]
fn direct_compares_keys_literally_and_fanout_ignores_them() {
    let none = Table::default();
    assert!(is_routed(ExchangeKind::Direct, binding("q", "#", none.clone()), "#", &none));
    assert!(!is_routed(ExchangeKind::Direct, binding("q", "#", none.clone()), "a", &none));
    assert!(is_routed(ExchangeKind::Fanout, binding("q", "b", none.clone()), "a", &none));
}

#[test]
fn argument_order_and_integer_width_do_not_distinguish_bindings() {
    let first = binding("q", "", Table::default().with("a", Value::Int(1)).with("b", "2"));
    let second = binding("q", "", Table::default().with("b", "2").with("a", Value::Long(1)));
    let mut bindings = Bindings::default();
    bindings.insert(ExchangeKind::Headers, Arc::clone(&first));
    bindings.insert(ExchangeKind::Headers, Arc::clone(&second));
    assert_eq!(bindings.with_destination(&first.destination).count(), 1);
    assert!(!bindings.contains(&binding("q", "", Table::default().with("b", "2"))));
    bindings.remove(&second);
    assert!(!bindings.contains(&first));
}

#[test]
fn headers_match_according_to_x_match() {
    let arguments = Table::default().with("a", Value::Byte(1)).with("b", Value::Void).with("x-c", "c");
    let a = Table::default().with("a", Value::Long(1));
    let a_and_b = Table::default().with("a", Value::Double(1.0)).with("b", "anything");
    let c = Table::default().with("a", "1").with("x-c", "c");
    let messages = [Table::default(), a, a_and_b.clone(), c, a_and_b.with("x-c", "c")];
    for (mode, expected) in [
        ("all", [false, false, true, false, true]),
        ("any", [false, true, true, false, true]),
        ("all-with-x", [false, false, false, false, true]),
        ("any-with-x", [false, true, true, true, true]),
        ("invalid", [false; 5]),
    ] {
        let rule = binding("q", "", arguments.clone().with("x-match", mode));
        assert_eq!(rule.validate(ExchangeKind::Headers).is_err(), mode == "invalid");
        let results = messages
            .each_ref()
            .map(|headers| is_routed(ExchangeKind::Headers, Arc::clone(&rule), "", headers));
        assert_eq!(results, expected, "{mode}");
    }
}

#[test]
fn consistent_hash_follows_weights_and_moves_only_the_keys_of_a_removed_binding() {
    let mut bindings = Bindings::default();
    let all =
        [("a", "1"), ("b", "3"), ("c", "6")].map(|(queue, weight)| binding(queue, weight, Table::default()));
    for binding in &all {
        bindings.insert(ExchangeKind::ConsistentHash, Arc::clone(binding));
    }
    let assign = |bindings: &Bindings| -> Vec<usize> {
        let choose = |key: u32| {
            let hash = HashInput::RoutingKey
                .hash(key.to_string().as_bytes(), &wire::amqp::properties::Properties::default());
            let chosen = Bindings::choose([bindings].into_iter(), "x", hash).unwrap();
            all.iter().position(|binding| binding.destination == *chosen).unwrap()
        };
        (0..5_000).map(choose).collect()
    };
    let before = assign(&bindings);
    let counts = [0, 1, 2].map(|queue| before.iter().filter(|chosen| **chosen == queue).count());
    // The weights predict 500, 1,500 and 3,000. The exact counts also detect a change of the hashes.
    assert_eq!(counts, [540, 1_501, 2_959]);
    bindings.remove(&all[1]);
    assert!(
        before.into_iter().zip(assign(&bindings)).all(|(before, after)| (before == 1) != (before == after))
    );
}
