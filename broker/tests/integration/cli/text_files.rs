//! Commands read their input files as they were saved.

use serde_json::{Value, json};
use tempfile::NamedTempFile;
use testkit::Broker;

use super::Client as _;

/// Returns `text` as UTF-8 and as UTF-16, each with a byte order mark.
fn marked_forms(text: &str) -> [Vec<u8>; 2] {
    let marked = format!("\u{feff}{text}");
    [marked.clone().into_bytes(), marked.encode_utf16().flat_map(u16::to_le_bytes).collect()]
}

/// Runs `command` with the name of a file that has this content as its last argument.
fn with_file(broker: &Broker, command: &str, content: &[u8]) -> Result<String, String> {
    let file = NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    broker.cli().attempt(&format!("{command} {}", file.path().display()))
}

fn consume(broker: &Broker, topic: &str, field: &str) -> Vec<Value> {
    let records = broker.cli().json_lines(&format!("consume {topic} --exit"));
    records.iter().map(|record| record[field].clone()).collect()
}

#[test]
fn produce_decodes_only_lines_that_follow_a_byte_order_mark() {
    let broker = Broker::start();
    for (options, text) in [("-K ,", "é,paid\r\n"), ("--json-lines", r#"{"key": "é", "value": "paid"}"#)] {
        for content in marked_forms(text) {
            with_file(&broker, &format!("produce text -p 0 {options}"), &content).unwrap();
        }
    }
    let error = with_file(&broker, "produce text", b"\xef\xbb\xbfa\n\xfc\n").unwrap_err();
    assert!(error.contains("line 2 is not valid UTF-8"), "{error}");
    assert_eq!(consume(&broker, "text", "key"), ["é"; 4]);
    assert_eq!(consume(&broker, "text", "value"), ["paid"; 4]);

    with_file(&broker, "produce bytes -p 0", b"\xfc\0\n").unwrap();
    with_file(&broker, "produce bytes -p 0 --whole", b"\xff\xfe\n").unwrap();
    assert_eq!(consume(&broker, "bytes", "value_base64"), ["/AA=", "//4K"]);
}

#[test]
fn definitions_may_have_a_byte_order_mark() {
    let broker = Broker::start();
    for (form, name) in ["ä", "ö"].into_iter().enumerate() {
        let text = json!({ "queues": [{ "name": name, "vhost": "/", "durable": true }] }).to_string();
        with_file(&broker, "amqp definitions import", &marked_forms(&text)[form]).unwrap();
        broker.ok(&["queue", "describe", name], "");
    }
    let error = with_file(&broker, "amqp definitions import", b"{\n\"\xfc\": 1}").unwrap_err();
    assert!(error.contains("line 2 is not valid UTF-8"), "{error}");
    for content in marked_forms(&broker.ok(&["backup", "export"], "")) {
        with_file(&broker, "backup import", &content).unwrap();
    }
}

#[test]
fn client_properties_and_passwords_are_decoded() {
    let broker = Broker::start();
    for content in marked_forms("security.protocol=NONSENSE\n") {
        let error = with_file(&broker, "topic list --command-config", &content).unwrap_err();
        assert!(error.contains("security.protocol must be"), "{error}");
    }
    let error = with_file(&broker, "user create ann --password-file", b"s\xe9same\n").unwrap_err();
    assert!(error.contains("line 1 is not valid UTF-8"), "{error}");
}
