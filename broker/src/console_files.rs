//! The files of the web console. They are compiled into the binary's own crate, so editing one rebuilds no other.

use broker_node::serve::ConsoleFile;

macro_rules! asset {
    ($name:literal) => {
        asset!($name, "text/javascript")
    };
    ($name:literal, $content_type:literal) => {
        ConsoleFile {
            path: concat!("/console/", $name),
            content_type: $content_type,
            text: include_str!(concat!("../tools/console/", $name)),
        }
    };
}

pub(crate) const FILES: &[ConsoleFile] = &[
    ConsoleFile { path: "/", ..asset!("index.html", "text/html; charset=utf-8") },
    asset!("icon.svg", "image/svg+xml"),
    asset!("style.css", "text/css"),
    asset!("action.js"),
    asset!("amqp-actions.js"),
    asset!("amqp-messages.js"),
    asset!("amqp.js"),
    asset!("attention.js"),
    asset!("backups.js"),
    asset!("call.js"),
    asset!("clients.js"),
    asset!("dead-letters.js"),
    asset!("discards.js"),
    asset!("field-labels.js"),
    asset!("flow-diagram.js"),
    asset!("flow-layout.js"),
    asset!("flow.js"),
    asset!("forwards.js"),
    asset!("functions.js"),
    asset!("groups.js"),
    asset!("health.js"),
    asset!("links.js"),
    asset!("lists.js"),
    asset!("main.js"),
    asset!("menu.js"),
    asset!("mqtt.js"),
    asset!("namespaces.js"),
    asset!("nodes.js"),
    asset!("overview.js"),
    asset!("queues.js"),
    asset!("record-actions.js"),
    asset!("records.js"),
    asset!("resources.js"),
    asset!("route-test.js"),
    asset!("search.js"),
    asset!("settings.js"),
    asset!("shards.js"),
    asset!("tiering.js"),
    asset!("timers.js"),
    asset!("topic-usage.js"),
    asset!("topics.js"),
    asset!("trace.js"),
    asset!("users.js"),
    asset!("view.js"),
];
