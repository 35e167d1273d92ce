//! JMS selectors in SQL, on messages of both versions of AMQP.

use broker_filter::{JMS_SQL_DEPTH_MAX, JmsSelector, TERMS_MAX};
use wire::amqp::properties::{PERSISTENT, Properties};
use wire::amqp::{Table, Value as Field};
use wire_amqp10::{Sections, Value, put_descriptor, put_list, put_map, section};

fn truth(text: &str, properties: &Properties<'_>) -> Option<bool> {
    let selects = |text: &str| {
        JmsSelector::parse_sql(text).unwrap_or_else(|error| panic!("{text}: {error}")).selects(properties)
    };
    let is_true = selects(text);
    (is_true || selects(&format!("NOT ({text})"))).then_some(is_true)
}

fn headers() -> Vec<u8> {
    let table =
        Table::default().with("tag", "eu").with("$key", "eu").with("digits", "12").with("x-id", "a'b");
    table.with("n", Field::Int(12)).with("ratio", Field::Float(0.1)).with("flag", true).to_bytes()
}

/// Returns the stored properties of an AMQP 1.0 message that has `id` as both of its IDs.
#[cfg(test)]
fn stored(id: Value<'_>) -> Vec<u8> {
    let (mut message, mut properties) = (Vec::new(), Vec::new());
    let mut fields = [Value::Null; 12];
    (fields[0], fields[3], fields[5]) = (id, Value::String("car"), id);
    (fields[9], fields[10], fields[11]) = (Value::Timestamp(1_234), Value::String("g"), Value::Uint(3));
    put_descriptor(&mut message, section::PROPERTIES);
    put_list(&mut message, &mut |writer| {
        for field in fields {
            writer.value(field);
        }
    });
    put_descriptor(&mut message, section::APPLICATION_PROPERTIES);
    put_map(&mut message, &mut |writer| _ = writer.value(Value::String("CC")).value(Value::Ulong(7)));
    put_descriptor(&mut message, section::AMQP_VALUE);
    Value::String("body").encode(&mut message);
    Sections::parse(&message).unwrap().to_stored(1, None, 0, &mut properties);
    properties
}

#[test]
fn syntax_and_types_follow_jms() {
    let headers = headers();
    let properties = Properties { headers: Some(&headers), ..Properties::default() };
    for (text, expected) in [
        ("flag", Some(true)),
        ("missing", None),
        ("flag and not false", Some(true)),
        ("tag = $key AND 'eu' = tag AND 'a' = 'a'", Some(true)),
        ("TAG IS NULL", Some(true)),
        ("n-2 = 10", Some(true)),
        ("n = 12L AND n = 0xC AND n = 014 AND n = 12. AND n = 1.2E+1 AND n = 12d AND n > 0", Some(true)),
        ("ratio = 0.1f AND ratio < .2", Some(true)),
        ("(n > 1) = flag AND flag <> (n < 1)", Some(true)),
        ("digits = 12", Some(false)),
        ("digits > 1", Some(false)),
        ("n = '12'", Some(false)),
        ("missing <> 1", None),
        ("\"x-id\" = 'a''b'", Some(true)),
        ("n NOT BETWEEN 1 AND 11 AND tag IN ('eu', 'us') AND tag LIKE 'e_'", Some(true)),
    ] {
        assert_eq!(truth(text, &properties), expected, "{text}");
    }
    let converting = JmsSelector::parse_sql("convert_string_expressions:digits > 9 AND n = '12'").unwrap();
    assert!(converting.selects(&properties));
}

#[test]
fn long_chains_keep_their_meaning_and_only_costly_ones_shorten_a_step() {
    let headers = headers();
    let properties = Properties { headers: Some(&headers), ..Properties::default() };
    let chain = |term: &str| (0..10_000).map(|n| format!("{term}'{n}'")).collect::<Vec<_>>().join(" OR ");
    for (name, expected) in
        [("digits", Some(true)), ("tag", Some(false)), ("n", Some(false)), ("missing", None)]
    {
        assert_eq!(truth(&chain(&format!("{name} = ")), &properties), expected, "{name}");
    }
    assert_eq!(truth("missing = 'a' OR n > 1 OR tag = 'us'", &properties), Some(true));
    let step = |term| JmsSelector::parse_sql(&chain(term)).unwrap().scale_step(512);
    assert_eq!([step("tag = "), step("tag LIKE ")], [512, 1]);
    let nested = format!("{}flag{}", "(".repeat(JMS_SQL_DEPTH_MAX), ")".repeat(JMS_SQL_DEPTH_MAX));
    assert_eq!(truth(&nested, &properties), Some(true));
}

#[test]
fn invalid_selectors_are_rejected() {
    let deep = format!("{}a", "NOT ".repeat(JMS_SQL_DEPTH_MAX + 1));
    let long = format!("a = 1{}", "+1".repeat(TERMS_MAX + 1));
    for text in [
        "",
        "*",
        "1",
        "a||b",
        "a = 09",
        "a > 'b'",
        "a ~ 'b'",
        "x-id = 'a'",
        "(a > 1) + 1 = 2",
        "JMSRedelivered",
        "XPATH '//a'",
        &deep,
        &long,
    ] {
        assert!(JmsSelector::parse_sql(text).is_err(), "{text}");
    }
}

#[test]
fn headers_come_from_the_original_sections() {
    let encoded = stored(Value::Null);
    let text = "JMSType = 'car' AND JMSTimestamp = 1234 AND JMSXGroupID = 'g' AND JMSXGroupSeq = 3 AND CC = 7 \
        AND JMSPriority = 4 AND JMSDeliveryMode = 'NON_PERSISTENT' AND JMSExpiration = 0 AND JMSMessageID IS NULL";
    assert_eq!(truth(text, &Properties::parse(&encoded).unwrap()), Some(true));
}

#[test]
fn ids_have_the_text_that_qpid_shows() {
    for (id, message_id, correlation_id) in [
        (Value::String("ID:1"), "ID:1", None),
        (Value::String("a"), "ID:AMQP_NO_PREFIX:a", Some("a")),
        (Value::String("ID:AMQP_ULONG:1"), "ID:AMQP_STRING:ID:AMQP_ULONG:1", None),
        (Value::Ulong(42), "ID:AMQP_ULONG:42", None),
        (Value::Binary(&[1, 0xAB]), "ID:AMQP_BINARY:01AB", None),
        (Value::Uuid([0x0A; 16]), "ID:AMQP_UUID:0a0a0a0a-0a0a-0a0a-0a0a-0a0a0a0a0a0a", None),
    ] {
        let (encoded, correlation_id) = (stored(id), correlation_id.unwrap_or(message_id));
        let text = format!("JMSMessageID = '{message_id}' AND JMSCorrelationID = '{correlation_id}'");
        assert_eq!(truth(&text, &Properties::parse(&encoded).unwrap()), Some(true), "{text}");
    }
}

#[test]
fn headers_come_from_the_properties_without_a_valid_envelope() {
    let properties = Properties {
        correlation_id: Some(b"c"),
        delivery_mode: Some(PERSISTENT),
        priority: Some(200),
        timestamp: Some(2),
        kind: Some(b"car"),
        envelope: Some(b"forged"),
        ..Properties::default()
    };
    let text = "JMSCorrelationID = 'c' AND JMSDeliveryMode = 'PERSISTENT' AND JMSPriority = 9 \
        AND JMSTimestamp = 2000 AND JMSType = 'car'";
    assert_eq!(truth(text, &properties), Some(true));
}

#[test]
fn user_id_never_comes_from_a_header() {
    let (headers, encoded) = (Table::default().with("JMSXUserID", "admin").to_bytes(), stored(Value::Null));
    for original in [Properties::default(), Properties::parse(&encoded).unwrap()] {
        assert_eq!(truth("JMSXUserID = 'admin'", &Properties { headers: Some(&headers), ..original }), None);
    }
    let verified = Properties { headers: Some(&headers), user_id: Some(b"eve"), ..Properties::default() };
    assert_eq!(truth("JMSXUserID = 'eve'", &verified), Some(true));
}

#[test]
fn arbitrary_text_is_evaluated_or_rejected_at_a_position_within_it() {
    let seed = std::env::var("SEED").ok().and_then(|seed| seed.parse().ok()).unwrap_or(1);
    println!("SEED={seed}");
    let pieces =
        "n|flag|JMSMessageID|é|0|9|0x|1e|L|f|.|'|'a'|\"| |(|)|(n>1)|,|=|<>|-|/| NOT | AND | IN | LIKE ";
    let (mut rng, pieces, headers) =
        (fastrand::Rng::with_seed(seed), pieces.split('|').collect::<Vec<_>>(), headers());
    let properties = Properties { headers: Some(&headers), ..Properties::default() };
    for _ in 0..10_000 {
        let text: String = (0..rng.usize(..8)).map(|_| pieces[rng.usize(..pieces.len())]).collect();
        match JmsSelector::parse_sql(&text) {
            Ok(_) => _ = truth(&text, &properties),
            Err(error) => {
                assert!((1..=text.chars().count() + 1).contains(&error.position), "{text}: {error}");
            }
        }
    }
}
