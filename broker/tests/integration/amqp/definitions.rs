//! Files of definitions that are uploaded to the management API.

use serde_json::json;

use super::{GUEST, Node};

#[test]
fn uploaded_file_may_have_a_byte_order_mark() {
    let node = Node::start(&[]);
    let agent = ureq::Agent::config_builder().proxy(None).build().new_agent();
    let url = format!("http://127.0.0.1:{}/api/definitions", node.management_port);
    let file = |name| format!("\u{feff}{}", json!({ "queues": [{ "name": name, "vhost": "/" }] }));
    let head = b"--x\r\nContent-Disposition: form-data; name=\"file\"\r\n\r\n";
    let utf16: Vec<u8> = file("form").encode_utf16().flat_map(u16::to_le_bytes).collect();
    for (name, content_type, body) in [
        ("body", "application/json", file("body").into_bytes()),
        ("form", "multipart/form-data; boundary=x", [&head[..], &utf16, b"\r\n--x--\r\n"].concat()),
    ] {
        agent.post(&url).header("authorization", GUEST).content_type(content_type).send(&body).unwrap();
        assert_eq!(node.request(GUEST, &format!("queues/%2F/{name}"), None).0, 200);
    }
}
