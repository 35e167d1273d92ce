//! Tests with fixed input. `wire/tests/rocketmq_fuzz/` covers random input, compression and allocations.

use std::net::{Ipv4Addr, SocketAddrV4};

use bytes::Bytes;
use wire::kafka::Uuid;
use wire::kafka::batch_builder::{BatchBuilder, NewRecord};
use wire::kafka::compression::Codec;
use wire::kafka::record_batch::{BatchHeader, HEADER_LEN};
use wire::kafka::record_view::RecordView;

use crate::body::{Consumer, Heartbeat, LockRequest, Subscription, encode_locked};
use crate::limits::{FIELDS_MAX, PROPERTIES_BYTES_MAX};
use crate::{
    Command, Compression, DecodeError, Encoding, Fields, Locator, Message, Placement, Properties, Schedule,
    SendHeader, decode_stored, encode_stored, language_name, names, request_code,
};

const HOST: SocketAddrV4 = SocketAddrV4::new(Ipv4Addr::new(10, 0, 0, 1), 9876);

fn decode_json(header: &str) -> Result<Command, DecodeError> {
    Command::decode([&(header.len() as u32).to_be_bytes()[..], header.as_bytes()].concat().into())
}

/// Parses `name=value;name=value`.
fn properties(text: &str) -> Properties {
    Properties(text.replace('=', "\x01").replace(';', "\x02"))
}

fn message(text: &str) -> Message {
    let (properties, body) = (properties(text), Bytes::from_static(b"123456789"));
    Message {
        flag: -2,
        born_ms: 3,
        born_host: HOST,
        reconsume_times: 4,
        sender: None,
        properties,
        compression: None,
        body,
    }
}

fn batch(push: impl FnOnce(&mut BatchBuilder)) -> Bytes {
    let mut builder = BatchBuilder::new(Codec::None);
    push(&mut builder);
    builder.build().unwrap()
}

fn first_record(batch: &[u8]) -> RecordView<'_> {
    RecordView::parse(&BatchHeader::parse(batch).unwrap(), &batch[HEADER_LEN..]).unwrap()
}

#[test]
fn json_header_accepts_any_scalar_and_keeps_its_text() {
    let command = decode_json(
        r#" { "code" : "10", "language":"CPP", "opaque":-7, "remark":null, "other":{"a":["}",{}]},
            "extFields":{"n":1.50,"b":true,"none":null,"s":"\u0001\"\\\/\né\ud83d\ude00\ud83d\u0041"} } "#,
    )
    .unwrap();
    assert_eq!((command.code, command.opaque, language_name(command.language)), (10, -7, "CPP"));
    let text = "\x01\"\\/\né\u{1f600}\u{fffd}A";
    assert_eq!(command.fields, Fields::new().with("n", "1.50").with("b", true).with("s", text));
    assert!(command.fields.required::<i32>("n").unwrap_err().to_string().contains("\"1.50\" for n"));
}

#[test]
fn malformed_and_oversized_headers_are_rejected() {
    let nested = format!(r#"{{"a":{}"#, "[".repeat(100_000));
    let many = format!(r#"{{"extFields":{{{}"a":1}}}}"#, r#""a":1,"#.repeat(FIELDS_MAX));
    for header in ["", "[]", r#"{"code":1"#, r#"{"code":"x"}"#, r#"{"remark":"\u12"}"#, &nested, &many] {
        assert!(decode_json(header).is_err(), "{header:.40}");
    }
}

#[test]
fn both_encodings_have_the_layout_that_clients_expect() {
    let head = |encoding| {
        let (fields, remark, body) =
            (Fields::new().with("k", 5), Some("no".to_owned()), Bytes::from_static(b"abc"));
        let mut out = Vec::new();
        Command { opaque: 7, flag: 1, fields, remark, body, ..Command::new(3, encoding) }
            .encode_head(&mut out);
        out
    };
    let binary =
        b"\0\0\0\x26\x01\0\0\x1f\0\x03\0\x01\x99\0\0\0\x07\0\0\0\x01\0\0\0\x02no\0\0\0\x08\0\x01k\0\0\0\x015";
    assert_eq!(head(Encoding::Binary), binary);
    let json = r#"{"code":3,"flag":1,"opaque":7,"version":409,"language":"JAVA","remark":"no","extFields":{"k":"5"}}"#;
    assert_eq!(&head(Encoding::Json)[8..], json.as_bytes());
}

#[test]
fn heartbeat_accepts_names_and_ordinals() {
    for enums in [
        r#""consumeType":"CONSUME_PASSIVELY","messageModel":"BroadCasting","consumeFromWhere":"CONSUME_FROM_TIMESTAMP""#,
        r#""consumeType":1,"messageModel":0,"consumeFromWhere":5"#,
    ] {
        let body = r#"{"clientID":"c","producerDataSet":null,"consumerDataSet":[{"groupName":"g",ENUMS,
            "subscriptionDataSet":[{"Topic":"t","subString":"a > 1","expressionType":"SQL92","subVersion":"9"}]}]}"#;
        let subscriptions =
            vec![Subscription { topic: "t".into(), expression: "a > 1".into(), is_sql: true, version: 9 }];
        let consumer = Consumer {
            group: "g".into(),
            is_push: true,
            is_broadcast: true,
            starts_from_time: true,
            subscriptions,
        };
        assert_eq!(Heartbeat::decode(body.replace("ENUMS", enums).as_bytes()).unwrap().consumers, [consumer]);
    }
}

#[test]
fn lock_response_repeats_the_requested_queues() {
    let queues = r#"[{"brokerName":"b","queueId":1,"topic":"t"},{"brokerName":"b","queueId":0,"topic":"u"}]"#;
    let body = format!(r#"{{"clientId":"c","consumerGroup":"g","mqSet":{queues}}}"#);
    let request = LockRequest::decode(body.as_bytes()).unwrap();
    assert_eq!(encode_locked(&request.queues), format!(r#"{{"lockOKMQSet":{queues}}}"#));
}

#[test]
fn names_translate_in_both_directions() {
    for (name, stored) in [
        ("a_b", "a_b"),
        ("ns%a|b", "ns.a.-.b"),
        ("a|-%b", "a.-.-.b"),
        ("%RETRY%ns%g", "ns.g.RETRY"),
        ("%DLQ%g", "g.DLQ"),
        ("g%DLQ", "g.DLQ_"),
        ("g%DLQ_", "g.DLQ__"),
        ("%RETRY%g%DLQ", "g.DLQ.RETRY"),
        ("%RETRY%g%-", "g.-.RETRY"),
        ("g|RETRY", "g.-.RETRY_"),
        ("t-half-parked", "t-half-parked_"),
        ("t_", "t_"),
    ] {
        assert_eq!(names::stored_topic(name).unwrap(), stored);
        assert_eq!(names::wire_topic(stored), name);
    }
    for name in ["", "%RETRY%", "a%-%b", "a%-|b", "a/b", &"a".repeat(128)] {
        assert!(names::stored_topic(name).is_err(), "{name}");
    }
}

#[test]
fn locator_wraps_within_the_integers_of_javascript() {
    let topic = Uuid([0xff; 16]);
    assert_eq!(Locator::new(topic, 0, i64::MAX), Locator((1 << 53) - 1));
    assert!([-1, 1 << 53, 1 << 61].into_iter().all(|forged| Locator(forged).tag() >= 1 << Locator::TAG_BITS));
    let wrapped = Locator::new(topic, 3, Locator::OFFSET_PERIOD + 10);
    assert_eq!((wrapped.tag(), wrapped.low_offset()), (2, 10));
    assert_eq!(wrapped.message_id(HOST).to_string(), "0A00000100002694000000004000000A");
}

#[test]
fn delay_is_honored_or_rejected() {
    for (text, expected) in [
        ("DELAY=0;TRAN_MSG=false;TIMER_DELAY_MS=-1", Some(Schedule::Now)),
        ("DELAY=99", Some(Schedule::Level(25_000))),
        ("TIMER_DELAY_SEC=9;TIMER_OUT_MS=5", Some(Schedule::Now)),
        ("TIMER_OUT_MS=5;DELAY=2", Some(Schedule::Level(25_000))),
        ("TIMER_DELIVER_MS=5;DELAY=1", Some(Schedule::Level(1_000))),
        ("DELAY=0;TIMER_DELAY_SEC=9223372036854775807", Some(Schedule::After(i64::MAX))),
        ("__STARTDELIVERTIME=5", Some(Schedule::At(5))),
        ("TRAN_MSG=true;PGROUP=g", Some(Schedule::Half)),
        ("TRAN_MSG=true;PGROUP=g;DELAY=1;RETRY_TOPIC=t", Some(Schedule::Level(1_000))),
        ("TIMER_DELAY_MS=5s", None),
        ("TRAN_MSG=true", None),
        ("TRAN_MSG=true;PGROUP=g;DELAY=1", None),
    ] {
        let mut message = message(text);
        assert_eq!(message.schedule(&[1_000, 25_000]).ok(), expected, "{text}");
        message.clear_schedule();
        assert_eq!(message.schedule(&[]), Ok(Schedule::Now), "{text}");
    }
}

#[test]
fn empty_truncated_and_delayed_batches_are_rejected() {
    let entries = Bytes::from(b"\0\0\0\x1b\0\0\0\0\0\0\0\0\0\0\0\x01\0\0\0\x02hi\0\x03a\x01b".repeat(2));
    let results = |outer: &str, len: usize| -> Vec<bool> {
        let fields = Fields::new().with("b", "t").with("i", properties(outer).0);
        let command = Command { fields, ..Command::new(request_code::SEND_BATCH_MESSAGE, Encoding::Json) };
        SendHeader::parse(&command)
            .unwrap()
            .messages(entries.slice(..len), HOST)
            .map(|message| message.is_ok())
            .collect()
    };
    assert_eq!(results("WAIT=true", entries.len()), [true, true]);
    assert_eq!(results("", entries.len() - 1), [true, false]);
    assert_eq!(results("", 0), [false]);
    assert_eq!(results("DELAY=1", entries.len()), [false]);
}

#[test]
fn setting_a_property_cannot_add_another() {
    let mut changed = properties("a=1;b=2;a=3");
    changed.set("a", "4\x02DELAY\x011");
    assert_eq!(changed, properties("b=2;a=4"));
}

#[test]
fn reserved_property_names_are_escaped_and_restored() {
    let sent = message("TAGS=t;KEYS=k;x-half-commit=1;rocketmq=2;rocketmq.x-tag=3;rocketmq.y=4;");
    let sent = Message { sender: Some("a,b".into()), ..sent };
    let batch = batch(|batch| sent.push_to(batch, Schedule::Now, 5, true));
    let record = first_record(&batch);
    let names: Vec<_> = record.headers().map(|(name, _)| str::from_utf8(name).unwrap()).collect();
    let expected =
        "x-tag x-keys rocketmq.x-half-commit rocketmq.rocketmq rocketmq.rocketmq.x-tag rocketmq.y rocketmq";
    assert_eq!(names.join(" "), expected);
    assert_eq!(record.header("rocketmq").unwrap(), b"1,-2,3,4,10.0.0.1:9876,a,b");
    assert_eq!(record.key.unwrap(), b"k");
    assert_eq!(Message::from_record(&record), sent);
}

#[test]
fn record_keeps_its_format() {
    let sent = message("TAGS=t;KEYS=k;UNIQ_KEY=id;PGROUP=g;__SHARDINGKEY=s;x-delay=1;own=2;");
    let sent = Message { sender: Some("ann".into()), compression: Some(Compression::Zlib), ..sent };
    let schedules = [Schedule::Half, Schedule::After(6), Schedule::At(7)];
    golden::assert_bytes!(
        "record",
        schedules.map(|schedule| batch(|batch| sent.push_to(batch, schedule, 5, false)))
    );
}

#[test]
fn compression_is_delivered_only_with_its_own_body() {
    let sent = message("content-encoding=gzip;rocketmq-compressed=1;");
    let sent = Message { compression: Some(Compression::Zlib), ..sent };
    let stored = batch(|batch| sent.push_to(batch, Schedule::Now, 5, false));
    let (record, mut out) = (first_record(&stored), Vec::new());
    assert_eq!(record.header("content-encoding").unwrap(), b"deflate");
    assert_eq!(Message::from_record(&record), sent);
    let at = Placement { topic: "t", topic_id: Uuid::ZERO, queue: 1, store_host: HOST, cluster: "c" };
    encode_stored(&record, &at, &mut out);
    assert_eq!(decode_stored(out.into()).unwrap().compression, sent.compression);

    let headers: Vec<_> =
        record.headers().map(|(name, value)| (str::from_utf8(name).unwrap(), value)).collect();
    let copy = batch(|batch| {
        batch.push(&NewRecord { timestamp: 5, key: None, value: Some(b"other"), headers: &headers });
    });
    assert_eq!(Message::from_record(&first_record(&copy)).compression, None);
}

#[test]
fn kafka_headers_that_clients_cannot_decode_are_omitted() {
    let large = vec![b'x'; PROPERTIES_BYTES_MAX - 8];
    let headers: [(&str, Option<&[u8]>); 8] = [
        ("large", Some(&large)),
        ("binary", Some(b"\xff")),
        ("separator", Some(b"a\x02b")),
        ("null", None),
        ("x-origin-offset", Some(b"1")),
        ("x-tag", Some(b"t")),
        ("TAGS", Some(b"other")),
        ("kept", Some(b"1")),
    ];
    let batch = batch(|batch| {
        batch.push(&NewRecord { timestamp: 5, key: Some(b"k"), value: None, headers: &headers });
    });
    let received = Message::from_record(&first_record(&batch));
    assert_eq!((received.born_ms, received.properties), (5, properties("TAGS=t;KEYS=k;kept=1;")));
}

#[test]
fn properties_of_the_maximum_size_are_delivered() {
    let sent = message(&format!("a={}", "x".repeat(PROPERTIES_BYTES_MAX - 2)));
    assert_eq!(
        Message::from_record(&first_record(&batch(|batch| sent.push_to(batch, Schedule::Now, 5, false)))),
        sent
    );
}

#[test]
fn stored_message_has_the_layout_that_clients_expect() {
    let (batch, mut out) =
        (batch(|batch| message("a=b").push_to(batch, Schedule::Now, 5, false)), Vec::new());
    let at = Placement { topic: "t", topic_id: Uuid::ZERO, queue: 1, store_host: HOST, cluster: "c" };
    encode_stored(&first_record(&batch), &at, &mut out);
    let (ip, crc, flag, locator) = (HOST.ip().to_bits(), 0x4bf4_3926, u32::MAX - 1, 1 << 29);
    let magic = 0xdaa3_20a7;
    let words = [154, magic, crc, 1, flag, 0, 0, 0, locator, 0, 0, 3, ip, 9876, 0, 5, ip, 9876, 4, 0, 0, 9];
    let properties = properties("a=b;CLUSTER=c;MSG_REGION=DefaultRegion;TRACE_ON=true;").0;
    assert_eq!(
        out,
        [words.map(u32::to_be_bytes).as_flattened(), b"123456789\x01t\0\x35", properties.as_bytes()].concat()
    );
}

#[test]
fn system_properties_are_derived_at_each_delivery() {
    let constant = "CLUSTER=c;MSG_REGION=DefaultRegion;TRACE_ON=true;";
    let long = format!("a={}", "x".repeat(PROPERTIES_BYTES_MAX - 2));
    for (sent, expected, flags) in [
        ("CLUSTER=old;POP_CK=1;REAL_TOPIC=old;WAIT=true;a=b", format!("a=b;{constant}"), 0),
        (
            "UNIQ_KEY=1;PGROUP=g;TRAN_MSG=true",
            format!(
                "UNIQ_KEY=1;PGROUP=g;TRAN_MSG=true;{constant}__transactionId__=1;REAL_TOPIC=t;REAL_QID=1;"
            ),
            0,
        ),
        (
            "RETRY_TOPIC=r;UNIQ_KEY=1;PGROUP=g;__transactionId__=1",
            format!("RETRY_TOPIC=r;UNIQ_KEY=1;PGROUP=g;{constant}TRAN_MSG=true;__transactionId__=1;"),
            8,
        ),
        (&long, long.clone(), 0),
    ] {
        let schedule = message(sent).schedule(&[1_000]).unwrap();
        let (batch, mut out) = (batch(|batch| message(sent).push_to(batch, schedule, 5, false)), Vec::new());
        let at = Placement { topic: "t", topic_id: Uuid::ZERO, queue: 1, store_host: HOST, cluster: "c" };
        encode_stored(&first_record(&batch), &at, &mut out);
        assert_eq!(out[39], flags, "{sent}");
        assert_eq!(crate::decode_stored(out.into()).unwrap().properties, properties(&expected));
    }
}

#[test]
fn reference_lists_every_request_code() {
    let page = include_str!("../../../docs/reference/rocketmq.md");
    for (code, name) in (0..4_000).filter_map(|code| Some((code, request_code::name(code)?))) {
        assert!(page.contains(&format!("| {code} | `{name}` |")), "{name} is not documented");
    }
}
