//! The connections of a gateway that can receive replies, by client ID.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use crate::client::Client;
use crate::limits::CLIENT_ID_BYTES_MAX;

/// A client ID and a connection ID.
type Key = (Rc<str>, u64);

/// Each connection has at most one ID, which bounds the memory. Several connections can have the same ID.
#[derive(Default)]
pub(crate) struct Requesters {
    /// The client IDs by connection ID.
    ids: RefCell<BTreeMap<u64, Rc<str>>>,
    clients: RefCell<BTreeMap<Key, Rc<Client>>>,
}

impl Requesters {
    /// Registers a connection under the client ID of its heartbeat.
    pub(crate) fn register(&self, client: &Rc<Client>, id: &str) {
        self.remove(client);
        let id = Rc::<str>::from(id);
        self.clients.borrow_mut().insert((Rc::clone(&id), client.id()), Rc::clone(client));
        self.ids.borrow_mut().insert(client.id(), id);
    }

    /// Registers a connection that sends a request before its first heartbeat. Any other keeps its ID, because it may
    /// be forwarding the request of another client.
    pub(crate) fn register_if_new(&self, client: &Rc<Client>, id: &str) {
        if id.len() <= CLIENT_ID_BYTES_MAX && !self.ids.borrow().contains_key(&client.id()) {
            self.register(client, id);
        }
    }

    pub(crate) fn remove(&self, client: &Client) {
        if let Some(id) = self.ids.borrow_mut().remove(&client.id()) {
            self.clients.borrow_mut().remove(&(id, client.id()));
        }
    }

    /// Returns the connections with this client ID.
    pub(crate) fn find(&self, id: &str) -> Vec<Rc<Client>> {
        let (id, clients) = (Rc::<str>::from(id), self.clients.borrow());
        clients.range((Rc::clone(&id), 0)..=(id, u64::MAX)).map(|(_, client)| Rc::clone(client)).collect()
    }
}
