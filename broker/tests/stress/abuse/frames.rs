//! Attacks with invalid frames and request headers.

use wire::kafka::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
use wire::kafka::{ApiKey, ErrorCode, Message as _, Reader, Request as _};

use super::attacker::{Attacker, Reply};

fn framed(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u32).to_be_bytes()[..], body].concat()
}

/// Sends invalid frame lengths and truncated frames.
pub fn lengths(attacker: &mut Attacker) {
    while attacker.is_running() {
        let rng = &mut attacker.rng;
        let length = match rng.below(6) {
            0 => 0,
            1 => -1,
            2 => i32::MIN,
            3 => i32::MAX,
            4 => (16 << 20) + 1 + rng.below(1 << 30) as i32,
            _ => -(rng.below(1 << 30) as i32) - 1,
        };
        let rest = rng.below(64);
        let bytes = [&length.to_be_bytes()[..], &vec![0x55; rest]].concat();
        attacker.send_expecting_close(&bytes);
        // Send a valid length prefix, followed by only part of the frame.
        let claimed = 1 + attacker.rng.below(16 << 20);
        let sent = attacker.rng.below(claimed.min(70_000));
        let bytes = [&(claimed as u32).to_be_bytes()[..], &vec![0; sent]].concat();
        attacker.send_expecting_close(&bytes);
    }
}

/// Sends unsupported API keys and versions. The broker must close the connection, except that it responds to
/// `ApiVersions` with an error (KIP-511).
pub fn unknown_apis(attacker: &mut Attacker) {
    let supported = broker_kafka::handlers::table::rows();
    while attacker.is_running() {
        let key = match attacker.rng.below(2) {
            0 => attacker.rng.next_u64() as i16,
            _ => attacker.rng.below(100) as i16 - 5,
        };
        let row = supported.iter().find(|row| row.key as i16 == key);
        let version = match attacker.rng.below(3) {
            0 => attacker.rng.next_u64() as i16,
            _ => row.map_or(0, |row| *row.supported.end()) + 1 + attacker.rng.below(3) as i16,
        };
        if row.is_some_and(|row| row.supported.contains(&version)) {
            continue;
        }
        let mut body = [key.to_be_bytes(), version.to_be_bytes(), [0, 0], [0, 7]].concat();
        body.extend([0, 1, b'x', 0, 0, 0, 0]);
        if key != ApiKey::ApiVersions as i16 {
            attacker.send_expecting_close(&framed(&body));
            continue;
        }
        let response = attacker.send_raw(&framed(&body), Reply::Required);
        let mut reader = Reader::new(response.into());
        let _length_and_correlation = (reader.i32().unwrap(), reader.i32().unwrap());
        let versions = ApiVersionsResponse::decode(&mut reader, 0).unwrap();
        assert_eq!(versions.error_code, ErrorCode::UnsupportedVersion as i16);
        assert_eq!(versions.api_keys.len(), 1);
    }
}

/// Sends headers whose client ID or tagged fields overrun the frame or contain overlong varints.
pub fn headers(attacker: &mut Attacker) {
    let version = *ApiVersionsRequest::VERSIONS.end();
    while attacker.is_running() {
        let rng = &mut attacker.rng;
        let mut body =
            [ApiKey::ApiVersions.key().to_be_bytes(), version.to_be_bytes(), [0, 0], [0, 7]].concat();
        match rng.below(5) {
            // Invalid client ID lengths.
            0 => body.extend((2 + rng.below(30_000) as i16).to_be_bytes()),
            1 => body.extend((-2 - rng.below(30_000) as i16).to_be_bytes()),
            // Invalid tagged field count, tag or field size.
            2 => body.extend([0, 0, 0xff, 0xff, 0xff, 0xff, 0x0f]),
            3 => body.extend([&[0, 0][..], &vec![0xff; 1 + rng.below(100)]].concat()),
            _ => body.extend([0, 0, 1, 0, 0xff, 0xff, 0xff, 0xff, 0x07]),
        }
        body.truncate(8 + rng.below(120));
        attacker.send_expecting_close(&framed(&body));
        let len = attacker.rng.below(8);
        attacker.send_expecting_close(&framed(&body[..len.max(1)]));
    }
}

/// Sends random bytes, with and without a valid length prefix.
pub fn random_bytes(attacker: &mut Attacker) {
    while attacker.is_running() {
        let len = 1 + attacker.rng.below(2000);
        let mut noise: Vec<u8> = (0..len).map(|_| attacker.rng.next_u64() as u8).collect();
        if attacker.rng.below(2) == 0 {
            attacker.send_raw(&noise, Reply::Optional);
            continue;
        }
        if noise.len() > 4 && attacker.rng.below(2) == 0 {
            // Use a supported API key and version, so that the frame passes the initial check.
            let rows = broker_kafka::handlers::table::rows();
            let row = &rows[attacker.rng.below(rows.len())];
            noise[..2].copy_from_slice(&row.key.key().to_be_bytes());
            noise[2..4].copy_from_slice(&row.supported.end().to_be_bytes());
        }
        attacker.send_raw(&framed(&noise), Reply::Optional);
    }
}
