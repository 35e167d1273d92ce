//! Compares random filters with simple reference implementations. Set `SEED` to repeat a run.

use broker_filter::Filter;
use fastrand::Rng;
use wire::kafka::batch_builder::NewRecord;

use super::{matches, truth};

/// Truth values as numbers, with which `AND` is the minimum and `OR` the maximum.
const FALSE: u8 = 0;
const UNKNOWN: u8 = 1;
const TRUE: u8 = 2;

fn seeded() -> Rng {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok());
    let seed = seed.unwrap_or_else(|| fastrand::u64(..));
    println!("SEED={seed}");
    Rng::with_seed(seed)
}

fn pick<T: Copy>(rng: &mut Rng, choices: &[T]) -> T {
    choices[rng.usize(..choices.len())]
}

fn concatenation(rng: &mut Rng, pieces: &[&str], count_max: usize) -> String {
    (0..rng.usize(..=count_max)).map(|_| pick(rng, pieces)).collect()
}

/// Returns a selector on the headers `h0` to `h2`, with its truth value and the precedence of its outermost
/// operator. It has only the parentheses that the precedence requires.
fn selector(rng: &mut Rng, values: &[Option<i64>], depth: u32) -> (String, u8, u8) {
    let operand = |rng: &mut Rng, required| {
        let (text, value, precedence) = selector(rng, values, depth - 1);
        (if precedence < required { format!("({text})") } else { text }, value)
    };
    match if depth == 0 { 3 } else { rng.u8(0..4) } {
        0 => {
            let ((left, a), (right, b)) = (operand(rng, 0), operand(rng, 0));
            (format!("{left} OR {right}"), a.max(b), 0)
        }
        1 => {
            let ((left, a), (right, b)) = (operand(rng, 1), operand(rng, 1));
            (format!("{left} AND {right}"), a.min(b), 1)
        }
        2 => {
            let (text, value) = operand(rng, 2);
            (format!("NOT {text}"), TRUE - value, 2)
        }
        _ => {
            let (index, a, b) = (rng.usize(..values.len()), rng.i64(-3..=3), rng.i64(-3..=3));
            let value = values[index];
            let (test, result) = match rng.u8(0..7) {
                0 => (format!("= '{a}'"), value.map(|value| value == a)),
                1 => (format!("<> {a}"), value.map(|value| value != a)),
                2 => (format!(">= {a}"), value.map(|value| value >= a)),
                3 => (format!("- {a} * {b} < 1"), value.map(|value| value - a * b < 1)),
                4 => (format!("BETWEEN {a} AND {b}"), value.map(|value| (a..=b).contains(&value))),
                5 => (format!("NOT IN ('{a}', '{b}')"), value.map(|value| value != a && value != b)),
                _ => ("IS NULL".to_owned(), Some(value.is_none())),
            };
            (format!("h{index} {test}"), result.map_or(UNKNOWN, |is| if is { TRUE } else { FALSE }), 3)
        }
    }
}

fn is_like(pattern: &[char], text: &[char]) -> bool {
    match pattern {
        [] => text.is_empty(),
        ['%', rest @ ..] => (0..=text.len()).any(|skipped| is_like(rest, &text[skipped..])),
        [first, rest @ ..] => {
            text.first().is_some_and(|next| ['_', *next].contains(first)) && is_like(rest, &text[1..])
        }
    }
}

#[test]
fn selectors_follow_three_valued_logic() {
    let mut rng = seeded();
    for _ in 0..2_000 {
        let values = [(); 3].map(|()| (rng.u8(0..4) > 0).then(|| rng.i64(-3..=3)));
        let texts = values.map(|value| value.map(|value| value.to_string()));
        let headers: Vec<_> = ["h0", "h1", "h2"]
            .into_iter()
            .zip(texts.iter().map(|text| text.as_deref().map(str::as_bytes)))
            .collect();
        let (text, expected, _) = selector(&mut rng, &values, 5);
        let actual = truth(&text, &NewRecord { headers: &headers, ..NewRecord::default() });
        assert_eq!(actual, (expected != UNKNOWN).then_some(expected == TRUE), "{text} on {values:?}");
    }
}

#[test]
fn like_agrees_with_exhaustive_search() {
    let mut rng = seeded();
    for _ in 0..20_000 {
        let pattern = concatenation(&mut rng, &["a", "b", "€", "%", "%", "_"], 6);
        let text = concatenation(&mut rng, &["a", "a", "b", "€"], 6);
        let expected = is_like(&pattern.chars().collect::<Vec<_>>(), &text.chars().collect::<Vec<_>>());
        let record = NewRecord { key: Some(text.as_bytes()), ..NewRecord::default() };
        assert_eq!(matches(&format!("$key LIKE '{pattern}'"), &record), expected, "{text} LIKE {pattern}");
    }
}

#[test]
fn arbitrary_text_is_evaluated_or_rejected_at_a_position_within_it() {
    let pieces =
        "a|é|1|1e|.|'|'a'|\"|$|$key| | |(|)|,|=|<|!|~|-|+|*|/|%| NOT | AND | IN | LIKE | ESCAPE | IS |NULL";
    let pieces: Vec<_> = pieces.split('|').chain(["||"]).collect();
    let (mut rng, record) = (seeded(), NewRecord { headers: &[("a", Some(b"1"))], ..NewRecord::default() });
    for _ in 0..20_000 {
        let text = concatenation(&mut rng, &pieces, 8);
        match Filter::parse(&text) {
            Ok(_) => _ = matches(&text, &record),
            Err(error) => {
                assert!((1..=text.chars().count() + 1).contains(&error.position), "{text}: {error}");
            }
        }
    }
}
