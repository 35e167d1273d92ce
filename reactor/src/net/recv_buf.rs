//! A view of received bytes in one of the reactor's provided buffers.

use std::ops::Deref;
use std::rc::Rc;

use bytes::Bytes;

use crate::driver::ops::{Completion, OpResources};
use crate::driver::recv_buffers::RecvBuffers;
use crate::executor;

/// Bytes received from a socket. Dropping this returns the buffer to the reactor's pool.
pub struct RecvBuf {
    bytes: Received,
}

enum Received {
    Empty,
    Pooled { pool: Rc<RecvBuffers>, bid: u16, count: usize },
    Copied(Bytes),
}

impl RecvBuf {
    pub(super) fn from_completion(completion: Completion) -> Self {
        let count = completion.result as usize;
        let bytes = match (completion.resources, io_uring::cqueue::buffer_select(completion.flags)) {
            (OpResources::Received(bytes), _) => Received::Copied(bytes),
            (_, Some(bid)) => {
                let pool = executor::with(|reactor| reactor.driver().recv_buffers().clone());
                Received::Pooled { pool, bid, count }
            }
            _ => Received::Empty,
        };
        Self { bytes }
    }
}

impl Deref for RecvBuf {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        match &self.bytes {
            Received::Empty => &[],
            Received::Pooled { pool, bid, count } => pool.slice(*bid, *count),
            Received::Copied(bytes) => bytes,
        }
    }
}

impl Drop for RecvBuf {
    fn drop(&mut self) {
        if let Received::Pooled { pool, bid, .. } = &self.bytes {
            pool.recycle(*bid);
        }
    }
}
