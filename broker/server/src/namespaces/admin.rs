//! The operations `namespace/*`.

use std::collections::BTreeSet;
use std::rc::Rc;

use broker_config::authorizer::USER_PREFIX;
use broker_controller::command::CommandError;
use broker_controller::commands::namespaces::{ChangeNamespace, NamespaceChange, SettingChanges, not_found};
use broker_metadata::image::MetadataImage;
use broker_metadata::messaging::vhost::Permission;
use broker_metadata::namespaces::role::{Role, is_grant};
use broker_metadata::namespaces::{Namespace, NamespaceQuota};
use broker_metadata::view::{Access, Operation, View};
use futures_util::future::LocalBoxFuture;
use serde_json::{Value, json};
use wire::kafka::Str;

use super::{Subject, is_full};
use crate::context::Context;
use crate::operations::{Feature, Reply, Request, invalid};
use crate::yielding;

pub(super) struct Admin;

impl Feature for Admin {
    fn required_access(&self, action: &str) -> Option<Access> {
        // Tenants have no permission on the cluster.
        (!matches!(action, "list" | "describe" | "grant" | "revoke")).then_some(Access::Alter)
    }

    fn serve(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        Box::pin(async move {
            match request.action.as_str() {
                "list" => Ok(list(&request).await),
                "describe" => describe(&request).await,
                _ => {
                    let command = ChangeNamespace {
                        change: parse_change(&request)?,
                        name: request.text("name")?.to_owned(),
                    };
                    request.propose(command).await.map(|()| Value::Null)
                }
            }
        })
    }

    fn serve_peer(self: Rc<Self>, request: Request) -> LocalBoxFuture<'static, Reply> {
        let reply = match request.action.as_str() {
            "usage" => Ok(json!(*request.context.namespace_storage.local.borrow())),
            _ => Err(request.unknown_action()),
        };
        Box::pin(std::future::ready(reply))
    }
}

fn parse_change(request: &Request) -> Result<NamespaceChange, CommandError> {
    let body = &request.body;
    Ok(match request.action.as_str() {
        "create" => {
            NamespaceChange::Create { settings: parse_settings(body)?, adopts: body["adopt"] == true }
        }
        "alter" => NamespaceChange::Alter(parse_settings(body)?),
        "delete" => NamespaceChange::Delete,
        "grant" => {
            let role = Role::ALL.into_iter().find(|role| body["role"] == role.name());
            let role = role.ok_or_else(|| invalid("The role must be admin, write or read."))?;
            NamespaceChange::SetRole(request.text("user")?.to_owned(), Some(role))
        }
        "revoke" => NamespaceChange::SetRole(request.text("user")?.to_owned(), None),
        _ => return Err(request.unknown_action()),
    })
}

/// Parses the objects `quotas` and `defaults`, in which `null` removes a setting.
fn parse_settings(body: &Value) -> Result<SettingChanges, CommandError> {
    let mut changes = SettingChanges::default();
    for (name, value) in body["quotas"].as_object().into_iter().flatten() {
        let quota = NamespaceQuota::from_name(name)
            .ok_or_else(|| invalid(format!("Unknown quota '{name:.100}'.")))?;
        if !value.is_null() && value.as_i64().is_none_or(|limit| limit <= 0) {
            return Err(invalid(format!("{name} must be a positive integer.")));
        }
        changes.quotas.push((quota, value.as_u64()));
    }
    for (name, value) in body["defaults"].as_object().into_iter().flatten() {
        if !value.is_null() && !value.is_string() {
            return Err(invalid(format!("The default for {name:.100} must be a string.")));
        }
        changes.defaults.push((name.clone(), value.as_str().map(str::to_owned)));
    }
    Ok(changes)
}

async fn list(request: &Request) -> Value {
    let (image, mut rows) = (request.context.shard.image(), Vec::new());
    let view = image.view_for(&request.session).unaudited();
    yielding::for_each(image.namespaces().under(""), |namespace| {
        rows.extend(is_visible(view, namespace).then(|| summary(&request.context, namespace)));
    })
    .await;
    rows.into()
}

async fn describe(request: &Request) -> Reply {
    let (image, name) = (request.context.shard.image(), request.text("name")?);
    let view = image.view_for(&request.session).unaudited();
    let namespace = image.namespace(name).filter(|namespace| is_visible(view, namespace));
    let namespace = namespace.ok_or_else(|| not_found(name))?;
    let mut description = summary(&request.context, namespace);
    description["defaults"] = json!(namespace.settings.defaults);
    if view.authorize_cluster(Access::Describe).is_ok()
        || image.is_namespace_admin(&request.session, &namespace.prefix)
    {
        description["users"] = users(&image, namespace).await;
    }
    Ok(description)
}

fn is_visible(view: View<'_>, namespace: &Namespace) -> bool {
    view.authorize_cluster(Access::Describe).is_ok()
        || view.authorize_topic(&namespace.prefix, Operation::Describe).is_ok()
}

fn summary(context: &Context, namespace: &Namespace) -> Value {
    let mut row = json!({
        "namespace": namespace.name.as_str(),
        "prefix": namespace.prefix.as_str(),
        "state": if is_full(context, Subject::Vhost(&namespace.name)) { "full" } else { "ok" },
        "partitions": namespace.partitions,
        "metadata_bytes": namespace.metadata_bytes,
        "storage_bytes": context.namespace_storage.bytes(&namespace.prefix),
    });
    for quota in NamespaceQuota::ALL {
        row[quota.name()] = namespace.settings.quota(quota).into();
    }
    row
}

/// Lists the users with ACLs on the prefix or permissions in the virtual host. The role is `custom` if those do not
/// match a role.
async fn users(image: &MetadataImage, namespace: &Namespace) -> Value {
    let (prefix, mut rows) = (namespace.prefix.as_str(), Vec::new());
    let Some(vhost) = image.messaging().vhost(&namespace.name) else { return Value::Null };
    let mut names: BTreeSet<&str> = vhost.permissions.keys().map(Str::as_str).collect();
    yielding::for_each(image.acls().list(None), |acl| {
        names.extend(acl.principal.strip_prefix(USER_PREFIX).filter(|_| is_grant(acl, prefix)));
    })
    .await;
    for user in names {
        let principal = [USER_PREFIX, user].concat();
        let grants = image.acls().list(Some(&principal)).filter(|acl| is_grant(acl, prefix)).count();
        let patterns = vhost.permissions.get(user).map(|permissions| {
            [Permission::Configure, Permission::Write, Permission::Read]
                .map(|permission| permissions.pattern(permission).to_owned())
        });
        let role = image.role_of(prefix, user).filter(|role| {
            role.acls(prefix, user).len() == grants && patterns == Some(role.vhost_patterns())
        });
        rows.push(json!({ "user": user, "role": role.map_or("custom", Role::name) }));
        reactor::yield_if_needed().await;
    }
    rows.into()
}
