//! Records the slower ways of doing I/O that the host has forced on this process.
//!
//! A slow path is as correct as the normal one, so it never stops a start. It stays recorded until the process exits.
//! One that the operator has chosen in the configuration is not recorded.

use std::sync::OnceLock;

static REASONS: [OnceLock<String>; SlowPath::ALL.len()] = [const { OnceLock::new() }; _];

/// A slower way of doing I/O, which the process takes because the host lacks or limits something.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SlowPath {
    /// Some or all reactors use epoll instead of `io_uring`.
    Epoll,
    /// Rings have fewer entries, for lack of locked memory.
    SmallRings,
    /// Write buffers are pinned for each write, for lack of locked memory.
    UnregisteredBuffers,
    /// The kernel does not tell which pages are cached, so none counts as cached.
    NoPageCacheQuery,
    /// A pipe could not get the capacity of one splice.
    SmallPipes,
    /// A file system lacks `O_DIRECT`.
    NoDirectIo,
    /// A file system lacks `fallocate`.
    NoFallocate,
}

impl SlowPath {
    /// All slow paths, in the order in which they are listed.
    pub const ALL: [Self; 7] = [
        Self::Epoll,
        Self::SmallRings,
        Self::UnregisteredBuffers,
        Self::NoPageCacheQuery,
        Self::SmallPipes,
        Self::NoDirectIo,
        Self::NoFallocate,
    ];

    /// Returns the name in JSON and in metric labels.
    pub fn name(self) -> &'static str {
        match self {
            Self::Epoll => "epoll",
            Self::SmallRings => "small_rings",
            Self::UnregisteredBuffers => "unregistered_buffers",
            Self::NoPageCacheQuery => "no_page_cache_query",
            Self::SmallPipes => "small_pipes",
            Self::NoDirectIo => "no_direct_io",
            Self::NoFallocate => "no_fallocate",
        }
    }

    /// Returns the first recorded cause and its remedy, or `None` if the process has not taken this path.
    pub fn reason(self) -> Option<&'static str> {
        REASONS[self as usize].get().map(String::as_str)
    }

    /// Records a path that a check at startup has found. Returns `reason`, which the caller must log.
    #[must_use]
    pub fn record(self, reason: String) -> String {
        REASONS[self as usize].get_or_init(|| reason.clone());
        reason
    }

    /// Records a path that a running reactor has taken, and logs it the first time.
    pub(crate) fn report(self, reason: impl FnOnce() -> String) {
        REASONS[self as usize].get_or_init(|| {
            let (path, reason) = (self.name(), reason());
            // The default limit of most hosts has space for the buffers of only one reactor, and the cost is small.
            if self == Self::UnregisteredBuffers {
                tracing::info!(%path, %reason, "taking a slow path");
            } else {
                tracing::warn!(%path, %reason, "taking a slow path");
            }
            reason
        });
    }
}
