//! Kafka's framing: a four-byte length followed by that many bytes, of which the first two are the API key.

use broker_server::net::frame_reader::{FrameError, FrameHead};
use broker_shard::budgets::requests::RequestClass;
use wire::kafka::ApiKey;

use crate::handlers::table::{self, Pipelining};
use crate::limits;

/// The size of the length prefix.
const PREFIX_LEN: u8 = 4;

/// The API of a request frame, or `None` if its key is missing or unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FrameApi(Option<ApiKey>);

/// Parses the start of a frame. Returns `None` if more data is needed.
pub(super) fn frame_head(
    buffered: &[u8],
    frame_bytes_max: usize,
) -> Result<Option<FrameHead<FrameApi>>, FrameError> {
    let Some((prefix, rest)) = buffered.split_first_chunk() else { return Ok(None) };
    let claimed = i32::from_be_bytes(*prefix);
    let len = usize::try_from(claimed).ok().filter(|len| *len > 0 && *len <= frame_bytes_max);
    let len = len.ok_or(FrameError::Length(claimed))?;
    // The frame may be too short to contain an API key.
    if rest.len() < len.min(size_of::<i16>()) {
        return Ok(None);
    }
    let key = rest.first_chunk().and_then(|key| ApiKey::try_from(i16::from_be_bytes(*key)).ok());
    let is_produce = key == Some(ApiKey::Produce);
    if len > limits::FRAME_WITHOUT_RECORDS_BYTES_MAX && !is_produce {
        return Err(FrameError::Length(claimed));
    }
    Ok(Some(FrameHead {
        prefix_len: PREFIX_LEN,
        len,
        // An unknown API is rejected as soon as its frame is complete.
        class: key.and_then(table::row).map_or(RequestClass::Read, |row| row.class),
        // Produce requests are too frequent to copy. They release the buffer if they end up waiting for their
        // client; see `PendingResponse::release_memory`.
        may_share_buffer: is_produce,
        kind: FrameApi(key),
    }))
}

impl FrameApi {
    /// Returns whether running the request late could overwrite a newer one that the client has since sent on
    /// another connection.
    pub(super) fn may_be_outdated(self) -> bool {
        self.0 == Some(ApiKey::OffsetCommit)
    }

    /// Returns whether the frame is an `ApiVersions` request.
    pub(super) fn is_api_versions(self) -> bool {
        self.0 == Some(ApiKey::ApiVersions)
    }

    /// Returns whether the frame is a `SaslHandshake` request.
    pub(super) fn is_sasl_handshake(self) -> bool {
        self.0 == Some(ApiKey::SaslHandshake)
    }

    /// Returns whether the request may start before earlier requests have completed.
    pub(super) fn is_pipelined(self) -> bool {
        self.0.and_then(table::row).is_some_and(|row| row.pipelining == Pipelining::Pipelined)
    }
}
