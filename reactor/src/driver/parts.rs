//! Buffer lists for vectored sends and writes.

use bytes::{Buf, Bytes};

/// The buffers of a vectored operation and the iovecs that describe them.
pub(crate) struct Parts {
    list: Vec<Bytes>,
    vectors: Vec<libc::iovec>,
}

impl Parts {
    pub(crate) fn new(mut list: Vec<Bytes>) -> Self {
        list.retain(|part| !part.is_empty());
        Self { list, vectors: Vec::new() }
    }

    /// Returns `true` if no bytes remain.
    pub(crate) fn is_empty(&self) -> bool {
        self.list.is_empty()
    }

    #[cfg(feature = "simulator")]
    pub(crate) fn list(&self) -> &[Bytes] {
        &self.list
    }

    /// Returns the remaining buffers.
    pub(crate) fn into_list(self) -> Vec<Bytes> {
        self.list
    }

    /// Returns iovecs for the first `limit` parts. They stay valid until the parts change, even if `self`
    /// moves.
    pub(crate) fn vectors(&mut self, limit: usize) -> &mut [libc::iovec] {
        self.vectors.clear();
        let first = self.list.iter().take(limit);
        let vector =
            |part: &Bytes| libc::iovec { iov_base: part.as_ptr().cast_mut().cast(), iov_len: part.len() };
        self.vectors.extend(first.map(vector));
        &mut self.vectors
    }

    /// Discards the first `count` bytes.
    pub(crate) fn advance(&mut self, count: usize) {
        let mut remaining = count;
        let consumed = self.list.iter().take_while(|part| {
            let is_consumed = part.len() <= remaining;
            if is_consumed {
                remaining -= part.len();
            }
            is_consumed
        });
        let consumed = consumed.count();
        self.list.drain(..consumed);
        if let Some(first) = self.list.first_mut() {
            first.advance(remaining);
        }
    }
}
