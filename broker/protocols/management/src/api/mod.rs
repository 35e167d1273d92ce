//! The endpoints, one module for each kind of object, and the checks that they share.

mod bindings;
mod cluster;
mod connections;
mod definitions;
mod exchanges;
mod global_parameters;
mod health;
mod messages;
mod policies;
mod queues;
mod redrive;
mod restrictions;
mod routes;
mod topic_permissions;
mod users;
mod vhosts;

use std::collections::BTreeSet;
use std::rc::Rc;
use std::sync::Arc;

use broker_messaging::auth::{Client, Role, User};
use broker_messaging::stats::{Count, node_name};
use broker_messaging::{Messaging, Topology};
use broker_metadata::access::{Action, QueueOperation, VhostAction};
use broker_metadata::messaging::vhost::Vhost;
use serde_json::{Map, Value, json};

use crate::document::Object;
use crate::listing::Listing;
use crate::response::{Failure, Result};
use crate::{Management, Request, limits, wait_for_turn};

/// The version of RabbitMQ whose API this is.
const RABBITMQ_VERSION: &str = "4.2.0";
const CORELANE_VERSION: &str = env!("CARGO_PKG_VERSION");

/// One request with its user.
struct Call<'a> {
    messaging: &'a Rc<Messaging>,
    user: &'a User,
    request: &'a Request,
    listing: Listing,
    /// The topology when the request arrived.
    topology: Rc<Topology>,
    /// Whether the user has no management tag, and so sees only the objects that it may use.
    is_restricted: bool,
}

pub(crate) async fn handle(management: &Management, user: &User, request: &Request) -> Result {
    let messaging = &management.messaging;
    let topology = messaging.topology();
    // Over HTTP, RabbitMQ's rules apply. In Corelane's own tools, a grant suffices.
    if !user.is_kafka_client() {
        require_role(messaging, user, Role::Management)?;
    }
    let is_restricted = !user.has_role(messaging, Role::Management);
    let segments = request.segments()?;
    let segments: Vec<&str> = segments.iter().map(String::as_str).collect();
    let ["api", path @ ..] = &segments[..] else { return Err(Failure::not_found()) };
    let call = Call { messaging, user, request, listing: Listing::parse(request)?, topology, is_restricted };
    let method = if request.method == "HEAD" { "GET" } else { &request.method };
    let Some(route) = routes::find(&call, method, path) else {
        let allowed = ["GET", "PUT", "POST", "DELETE"]
            .into_iter()
            .filter(|other| routes::find(&call, other, path).is_some());
        return Err(match allowed.collect::<Vec<_>>().join(", ").as_str() {
            "" => Failure::not_found(),
            allowed => Failure::new(405, "method_not_allowed", format!("this path allows only {allowed}")),
        });
    };
    require_role(messaging, user, route.role)?;
    let permit = if route.is_large { Some(wait_for_turn(&management.large_responses).await?) } else { None };
    let mut response = route.handler.await?;
    response.permit = permit.filter(|_| response.body.len() > limits::SMALL_BYTES_MAX);
    Ok(response)
}

pub(crate) fn require_role(messaging: &Messaging, user: &User, role: Role) -> Result<()> {
    if user.authorize_role(messaging, role) {
        return Ok(());
    }
    Err(Failure::not_authorized(match role {
        Role::None | Role::Management => "Not management user",
        Role::Impersonator => "Not impersonator user",
        Role::Policymaker => "Not policymaker user",
        Role::Monitoring => "Not monitor user",
        Role::Administrator => "Not administrator user",
    }))
}

/// Adds the nodes that did not respond to an object that lacks figures for that reason.
fn add_missing_nodes(item: &mut Value, missing_nodes: &BTreeSet<i32>) {
    if !missing_nodes.is_empty() {
        item["missing_nodes"] = missing_nodes.iter().copied().collect();
    }
}

impl Call<'_> {
    fn has_role(&self, role: Role) -> bool {
        self.user.has_role(self.messaging, role)
    }

    fn body(&self) -> Result<Object> {
        Object::parse(self.request.text()?)
    }

    fn has_stats(&self) -> bool {
        !self.request.flag("disable_stats")
    }

    /// Returns a virtual host whose objects the user may see.
    fn vhost(&self, name: &str) -> Result<&Arc<Vhost>> {
        self.vhosts(Some(name))?.pop().ok_or_else(Failure::not_found)
    }

    /// Returns the virtual host that the path names, or else all virtual hosts whose objects the user may see.
    fn vhosts(&self, name: Option<&str>) -> Result<Vec<&Arc<Vhost>>> {
        self.vhosts_for(name, Role::Administrator)
    }

    /// Like [`Self::vhosts`], for totals and consumers, which the role `monitoring` sees in every virtual host.
    fn monitored_vhosts(&self, name: Option<&str>) -> Result<Vec<&Arc<Vhost>>> {
        self.vhosts_for(name, Role::Monitoring)
    }

    /// Selects among the virtual hosts that the user may open, or among all if the user has `role`. Without that role,
    /// an unknown virtual host looks like a forbidden one.
    fn vhosts_for(&self, name: Option<&str>, role: Role) -> Result<Vec<&Arc<Vhost>>> {
        let (sees_all, image, actor) = (self.has_role(role), &self.topology.image, self.user.actor());
        let Some(name) = name else {
            let is_visible = |vhost: &&Arc<Vhost>| {
                sees_all || image.allows(actor, Action::InVhost(&vhost.name, VhostAction::Open))
            };
            return Ok(image.messaging().vhosts().filter(is_visible).collect());
        };
        if !sees_all {
            image
                .authorize(actor, Action::InVhost(name, VhostAction::Open))
                .map_err(|_| no_vhost_access())?;
        }
        Ok(vec![self.topology.vhost(name).ok_or_else(Failure::not_found)?])
    }

    /// Returns whether the user may see a queue of a virtual host that it may see.
    fn shows_queue(&self, vhost: &str, name: &str) -> bool {
        !self.is_restricted || self.topology.image.shows_queue(self.user.actor(), vhost, name)
    }

    /// Returns whether the user may see an exchange of a virtual host that it may see.
    fn shows_exchange(&self, vhost: &str, name: &str) -> bool {
        !self.is_restricted || self.topology.image.shows_exchange(self.user.actor(), vhost, name)
    }

    /// Fails for a hidden queue, whether or not it exists.
    fn require_queue(&self, vhost: &str, name: &str) -> Result<()> {
        let action = VhostAction::Queue(QueueOperation::Consume, name);
        self.shows_queue(vhost, name).then_some(()).ok_or_else(|| self.deny(vhost, action, "queue"))
    }

    /// Fails for a hidden exchange, whether or not it exists.
    fn require_exchange(&self, vhost: &str, name: &str) -> Result<()> {
        let action = VhostAction::RedeclareExchange(name);
        self.shows_exchange(vhost, name).then_some(()).ok_or_else(|| self.deny(vhost, action, "exchange"))
    }

    /// Writes a missing permission to the audit log, and returns the failure for a hidden object.
    fn deny(&self, vhost: &str, missing: VhostAction<'_>, kind: &str) -> Failure {
        let _ = self.topology.image.authorize(self.user.actor(), Action::InVhost(vhost, missing));
        Failure::not_authorized(format!("User not authorised to access {kind}"))
    }

    /// Opens a virtual host for an operation that the user's permissions govern, whatever the user's tags.
    fn client(&self, vhost: &str) -> Result<Rc<Client>> {
        if self.topology.vhost(vhost).is_none() && self.has_role(Role::Administrator) {
            return Err(vhost_not_found());
        }
        Client::open(self.messaging, self.user.clone(), vhost, None).map_err(|_| no_vhost_access())
    }
}

fn vhost_not_found() -> Failure {
    Failure::new(404, "not_found", "vhost_not_found")
}

fn no_vhost_access() -> Failure {
    Failure::not_authorized("User not authorised to access virtual host")
}

/// Returns an object with the members `NAME` and `NAME_details` for each count.
fn counts<const N: usize>(counts: [(&str, Count); N]) -> Value {
    let mut object = Map::new();
    for (name, Count { total, rate }) in counts {
        object.insert(name.to_owned(), total.into());
        object.insert(format!("{name}_details"), json!({ "rate": (f64::from(rate) * 10.0).round() / 10.0 }));
    }
    object.into()
}
