//! The connections of a gateway that can receive replies, by *reply address*.
//!
//! The address is the client ID, followed by the user if there is one. A client chooses its ID, so the ID alone would
//! let any user receive the replies of another. The gateway writes the address into each request.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use broker_server::directory::{Directory, Listing};

use crate::client::Client;
use crate::limits::CLIENT_ID_BYTES_MAX;

/// Separates the two parts of an address.
const USER_SEPARATOR: &str = ";user=";

/// An address and a connection ID.
type Key = (Rc<str>, u64);

/// Each connection has at most one address, which bounds the memory. Several connections can have the same one.
pub(crate) struct Requesters {
    directory: Rc<Directory>,
    /// The addresses by connection ID.
    ids: RefCell<BTreeMap<u64, (Rc<str>, Listing)>>,
    clients: RefCell<BTreeMap<Key, Rc<Client>>>,
}

impl Requesters {
    pub(crate) fn new(directory: &Rc<Directory>) -> Self {
        Self { directory: Rc::clone(directory), ids: RefCell::default(), clients: RefCell::default() }
    }

    /// Registers a connection under the client ID of its heartbeat.
    pub(crate) fn register(&self, client: &Rc<Client>, id: &str) {
        let Some(id) = address(client, id).map(Rc::<str>::from) else { return self.remove(client) };
        // The new listing comes first, so that other shards see no gap during a repeated heartbeat.
        let listing = self.directory.list(&id);
        self.remove(client);
        self.clients.borrow_mut().insert((Rc::clone(&id), client.id()), Rc::clone(client));
        self.ids.borrow_mut().insert(client.id(), (id, listing));
    }

    /// Returns the address for a request that names the client ID `id`, or `None` if it has an address already, as when it
    /// is forwarded. Registers a connection that has not sent a heartbeat yet.
    pub(crate) fn address_request(&self, client: &Rc<Client>, id: &str) -> Option<String> {
        let address = address(client, id)?;
        if id.len() <= CLIENT_ID_BYTES_MAX && !self.ids.borrow().contains_key(&client.id()) {
            self.register(client, id);
        }
        Some(address)
    }

    pub(crate) fn remove(&self, client: &Client) {
        if let Some((id, _)) = self.ids.borrow_mut().remove(&client.id()) {
            self.clients.borrow_mut().remove(&(id, client.id()));
        }
    }

    /// Returns the connections with this address.
    pub(crate) fn find(&self, id: &str) -> Vec<Rc<Client>> {
        let (id, clients) = (Rc::<str>::from(id), self.clients.borrow());
        clients.range((Rc::clone(&id), 0)..=(id, u64::MAX)).map(|(_, client)| Rc::clone(client)).collect()
    }
}

fn address(client: &Client, id: &str) -> Option<String> {
    let session = client.session();
    let with_user = |user| format!("{id}{USER_SEPARATOR}{user}");
    (!id.contains(USER_SEPARATOR)).then(|| session.principal.user().map_or_else(|| id.to_owned(), with_user))
}
