//! Settings of ACLs. They are each node's own, and read at its start.

use std::borrow::Cow;
use std::collections::BTreeSet;

use super::Settings;
use super::definition::settings;
use super::security::Fault;

settings! {
    /// ACLs.
    pub struct AuthorizerSettings in AUTHORIZER {
        /// StandardAuthorizer, with or without Kafka's package before it: a client may do what ACLs allow it, and nothing else.
        /// Not set, everybody may do everything. Give all nodes the same three settings: see security.md.
        "authorizer.class.name" => class: Option<String> = None;
        /// Who may do everything whatever ACLs say, as User:admin;User:CN=ops,O=shop.
        "super.users" => super_users: Option<String> = None;
        /// Everybody may do everything with what no ACL names. That holds for the cluster too, and so for ACLs and users.
        "allow.everyone.if.no.acl.found" => is_unnamed_open: bool = Some("false");
    }
}

/// The last is of Kafka before 4.0, and has the same rules.
const CLASSES: [&str; 3] = [
    "StandardAuthorizer",
    "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "kafka.security.authorizer.AclAuthorizer",
];

/// What stands before the name of a user in a principal.
pub const USER: &str = "User:";

/// What counts beside ACLs, on a node where these do.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Authorizer {
    /// Their names, without [`USER`].
    pub super_users: BTreeSet<String>,
    /// Whether everybody may use what no ACL names.
    pub is_unnamed_open: bool,
}

impl Authorizer {
    /// None where everybody may do everything.
    pub fn of(settings: &Settings) -> Result<Option<Self>, Fault> {
        let read = AuthorizerSettings::read(|name| settings.text(name).map(Cow::Borrowed))
            .map_err(|invalid| (invalid.name, invalid.reason))?;
        let Some(class) = read.class else { return Ok(None) };
        if !CLASSES.contains(&class.as_str()) {
            return Err((
                "authorizer.class.name",
                "no class of Java runs here; StandardAuthorizer is built in".to_owned(),
            ));
        }
        let all = read.super_users.unwrap_or_default();
        let user = |principal: &str| {
            let name = principal.strip_prefix(USER).filter(|name| !name.is_empty() && !name.contains(USER));
            name.map(str::to_owned).ok_or(("super.users", "write it as User:admin;User:other".to_owned()))
        };
        let super_users = all
            .split(';')
            .map(str::trim)
            .filter(|each| !each.is_empty())
            .map(user)
            .collect::<Result<_, _>>()?;
        Ok(Some(Self { super_users, is_unnamed_open: read.is_unnamed_open }))
    }
}

/// What somebody should hear about these settings.
pub(super) fn doubt(settings: &Settings) -> Option<&'static str> {
    match Authorizer::of(settings).ok()? {
        None if AUTHORIZER.iter().any(|each| settings.explicit(each.name).is_some()) => {
            Some("without authorizer.class.name no ACL counts, and everybody may do everything")
        }
        Some(own) if own.super_users.is_empty() && !own.is_unnamed_open => {
            Some("without super.users nobody can create the first ACL, or mend one that locks all out")
        }
        _ => None,
    }
}
