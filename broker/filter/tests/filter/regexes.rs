//! Tests the syntax and the limits of regular expressions.

use broker_filter::Filter;
use broker_filter::regex::{LinearRegex, NameRegex, RegexError};

/// Expressions, each with a name that matches in PCRE and one that does not.
const EVERYDAY: [(&str, &str, &str); 9] = [
    (r"^reply_\w{32}$", "reply_0123456789abcdef0123456789abcdef", "reply_0"),
    (r"^app\.[\w-.]+$", "app.eu-west.orders", "app.eu/west"),
    (r"^[.-\w]+$", "a-b.c", "a/b"),
    (r"^\Qa.b[\E+$", "a.b[[", "axb["),
    (r"^[[a]$", "[", "b"),
    (r"^[^][:digit:]-]$", "a", "]"),
    (r"^{user}-\d{2,}$", "{user}-12", "{user}-1"),
    (r"^a\040\x9\101$", "a \tA", "a A"),
    (r"(?i)^ha\.(eu|us)\b", "HA.Eu.x", "ha.europe"),
];
const BACKTRACKING: [(&str, &str, &str); 7] = [
    (r"^(?!amq\.).*", "jobs", "amq.topic"),
    (r"^((?!dlq).)*$", "jobs", "a.dlq.b"),
    (r"(?<!\.dlq|_error)$", "jobs", "jobs_error"),
    (r"^(?<env>\w+)\.\k{env}\g{-1}$", "eu.eueu", "eu.euus"),
    (r"^(?>ab|a)b\d++$", "abb1", "ab1"),
    (r"^[\w.-]{1,255}$", "a.b", "a b"),
    ("(?x) ^a \\. b # the [first\n $", "a.b", "a . b"),
];

#[test]
fn everyday_pcre_syntax_matches() {
    for (source, matching, other) in EVERYDAY.into_iter().chain(BACKTRACKING) {
        assert_eq!(NameRegex::validate(source), Ok(()), "{source}");
        let regex = NameRegex::new(source).unwrap();
        assert!(regex.is_match(matching) && !regex.is_match(other), "{source}");
    }
    for (source, matching, other) in EVERYDAY {
        Filter::parse(&format!("a ~ '{source}'")).expect(source);
        let regex = LinearRegex::search(source, false).expect(source);
        assert!(regex.is_match(matching.as_bytes()) && !regex.is_match(other.as_bytes()), "{source}");
    }
}

#[test]
fn expensive_expressions_are_refused_everywhere() {
    let ring = (1..=300).map(|group| format!(r"(a\g<{}>?)", group % 300 + 1)).collect::<Vec<_>>().concat();
    for source in [
        &ring,
        r"(a\g<1>?\g<1>?\g<1>?)",
        r"(a\g<1>?\g<1>?\g<1>?){0}",
        r"(?:(?=a)\b){4000000000}",
        "((a{999}){999}){999}",
        &("(".repeat(2_000) + &")".repeat(2_000)),
        &("(?iu)[".to_owned() + &r"[\w\W]".repeat(600) + "]"),
        &"a".repeat(9_000),
    ] {
        assert!(NameRegex::new(source).is_err() && LinearRegex::kafka(source).is_err(), "{source}");
        assert!(LinearRegex::search(source, false).is_err(), "{source}");
        assert!(Filter::parse(&format!("a ~ '{source}'")).is_err(), "{source}");
    }
}

#[test]
fn deepest_expression_fits_the_stack() {
    let source = "(?=x|a?(?:".repeat(31) + "a" + &"b?)?+)".repeat(31);
    assert!(NameRegex::new(&source).unwrap().is_match("a"));
}

#[test]
fn nested_repetition_is_decided() {
    assert!(NameRegex::new(r"^(?!(\w+\.?)+$)").unwrap().is_match(&("a".repeat(254) + "-")));
}

#[test]
fn search_that_runs_out_of_steps_does_not_match_even_if_negated() {
    let regex = NameRegex::new(r"^(?!(a|aa)+\1b)").unwrap();
    assert!(regex.is_match("aaaa") && !regex.is_match(&"a".repeat(255)));
}

#[test]
fn whole_match_tries_every_branch() {
    let regex = NameRegex::new("(?=a)(a|ab)").unwrap();
    assert!(regex.is_whole_match("ab") && !regex.is_whole_match("abc") && !regex.is_whole_match("cab"));
}

#[test]
fn syntax_with_another_meaning_in_pcre_compiles_but_cannot_be_stored() {
    for (source, matching, other) in [(r"^\h$", "f", " "), ("^[a-z&&b]$", "b", "a"), (r"^\<a", "a", "<a")] {
        let regex = NameRegex::new(source).unwrap();
        assert!(regex.is_match(matching) && !regex.is_match(other), "{source}");
        assert_eq!(NameRegex::validate(source), Err(RegexError::Ambiguous));
    }
}

#[test]
fn deeply_nested_expression_is_refused_in_a_filter() {
    assert!(Filter::parse(&format!("a ~ '{}b{}'", "(".repeat(60), ")".repeat(60))).is_err());
}

#[allow(clippy::unwrap_used, reason = "the lists of choices are not empty")]
fn random_expression(rng: &mut fastrand::Rng, depth: u32) -> String {
    let mut expression = String::new();
    for _ in 0..rng.u32(1..4) {
        if depth > 0 && rng.bool() {
            expression += rng.choice(["(", "(?:", "(?i:", "(?=", "(?!", "(?<=", "(?<!"]).unwrap();
            expression += &(random_expression(rng, depth - 1) + ")");
        } else {
            expression += rng.choice(["a", "b", "é", ".", "[^a]", r"\s", r"\D", r"\b", "^", "$"]).unwrap();
        }
        expression += rng.choice(["", "", "", "", "|", "*", "+", "??", "{2}", "{1,2}"]).unwrap();
    }
    expression
}

#[test]
fn names_match_as_in_fancy_regex() {
    let seed = std::env::var("SEED").map_or(1, |seed| seed.parse().unwrap());
    let (mut rng, mut compared) = (fastrand::Rng::with_seed(seed), 0);
    for _ in 0..300 {
        let source = random_expression(&mut rng, 2);
        let (Ok(reference), Ok(regex)) = (fancy_regex::Regex::new(&source), NameRegex::new(&source)) else {
            continue;
        };
        compared += 1;
        for length in 0..8 {
            let name: String =
                (0..length).filter_map(|_| rng.choice(['a', 'b', 'É', 'é', '٣', '\n'])).collect();
            assert_eq!(
                regex.is_match(&name),
                reference.is_match(&name).unwrap(),
                "SEED={seed}: {source} on {name:?}"
            );
        }
    }
    assert!(compared > 50, "SEED={seed}: {compared}");
}
