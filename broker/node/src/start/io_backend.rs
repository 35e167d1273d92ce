//! Selects the I/O backend of all reactors in the process.

use broker_config::BrokerConfig;
use broker_config::server::IoBackend;
use reactor::{Backend, SlowPath};

use super::error::StartError;

/// Applies `io.backend`, and replaces `auto` in `config` with the selected backend. Returns a warning if it had to take
/// a slow path. Call this before starting any reactor.
///
/// # Errors
/// Fails if `io_uring` is required but unavailable.
pub(crate) fn select(config: &mut BrokerConfig) -> Result<Option<String>, StartError> {
    let (setting, mut warning) = (&mut config.server.io_backend, None);
    if *setting != IoBackend::Epoll {
        if *setting == IoBackend::Auto {
            Backend::allow_fallback();
        }
        *setting = match Backend::probe_io_uring().and_then(|()| Backend::divide_locked_memory()) {
            Ok(small_rings) => {
                warning = small_rings;
                IoBackend::IoUring
            }
            Err(error) if *setting == IoBackend::IoUring => return Err(StartError::IoUring(error)),
            Err(error) => {
                warning = Some(SlowPath::Epoll.record(format!(
                    "using the epoll I/O backend, which is equally durable but can be slower, because {error}; \
                     set io.backend=epoll to silence this warning"
                )));
                IoBackend::Epoll
            }
        };
    }
    let backend = if *setting == IoBackend::Epoll { Backend::Epoll } else { Backend::IoUring };
    backend.set_default();
    Ok(warning)
}
