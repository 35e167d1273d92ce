//! The state that the handler of a link shares with other links.

use std::rc::Rc;

use crate::pairs::Pairs;
use crate::sink::Sink;
use crate::transactions::Transactions;

/// The shared state that is available to the links of one session.
pub(crate) struct Scope {
    /// The open transactions of the connection.
    pub(crate) transactions: Rc<Transactions>,
    /// The management links of the connection.
    pub(crate) pairs: Rc<Pairs>,
    /// The consumers of the session.
    pub(crate) sink: Rc<Sink>,
}
