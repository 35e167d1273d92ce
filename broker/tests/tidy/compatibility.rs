//! The table of docs/compatibility.md is that of the handlers, beside what a live Kafka said of itself.

use std::fmt::Write as _;
use std::fs;

use broker::handlers::table;
use wire::kafka::api_versions::ApiVersionsResponse;
use wire::kafka::header::ResponseHeader;
use wire::kafka::{ApiKey, Message as _, Reader};

use super::root;

/// Spoken only so that clients give up at once (`broker/src/handlers/missing.rs`).
const REFUSED: [ApiKey; 1] = [ApiKey::ShareGroupHeartbeat];

fn kafkas_versions() -> ApiVersionsResponse {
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
fn the_page_of_compatibility_has_the_table_of_the_handlers() {
    let kafkas = kafkas_versions().api_keys;
    assert!(table::rows().iter().all(|row| kafkas.iter().any(|each| each.api_key == row.key.key())));
    let mut expected = "| key | API | Kafka 4.3 | Corelane |\n|---|---|---|---|\n".to_owned();
    for kafka in kafkas {
        let key = ApiKey::try_from(kafka.api_key).unwrap();
        let ours = match table::rows().iter().find(|row| row.key == key) {
            None => "no".to_owned(),
            Some(_) if REFUSED.contains(&key) => "refused".to_owned(),
            Some(row) => range(*row.advertised.start(), *row.advertised.end()),
        };
        let theirs = range(kafka.min_version, kafka.max_version);
        writeln!(expected, "| {} | {key} | {theirs} | {ours} |", kafka.api_key).unwrap();
    }
    let page = fs::read_to_string(root().join("docs/compatibility.md")).unwrap();
    assert!(
        page.contains(&format!("\n{expected}\n")),
        "docs/compatibility.md must have this table:\n{expected}"
    );
}
