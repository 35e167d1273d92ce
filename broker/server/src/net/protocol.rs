//! The interface between the connection layer and an application protocol such as Kafka's.

use std::rc::Rc;

use crate::net::connection::Connection;
use crate::net::frame_reader::{FrameError, FrameHead};

/// An application protocol. One value serves all of the protocol's listeners on a shard, and holds its
/// per-shard state.
pub trait Protocol: 'static {
    /// What the protocol learns about a frame from its head, such as the type of request.
    type FrameKind: Copy;

    /// Parses the head of the frame at the start of `buffered`. Returns `None` if more bytes are needed.
    ///
    /// The head must be short, because the bytes that are buffered for it are not charged to any budget.
    ///
    /// # Errors
    /// Must fail with [`FrameError::Length`] if the frame is longer than `frame_bytes_max`.
    fn frame_head(
        buffered: &[u8],
        frame_bytes_max: usize,
    ) -> Result<Option<FrameHead<Self::FrameKind>>, FrameError>;

    /// Serves one connection, after the TLS handshake if there is one. The connection is closed on return.
    ///
    /// The future exists for as long as the connection, so large and rarely used parts of it should be boxed.
    fn serve(self: &Rc<Self>, connection: &Connection) -> impl Future<Output = ()>;
}
