//! What each construct of the language selects.

use broker_filter::Filter;
use wire::kafka::batch_builder::NewRecord;

use super::{matches, truth};

const ORDER: NewRecord<'static> = NewRecord {
    timestamp: 1_700_000_000_000,
    key: Some(b"eu-17"),
    value: Some(b"\xff\xfe a timeout\nafter 5 s"),
    headers: &[
        ("x-tag", Some(b"paid")),
        ("tag", Some(b"own")),
        ("region", Some(b"us")),
        ("region", Some(b"eu")),
        ("home", Some(b"eu")),
        ("amount", Some(b"120.50")),
        ("count", Some(b"7")),
        ("id", Some(b"9007199254740993")),
        ("urgent", Some(b"True")),
        ("trace-id", Some(b"it's 50%")),
        ("app.city", Some("Zürich".as_bytes())),
        ("nan", Some(b"NaN")),
        ("empty", Some(b"")),
        ("nothing", None),
    ],
};

#[track_caller]
fn assert_all(expected: Option<bool>, selectors: &[&str]) {
    for selector in selectors {
        assert_eq!(truth(selector, &ORDER), expected, "{selector}");
    }
}

#[test]
fn tag_expressions_select_by_the_tag_header() {
    for filter in ["paid", " paid ", "a||paid", "z || paid || a-b.c:d/e", "null||paid", "*", "TRUE"] {
        assert!(matches(filter, &ORDER), "{filter}");
    }
    for filter in ["Paid", "pai", "own", "urgent", "a||b", "7", "false"] {
        assert!(!matches(filter, &ORDER), "{filter}");
    }
    assert!(matches("*", &NewRecord::default()) && !matches("paid", &NewRecord::default()));
}

#[test]
fn names_refer_to_headers_and_fields() {
    assert_all(
        Some(true),
        &[
            "tag = 'paid' and TAGS = 'paid' AND \"x-tag\" = 'paid' AND \"tag\" = 'own'",
            "region = 'eu' AND region = (home) AND REGION IS NULL",
            "\"trace-id\" = 'it''s 50%' AND app.city = 'Zürich'",
            "$key = 'eu-17' AND $size = 22 AND $offset = 40 AND $timestamp = 1700000000000",
            "nothing IS NULL AND missing IS NULL AND empty IS NOT NULL AND empty = ''",
        ],
    );
    assert!(matches("$key IS NULL AND $value IS NULL AND $size = 0", &NewRecord::default()));
}

#[test]
fn headers_take_the_type_of_the_other_side() {
    assert_all(
        Some(true),
        &[
            "amount = 120.5",
            "100 < amount",
            "amount > count",
            "count = 7.0",
            "count IN (-1, 7)",
            "urgent = TRUE",
        ],
    );
    assert_all(Some(false), &["amount = '120.5'", "count IN ('7.0')", "urgent = FALSE", "urgent = 'true'"]);
    assert_all(
        None,
        &["region > 1", "region <> 1", "region = TRUE", "empty = 0", "nan <> 1", "region < home"],
    );
}

#[test]
fn arithmetic_is_exact_where_it_can_be() {
    assert_all(
        Some(true),
        &[
            "id = 9007199254740993 AND id <> 9007199254740992 AND id - 1 < id AND id % 2 = 1",
            "1 + 2 * count = 15 AND (1 + 2) * count = 21 AND count - 2 - 1 = 4",
            "count / 2 = 3.5 AND -count = -7 AND $size-2 = 20 AND 2.5e-1 = .25",
            "id * id > 8e31 AND (-9223372036854775807 - 1) / -1 > 0",
            "count BETWEEN 7 AND 3 + 4 AND count NOT BETWEEN 8 AND 9",
        ],
    );
    assert_all(None, &["count / 0 = 1", "count % 0 = 1", "missing + 1 = 1", "1e308 * count > 0"]);
}

#[test]
fn missing_values_are_unknown() {
    assert_all(
        None,
        &[
            "missing <> 'a'",
            "missing NOT IN ('a')",
            "missing NOT LIKE 'a'",
            "missing !~ 'a'",
            "missing NOT BETWEEN 1 AND 2",
            "missing = 1 AND TRUE",
            "missing = 1 OR FALSE",
        ],
    );
    assert_all(Some(true), &["missing = 1 OR count = 7", "TRUE OR TRUE AND FALSE", "NOT FALSE OR TRUE"]);
    assert_all(Some(false), &["missing = 1 AND count = 8", "NOT FALSE AND FALSE"]);
}

#[test]
fn patterns_match_text_and_binary_data() {
    assert_all(
        Some(true),
        &[
            "app.city LIKE 'Z_rich'",
            "\"trace-id\" LIKE '%50!%' ESCAPE '!'",
            "$value CONTAINS 'timeout' AND $key STARTSWITH 'eu-' AND $key ENDSWITH '17' AND empty CONTAINS ''",
            r"$key ~ '^[a-z]{2}-\d+$' AND $value ~ '(?i)TIMEOUT' AND $value ~ '^\xff' AND app.city ~ 'ü'",
            "app.city ~ '(?u)^Z.rich$'",
        ],
    );
    assert_all(
        Some(false),
        &[
            "$key LIKE 'eu'",
            "$key LIKE '%7!%' ESCAPE '!'",
            "$key CONTAINS '%'",
            "$key NOT ENDSWITH '7'",
            "$key ~ '^17'",
        ],
    );
}

#[test]
fn filters_are_identified_by_their_text() {
    let [first, same, other] = ["a = 1", "a = 1", "a = 2"].map(|text| Filter::parse(text).unwrap());
    assert!(first == same && first.fingerprint() == same.fingerprint());
    assert!(first != other && first.fingerprint() != other.fingerprint());
    assert_eq!((first.to_string().as_str(), first.single_tag()), ("a = 1", None));
    assert_eq!(Filter::parse(" amount").unwrap().single_tag(), Some("amount"));
}
