//! Attacks that mutate valid requests of every API and version.

use wire::kafka::sample::Sample;
use wire::kafka::{ApiKey, Request};

use super::apis;
use super::attacker::{Attacker, Reply};

type Generator = fn(&mut Attacker, i16) -> Vec<u8>;

/// Generates a random valid request frame.
fn sample<R: Request + Sample>(attacker: &mut Attacker, version: i16) -> Vec<u8> {
    let body = R::sample(&mut attacker.rng, R::form(version));
    Attacker::request(version, &body)
}

/// Returns a frame generator for every API and version.
fn generators() -> Vec<(ApiKey, i16, Generator)> {
    let mut all: Vec<(ApiKey, i16, Generator)> = Vec::new();
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {
            for version in apis::versions::<wire::kafka::$module::$request>() {
                let key = <wire::kafka::$module::$request as Request>::API_KEY;
                all.push((key, version, sample::<wire::kafka::$module::$request>));
            }
        };
    }
    crate::for_each_api!(each);
    all
}

/// Returns whether requests of this API may block, waiting for records or for other group members.
fn reply_for(key: ApiKey) -> Reply {
    match key {
        ApiKey::Fetch | ApiKey::JoinGroup | ApiKey::SyncGroup => Reply::Optional,
        _ => Reply::Required,
    }
}

fn set_length(frame: &mut [u8]) {
    let len = (frame.len() - 4) as u32;
    frame[..4].copy_from_slice(&len.to_be_bytes());
}

/// Cycles through all APIs and versions, sending each request after applying `mutate` to it. Each thread
/// starts at a different position.
fn send_mutated(attacker: &mut Attacker, mutate: impl Fn(&mut Attacker, Vec<u8>, Generator, i16) -> Vec<u8>) {
    let generators = generators();
    let mut next = attacker.index as usize * generators.len() / 4;
    while attacker.is_running() {
        let (key, version, generate) = generators[next % generators.len()];
        next += 1;
        let valid = generate(attacker, version);
        let mut mutated = mutate(attacker, valid, generate, version);
        set_length(&mut mutated);
        attacker.send_raw(&mutated, reply_for(key));
    }
}

/// Flips bits, and overwrites, inserts, removes or truncates bytes. The length prefix is corrected afterward.
pub fn mutated(attacker: &mut Attacker) {
    send_mutated(attacker, |attacker, mut bytes, _, _| {
        const EDGES: [u8; 8] = [0, 1, 2, 0x7f, 0x80, 0x81, 0xfe, 0xff];
        let rng = &mut attacker.rng;
        // Leave the length, API key and version intact.
        for _ in 0..=rng.below(4) {
            let at = 8 + rng.below(bytes.len() - 8);
            match rng.below(5) {
                0 => bytes[at] ^= 1 << rng.below(8),
                1 => bytes[at] = EDGES[rng.below(EDGES.len())],
                2 if bytes.len() > 40 => drop(bytes.drain(at..(at + 1 + rng.below(8)).min(bytes.len()))),
                3 if at > 12 => bytes.truncate(at),
                _ => bytes.insert(at, EDGES[rng.below(EDGES.len())]),
            }
        }
        bytes
    });
}

/// Injects extreme counts and lengths, and unterminated varints, at random positions.
pub fn extreme_counts(attacker: &mut Attacker) {
    const EXTREMES: [&[u8]; 8] = [
        &[0x7f, 0xff, 0xff, 0xff],
        &[0x80, 0, 0, 0],
        &[0xff, 0xff, 0xff, 0xfe],
        &[0x7f, 0xff],
        &[0x80, 0],
        &[0xff, 0xff, 0xff, 0xff, 0x0f],
        &[0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0x01],
        &[0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80, 0x80],
    ];
    send_mutated(attacker, |attacker, mut bytes, _, _| {
        let extreme = EXTREMES[attacker.rng.below(EXTREMES.len())];
        let at = 12 + attacker.rng.below(bytes.len() - 12);
        let overwrite_len = if attacker.rng.below(2) == 0 { 0 } else { extreme.len() };
        bytes.splice(at..(at + overwrite_len).min(bytes.len()), extreme.iter().copied());
        bytes
    });
}

/// Joins the start of one request to the end of another.
pub fn spliced(attacker: &mut Attacker) {
    send_mutated(attacker, |attacker, bytes, generate, version| {
        let other = generate(attacker, version);
        let (end, begin) =
            (12 + attacker.rng.below(bytes.len() - 12), 12 + attacker.rng.below(other.len() - 12));
        [&bytes[..end], &other[begin..]].concat()
    });
}
