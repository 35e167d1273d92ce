//! The operations `access/*`, which change and explain the rights of users in all protocols (decision 0106).

mod caller;
mod change;
mod decisions;
mod describe;

use std::rc::Rc;

use broker_messaging::Messaging;
use broker_metadata::view::Access;

use super::serve;

pub(super) fn register(messaging: &Rc<Messaging>) {
    serve(messaging, Some(Access::Describe), describe::list);
    serve(messaging, None, describe::user);
    serve(messaging, None, decisions::can);
    serve(messaging, None, change::apply);
    serve(messaging, None, caller::check);
}
