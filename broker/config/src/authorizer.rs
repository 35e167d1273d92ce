//! Authorization (ACL) settings. They are configured per node and read at startup.

use std::borrow::Cow;
use std::collections::BTreeSet;

use crate::Settings;
use crate::definition::{Check, choice, settings};
use crate::security::{Password, SettingError};

choice! {
    /// Where the operator accepts clients that get more rights than they were granted.
    #[derive(PartialOrd, Ord)]
    pub enum UnrestrictedAccess {
        /// Nowhere.
        None = "none",
        /// On listeners that are bound to loopback.
        Loopback = "loopback",
        /// On all listeners.
        All = "all",
    }
}

settings! {
    /// Authorization settings.
    pub struct AuthorizerSettings in AUTHORIZER {
        /// Set to StandardAuthorizer (with or without Kafka's package name) to enable ACL authorization:
        /// clients may then do only what ACLs allow. A node with logins needs this setting, or else
        /// unrestricted.access. Use the same three authorization settings on every node; see docs/reference/acls.md.
        "authorizer.class.name" => class: Option<String> = None;
        /// Semicolon-separated principals that are allowed all operations regardless of ACLs, for example
        /// User:admin;User:CN=ops,O=shop.
        "super.users" => super_users: Option<String> = None;
        /// Whether everyone may access a resource that has no ACLs. This includes the cluster resource, and
        /// therefore the management of ACLs and users.
        "allow.everyone.if.no.acl.found" => allow_if_no_acl_found: bool = Some("false");
        /// Lets a node start although clients can avoid its logins or their grants, or reach it from the network
        /// without a login. loopback: only through listeners that are bound to loopback. all: through any listener,
        /// and between nodes. It does not turn off an authorizer. See docs/reference/security.md.
        "unrestricted.access" => unrestricted_access: UnrestrictedAccess = Some("none"),
            check: Check::OneOf(UnrestrictedAccess::WORDS);
        /// A SCRAM user that this node creates at startup if the cluster has no SCRAM users, so that
        /// authentication can be required from the first start. With an authorizer, the user must be listed
        /// in super.users. The setting has no effect once any user exists.
        "bootstrap.user.name" => bootstrap_user: Option<String> = None;
        /// A file whose first line is the initial password of the bootstrap user. Without bootstrap.user.name, it
        /// secures the node by itself: the user is admin and a superuser, the authorizer is on, and the default
        /// listener uses SASL_PLAINTEXT.
        "bootstrap.user.password.file" => bootstrap_password_file: Option<String> = None;
        /// The initial password of the bootstrap user, instead of a file.
        "bootstrap.user.password" => bootstrap_password: Option<Password> = None;
    }
}

/// Accepted authorizer class names. The last two are from Kafka before 4.0 and have the same semantics.
const CLASSES: [&str; 4] = [
    "StandardAuthorizer",
    "org.apache.kafka.metadata.authorizer.StandardAuthorizer",
    "kafka.security.authorizer.AclAuthorizer",
    "kafka.security.auth.SimpleAclAuthorizer",
];

/// The prefix of a user principal.
pub const USER_PREFIX: &str = "User:";

/// The authorization rules that apply in addition to ACLs, on a node that enforces ACLs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Authorizer {
    /// Names of the super users, without [`USER_PREFIX`].
    pub super_users: BTreeSet<String>,
    /// Whether everyone may access a resource that has no ACLs.
    pub allow_if_no_acl_found: bool,
    /// Whether `unrestricted.access=loopback` has enabled it. Administrators then keep the console's full control.
    pub is_implied: bool,
}

impl Authorizer {
    /// Reads the authorizer settings. Returns `None` if authorization is disabled.
    pub fn from_settings(settings: &Settings) -> Result<Option<Self>, SettingError> {
        let parsed = AuthorizerSettings::read(|name| settings.text(name).map(Cow::Borrowed))
            .map_err(|invalid| (invalid.name, invalid.reason))?;
        let Some(class) = parsed.class else { return Ok(None) };
        if !CLASSES.contains(&class.as_str()) {
            return Err((
                "authorizer.class.name",
                "custom Java authorizers are not supported; use the built-in StandardAuthorizer".to_owned(),
            ));
        }
        let principals = parsed.super_users.unwrap_or_default();
        let user = |principal: &str| {
            let name = principal
                .strip_prefix(USER_PREFIX)
                .filter(|name| !name.is_empty() && !name.contains(USER_PREFIX));
            name.map(str::to_owned)
                .ok_or(("super.users", "expected a list such as User:admin;User:other".to_owned()))
        };
        let super_users = principals
            .split(';')
            .map(str::trim)
            .filter(|principal| !principal.is_empty())
            .map(user)
            .collect::<Result<_, _>>()?;
        Ok(Some(Self { super_users, allow_if_no_acl_found: parsed.allow_if_no_acl_found, is_implied: false }))
    }
}

/// Returns a warning if the authorization settings are valid but probably not what the operator intended.
pub(crate) fn warning(settings: &Settings) -> Option<&'static str> {
    match Authorizer::from_settings(settings).ok()? {
        None if ["super.users", "allow.everyone.if.no.acl.found"]
            .iter()
            .any(|name| settings.explicit(name).is_some()) =>
        {
            Some("authorizer.class.name is not set: ACLs are not enforced and all operations are allowed")
        }
        Some(authorizer) if authorizer.super_users.is_empty() && !authorizer.allow_if_no_acl_found => {
            Some("super.users is not set: no user can create the first ACL or recover from an ACL lockout")
        }
        _ => None,
    }
}
