//! Plays the initiator of a peer connection as 0.1.0 does, without any of the broker's code. This pins the greeting, the
//! framing and the proofs, which are outside the archives that the golden files record.

use std::fs;
use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use ring::hmac;
use testkit::Cluster;
use testkit::records::TIMEOUT;

/// The first line of this file is the archive of a probe, with [`CHALLENGE`] and a [`PLACEHOLDER`] for its proof.
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/controller/golden/handshake.txt");
const CHALLENGE: [u8; 16] = [5; 16];
const PLACEHOLDER: [u8; 32] = [6; 32];
const SECRET: &[u8] = b"cluster-secret-of-the-nodes";
/// The cluster version of 0.1.0, and that the node holds replicas.
const CAPABILITIES: [u8; 2] = [27, 0];

#[test]
fn handshake_of_the_first_release_is_accepted() {
    let secret = tempfile::NamedTempFile::new().unwrap();
    fs::write(&secret, SECRET).unwrap();
    let settings = [&format!("cluster.secret.file={}", secret.path().display()), "cluster.version.max=27"];
    let cluster = Cluster::start(2, &settings);
    let mut stream = TcpStream::connect(cluster.nodes[0].bootstrap()).unwrap();
    stream.set_read_timeout(Some(TIMEOUT)).unwrap();
    stream.write_all(b"\xc0\x1aPR").unwrap();
    let greeting = read(&mut stream, 17);
    assert_eq!(greeting[0], 2, "the protocol version");
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET);
    let proof = |role: &[u8]| hmac::sign(&key, &[role, &greeting[1..], &CHALLENGE].concat());

    let golden = fs::read_to_string(GOLDEN).unwrap();
    let hex = golden.lines().next().unwrap();
    let mut hello: Vec<u8> =
        (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect();
    let at = hello.windows(32).position(|bytes| bytes == PLACEHOLDER).unwrap();
    hello[at..at + 32].copy_from_slice(proof(b"hello").as_ref());
    stream.write_all(&[prefix(&hello, &CAPABILITIES), hello, CAPABILITIES.to_vec()].concat()).unwrap();

    let received = read(&mut stream, 12);
    let [head, body] =
        [0, 4].map(|at| read(&mut stream, u32::from_le_bytes(received[at..at + 4].try_into().unwrap())));
    assert_eq!(received, prefix(&head, &body));
    let is_welcome = head.windows(32).any(|bytes| bytes == proof(b"welcome").as_ref());
    assert!(is_welcome && body.starts_with(&CAPABILITIES), "{}", String::from_utf8_lossy(&head));
}

/// Returns the lengths and the checksum with which a frame starts.
fn prefix(head: &[u8], body: &[u8]) -> Vec<u8> {
    let lengths = [head, body].map(|part| (part.len() as u32).to_le_bytes()).concat();
    let crc = wire::checksum::crc32c(&[&lengths, head].concat());
    [&lengths[..], &crc.to_le_bytes()].concat()
}

fn read(stream: &mut TcpStream, count: u32) -> Vec<u8> {
    let mut bytes = vec![0; count as usize];
    stream.read_exact(&mut bytes).unwrap();
    bytes
}
