//! Long answers are written and freed with pauses, whichever of their arrays is long and however deep it lies.

#[allow(dead_code, reason = "no seed is needed")]
mod apis;

use std::pin::pin;
use std::task::{Context, Waker};

use wire::kafka::message::Pace;
use wire::kafka::sample::{Dice, Sample, Stretch};
use wire::kafka::{Message, Request, Writer};

const ANSWER_BYTES: usize = 512 << 10;
const STEP_BYTES: usize = 16 << 10;
/// Bytes of an answer for each pause, at most.
const UNPAUSED_BYTES: usize = 4 * STEP_BYTES;

#[derive(Default)]
struct Counted {
    bytes: usize,
    pauses: usize,
}

impl Pace for Counted {
    fn is_due(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        self.bytes >= STEP_BYTES
    }

    async fn pause(&mut self) {
        *self = Counted { bytes: 0, pauses: self.pauses + 1 };
    }
}

fn pauses(work: impl AsyncFnOnce(&mut Counted)) -> usize {
    let mut counted = Counted::default();
    assert!(pin!(work(&mut counted)).poll(&mut Context::from_waker(Waker::noop())).is_ready());
    counted.pauses
}

/// The arrays of the answer to `R` that get too few pauses, by [`Stretch::array`].
fn hurried<R: Request<Response: Sample>>(version: i16, text_bytes: usize) -> Vec<String> {
    let mut found = Vec::new();
    for array in 0.. {
        let mut dice = Dice::stretched(Stretch::new(array, ANSWER_BYTES, text_bytes, 0));
        let answer = R::Response::sample(&mut dice, R::Response::form(version));
        if dice.arrays() <= array {
            break;
        }
        let (mut w, mut plain) = (Writer::new(), Writer::new());
        answer.encode(&mut plain, version);
        let written = pauses(async |pace| answer.encode_paced(&mut w, version, pace).await);
        let freed = pauses(async |pace| answer.dissolve(&mut drop, pace).await);
        if written.min(freed) < w.len() / UNPAUSED_BYTES {
            found.push(format!("{:?} {array}", R::API_KEY));
        }
        let is_same = w.finish().into_contiguous() == plain.finish().into_contiguous();
        assert!(is_same, "pauses change {:?}", R::API_KEY);
    }
    found
}

#[test]
fn every_long_answer_has_pauses() {
    // Tagged fields are written in one go. These list features, connections and nodes: the broker bounds them.
    let tagged = ["ApiVersions 1", "ApiVersions 2", "DescribeCluster 1", "Fetch 3", "Produce 3"];
    let mut found = Vec::new();
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {
            let versions = apis::versions::<wire::kafka::$module::$request>();
            for version in [*versions.start(), *versions.end()] {
                for text_bytes in [1, 8000] {
                    found.extend(hurried::<wire::kafka::$module::$request>(version, text_bytes));
                }
            }
        };
    }
    for_each_api!(each);
    found.retain(|each| !tagged.contains(&each.as_str()));
    assert!(found.is_empty(), "{found:?}");
}
