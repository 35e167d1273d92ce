//! The protocol state of one connection: the broker's API versions (KIP-35) and the correlation IDs.

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use wire::kafka::api_versions::{ApiVersionsRequest, ApiVersionsResponse, CORELANE_CLIENT_NAME};
use wire::kafka::header::ResponseHeader;
use wire::kafka::{DecodeError, Encoded, Message as _, Reader, Request, Str, frame};

/// The reason why no response was received. The connection cannot be used afterwards.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The stream failed or timed out. If the peer closed it, the kind is `UnexpectedEof`.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The first bytes of the response are not a valid frame length, so the peer speaks another protocol.
    #[error("the response starts with {0:02x?}, which is not a valid frame length")]
    NotKafka([u8; frame::LENGTH_BYTES]),
    /// The response belongs to another request.
    #[error("correlation ID mismatch: expected {expected}, found {found}")]
    CorrelationId {
        /// The correlation ID of the request.
        expected: i32,
        /// The correlation ID of the response.
        found: i32,
    },
    /// The response is malformed.
    #[error(transparent)]
    Decode(#[from] DecodeError),
}

/// The client's side of a connection, without the socket.
///
/// A new session supports only version 0 of `ApiVersions`, which every broker accepts. Send that request first, and
/// pass its response to [`Self::negotiate`].
#[derive(Debug)]
pub struct Session {
    client_id: Str,
    /// The broker's oldest and newest version, by API key.
    versions: BTreeMap<i16, (i16, i16)>,
    sent: u64,
    decoded: u64,
}

impl Session {
    /// Creates the state of a new connection.
    pub fn new(client_id: &str) -> Self {
        let versions = [(ApiVersionsRequest::API_KEY.key(), (0, 0))].into();
        Self { client_id: client_id.into(), versions, sent: 0, decoded: 0 }
    }

    /// Returns the request to which Corelane responds with its own APIs as well as Kafka's. It needs version 3, so it
    /// must follow a first negotiation.
    pub fn extensions_request() -> ApiVersionsRequest {
        ApiVersionsRequest {
            client_software_name: CORELANE_CLIENT_NAME.into(),
            client_software_version: env!("CARGO_PKG_VERSION").into(),
        }
    }

    /// Records the versions that the broker supports.
    pub fn negotiate(&mut self, response: &ApiVersionsResponse) {
        self.versions
            .extend(response.api_keys.iter().map(|api| (api.api_key, (api.min_version, api.max_version))));
    }

    /// Returns the highest version of `R`, at most `max`, that both sides support.
    pub fn version<R: Request>(&self, max: i16) -> Option<i16> {
        self.highest_version(R::API_KEY.key(), *R::VERSIONS.start(), max.min(*R::VERSIONS.end()))
    }

    /// Returns the correlation ID and the frame of a request. Record batches are not copied.
    pub fn encode<R: Request>(&mut self, version: i16, request: &R) -> (i32, Encoded) {
        self.sent += 1;
        let id = nth_correlation_id(self.sent);
        (id, frame::request(version, id, Some(&self.client_id), request))
    }

    /// Decodes the response to the oldest request in flight, given its frame without the length prefix.
    ///
    /// This assumes that every request has a response. A client that produces with `acks=0`, or that decodes out of
    /// order, must use [`decode_response`] instead.
    pub fn decode_next<R: Request>(&mut self, version: i16, frame: Bytes) -> Result<R::Response, Error> {
        self.decoded += 1;
        decode_response::<R>(&mut Reader::new(frame), version, nth_correlation_id(self.decoded))
    }

    /// Returns the number of requests so far. A broker that expects TLS fails the first, and one that expects SASL
    /// closes the connection on the second.
    pub fn requests_sent(&self) -> u64 {
        self.sent
    }

    fn highest_version(&self, key: i16, min: i16, max: i16) -> Option<i16> {
        let &(oldest, newest) = self.versions.get(&key)?;
        let version = newest.min(max);
        (version >= oldest.max(min)).then_some(version)
    }
}

/// Decodes the header and body of a response frame. Any trailing bytes remain in `reader`.
pub fn decode_response<R: Request>(
    reader: &mut Reader,
    version: i16,
    correlation_id: i32,
) -> Result<R::Response, Error> {
    let found = ResponseHeader::decode(reader, R::API_KEY, version)?.correlation_id;
    if found != correlation_id {
        return Err(Error::CorrelationId { expected: correlation_id, found });
    }
    Ok(R::Response::decode(reader, version)?)
}

fn nth_correlation_id(count: u64) -> i32 {
    count as i32 & i32::MAX
}

#[cfg(test)]
mod tests {
    use wire::kafka::ApiKey;
    use wire::kafka::api_versions::ApiVersion;
    use wire::kafka::metadata::MetadataRequest;

    use super::*;

    #[test]
    fn version_is_the_highest_that_the_broker_the_codec_and_the_caller_allow() {
        let mut session = Session::new("test");
        assert_eq!(session.version::<ApiVersionsRequest>(i16::MAX), Some(0));
        assert_eq!(session.version::<MetadataRequest>(i16::MAX), None);
        let ours = *MetadataRequest::VERSIONS.end();
        for (min_version, max_version, max, expected) in [
            (4, 9, 99, Some(9)),
            (4, 9, 5, Some(5)),
            (4, 9, 3, None),
            (4, 99, 99, Some(ours)),
            (98, 99, 99, None),
        ] {
            let api_keys = vec![ApiVersion { api_key: ApiKey::Metadata.key(), min_version, max_version }];
            session.negotiate(&ApiVersionsResponse { api_keys, ..Default::default() });
            assert_eq!(session.version::<MetadataRequest>(max), expected);
        }
    }

    #[test]
    fn response_to_another_request_is_rejected() {
        let frame = frame::response(ApiKey::ApiVersions, 0, 7, &ApiVersionsResponse::default());
        let body = frame.into_contiguous().slice(frame::LENGTH_BYTES..);
        let decode = |id| decode_response::<ApiVersionsRequest>(&mut Reader::new(body.clone()), 0, id);
        assert!(decode(7).is_ok());
        assert!(matches!(decode(8), Err(Error::CorrelationId { expected: 8, found: 7 })));
    }
}
