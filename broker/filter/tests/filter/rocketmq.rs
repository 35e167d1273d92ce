//! The selectors of RocketMQ clients.

use broker_filter::{RocketMqSelector, SOURCE_BYTES_MAX};

#[test]
fn every_word_names_a_property() {
    let properties = [("TAGS", "paid"), ("tag", "x"), ("copy", "x"), ("$key", "k"), ("like", "7")];
    for (source, expected) in [
        ("TAGS is not null and TAGS in ('paid', 'sent')", true),
        ("tag = 'x'", true),
        ("tag = 'paid'", false),
        ("tag = copy", true),
        ("tag = TAGS", false),
        ("$key = 'k'", true),
        ("like between 0 and 7L", true),
        ("like > 7l", false),
        ("1 = 1 AND 'a' = 'a'", true),
        ("missing <> 'x'", false),
    ] {
        let selector = RocketMqSelector::parse(source).unwrap();
        let is_match = selector.matches(&|name| {
            properties.iter().find(|(key, _)| *key == name).map(|(_, value)| value.as_bytes())
        });
        assert_eq!(is_match, expected, "{source}");
    }
}

#[test]
fn tag_expressions_and_long_selectors_are_rejected() {
    let long = format!("a = '{}'", "x".repeat(SOURCE_BYTES_MAX));
    for source in ["", "*", "paid", "paid||sent", "a >", "a ~ 'x'", "a = NULL", "and = 1", long.as_str()] {
        assert!(RocketMqSelector::parse(source).is_err(), "{source}");
    }
}
