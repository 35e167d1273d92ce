//! The operations `access/*`, which change and explain the rights of users in all protocols (decision 0106).
//!
//! A user may inspect itself. Inspecting others requires `Describe` on the cluster. The controller authorizes changes.

mod caller;
mod change;
mod decisions;
mod describe;
mod upgrade_report;

use broker_server::operations::Reply;

use super::Call;

pub(super) async fn serve(call: Call) -> Reply {
    match call.request.action.as_str() {
        "change" => change::serve(&call).await,
        "check-caller" => caller::serve(&call).await,
        "list" => describe::list(&call).await,
        "describe" => describe::user(&call).await,
        "can" => decisions::serve(&call),
        "upgrade-report" => upgrade_report::serve(&call).await,
        _ => Err(call.request.unknown_action()),
    }
}
