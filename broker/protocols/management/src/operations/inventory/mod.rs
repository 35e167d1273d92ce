//! The operations `inventory/*`: one view of the resources of all protocols.

mod clients;
mod flow;
pub(super) mod graph;
mod lookup;
mod queues;
mod record;
mod search;
mod topic;

use std::rc::Rc;

use broker_messaging::Messaging;
use broker_metadata::view::{self, Access};
use broker_operations::Operation;
use broker_operations::inventory::{CompareNamespaces, NamespaceComparison};
use broker_server::operations::Reply;

use self::graph::Graph;
use super::{Call, serve};

pub(super) fn register(messaging: &Rc<Messaging>) {
    serve_with_graph(messaging, None, search::find);
    serve_with_graph(messaging, None, search::features);
    serve_with_graph(messaging, None, search::nearest);
    serve_with_graph(messaging, None, queues::list);
    serve_with_graph(messaging, None, lookup::locate);
    serve_with_graph(messaging, None, lookup::dead_letter_queues);
    serve_with_graph(messaging, None, topic::usage);
    serve_with_graph(messaging, None, topic::dependents);
    serve_with_graph(messaging, Some(Access::Describe), record::describe);
    serve_with_graph(messaging, None, flow::overview);
    serve_with_graph(messaging, None, flow::edges);
    serve_with_graph(messaging, None, flow::nodes);
    serve_with_graph(messaging, None, flow::sessions);
    serve(messaging, None, compare_namespaces);
    clients::register(&messaging.context);
    record::register(&messaging.context);
}

/// Like [`serve`], for a handler that reads the graph of the resources that the caller may see.
pub(super) fn serve_with_graph<O: Operation>(
    messaging: &Rc<Messaging>,
    access: Option<Access>,
    handler: impl AsyncFn(&Graph<'_>, O) -> Reply<O::Response> + Copy + 'static,
) {
    serve(messaging, access, async move |call: &Call, request: O| {
        let topology = call.messaging.topology();
        handler(&Graph::new(call, &topology)?, request).await
    });
}

async fn compare_namespaces(call: &Call, request: CompareNamespaces) -> Reply<NamespaceComparison> {
    let image = call.caller.context.shard.image();
    image.view_for(&call.caller.session).authorize_topic(&request.topic, view::Operation::Read)?;
    Ok(NamespaceComparison { same: image.namespaces().have_same_owner(&request.topic, &request.other) })
}
