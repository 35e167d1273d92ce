//! Request and response headers.
//!
//! The API key and version in a request header's first four bytes determine the header version. The client ID
//! always uses the non-compact string encoding, so a broker can read it for any version of a known API.

use super::api_key::ApiKey;
use super::message::{Field, Nullable, WireFormat};
use super::reader::{DecodeError, Reader};
use super::types::Str;
use super::writer::Writer;

/// The header of a request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestHeader {
    /// The API key, as sent.
    pub api_key: i16,
    /// The API version as sent, which may be unsupported.
    pub api_version: i16,
    /// An ID that the response echoes.
    pub correlation_id: i32,
    /// The client ID, which the client chooses freely. It is not authenticated.
    pub client_id: Option<Str>,
}

/// Header strings never use the compact encoding.
const HEADER_FORM: WireFormat = WireFormat { version: 0, flexible: false };

impl RequestHeader {
    /// Decodes a header and leaves the reader at the body.
    ///
    /// An unknown API key is an error, because the start of the body cannot be determined; Kafka closes the
    /// connection. An unknown version of a known key is not an error, and the broker responds with
    /// `UNSUPPORTED_VERSION`.
    pub fn decode(r: &mut Reader) -> Result<Self, DecodeError> {
        let api_key = r.i16()?;
        let api_version = r.i16()?;
        let correlation_id = r.i32()?;
        let key = ApiKey::try_from(api_key).map_err(|_| DecodeError::Header)?;
        let client_id = Str::read_nullable(r, HEADER_FORM)?;
        if key.request_header_version(api_version) >= 2 {
            r.skip_tags()?;
        }
        Ok(Self { api_key, api_version, correlation_id, client_id })
    }

    /// Encodes the header in the version that its API key and version require, or in version 1 for an unknown
    /// key.
    pub fn encode(&self, w: &mut Writer) {
        w.put_i16(self.api_key);
        w.put_i16(self.api_version);
        w.put_i32(self.correlation_id);
        self.client_id.write(w, HEADER_FORM);
        if ApiKey::try_from(self.api_key).is_ok_and(|key| key.is_flexible(self.api_version)) {
            w.put_uvarint(0);
        }
    }
}

/// The header of a response.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ResponseHeader {
    /// The correlation ID of the request.
    pub correlation_id: i32,
}

impl ResponseHeader {
    /// Decodes the response header for `key` and `version`, and leaves the reader at the body.
    pub fn decode(r: &mut Reader, key: ApiKey, version: i16) -> Result<Self, DecodeError> {
        let correlation_id = r.i32()?;
        if key.response_header_version(version) >= 1 {
            r.skip_tags()?;
        }
        Ok(Self { correlation_id })
    }

    /// Encodes the response header for `key` and `version`.
    pub fn encode(self, w: &mut Writer, key: ApiKey, version: i16) {
        w.put_i32(self.correlation_id);
        if key.response_header_version(version) >= 1 {
            w.put_uvarint(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn decode(bytes: &'static [u8]) -> Result<(RequestHeader, usize), DecodeError> {
        let mut r = Reader::new(Bytes::from_static(bytes));
        RequestHeader::decode(&mut r).map(|header| (header, r.remaining()))
    }

    #[test]
    fn flexible_header_has_non_compact_client_id_and_tags() {
        let (header, remaining) = decode(b"\0\x12\0\x03\0\0\0\x07\0\x02ab\x01\x05\x01zBODY").unwrap();
        assert_eq!(header.client_id.as_deref(), Some("ab"));
        assert_eq!((header.api_key, header.api_version, header.correlation_id), (18, 3, 7));
        assert_eq!(remaining, 4);
    }

    #[test]
    fn header_with_too_many_tags_is_rejected_early() {
        let mut frame = b"\0\x12\0\x03\0\0\0\x07\xff\xff".to_vec();
        frame.extend([0x80, 0x80, 0x80, 0x08]); // 16,777,216 tagged fields
        frame.resize(frame.len() + (32 << 20), 0);
        let mut r = Reader::with_heap(Bytes::from(frame), 4 << 20);
        assert_eq!(RequestHeader::decode(&mut r), Err(DecodeError::Heap));
        assert!(r.remaining() > 31 << 20);
    }

    #[test]
    fn non_flexible_header_has_no_tags_and_nullable_client_id() {
        let (header, remaining) = decode(b"\0\x12\0\x02\0\0\0\x07\xff\xff\x01").unwrap();
        assert_eq!(header.client_id, None);
        assert_eq!(remaining, 1);
    }

    #[test]
    fn header_with_unsupported_version_is_decoded() {
        let (header, remaining) = decode(b"\0\x12\x7f\xff\0\0\0\x07\xff\xff\0").unwrap();
        assert_eq!((header.api_version, remaining), (i16::MAX, 0));
    }

    #[test]
    fn unknown_keys_short_headers_and_bad_lengths_are_errors() {
        assert_eq!(decode(b"\x03\xe7\0\0\0\0\0\x07\xff\xff"), Err(DecodeError::Header));
        assert_eq!(decode(b"\0\x12\0"), Err(DecodeError::Truncated));
        assert_eq!(decode(b""), Err(DecodeError::Truncated));
        assert_eq!(decode(b"\0\x12\0\x03\0\0\0\x07\xff\xfe\0"), Err(DecodeError::Length));
        assert_eq!(decode(b"\0\x12\0\x03\0\0\0\x07\0\x09ab"), Err(DecodeError::Truncated));
    }

    #[test]
    fn headers_survive_a_round_trip() {
        for (api_key, api_version) in [(0, 8), (0, 9), (18, 0), (18, 4)] {
            let header =
                RequestHeader { api_key, api_version, correlation_id: -5, client_id: Some("me".into()) };
            let mut w = Writer::new();
            header.encode(&mut w);
            let mut r = Reader::new(w.finish().head);
            assert_eq!(RequestHeader::decode(&mut r), Ok(header));
            assert_eq!(r.remaining(), 0);
        }
    }
}
