//! Tests that large responses yield while they are encoded and dropped, no matter which nested array is long.

#[allow(dead_code, reason = "no seed is needed")]
use std::pin::pin;
use std::task::{Context, Waker};

use wire::kafka::message::Pacer;
use wire::kafka::sample::{LongArray, Sample, SampleRng};
use wire::kafka::{Message, Request, Writer};

const RESPONSE_BYTES: usize = 512 << 10;
const STEP_BYTES: usize = 16 << 10;
/// The maximum response bytes per pause.
const BYTES_PER_PAUSE_MAX: usize = 4 * STEP_BYTES;

#[derive(Default)]
struct CountingPacer {
    bytes: usize,
    pauses: usize,
}

impl Pacer for CountingPacer {
    fn is_due(&mut self, bytes: usize) -> bool {
        self.bytes += bytes;
        self.bytes >= STEP_BYTES
    }

    async fn pause(&mut self) {
        *self = CountingPacer { bytes: 0, pauses: self.pauses + 1 };
    }
}

fn count_pauses(work: impl AsyncFnOnce(&mut CountingPacer)) -> usize {
    let mut pacer = CountingPacer::default();
    assert!(pin!(work(&mut pacer)).poll(&mut Context::from_waker(Waker::noop())).is_ready());
    pacer.pauses
}

/// Returns the arrays in the response to `R` that pause too rarely, identified by [`LongArray::array`].
fn arrays_without_pauses<R: Request<Response: Sample>>(version: i16, text_bytes: usize) -> Vec<String> {
    let mut found = Vec::new();
    for array in 0.. {
        let mut rng = SampleRng::with_long_array(LongArray::new(array, RESPONSE_BYTES, text_bytes, 0));
        let response = R::Response::sample(&mut rng, R::Response::form(version));
        if rng.arrays() <= array {
            break;
        }
        let (mut w, mut plain) = (Writer::new(), Writer::new());
        response.encode(&mut plain, version);
        let written = count_pauses(async |pacer| response.encode_paced(&mut w, version, pacer).await);
        let freed = count_pauses(async |pacer| response.drop_paced(&mut drop, pacer).await);
        if written.min(freed) < w.len() / BYTES_PER_PAUSE_MAX {
            found.push(format!("{:?} {array}", R::API_KEY));
        }
        let is_same = w.finish().into_contiguous() == plain.finish().into_contiguous();
        assert!(is_same, "paced encoding differs for {:?}", R::API_KEY);
    }
    found
}

#[test]
fn every_large_response_yields() {
    // Tagged fields are written without pauses. These hold features, connections, nodes and their status, and the
    // latest dead offsets of a queue, which the broker limits.
    let tagged = [
        "ApiVersions 1",
        "ApiVersions 2",
        "DescribeCluster 1",
        "DescribeCluster 2",
        "DescribeCluster 3",
        "DescribeCluster 4",
        "DescribeShareGroupOffsets 3",
        "Fetch 3",
        "Produce 3",
    ];
    let mut found = Vec::new();
    macro_rules! each {
        ($module:ident $request:ident $response:ident) => {
            let versions = crate::apis::versions::<wire::kafka::$module::$request>();
            for version in [*versions.start(), *versions.end()] {
                for text_bytes in [1, 8000] {
                    found
                        .extend(arrays_without_pauses::<wire::kafka::$module::$request>(version, text_bytes));
                }
            }
        };
    }
    for_each_api!(each);
    found.retain(|each| !tagged.contains(&each.as_str()));
    assert!(found.is_empty(), "{found:?}");
}
