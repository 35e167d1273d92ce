//! `DescribeAcls`, `CreateAcls` and `DeleteAcls` (KIP-140), which require [cluster
//! permissions](super::cluster_authorization). A change is in effect on every shard of this node by the time
//! the response is sent.
//!
//! Without an authorizer, these requests fail with `SECURITY_DISABLED`, as in Kafka. Consoles rely on that
//! code to hide their ACL page, and `MirrorMaker` to continue without syncing ACLs.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use broker_controller::command::Mode;
use broker_controller::commands::alter_acls::{CreateAcl, DeleteAcls};
use broker_metadata::acls::filter::AclFilter;
use broker_metadata::records::acl::Acl;
use broker_metadata::view::AccessError;
use wire::kafka::create_acls::{AclCreationResult, CreateAclsRequest, CreateAclsResponse};
use wire::kafka::delete_acls::{
    DeleteAclsFilter, DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse,
};
use wire::kafka::describe_acls::{
    AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse,
};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::error_messages::ErrorMessages;
use crate::handlers::response::{Response, respond, respond_yielding};
use crate::handlers::{Context, IncomingRequest, RequestError, yielding};

const DISABLED: AccessError =
    AccessError { code: ErrorCode::SecurityDisabled, message: "No Authorizer is configured." };

/// Handles a `DescribeAcls` request from the shard's metadata image.
pub async fn describe(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: DescribeAclsRequest,
) -> Result<Response, RequestError> {
    let reject = |code: ErrorCode, text| {
        let (error_code, error_message) = (code.code(), Some(Str::from_static(text)));
        respond(request, &DescribeAclsResponse { error_code, error_message, ..Default::default() })
    };
    if !context.shard.image().acls().are_enforced() {
        return reject(DISABLED.code, "No Authorizer is configured on the broker");
    }
    let requested = DeleteAclsFilter {
        resource_type_filter: body.resource_type_filter,
        resource_name_filter: body.resource_name_filter,
        pattern_type_filter: body.pattern_type_filter,
        principal_filter: body.principal_filter,
        host_filter: body.host_filter,
        operation: body.operation,
        permission_type: body.permission_type,
    };
    let filter = match AclFilter::new(&requested) {
        Ok(filter) => filter,
        Err(text) => return reject(ErrorCode::InvalidRequest, text),
    };
    let image = context.shard.image();
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    yielding::for_each(image.acls().list(requested.principal_filter.as_deref()), |acl| {
        if filter.matches(acl) {
            let entry = by_name.entry((acl.resource, acl.name.as_str(), acl.pattern));
            entry.or_insert_with(|| Vec::with_capacity(1)).push(AclDescription {
                principal: acl.principal.as_str().into(),
                host: acl.host.as_str().into(),
                operation: acl.access as i8,
                permission_type: acl.permission as i8,
            });
        }
    })
    .await;
    let resources = by_name.into_iter().map(|((resource, name, pattern), acls)| DescribeAclsResource {
        resource_type: resource as i8,
        resource_name: name.into(),
        pattern_type: pattern as i8,
        acls,
    });
    let resources = yielding::collect(resources).await;
    drop(image);
    respond_yielding(request, DescribeAclsResponse { resources, ..Default::default() }).await
}

/// Handles a `CreateAcls` request.
pub async fn create(
    context: &Rc<Context>,
    request: &IncomingRequest,
    body: CreateAclsRequest,
) -> Result<Response, RequestError> {
    if !context.shard.image().acls().are_enforced() {
        return respond_yielding(request, reject_create(body, DISABLED).await).await;
    }
    let commands = yielding::collect(body.creations.into_iter().map(CreateAcl)).await;
    let outcomes =
        request.control(context).propose(commands, Mode::Apply).await.map_err(|_| RequestError::Stopping)?;
    let mut messages = ErrorMessages::default();
    let results = outcomes.into_iter().map(|outcome| match outcome {
        Ok(()) => AclCreationResult::default(),
        Err(error) => {
            AclCreationResult { error_code: error.code.code(), error_message: messages.add(|| error.message) }
        }
    });
    respond_yielding(
        request,
        CreateAclsResponse { results: yielding::collect(results).await, ..Default::default() },
    )
    .await
}

/// Handles a `DeleteAcls` request. An ACL that matches several filters is reported under the first.
pub async fn delete(
    context: &Rc<Context>,
    request: &mut IncomingRequest,
    body: DeleteAclsRequest,
) -> Result<Response, RequestError> {
    if !context.shard.image().acls().are_enforced() {
        return respond_yielding(request, reject_delete(body, DISABLED).await).await;
    }
    let commands = yielding::collect(body.filters.into_iter().map(DeleteAcls)).await;
    let outcomes =
        request.control(context).propose(commands, Mode::Apply).await.map_err(|_| RequestError::Stopping)?;
    request.grow_for_large_response(context).await?;
    let to_matching_acl = |acl: Arc<Acl>| DeleteAclsMatchingAcl {
        resource_type: acl.resource as i8,
        resource_name: acl.name.as_str().into(),
        pattern_type: acl.pattern as i8,
        principal: acl.principal.as_str().into(),
        host: acl.host.as_str().into(),
        operation: acl.access as i8,
        permission_type: acl.permission as i8,
        ..Default::default()
    };
    let (mut filter_results, mut messages) = (Vec::with_capacity(outcomes.len()), ErrorMessages::default());
    for outcome in outcomes {
        let (error_code, error_message, matching_acls) = match outcome {
            Ok(deleted) => (0, None, yielding::collect(deleted.into_iter().map(to_matching_acl)).await),
            Err(error) => (error.code.code(), messages.add(|| error.message), Vec::new()),
        };
        filter_results.push(DeleteAclsFilterResult { error_code, error_message, matching_acls });
        reactor::yield_if_needed().await;
    }
    respond_yielding(request, DeleteAclsResponse { filter_results, ..Default::default() }).await
}

pub(super) async fn reject_create(body: CreateAclsRequest, denied: AccessError) -> CreateAclsResponse {
    let reject = |_| AclCreationResult {
        error_code: denied.code.code(),
        error_message: Some(Str::from_static(denied.message)),
    };
    CreateAclsResponse {
        results: yielding::collect(body.creations.into_iter().map(reject)).await,
        ..Default::default()
    }
}

pub(super) async fn reject_delete(body: DeleteAclsRequest, denied: AccessError) -> DeleteAclsResponse {
    let reject = |_| DeleteAclsFilterResult {
        error_code: denied.code.code(),
        error_message: Some(Str::from_static(denied.message)),
        matching_acls: Vec::new(),
    };
    DeleteAclsResponse {
        filter_results: yielding::collect(body.filters.into_iter().map(reject)).await,
        ..Default::default()
    }
}
