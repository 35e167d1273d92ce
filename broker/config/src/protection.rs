//! Refuses a configuration that lets clients avoid its logins, or that is open to the network by accident.
//!
//! Each way to more rights than were granted is a [`Gap`]. A node starts only if [`UnrestrictedAccess`] covers all of
//! its gaps. A node without logins has that opt-out implicitly: for loopback, and for the network if its operator has
//! written a plaintext listener there, as in Kafka.
//!
//! Closing a gap silently would lock out the clients that use it, so the operator has to choose. The rules read
//! nothing but the configuration, which makes `serve --check` exact and needs no stored state.

use crate::amqp::Administrators;
use crate::authorizer::{USER_PREFIX, UnrestrictedAccess};
use crate::cluster::Protection;
use crate::listener::{Listener, ListenerId, Protocol, Service};
use crate::operation::ConsoleAccess;
use crate::security::ClientAuth;
use crate::{BrokerConfig, ConfigError, Entry, Settings};

const GUIDES: &str =
    "docs/operate/security.md, or docs/operate/secure-running.md if the broker already has clients";

/// A way in which a client gets more rights than it was granted.
struct Gap {
    /// The weakest opt-out that accepts the gap.
    accepted_by: UnrestrictedAccess,
    problem: String,
    remedy: &'static str,
}

/// Enables the authorizer if `unrestricted.access=loopback` would otherwise open Kafka's topics to the network, whose
/// AMQP, MQTT and STOMP users reach them through `x-source` and rules. Local Kafka clients keep their full control.
///
/// # Errors
/// Fails if another setting does not work with an authorizer.
pub(crate) fn confine_remote_users(config: BrokerConfig) -> Result<BrokerConfig, ConfigError> {
    let is_needed = config.unrestricted_access == UnrestrictedAccess::Loopback
        && remote_vhost_listener(&config).is_some()
        && can_imply_authorizer(&config);
    let Some(source) = config.settings.source("unrestricted.access").filter(|_| is_needed).cloned() else {
        return Ok(config);
    };
    let names = config.administrators.names.iter().map(String::as_str).chain(["ANONYMOUS"]);
    let super_users = names.map(|name| format!("{USER_PREFIX}{name}")).collect::<Vec<_>>().join(";");
    let mut settings = Settings::clone(&config.settings);
    for (name, value) in
        [("authorizer.class.name", "StandardAuthorizer".to_owned()), ("super.users", super_users)]
    {
        settings.set_entry(name, &Entry { key: name.to_owned(), value, source: source.clone() })?;
    }
    let mut config = BrokerConfig::new(settings)?;
    if let Some(authorizer) = &mut config.authorizer {
        authorizer.is_implied = true;
    }
    Ok(config)
}

/// Returns a warning for each accepted gap that the network can reach. `implied` names the listener
/// whose protocol the operator has not written, if any.
///
/// # Errors
/// Fails if a gap is not accepted. The message has the remedy of each such gap, and the opt-out.
pub(crate) fn check(config: &BrokerConfig, implied: Option<&str>) -> Result<Vec<String>, ConfigError> {
    let login = login_reason(config);
    let is_open_on_purpose = |listener: &Listener| {
        listener.protocol == Protocol::Plaintext
            && is_on_network(listener)
            && implied != Some(listener.name.as_str())
    };
    let opt_out = config.unrestricted_access.max(match login {
        Some(_) => UnrestrictedAccess::None,
        None if client_listeners(config).any(is_open_on_purpose) => UnrestrictedAccess::All,
        None => UnrestrictedAccess::Loopback,
    });
    let gaps = listener_gaps(config, login.is_some())
        .chain(vhost_gap(config))
        .chain(peer_gap(config, login.is_some()));
    let (accepted, refused): (Vec<_>, Vec<_>) = gaps.partition(|gap| gap.accepted_by <= opt_out);
    let Some(needed) = refused.iter().map(|gap| gap.accepted_by).max() else {
        let on_network = accepted.into_iter().filter(|gap| gap.accepted_by == UnrestrictedAccess::All);
        let mut problems: Vec<_> = on_network.map(|gap| gap.problem).collect();
        if login.is_none() && config.authorizer.is_none() && has_open_console(config) {
            problems.push("with console=open, anyone who can reach the admin port can read, change and delete everything".to_owned());
        }
        return Ok(problems.iter().map(|problem| format!("{problem}; see {GUIDES}")).collect());
    };
    let cause = login.as_deref().unwrap_or("nothing requires a login");
    let problems: Vec<_> = refused.iter().map(|gap| gap.problem.as_str()).collect();
    let mut remedies: Vec<_> = refused.iter().map(|gap| gap.remedy).collect();
    remedies.dedup();
    Err(ConfigError(format!(
        "{cause}, and {}. To secure the node, {}. To accept this instead, set unrestricted.access={} \
         (CORELANE_UNRESTRICTED_ACCESS). See {GUIDES}",
        problems.join(", and "),
        remedies.join("; and "),
        needed.word()
    )))
}

/// Returns what the node tells its peers.
pub(crate) fn for_peers(config: &BrokerConfig) -> Protection {
    let opt_out = config.unrestricted_access;
    if login_reason(config).is_some() {
        if opt_out == UnrestrictedAccess::All { Protection::Unspecified } else { Protection::Logins }
    } else if listener_gaps(config, false).any(|gap| gap.accepted_by > opt_out) {
        Protection::Open
    } else {
        Protection::Unspecified
    }
}

/// Returns why the node counts as having logins, or `None` if it has none.
fn login_reason(config: &BrokerConfig) -> Option<String> {
    let has_logins = |listener: &&Listener| has_logins(&config.settings, &config.administrators, listener);
    let listener = config.listeners.iter().filter(|listener| !listener.is_peer_only).find(has_logins);
    let bootstrap = || config.bootstrap_user.as_ref().map(|_| "a bootstrap user is configured".to_owned());
    let reason = |listener: &Listener| match config.administrators.guest_disabled_reason {
        Some(cause) if listener.protocol.service().has_vhosts() => {
            format!("listener {} needs logins because {cause}", listener.name)
        }
        _ => format!("listener {} has logins", listener.name),
    };
    listener.map(reason).or_else(bootstrap)
}

fn has_logins(settings: &Settings, administrators: &Administrators, listener: &Listener) -> bool {
    if listener.protocol.service().has_vhosts() {
        return administrators.guest_disabled_reason.is_some();
    }
    let security = settings.for_listener(&listener.name, None).read();
    let requests_certificates =
        listener.protocol.has_tls() && security.is_ok_and(|tls| tls.client_auth != ClientAuth::None);
    requests_certificates || requires_login(settings, listener)
}

/// Returns whether a Kafka or RocketMQ listener turns anonymous clients away.
fn requires_login(settings: &Settings, listener: &Listener) -> bool {
    settings.authenticates(listener)
        || (listener.protocol.service() == Service::RocketMq
            && settings.text(crate::rocketmq::CREDENTIALS_FILE).is_some())
}

/// Returns whether an authorizer would restrict no Kafka or RocketMQ client, because all of them are anonymous.
fn can_imply_authorizer(config: &BrokerConfig) -> bool {
    config.authorizer.is_none()
        && !client_listeners(config)
            .any(|listener| has_logins(&config.settings, &config.administrators, listener))
}

fn remote_vhost_listener(config: &BrokerConfig) -> Option<&Listener> {
    config.listeners.iter().find(|it| it.protocol.service().has_vhosts() && is_on_network(it))
}

/// Returns the listeners whose clients only the authorizer restricts. The others check permissions in virtual hosts.
fn client_listeners(config: &BrokerConfig) -> impl Iterator<Item = &Listener> {
    config.listeners.iter().filter(|it| !it.is_peer_only && !it.protocol.service().has_vhosts())
}

fn is_on_network(listener: &Listener) -> bool {
    !listener.address.ip().to_canonical().is_loopback()
}

fn opt_out_for(is_on_network: bool) -> UnrestrictedAccess {
    if is_on_network { UnrestrictedAccess::All } else { UnrestrictedAccess::Loopback }
}

fn has_open_console(config: &BrokerConfig) -> bool {
    config.operation.console == ConsoleAccess::Open
        && config.admin_address.is_some_and(|address| !address.ip().to_canonical().is_loopback())
}

fn listener_gaps(config: &BrokerConfig, has_logins: bool) -> impl Iterator<Item = Gap> {
    // The console is a client of a Kafka listener, which it thereby opens to its own visitors. Without logins, that is
    // what `console=open` asks for.
    let has_open_console = has_logins && has_open_console(config);
    client_listeners(config).filter_map(move |listener| {
        let is_behind_console =
            has_open_console && listener.protocol.service() == Service::Kafka && !is_on_network(listener);
        let place = format!(
            "listener {} ({}{})",
            listener.name,
            listener.address,
            if is_behind_console { ", which console=open exposes to the network" } else { "" }
        );
        let requires_login = requires_login(&config.settings, listener);
        let problem = if requires_login {
            format!("every user of {place} can read, change and delete everything")
        } else {
            format!("anyone who can reach {place} can read, change and delete everything")
        };
        let remedy = match &config.authorizer {
            _ if requires_login => user_remedy(config)?,
            Some(authorizer) if authorizer.super_users.contains("ANONYMOUS") => {
                "remove User:ANONYMOUS from super.users, which nodes do not need between each other"
            }
            Some(_) => user_remedy(config)?,
            None if config.bootstrap_user.is_none() => {
                "set bootstrap.user.password.file (CORELANE_BOOTSTRAP_USER_PASSWORD_FILE) for the user admin, and, \
                 where you have written the protocol of a Kafka listener, make it SASL_PLAINTEXT or SASL_SSL"
            }
            None => "use SASL_PLAINTEXT or SASL_SSL for Kafka clients, set authorizer.class.name=StandardAuthorizer, \
                     and list the bootstrap user in super.users",
        };
        let accepted_by = opt_out_for(is_on_network(listener) || is_behind_console);
        Some(Gap { accepted_by, problem, remedy })
    })
}

/// Returns what it takes to confine users to their grants and ACLs, unless they are.
fn user_remedy(config: &BrokerConfig) -> Option<&'static str> {
    match &config.authorizer {
        Some(authorizer) => {
            authorizer.allow_if_no_acl_found.then_some("remove allow.everyone.if.no.acl.found")
        }
        None => Some(
            "set authorizer.class.name=StandardAuthorizer, list the administrators in super.users, and grant the \
             other users their rights",
        ),
    }
}

/// Leaves out the case that [`confine_remote_users`] closes, so that the error offers that weaker opt-out.
fn vhost_gap(config: &BrokerConfig) -> Option<Gap> {
    if can_imply_authorizer(config) && config.unrestricted_access < UnrestrictedAccess::All {
        return None;
    }
    let Listener { name, address, .. } = remote_vhost_listener(config)?;
    Some(Gap {
        accepted_by: UnrestrictedAccess::All,
        problem: format!(
            "users of listener {name} ({address}) can read and write Kafka topics without a grant"
        ),
        remedy: user_remedy(config)?,
    })
}

/// An alternate secret alone is the first step of introducing one, during which the cluster reports itself as degraded.
fn peer_gap(config: &BrokerConfig, has_logins: bool) -> Option<Gap> {
    let cluster = config.cluster.as_ref()?;
    let has_secret = cluster.secret.is_some() || cluster.transition.alternate_secret.is_some();
    if has_secret || !(has_logins || config.authorizer.is_some()) {
        return None;
    }
    let mut listeners = config.kafka_listeners().iter().enumerate();
    let is_reachable = listeners
        .any(|(index, listener)| config.accepts_peers_on(ListenerId(index)) && is_on_network(listener));
    Some(Gap {
        accepted_by: opt_out_for(is_reachable),
        problem: "any process on a node's machine can join the cluster".to_owned(),
        remedy: "give all nodes the same cluster.secret.file, such as the output of `openssl rand -hex 32` (a running \
                 cluster needs the steps of docs/operate/changing-cluster-security.md)",
    })
}
