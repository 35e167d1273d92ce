//! Checks that the API table in `docs/reference/compatibility.md` matches the handler table and the versions captured
//! from a real Kafka broker.

use std::fmt::Write as _;
use std::fs;
use std::path::{Path, PathBuf};

use wire::kafka::api_versions::ApiVersionsResponse;
use wire::kafka::header::ResponseHeader;
use wire::kafka::{ApiKey, Message as _, Reader};

use crate::handlers::table;

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../..")
}

fn kafka_api_versions() -> ApiVersionsResponse {
    let text = fs::read_to_string(root().join("wire/tests/golden/kafka-4.3.1/api_versions.txt")).unwrap();
    let hex = text.lines().find_map(|line| line.strip_prefix("v4 response probe ")).unwrap();
    let bytes = (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap());
    let mut reader = Reader::new(bytes.collect());
    ResponseHeader::decode(&mut reader, ApiKey::ApiVersions, 4).unwrap();
    ApiVersionsResponse::decode(&mut reader, 4).unwrap()
}

fn range(first: i16, last: i16) -> String {
    if first == last { first.to_string() } else { format!("{first}-{last}") }
}

#[test]
fn compatibility_doc_matches_handler_table() {
    let kafka_apis = kafka_api_versions().api_keys;
    let is_in_kafka = |key: ApiKey| kafka_apis.iter().any(|api| api.api_key == key.key());
    assert!(table::rows().iter().all(|row| is_in_kafka(row.key) != row.key.is_extension()));
    let mut expected = "| API (key) | Versions |\n|---|---|\n".to_owned();
    for kafka in kafka_apis {
        let key = ApiKey::try_from(kafka.api_key).unwrap();
        let ours = match table::rows().iter().find(|row| row.key == key) {
            None => "no".to_owned(),
            Some(row) => range(*row.advertised.start(), *row.advertised.end()),
        };
        let theirs = range(kafka.min_version, kafka.max_version);
        let difference = if ours == theirs { String::new() } else { format!(" (Kafka: {theirs})") };
        writeln!(expected, "| {key} ({}) | {ours}{difference} |", kafka.api_key).unwrap();
    }
    let page = fs::read_to_string(root().join("docs/reference/compatibility.md")).unwrap();
    assert!(
        page.contains(&format!("\n{expected}\n")),
        "docs/reference/compatibility.md must contain this table:\n{expected}"
    );
}
