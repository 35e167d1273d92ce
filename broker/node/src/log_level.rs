//! The log filter of the process, which follows the dynamic value of `log.level`.

use std::cell::Cell;
use std::sync::OnceLock;

use broker_config::log_level::AUDIT_TARGET;
use tracing::info;
use tracing_subscriber::{EnvFilter, Registry, reload};

/// The handle of the installed filter, and its directives at startup. Unset in the simulator.
static FILTER: OnceLock<(reload::Handle<EnvFilter, Registry>, String)> = OnceLock::new();

thread_local! {
    /// The dynamic value in effect. Only shard 0 applies values.
    static APPLIED: Cell<Option<String>> = const { Cell::new(None) };
}

/// Returns the filter to install at startup: `RUST_LOG`, or else `configured`.
pub(crate) fn startup_filter(configured: &str) -> reload::Layer<EnvFilter, Registry> {
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| parse(configured));
    let directives = filter.to_string();
    let (layer, handle) = reload::Layer::new(filter);
    let _ = FILTER.set((handle, directives));
    layer
}

/// Applies a dynamic value, or the startup filter if there is none. A dynamic value always enables the audit log,
/// so that an administrator cannot hide later changes.
pub(crate) fn apply(dynamic: Option<&str>) {
    let Some((handle, startup)) = FILTER.get() else { return };
    if APPLIED.replace(dynamic.map(str::to_owned)).as_deref() == dynamic {
        return;
    }
    let filter = dynamic
        .map_or_else(|| EnvFilter::new(startup), |level| parse(&format!("{level},{AUDIT_TARGET}=info")));
    let directives = filter.to_string();
    if handle.reload(filter).is_ok() {
        info!(filter = directives, "log level changed");
    }
}

fn parse(level: &str) -> EnvFilter {
    EnvFilter::new(level.split_whitespace().collect::<String>())
}
