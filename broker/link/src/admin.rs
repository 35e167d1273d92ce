//! Serves the `link/*` operations, from clients and from other shards.

use std::rc::Rc;

use broker_config::ids::ShardAddress;
use broker_controller::command::CommandError;
use broker_metadata::records::link::{LinkDefinition, LinkState};
use broker_metadata::topic_name;
use broker_server::operations::{
    Feature, Reply, Request, call, coordinator, gather_nodes, gather_shards, invalid,
};
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};

use crate::changes::{Change, find};
use crate::control::topics::is_eligible;
use crate::control::{Controllers, acls, groups, timers};
use crate::copy::Copiers;
use crate::error::LinkError;
use crate::limits::{BOOTSTRAP_BYTES_MAX, NAME_BYTES_MAX, STATUS_WAIT};
use crate::selector::{Selection, Selector};
use crate::source::Source;

/// The links' state on one shard.
#[derive(Default)]
pub(crate) struct Links {
    pub(crate) copiers: Copiers,
    pub(crate) controllers: Controllers,
}

impl Feature for Links {
    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let change = match request.action.as_str() {
                "list" if request.context.shard.image().links().all().next().is_none() => {
                    return Ok(json!([]));
                }
                action @ ("list" | "status" | "promote") => return ask_coordinator(&request, action).await,
                "failover" => return self.fail_over(&request).await,
                "create" => return create(&request).await,
                "delete" => Change::delete(request.text("name")?, selector(&request)?),
                "pause" => transition(&request, LinkState::Paused)?,
                "resume" => transition(&request, LinkState::Active)?,
                _ => return Err(request.unknown_action()),
            };
            let topics = request.propose(change).await?;
            wait_for_shards(&request).await;
            Ok(json!({ "topics": topics }))
        })
    }

    fn serve_peer(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            let (context, name) = (&request.context, request.text("name").unwrap_or_default());
            if matches!(request.action.as_str(), "status" | "promote") {
                find(&context.shard.image(), name)?;
            }
            match request.action.as_str() {
                "list" => Ok(self.controllers.list(context)),
                "status" => {
                    self.controllers.refresh(name).await;
                    self.controllers.status(context, name, &selector(&request)?)
                }
                "last-status" => self.controllers.status(context, name, &selector(&request)?),
                "promote" => self.controllers.promote(name, selector(&request)?).await,
                "probe" => Box::pin(probe(&request)).await.map_err(|error| invalid(error.to_string())),
                "progress" => Ok(self.copiers.progress(context, name).await),
                "hidden" => Ok(timers::serve_first_hidden(context, name).await),
                "commit" => groups::serve_commit(&request).await.map(Value::from),
                "applied" => {
                    self.copiers.cancel_if_outdated(context, name).await;
                    Ok(Value::Null)
                }
                _ => Err(request.unknown_action()),
            }
        })
    }
}

impl Links {
    /// Makes mirrors writable, and returns their last known status. It needs neither the source nor the control loop.
    async fn fail_over(&self, request: &Request) -> Reply {
        let mut status = match reactor::timeout(STATUS_WAIT, ask_coordinator(request, "last-status")).await {
            Ok(Ok(status)) => status,
            _ => self.controllers.status(&request.context, request.text("name")?, &selector(request)?)?,
        };
        let changed = request.propose(transition(request, LinkState::FailedOver)?).await?;
        wait_for_shards(request).await;
        if let Some(topics) = status["topics"].as_array_mut() {
            for topic in topics {
                let source = topic["source_topic"].as_str().unwrap_or_default();
                if changed.binary_search_by(|name| name.as_str().cmp(source)).is_ok() {
                    topic["state"] = LinkState::FailedOver.name().into();
                }
            }
        }
        status["state"] =
            find(&request.context.shard.image(), request.text("name")?)?.definition.state.name().into();
        Ok(status)
    }
}

/// Waits until every live shard has applied this shard's metadata, so that a change is in effect when it is reported.
async fn wait_for_shards(request: &Request) {
    gather_shards(&request.context, "link/applied", &json!({ "name": request.body["name"] })).await;
}

async fn ask_coordinator(request: &Request, action: &str) -> Reply {
    call(&request.context, coordinator(&request.context), &format!("link/{action}"), &request.body).await
}

fn selector(request: &Request) -> Result<Selector, CommandError> {
    Selector::new(request.body["topics"].as_str())
}

fn transition(request: &Request, state: LinkState) -> Result<Change, CommandError> {
    let skips_gaps = request.body["skip_gap"] == true;
    Ok(Change::transition(request.text("name")?, selector(request)?, state, move |_, mirror| {
        mirror.skips_gaps = skips_gaps;
        Ok(())
    }))
}

/// Creates a link, provided that every live node can connect to its source.
async fn create(request: &Request) -> Reply {
    let (name, mut link, image) =
        (request.text("name")?, definition(request)?, request.context.shard.image());
    check_name("The name of a link", name)?;
    if link.copies_acls && !image.acls().are_enforced() {
        return Err(invalid(
            "--acls requires authorizer.class.name in this cluster, or the ACLs would have no effect.",
        ));
    }
    let mut probed = Value::Null;
    for (ShardAddress { node, .. }, reply) in
        gather_nodes(&request.context, "link/probe", &request.body).await
    {
        let failed = |error: CommandError| {
            let hint = if error.code == wire::kafka::ErrorCode::BrokerNotAvailable {
                " The source may be unresponsive."
            } else {
                ""
            };
            CommandError::new(error.code, format!("On node {node}: {error}{hint}"))
        };
        probed = reply.map_err(failed)?;
    }
    link.cluster_id =
        probed["cluster_id"].as_str().unwrap_or_default().chars().take(BOOTSTRAP_BYTES_MAX).collect();
    if link.cluster_id == image.cluster_id().as_str() && link.prefix.is_empty() {
        return Err(invalid(
            "--from names this cluster. Send the command to the cluster that is to receive the topics.",
        ));
    }
    request.propose(Change::create(name.to_owned(), link)).await?;
    wait_for_shards(request).await;
    Ok(probed)
}

/// Connects to the source of a new link, and returns its cluster ID and the number of matching topics.
async fn probe(request: &Request) -> Result<Value, LinkError> {
    let mut source = Source::new(&request.context, &definition(request)?);
    let (selection, mut topics) = (Selection::of(&source.link)?, source.metadata(None).await?);
    topics.retain(|name, topic| is_eligible(name, topic) && selection.topics.matches(name));
    if source.link.copies_acls {
        acls::read(&mut source).await?;
        let address = source.brokers.addresses().next().unwrap_or_default().to_owned();
        let links = source.acquire(&address).await?.links().await?;
        let own_id = request.context.shard.image().cluster_id().to_string();
        let is_copying = |link: &Value| {
            link["acls"] == true && matches!(link["state"].as_str(), Some("active" | "paused"))
        };
        if links.iter().any(|link| link["source_cluster_id"] == own_id && is_copying(link)) {
            let reason = "The source already copies the ACLs of this cluster. Use --acls in one direction only, \
                          or each link would bring back the ACLs that were deleted.";
            return Err(invalid(reason).into());
        }
    }
    Ok(json!({ "cluster_id": source.link.cluster_id, "matching": topics.len() }))
}

fn definition(request: &Request) -> Result<LinkDefinition, CommandError> {
    let text = |name: &str| request.body[name].as_str().map(str::to_owned);
    let link = LinkDefinition {
        bootstrap: request.text("from")?.replace(' ', ""),
        config: text("config"),
        cluster_id: String::new(),
        topics: text("topics").unwrap_or_else(|| ".*".to_owned()),
        groups: text("groups").unwrap_or_else(|| ".*".to_owned()),
        prefix: text("prefix").unwrap_or_default(),
        byte_rate: request.body["rate"].as_u64(),
        copies_acls: request.body["acls"] == true,
        state: LinkState::Active,
    };
    let is_host = |host: &str| {
        !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_:[]".contains(&byte))
    };
    let is_address = |address: &str| {
        address.rsplit_once(':').is_some_and(|(host, port)| is_host(host) && port.parse::<u16>().is_ok())
    };
    if link.bootstrap.len() > BOOTSTRAP_BYTES_MAX || !link.bootstrap.split(',').all(is_address) {
        // The message omits the value, which may be a URL with a password.
        return Err(invalid("--from must be a comma-separated list of host:port, such as kafka-1:9092."));
    }
    if let Some(config) = &link.config {
        check_name("--config names a file in link.config.dir, and", config)?;
    }
    if !link.prefix.is_empty() {
        check_name("--prefix", &link.prefix)?;
    }
    // A mirror could otherwise take the name of an internal topic.
    if link.prefix.starts_with('_') {
        return Err(invalid("--prefix must not start with an underscore."));
    }
    Selection::of(&link)?;
    Ok(link)
}

fn check_name(subject: &str, name: &str) -> Result<(), CommandError> {
    if name.len() > NAME_BYTES_MAX || topic_name::check(name).is_err() {
        return Err(invalid(format!(
            "{subject} must consist of 1 to {NAME_BYTES_MAX} letters, digits, '.', '_' or '-'."
        )));
    }
    Ok(())
}
