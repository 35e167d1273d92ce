//! Decides which queue a name means: an AMQP queue, a share group or a POP group.
//!
//! Without `--vhost`, only the AMQP queues of `/` are candidates, so that repeating a deletion never reaches the queue
//! of another virtual host.

use broker_client::cluster::{Cluster, IfMissing};
use broker_client::consumer_group::{self, ROCKETMQ};
use broker_client::error::CliError;
use broker_client::output::sanitize;
use broker_client::share_group::{GROUP_TYPE, ShareGroup};
use broker_client::{operation, suggestion};
use broker_command_line::CommandLine;
use broker_metadata::messaging::vhost::DEFAULT_VHOST;
use broker_operations::Reference;
use broker_operations::inventory::{LocateQueue, QueueLocation};

use crate::args::queues::QueueScope;
use crate::commands::amqp::api::Api;
use crate::commands::group::has_pop_queues;

/// A queue that a command has named.
pub(super) enum Queue {
    /// An AMQP queue, with its virtual host. If an option has selected it, it may not exist.
    Amqp(String),
    Share(ShareGroup),
    /// The queues of a consumer group's POP consumers.
    Pop(ShareGroup),
}

/// The reason why a name means no queue.
pub(super) enum Missing {
    ConsumerGroup,
    /// Lists the virtual hosts that have an AMQP queue with the name.
    Elsewhere(Vec<String>),
}

/// Returns the queue that a name means, or an error that suggests another name.
pub(super) fn resolve(cluster: &mut Cluster, name: &str, scope: &QueueScope) -> Result<Queue, CliError> {
    let advice = match find(cluster, name, scope)? {
        Ok(queue) => return Ok(queue),
        Err(Missing::ConsumerGroup) => {
            format!(
                "; {name} is a consumer group, see `{}`",
                CommandLine::new("corelane group describe").name(name)
            )
        }
        Err(Missing::Elsewhere(vhosts)) if !vhosts.is_empty() => {
            format!("; add --vhost to select the AMQP queue in vhost '{}'", vhosts.join("' or '"))
        }
        Err(Missing::Elsewhere(_)) if cluster.topic(name, IfMissing::Fail).is_ok() => {
            format!("; {name} is a topic, see `{}`", CommandLine::new("corelane topic describe").name(name))
        }
        Err(Missing::Elsewhere(_)) => {
            let nearest = suggest(cluster, name, scope);
            format!(
                ", or you may not access it{}",
                suggestion::or_advice(nearest, "see `corelane queue list`")
            )
        }
    };
    Err(CliError::NotFound(sanitize(&format!("queue '{name}' does not exist{advice}"))))
}

/// Looks a name up. The outer error means that the lookup has failed, or that the name is ambiguous.
pub(super) fn find(
    cluster: &mut Cluster,
    name: &str,
    scope: &QueueScope,
) -> Result<Result<Queue, Missing>, CliError> {
    if name.is_empty() {
        return Err(CliError::Usage("the queue name must not be empty".to_owned()));
    }
    if let Some(vhost) = selected_vhost(scope)? {
        return Ok(Ok(Queue::Amqp(vhost.to_owned())));
    }
    let request = LocateQueue { name: name.to_owned() };
    let location = operation::call_on_if_supported(cluster.bootstrap(), &request, "find the queue")?;
    let QueueLocation { mut vhosts, may_be_group } =
        location.unwrap_or(QueueLocation { vhosts: Vec::new(), may_be_group: true });
    vhosts.retain(|_| scope.protocol.is_none());
    let is_amqp = vhosts.iter().any(|vhost| vhost == DEFAULT_VHOST);
    let group =
        if may_be_group { find_group(cluster, name) } else { Ok(Err(Missing::Elsewhere(Vec::new()))) };
    let protocol_of = |queue: &Queue| if matches!(queue, Queue::Pop(_)) { ROCKETMQ } else { "kafka" };
    match group {
        Err(error) if is_amqp => Err(CliError::Failed(format!(
            "cannot check whether a group is also named {name} ({}); add --protocol amqp to select the AMQP queue",
            error.cause()
        ))),
        Ok(Ok(queue)) if is_amqp => Err(CliError::Usage(format!(
            "{name} is both an AMQP queue and a group; add --protocol amqp or --protocol {}",
            protocol_of(&queue)
        ))),
        Ok(Ok(queue)) if scope.protocol.as_deref().is_some_and(|wanted| wanted != protocol_of(&queue)) => {
            Err(CliError::NotFound(format!("the protocol of queue {name} is {}", protocol_of(&queue))))
        }
        Ok(Err(_)) if is_amqp => Ok(Ok(Queue::Amqp(DEFAULT_VHOST.to_owned()))),
        Ok(Err(_)) if !vhosts.is_empty() => Ok(Err(Missing::Elsewhere(vhosts))),
        other => other,
    }
}

/// Returns the virtual host, if the options select an AMQP queue.
pub(super) fn selected_vhost(scope: &QueueScope) -> Result<Option<&str>, CliError> {
    match (scope.protocol.as_deref(), scope.vhost.as_deref()) {
        (Some("amqp"), vhost) => Ok(vhost.or(Some(DEFAULT_VHOST))),
        (Some(other), Some(_)) => {
            Err(CliError::Usage(format!("--vhost cannot be used with --protocol {other}")))
        }
        (_, vhost) => Ok(vhost),
    }
}

/// Returns a client of the management API for a virtual host.
pub(super) fn api<'a>(cluster: &'a mut Cluster, vhost: &'a str) -> Result<Api<'a>, CliError> {
    Api::new(cluster.bootstrap(), Some(vhost))
}

fn find_group(cluster: &mut Cluster, id: &str) -> Result<Result<Queue, Missing>, CliError> {
    if let Some(group) = ShareGroup::find(cluster, id)? {
        return Ok(Ok(Queue::Share(group)));
    }
    Ok(match consumer_group::find(cluster, id)? {
        Some(group) if has_pop_queues(&group) => Ok(Queue::Pop(ShareGroup::of_pop_consumers(cluster, id)?)),
        Some(_) => Err(Missing::ConsumerGroup),
        None => Err(Missing::Elsewhere(Vec::new())),
    })
}

/// Returns `; did you mean 'x'?` for the nearest visible queue, or an empty string.
fn suggest(cluster: &mut Cluster, name: &str, scope: &QueueScope) -> String {
    let wanted = scope.protocol.is_none().then(|| Reference::new("queue", None, name));
    let amqp = wanted.and_then(|wanted| suggestion::nearest(cluster.bootstrap(), wanted));
    let groups = consumer_group::list_visible(cluster);
    // A listing does not show which RocketMQ groups pop.
    let queues = groups.iter().filter(|group| {
        group.group_type.eq_ignore_ascii_case(GROUP_TYPE) || *group.protocol_type == *ROCKETMQ
    });
    broker_config::did_you_mean(name, queues.map(|group| group.group_id.as_str()).chain(amqp.as_deref()))
}
