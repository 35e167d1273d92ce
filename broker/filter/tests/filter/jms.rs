//! JMS selectors, written as `rabbitmq-jms` sends them.

use broker_filter::{JMS_DEPTH_MAX, JmsSelector};
use wire::amqp::{Table, Value};

/// The selectors with their truth values. `$name` is short for an identifier.
const CASES: &[(&str, Option<bool>)] = &[
    ("'true'", Some(true)),
    ("$flag", Some(true)),
    ("$missing", None),
    (r#"{'=',$region,<<"eu">>}"#, Some(true)),
    (r#"{'<>',$region,<<"eu">>}"#, Some(false)),
    (r#"{'=',$quoted,<<"é\"\\_">>}"#, Some(true)),
    (r#"{'=',$missing,<<"">>}"#, None),
    ("{'=',$digits,12}", Some(false)),
    (r#"{'=',$amount,<<"12">>}"#, Some(false)),
    ("{'=',{'+',$digits,1},13}", None),
    ("{'=',$amount,1.2E1}", Some(true)),
    ("{'<',$ratio,6.0E-1}", Some(true)),
    ("{'>=',{'-',{'*',$amount,2},{'/',$amount,4}},21}", Some(true)),
    ("{'<=',{'-',$amount},{'+',0}}", Some(true)),
    ("{'=',{'>',$amount,1},$flag}", Some(true)),
    ("{'and',$flag,$missing}", None),
    ("{'and','false',$missing}", Some(false)),
    ("{'or',$missing,$flag}", Some(true)),
    ("{'between',$amount,12,13}", Some(true)),
    ("{'not_between',$amount,1,11}", Some(true)),
    (r#"{'in',$region,[<<"us">>,<<"eu">>]}"#, Some(true)),
    (r#"{'not_in',$amount,[<<"12">>]}"#, Some(true)),
    (r#"{'not_in',$missing,[<<"us">>]}"#, None),
    (r#"{'like',$region,<<"_u%">>,'no_escape'}"#, Some(true)),
    (r#"{'like',$quoted,<<"%!_">>,<<"!">>}"#, Some(true)),
    (r#"{'not_like',$region,<<"%!_">>,<<"!">>}"#, Some(true)),
    ("{'is_null',$void}", Some(true)),
    ("{ not_null , $region }", Some(true)),
];

#[cfg(test)]
fn expand(selector: &str) -> String {
    let mut parts = selector.split('$');
    let first = parts.next().unwrap().to_owned();
    parts.fold(first, |text, part| {
        let (name, rest) = part.split_at(part.find(|next: char| !next.is_alphabetic()).unwrap_or(part.len()));
        format!("{text}{{'ident',<<\"{name}\">>}}{rest}")
    })
}

#[test]
fn operators_follow_three_valued_logic_on_typed_headers() {
    let headers = Table::default().with("region", "eu").with("digits", "12").with("quoted", "é\"\\_");
    let headers = headers.with("amount", Value::Short(12)).with("ratio", Value::Float(0.5));
    let headers = headers.with("flag", true).with("void", Value::Void).to_bytes();
    let matches = |term: String| JmsSelector::parse(&expand(&term)).expect(&term).matches(&headers);
    for (selector, expected) in CASES {
        assert_eq!(matches(format!("{selector}.")), *expected == Some(true), "{selector}");
        assert_eq!(matches(format!("{{'not',{selector}}}.")), *expected == Some(false), "{selector}");
    }
}

#[test]
fn truncated_and_unknown_terms_are_rejected() {
    for (selector, _) in CASES {
        let term = expand(selector);
        for (end, _) in term.char_indices() {
            assert!(JmsSelector::parse(&format!("{}.", &term[..end])).is_err(), "{term} up to {end}");
        }
    }
    for term in ["{'xor',true,true}.", "{'not'}.", "{}.", "[].", "{'=',1,2,3}.", "true", "true. true."] {
        assert!(JmsSelector::parse(term).is_err(), "{term}");
    }
}

#[test]
fn nesting_is_bounded() {
    let nested = |depth| format!("{}true{}.", "{'=',true,".repeat(depth), "}".repeat(depth));
    assert!(JmsSelector::parse(&nested(JMS_DEPTH_MAX)).unwrap().matches(&[]));
    assert!(JmsSelector::parse(&nested(JMS_DEPTH_MAX + 1)).unwrap_err().reason.contains("nested"));
}
