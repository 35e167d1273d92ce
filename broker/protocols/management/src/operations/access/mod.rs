//! The operations `access/*`, which change and explain the rights of users in all protocols.

mod caller;
mod change;
mod decisions;
mod describe;
mod known;
mod rotation;

use std::rc::Rc;

use broker_messaging::Messaging;
use broker_metadata::view::Access;

pub(super) use self::known::{is_connection_of, require_known};
use super::serve;

pub(super) fn register(messaging: &Rc<Messaging>) {
    serve(messaging, Some(Access::Describe), describe::list);
    serve(messaging, None, describe::user);
    serve(messaging, None, decisions::can);
    serve(messaging, None, change::apply);
    serve(messaging, None, caller::check);
    serve(messaging, None, known::check);
    serve(messaging, Some(Access::Alter), rotation::salts);
    serve(messaging, Some(Access::Alter), rotation::keep_old);
    serve(messaging, Some(Access::Alter), rotation::discard_old);
    known::register(&messaging.context);
}
