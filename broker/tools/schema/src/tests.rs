//! Tests of unusual schemas and hostile payloads. `broker/tests/e2e/schemas/` tests real serializers and a real registry.

use prost_reflect::prost::encoding::encode_varint;

use super::*;

const TREE: &str = r#"syntax = "proto3"; import "google/protobuf/any.proto"; import "google/protobuf/struct.proto";
    import "google/protobuf/timestamp.proto";
    message Tree { repeated Tree children = 1; google.protobuf.Any any = 2; optional int32 n = 3;
        google.protobuf.Value free = 4; google.protobuf.Timestamp at = 5; }
    message Outer { map<string, int32> counts = 1; message Inner { int64 big = 1; } }"#;
const LIST: &str = r#"{"type":"record","name":"List","fields":[{"name":"next","type":["null",{"type":"List"},
    {"type":"long","logicalType":"timestamp-millis"},{"type":"bytes","logicalType":"decimal","precision":9},
    {"type":"map","values":"List"},{"type":"array","items":"null"},{"type":"int","logicalType":"date"}]}]}"#;

fn schema(format: &str, text: &str) -> Schema {
    Schema::parse(Source { format: format.to_owned(), text: text.to_owned(), ..Source::default() }).unwrap()
}

fn decode(schema: &Schema, payload: &[u8]) -> Result<String, String> {
    let decoded = schema.decode(Framed { id: SchemaId::Number(1), rest_of_header: None, payload });
    decoded.map(|decoded| decoded.json).map_err(|error| error.to_string())
}

/// Encodes a length-delimited Protobuf field.
fn field(number: u8, contents: &[u8]) -> Vec<u8> {
    let mut bytes = vec![number << 3 | 2];
    encode_varint(contents.len() as u64, &mut bytes);
    [&bytes, contents].concat()
}

#[test]
fn ordinary_data_is_not_framed() {
    for bytes in [&b""[..], b"\0\0\0\x01", b"plain text", &7_i64.to_be_bytes(), &[1; 20]] {
        assert!(Framed::parse(bytes, None).is_none(), "{bytes:?}");
    }
}

#[test]
fn header_supplies_guid_and_message_indexes() {
    let header = [&[1][..], &[0xab; 16], &[4, 2, 0]].concat();
    let decoded = schema("PROTOBUF", TREE).decode(Framed::parse(&[8, 7], Some(&header)).unwrap()).unwrap();
    assert_eq!(decoded.id.to_string(), "abababab-abab-abab-abab-abababababab");
    assert_eq!(decoded.json, r#"{"big":"7"}"#);
}

#[test]
fn declared_map_entries_count_in_message_indexes() {
    let text = r#"syntax = "proto3"; message Outer { repeated CountsEntry counts = 1;
        message CountsEntry { option map_entry = true; string key = 1; int32 value = 2; }
        message First { int32 first = 1; } message Second { int32 second = 1; } }"#;
    let outer = schema("PROTOBUF", text);
    assert_eq!(decode(&outer, &[4, 0, 2]).unwrap(), r#"{"first":0}"#);
    assert_eq!(decode(&outer, &[0, 10, 5, 10, 1, b'a', 16, 2]).unwrap(), r#"{"counts":{"a":2}}"#);
}

#[test]
fn decimals_keep_all_digits() {
    for number in [0, 1, -1, 255, -256, i128::MAX, i128::MIN] {
        assert_eq!(json::decimal(&number.to_be_bytes(), 0).unwrap(), number.to_string());
    }
    assert_eq!(json::decimal(&[0xfb], 3).unwrap(), "-0.005");
    assert_eq!(json::decimal(&[12], -2).unwrap(), "1200");
    assert_eq!(json::decimal(&[1], i32::MIN.into()), None);
}

#[test]
fn avro_logical_types_apply_inside_unions() {
    let list = schema("AVRO", LIST);
    assert_eq!(decode(&list, &[2, 4, 1]).unwrap(), r#"{"next":{"next":"1969-12-31T23:59:59.999Z"}}"#);
    assert_eq!(decode(&list, &[6, 2, 42]).unwrap(), r#"{"next":"42"}"#);
    let out_of_range = [&[4][..], &[0xff; 9], &[1]].concat();
    assert_eq!(decode(&list, &out_of_range).unwrap(), format!(r#"{{"next":{}}}"#, i64::MIN));
    let duration = schema("AVRO", r#"{"type":"fixed","name":"D","size":12,"logicalType":"duration"}"#);
    assert_eq!(decode(&duration, &[1, 0, 0, 0, 2, 0, 0, 0, 3, 0, 0, 0]).unwrap(), r#""P1M2DT0.003S""#);
}

#[test]
fn hostile_avro_payloads_hit_limits() {
    let list = schema("AVRO", LIST);
    assert!(decode(&list, &vec![2; 1 << 20]).unwrap_err().contains("recurs"));
    assert!(decode(&list, &[10, 0xfe, 0xff, 0xff, 0xff, 1, 0]).unwrap_err().contains("exceeds"));
    assert!(decode(&list, &[0, 0]).unwrap_err().contains("continues"));
}

#[test]
fn hostile_protobuf_payloads_hit_limits() {
    let tree = schema("PROTOBUF", TREE);
    let error = |message: Vec<u8>| decode(&tree, &[vec![0], message].concat()).unwrap_err();
    let in_any = |inner: Vec<u8>, _| field(2, &[field(1, b"x/Tree"), field(2, &inner)].concat());
    assert!(error((0..5000).fold(Vec::new(), in_any)).contains("nested"));
    assert!(error((0..5000).fold(Vec::new(), |inner, _| field(1, &inner))).contains("nested"));
    assert!(error(vec![0x7b; 100_000]).contains("nested"));
    assert!(error(field(1, &[24, 1]).repeat(250_000)).contains("too many"));
}

#[test]
fn any_of_unknown_type_stays_encoded() {
    let payload = [vec![0], field(2, &[field(1, b"x/Other"), field(2, b"abc")].concat())].concat();
    let json = decode(&schema("PROTOBUF", TREE), &payload).unwrap();
    assert_eq!(json, r#"{"children":[],"any":{"@type":"x/Other","value":"YWJj"}}"#);
}

#[test]
fn implicit_imports_compile() {
    for (name, _) in implicit_imports::files() {
        let importer =
            schema("PROTOBUF", &format!(r#"syntax = "proto3"; import "{name}"; message Empty {{}}"#));
        assert_eq!(decode(&importer, &[0]).unwrap(), "{}");
    }
}

#[test]
fn random_payloads_give_valid_json_or_an_error() {
    let seed = std::env::var("SEED").map_or_else(|_| fastrand::u64(..), |seed| seed.parse().unwrap());
    println!("SEED={seed}");
    let mut random = fastrand::Rng::with_seed(seed);
    for schema in [schema("AVRO", LIST), schema("PROTOBUF", TREE)] {
        let mut valid = 0;
        for _ in 0..50_000 {
            let likely = [0, 0, 0, 1, 2, 2, 4, 6, 8, 10, 12, 18, 24, 34, 42, 0xff, random.u8(..)];
            let payload: Vec<u8> = (0..random.usize(..14)).map(|_| random.choice(likely).unwrap()).collect();
            if let Ok(json) = decode(&schema, &payload) {
                serde_json::from_str::<&RawValue>(&json).unwrap();
                valid += 1;
            }
        }
        assert!(valid > 100);
    }
}
