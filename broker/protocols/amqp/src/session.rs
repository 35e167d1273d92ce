//! The state that the tasks and channels of an open connection share.

use std::cell::{Cell, OnceCell};
use std::rc::Rc;

use broker_gateway::{ForcedClose, OpenConnection, Output};
use broker_ledger::Pool;
use broker_messaging::Messaging;
use broker_messaging::auth::Client;
use broker_messaging::stats::ConnectionInfo;
use broker_messaging::temporary;
use futures_util::FutureExt;
use wire::amqp::table::{self, ValueView};
use wire::amqp::{Exception, ReplyCode, Value};

use crate::failure::Failure;

/// The reason why a connection ends.
pub(crate) enum Ending {
    /// The client has sent `connection.close`.
    Requested,
    /// The broker sends `connection.close`.
    Failed(Failure),
    /// The socket is closed or the client is unresponsive.
    Lost,
}

/// An open connection.
pub(crate) struct Session {
    pub(crate) messaging: Rc<Messaging>,
    pub(crate) client: Rc<Client>,
    pub(crate) info: Rc<ConnectionInfo>,
    pub(crate) output: Rc<Output>,
    /// The size of the frames that wait for busy channels.
    pub(crate) backlog_bytes: Cell<usize>,
    /// Whether the broker is not reading, so that it cannot expect heartbeats.
    pub(crate) is_reading_paused: Cell<bool>,
    /// The memory for messages that are incomplete or part of a transaction.
    pub(crate) content_pool: Pool,
    ending: OnceCell<Ending>,
}

impl Session {
    pub(crate) fn new(
        messaging: Rc<Messaging>,
        client: Rc<Client>,
        info: ConnectionInfo,
        content_pool: Pool,
    ) -> Self {
        let info = Rc::new(info);
        Self {
            output: Output::new(Rc::clone(&messaging), Rc::clone(&client), Rc::clone(&info)),
            messaging,
            client,
            info,
            backlog_bytes: Cell::new(0),
            is_reading_paused: Cell::new(false),
            content_pool,
            ending: OnceCell::new(),
        }
    }

    pub(crate) fn frame_max(&self) -> usize {
        self.info.tuning.1 as usize
    }

    pub(crate) fn has_capability(&self, name: &str) -> bool {
        has_capability(&self.info.client_properties, name)
    }

    /// Starts to close the connection. Only the first reason counts.
    pub(crate) fn end(&self, ending: Ending) {
        if self.ending.set(ending).is_ok() {
            self.info.close_requested.notify_all();
            self.output.stop_deliveries();
        }
    }

    pub(crate) fn fail(&self, failure: impl Into<Failure>) {
        self.end(Ending::Failed(failure.into()));
    }

    /// Closes the connection if the node has lost contact with the cluster, and returns whether it has.
    ///
    /// Such a node drops its temporary queues. That must not be reported as a channel error or a canceled consumer,
    /// because clients treat those as permanent, whereas they recover from a closed connection.
    pub(crate) fn close_if_isolated(&self) -> bool {
        let is_isolated = temporary::disconnected(&self.messaging).now_or_never().is_some();
        if is_isolated {
            self.force_close(ForcedClose::Isolated);
        }
        is_isolated
    }

    pub(crate) fn is_ending(&self) -> bool {
        self.ending.get().is_some()
    }

    /// Waits until the connection starts to close, which an administrator can also cause.
    pub(crate) async fn ended(&self) -> &Ending {
        loop {
            if let Some(reason) = self.info.close_reason.borrow().as_ref() {
                self.fail(ReplyCode::ConnectionForced.because(reason));
            }
            if let Some(ending) = self.ending.get() {
                return ending;
            }
            self.info.close_requested.notified().await;
        }
    }
}

impl OpenConnection for Session {
    fn client(&self) -> &Client {
        &self.client
    }

    fn is_blocked(&self) -> bool {
        self.info.is_blocked.get()
    }

    fn force_close(&self, reason: ForcedClose) {
        self.fail(Exception::from(reason));
    }
}

/// Returns whether a client has announced a capability in its encoded properties.
pub(crate) fn has_capability(client_properties: &[u8], name: &str) -> bool {
    let Some(ValueView::Table(capabilities)) = table::find(client_properties, "capabilities") else {
        return false;
    };
    table::find(capabilities, name) == Some(ValueView::Scalar(Value::Boolean(true)))
}
