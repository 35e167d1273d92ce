//! Connects the yield points in `wire`'s encoders and decoders to the reactor, so that long messages do not
//! monopolize a shard.

use wire::kafka::message::Pacer;

use crate::limits;

/// Checks after every [`limits::ENCODE_STEP_BYTES`] bytes whether the task should yield.
#[derive(Debug)]
pub struct CodecYield {
    bytes_left: usize,
}

impl Default for CodecYield {
    fn default() -> CodecYield {
        CodecYield { bytes_left: limits::ENCODE_STEP_BYTES }
    }
}

impl Pacer for CodecYield {
    #[inline]
    fn is_due(&mut self, bytes: usize) -> bool {
        if let Some(bytes_left) = self.bytes_left.checked_sub(bytes) {
            self.bytes_left = bytes_left;
            return false;
        }
        self.bytes_left = limits::ENCODE_STEP_BYTES;
        reactor::should_yield()
    }

    async fn pause(&mut self) {
        reactor::yield_now().await;
    }
}
