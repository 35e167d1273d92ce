//! Framing. A frame is a four-byte length followed by a header and a message.

use bytes::Bytes;

use super::api_key::ApiKey;
use super::header::{RequestHeader, ResponseHeader};
use super::message::{Message, Pacer, Request};
use super::types::Str;
use super::writer::{Encoded, Writer};

/// The size of a frame's length prefix.
pub const LENGTH_BYTES: usize = 4;

/// The initial buffer capacity for a frame of unknown size.
const FRAME_CAPACITY: usize = 512;

/// An invalid frame length. The connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The length is zero or negative.
    #[error("frame length {0} is not positive")]
    NotPositive(i32),
    /// The length exceeds the limit (`socket.request.max.bytes`).
    #[error("frame of {len} bytes exceeds the limit of {limit}")]
    TooLong {
        /// The declared length in bytes.
        len: usize,
        /// The limit in bytes.
        limit: usize,
    },
}

/// Parses a length prefix and checks that the length is between 1 and `limit`.
pub fn body_len(prefix: [u8; LENGTH_BYTES], limit: usize) -> Result<usize, FrameError> {
    let declared = i32::from_be_bytes(prefix);
    match usize::try_from(declared) {
        Err(_) | Ok(0) => Err(FrameError::NotPositive(declared)),
        Ok(len) if len > limit => Err(FrameError::TooLong { len, limit }),
        Ok(len) => Ok(len),
    }
}

/// Returns a length-prefixed frame with the contents that `write` produces.
fn frame(write: impl FnOnce(&mut Writer)) -> Encoded {
    let mut w = start_frame();
    write(&mut w);
    finish_frame(w)
}

fn start_frame() -> Writer {
    let mut w = Writer::with_capacity(FRAME_CAPACITY);
    w.put_i32(0);
    w
}

fn finish_frame(mut w: Writer) -> Encoded {
    let len = w.len() - LENGTH_BYTES;
    debug_assert!(i32::try_from(len).is_ok(), "frame length exceeds i32::MAX");
    w.set_i32(0, len as i32);
    w.finish()
}

/// Encodes the response frame for a request with the given API key and version.
pub fn response(key: ApiKey, version: i16, correlation_id: i32, body: &impl Message) -> Encoded {
    frame(|w| {
        ResponseHeader { correlation_id }.encode(w, key, version);
        body.encode(w, version);
    })
}

/// Like [`response`], but yields between the elements of long arrays.
pub async fn response_paced(
    key: ApiKey,
    version: i16,
    correlation_id: i32,
    body: &impl Message,
    pacer: &mut impl Pacer,
) -> Encoded {
    let mut w = start_frame();
    ResponseHeader { correlation_id }.encode(&mut w, key, version);
    body.encode_paced(&mut w, version, pacer).await;
    finish_frame(w)
}

/// Encodes the prefix and suffix of a response whose last field is an array, so that the elements can be
/// generated while the frame is sent.
///
/// `fields` writes the fields before the array. `bytes` is the total encoded size of its `count` elements.
pub fn response_prefix_and_suffix(
    key: ApiKey,
    version: i16,
    correlation_id: i32,
    fields: impl FnOnce(&mut Writer),
    count: usize,
    bytes: usize,
) -> (Bytes, Bytes) {
    let is_flexible = key.is_flexible(version);
    let mut w = start_frame();
    ResponseHeader { correlation_id }.encode(&mut w, key, version);
    fields(&mut w);
    w.put_bytes_len(Some(count), is_flexible);
    // A flexible response ends with an empty tagged field section.
    let suffix = Bytes::from_static(if is_flexible { &[0] } else { &[] });
    let len = w.len() - LENGTH_BYTES + bytes + suffix.len();
    debug_assert!(i32::try_from(len).is_ok(), "frame length exceeds i32::MAX");
    w.set_i32(0, len as i32);
    (w.finish().head, suffix)
}

/// Encodes a request frame in `version`.
pub fn request<R: Request>(version: i16, correlation_id: i32, client_id: Option<&Str>, body: &R) -> Encoded {
    frame(|w| {
        RequestHeader {
            api_key: R::API_KEY.key(),
            api_version: version,
            correlation_id,
            client_id: client_id.cloned(),
        }
        .encode(w);
        body.encode(w, version);
    })
}

#[cfg(test)]
mod tests {
    use super::super::api_versions::{ApiVersionsRequest, ApiVersionsResponse};
    use super::super::create_topics::{CreatableTopicResult, CreateTopicsResponse};
    use super::super::fetch::{FetchResponse, FetchableTopicResponse, PartitionData};
    use super::super::writer::Records;
    use super::*;

    #[test]
    fn non_positive_and_oversized_lengths_are_rejected() {
        assert_eq!(body_len([0, 0, 0, 0], 10), Err(FrameError::NotPositive(0)));
        assert_eq!(body_len([0xff; 4], 10), Err(FrameError::NotPositive(-1)));
        assert_eq!(body_len([0x80, 0, 0, 0], usize::MAX), Err(FrameError::NotPositive(i32::MIN)));
        assert_eq!(body_len([0, 0, 0, 11], 10), Err(FrameError::TooLong { len: 11, limit: 10 }));
        assert_eq!(body_len([0, 0, 0, 10], 10), Ok(10));
    }

    #[test]
    fn unsupported_api_versions_response_matches_kafka() {
        let body = ApiVersionsResponse {
            error_code: 35,
            api_keys: vec![super::super::api_versions::ApiVersion {
                api_key: 18,
                min_version: 0,
                max_version: 4,
            }],
            ..Default::default()
        };
        let frame = response(ApiKey::ApiVersions, 0, 7, &body).into_contiguous();
        assert_eq!(&frame[..], b"\0\0\0\x10\0\0\0\x07\0\x23\0\0\0\x01\0\x12\0\0\0\x04");
    }

    #[test]
    fn request_frame_has_length_header_and_body() {
        let body =
            ApiVersionsRequest { client_software_name: "x".into(), client_software_version: "1".into() };
        let frame = request(3, 1, Some(&"c".into()), &body).into_contiguous();
        assert_eq!(&frame[..], b"\0\0\0\x11\0\x12\0\x03\0\0\0\x01\0\x01c\0\x02x\x021\0");
    }

    #[test]
    fn streamed_response_matches_regular_encoding() {
        let topics = vec![CreatableTopicResult { name: "a".into(), ..Default::default() }; 200];
        for version in [2, 7] {
            let mut elements = Writer::new();
            for topic in &topics {
                topic.encode(&mut elements, version);
            }
            let elements = elements.finish().into_contiguous();
            let (prefix, suffix) = response_prefix_and_suffix(
                ApiKey::CreateTopics,
                version,
                7,
                |w| w.put_i32(5),
                topics.len(),
                elements.len(),
            );
            let body = CreateTopicsResponse { throttle_time_ms: 5, topics: topics.clone() };
            let whole = response(ApiKey::CreateTopics, version, 7, &body).into_contiguous();
            assert_eq!([prefix, elements, suffix].concat(), whole);
        }
    }

    #[test]
    fn records_are_inserted_at_their_positions() {
        let partition =
            |partition_index, records| PartitionData { partition_index, records, ..Default::default() };
        let body = FetchResponse {
            responses: vec![FetchableTopicResponse {
                topic: "t".into(),
                partitions: vec![
                    partition(0, Records::Bytes(vec!["ab".into(), "cd".into()])),
                    partition(1, Records::External { len: 5, id: 9 }),
                    partition(2, Records::Bytes(Vec::new())),
                ],
                ..Default::default()
            }],
            ..Default::default()
        };
        let encoded = response(ApiKey::Fetch, 12, 1, &body);
        assert_eq!(encoded.inserts.len(), 2);
        let declared = i32::from_be_bytes(encoded.head[..4].try_into().unwrap());
        assert_eq!(declared as usize, encoded.len() - 4);
        let parts: Vec<_> = encoded.parts().collect();
        assert_eq!(parts[1].as_deref().unwrap(), b"ab");
        assert_eq!(parts[2].as_deref().unwrap(), b"cd");
        assert_eq!(parts[4], Err((5, 9)));
        assert_eq!(parts[0].as_ref().unwrap().last(), Some(&5), "the compact length precedes the records");
    }
}
