//! Serves the `link/*` operations, from clients and from other shards.

use std::rc::Rc;

use broker_config::ids::ShardAddress;
use broker_controller::command::CommandError;
use broker_metadata::records::link::{LinkDefinition, LinkState};
use broker_metadata::topic_name;
use broker_metadata::view::Access;
use broker_operations::link::{
    Changed, Create, Delete, FailOver, Link, List, Mirrors, Pause, Probed, Promote, Promotion, Resume, State,
    Status, Summary,
};
use broker_server::context::Context;
use broker_server::operations::{
    Caller, Gathered, Reply, call, coordinator, gather_nodes, gather_shards, invalid,
};
use serde_derive::{Deserialize, Serialize};

use crate::changes::{Change, find};
use crate::control::topics::is_eligible;
use crate::control::{Controllers, acls, groups, state_of, timers};
use crate::copy::{ConfirmApplied, Copiers, ListProgress, PartitionProgress};
use crate::error::LinkError;
use crate::limits::{BOOTSTRAP_BYTES_MAX, NAME_BYTES_MAX, STATUS_WAIT};
use crate::selector::{Selection, Selector};
use crate::source::Source;

broker_operations::operations! {
    "link/last-status": LastStatus => Link;
    "link/probe": Probe => Probed;
}

/// Asks the coordinator for the status of a link, without waiting for its source.
#[derive(Serialize, Deserialize)]
struct LastStatus(Mirrors);

/// Connects a node to the source of a new link.
#[derive(Serialize, Deserialize)]
struct Probe(Create);

/// The links' state on one shard.
#[derive(Default)]
pub(crate) struct Links {
    pub(crate) copiers: Copiers,
    pub(crate) controllers: Controllers,
}

/// Registers the operations `link/*` on a shard.
pub(crate) fn register(context: &Context, links: &Rc<Links>) {
    let operations = &context.operations;
    operations.serve(Some(Access::Describe), list);
    operations.serve(Some(Access::Describe), status);
    operations.serve(Some(Access::Alter), create);
    operations.serve(Some(Access::Alter), pause);
    operations.serve(Some(Access::Alter), resume);
    operations.serve(Some(Access::Alter), promote);
    operations.serve(Some(Access::Alter), bind(links, Links::fail_over));
    operations.serve(Some(Access::Alter), delete);
    operations.serve_peers(bind(links, Links::list));
    operations.serve_peers(bind(links, Links::status));
    operations.serve_peers(bind(links, Links::last_status));
    operations.serve_peers(bind(links, Links::promote));
    operations.serve_peers(bind(links, Links::list_progress));
    operations.serve_peers(bind(links, Links::confirm_applied));
    operations.serve_peers(serve_probe);
    operations.serve_peers(timers::serve_first_hidden);
    operations.serve_peers(groups::serve_commit);
}

impl Links {
    async fn list(self: Rc<Self>, caller: Caller, _: List) -> Reply<Vec<Summary>> {
        Ok(self.controllers.list(&caller.context))
    }

    async fn status(self: Rc<Self>, caller: Caller, Status(mirrors): Status) -> Reply<Link> {
        find(&caller.context.shard.image(), &mirrors.name)?;
        self.controllers.refresh(&mirrors.name).await;
        self.controllers.status(&caller.context, &mirrors.name, &selector(&mirrors)?)
    }

    async fn last_status(self: Rc<Self>, caller: Caller, LastStatus(mirrors): LastStatus) -> Reply<Link> {
        self.controllers.status(&caller.context, &mirrors.name, &selector(&mirrors)?)
    }

    async fn promote(self: Rc<Self>, caller: Caller, Promote(mirrors): Promote) -> Reply<Promotion> {
        find(&caller.context.shard.image(), &mirrors.name)?;
        self.controllers.promote(&mirrors.name, selector(&mirrors)?).await
    }

    /// Needs neither the source nor the control loop.
    async fn fail_over(self: Rc<Self>, caller: Caller, FailOver(mirrors): FailOver) -> Reply<Link> {
        let (context, request) = (&caller.context, LastStatus(mirrors.clone()));
        let mut status =
            match reactor::timeout(STATUS_WAIT, call(context, coordinator(context), &request)).await {
                Ok(Ok(status)) => status,
                _ => self.controllers.status(context, &mirrors.name, &selector(&mirrors)?)?,
            };
        let changed = transition(&caller, &mirrors, LinkState::FailedOver, false).await?;
        for topic in &mut status.topics {
            if changed.topics.binary_search(&topic.source_topic).is_ok() {
                topic.state = State::FailedOver;
            }
        }
        status.summary.state = state_of(find(&context.shard.image(), &mirrors.name)?.definition.state);
        Ok(status)
    }

    async fn list_progress(
        self: Rc<Self>,
        caller: Caller,
        request: ListProgress,
    ) -> Reply<Vec<PartitionProgress>> {
        Ok(self.copiers.progress(&caller.context, &request.link).await)
    }

    async fn confirm_applied(self: Rc<Self>, caller: Caller, request: ConfirmApplied) -> Reply<()> {
        self.copiers.cancel_if_outdated(&caller.context, &request.link).await;
        Ok(())
    }
}

/// Turns a method of `links` into a handler.
fn bind<O, F>(
    links: &Rc<Links>,
    method: fn(Rc<Links>, Caller, O) -> F,
) -> impl Fn(Caller, O) -> F + use<O, F> {
    let links = Rc::clone(links);
    move |caller, request| method(Rc::clone(&links), caller, request)
}

async fn list(Caller { context, .. }: Caller, request: List) -> Reply<Vec<Summary>> {
    if context.shard.image().links().all().next().is_none() {
        return Ok(Vec::new());
    }
    call(&context, coordinator(&context), &request).await
}

async fn status(Caller { context, .. }: Caller, request: Status) -> Reply<Link> {
    call(&context, coordinator(&context), &request).await
}

async fn promote(Caller { context, .. }: Caller, request: Promote) -> Reply<Promotion> {
    call(&context, coordinator(&context), &request).await
}

async fn pause(caller: Caller, Pause(mirrors): Pause) -> Reply<Changed> {
    transition(&caller, &mirrors, LinkState::Paused, false).await
}

async fn resume(caller: Caller, Resume { name, topics, skip_gap }: Resume) -> Reply<Changed> {
    transition(&caller, &Mirrors { name, topics }, LinkState::Active, skip_gap).await
}

async fn delete(caller: Caller, Delete(mirrors): Delete) -> Reply<Changed> {
    apply(&caller, &mirrors.name, Change::delete(&mirrors.name, selector(&mirrors)?)).await
}

async fn transition(
    caller: &Caller,
    mirrors: &Mirrors,
    state: LinkState,
    skips_gaps: bool,
) -> Reply<Changed> {
    let change = Change::transition(&mirrors.name, selector(mirrors)?, state, move |_, mirror| {
        mirror.skips_gaps = skips_gaps;
        Ok(())
    });
    apply(caller, &mirrors.name, change).await
}

/// Commits a change and waits until every live shard has applied it, so that it is in effect when it is reported.
async fn apply(caller: &Caller, link: &str, change: Change) -> Reply<Changed> {
    let topics = caller.propose(change).await?;
    let replies = gather_shards(&caller.context, &ConfirmApplied { link: link.to_owned() }).await;
    Gathered::of_replies(&caller.context, replies).complete().map_err(|error| {
        let advice = "The change is committed, but may not be in effect there yet";
        CommandError::new(error.code, format!("{} {advice}; see `corelane link list`.", error.message))
    })?;
    Ok(Changed { topics })
}

fn selector(mirrors: &Mirrors) -> Reply<Selector> {
    Selector::new(mirrors.topics.as_deref())
}

async fn create(caller: Caller, request: Create) -> Reply<Probed> {
    let (name, mut link, image) = (request.name.clone(), definition(&request)?, caller.context.shard.image());
    check_name("The name of a link", &name)?;
    if link.copies_acls && !image.acls().are_enforced() {
        return Err(invalid(
            "--acls requires authorizer.class.name in this cluster, or the ACLs would have no effect.",
        ));
    }
    let mut probed = Probed::default();
    for (ShardAddress { node, .. }, reply) in gather_nodes(&caller.context, &Probe(request)).await {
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
    link.cluster_id = probed.cluster_id.chars().take(BOOTSTRAP_BYTES_MAX).collect();
    if link.cluster_id == image.cluster_id().as_str() && link.prefix.is_empty() {
        return Err(invalid(
            "--from names this cluster. Send the command to the cluster that is to receive the topics.",
        ));
    }
    apply(&caller, &name, Change::create(name.clone(), link)).await?;
    Ok(probed)
}

async fn serve_probe(caller: Caller, Probe(request): Probe) -> Reply<Probed> {
    Box::pin(probe(&caller.context, &request)).await.map_err(|error| invalid(error.to_string()))
}

async fn probe(context: &Rc<Context>, request: &Create) -> Result<Probed, LinkError> {
    let mut source = Source::new(context, &definition(request)?);
    let (selection, mut topics) = (Selection::of(&source.link)?, source.metadata(None).await?);
    topics.retain(|name, topic| is_eligible(name, topic) && selection.topics.matches(name));
    if source.link.copies_acls {
        acls::read(&mut source).await?;
        let address = source.brokers.addresses().next().unwrap_or_default().to_owned();
        let links = source.acquire(&address).await?.links().await?;
        let own_id = context.shard.image().cluster_id().to_string();
        let is_copying = |link: &Summary| link.acls && matches!(link.state, State::Active | State::Paused);
        if links.iter().any(|link| link.source_cluster_id == own_id && is_copying(link)) {
            let reason = "The source already copies the ACLs of this cluster. Use --acls in one direction only, \
                          or each link would bring back the ACLs that were deleted.";
            return Err(invalid(reason).into());
        }
    }
    Ok(Probed { cluster_id: source.link.cluster_id.clone(), matching: topics.len() })
}

fn definition(request: &Create) -> Reply<LinkDefinition> {
    let link = LinkDefinition {
        bootstrap: request.from.replace(' ', ""),
        config: request.config.clone(),
        cluster_id: String::new(),
        topics: request.topics.as_deref().unwrap_or(".*").to_owned(),
        groups: request.groups.as_deref().unwrap_or(".*").to_owned(),
        prefix: request.prefix.clone().unwrap_or_default(),
        byte_rate: request.rate,
        copies_acls: request.acls,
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
