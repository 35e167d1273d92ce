//! Recognizes producers that stream small batches, whose requests are cheaper to read together (decision 0112).

/// The recent requests of one connection.
#[derive(Default)]
pub(super) struct Pipeline {
    /// Whether the last request had small batches from a heavy producer.
    is_streaming: bool,
    /// For each of the last eight requests, whether it was read before its predecessor had finished.
    overlaps: u8,
}

impl Pipeline {
    /// Records a request that was read while `unfinished` produce requests were ahead of it.
    pub(super) fn record_request(&mut self, is_heavy_produce: bool, frame_bytes: usize, unfinished: usize) {
        let sizes = reactor::experiment("stream_min", 4 << 10)..reactor::experiment("stream_max", 112 << 10);
        self.is_streaming = is_heavy_produce && sizes.contains(&(frame_bytes as u64));
        self.overlaps = self.overlaps << 1 | u8::from(unfinished > 0);
    }

    /// Returns whether the next receive should take everything that has arrived.
    pub(super) fn should_read_ahead(&self) -> bool {
        self.is_streaming && reactor::experiment("read_ahead", 1) == 1
    }

    /// Returns whether the next receive should wait for the `unfinished` produce requests.
    pub(super) fn should_pause(&self, unfinished: usize) -> bool {
        let depths = reactor::experiment("pause_min", 1)..=reactor::experiment("pause_max", 5);
        self.is_streaming
            && self.overlaps != 0
            && depths.contains(&(unfinished as u64))
            && reactor::experiment("read_pause_us", 1) > 0
    }
}
