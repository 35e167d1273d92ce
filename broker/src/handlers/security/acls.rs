//! `DescribeAcls`, `CreateAcls` and `DeleteAcls` (KIP-140), for [operators](super::operators). A change holds on every shard of this node
//! when it is answered.
//!
//! Without an authorizer they are refused as by Kafka: by that code consoles hide their page, and `MirrorMaker` goes on without
//! copying rules.

use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;

use wire::kafka::create_acls::{AclCreationResult, CreateAclsRequest, CreateAclsResponse};
use wire::kafka::delete_acls::{
    DeleteAclsFilter, DeleteAclsFilterResult, DeleteAclsMatchingAcl, DeleteAclsRequest, DeleteAclsResponse,
};
use wire::kafka::describe_acls::{
    AclDescription, DescribeAclsRequest, DescribeAclsResource, DescribeAclsResponse,
};
use wire::kafka::{ErrorCode, Str};

use crate::control::command::Mode;
use crate::control::commands::alter_acls::{CreateAcl, DeleteAcls};
use crate::handlers::response::{Response, answer, answer_long, answer_paced};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};
use crate::limits;
use crate::metadata::acls::filter::Filter;
use crate::metadata::records::acl::Acl;
use crate::metadata::view::Denied;

const DISABLED: Denied =
    Denied { code: ErrorCode::SecurityDisabled, message: "No Authorizer is configured." };

/// Answers a `DescribeAcls` request from the shard's image.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeAclsRequest,
) -> Result<Response, Refusal> {
    let refuse = |code: ErrorCode, text| {
        let (error_code, error_message) = (code.code(), Some(Str::from_static(text)));
        answer(request, &DescribeAclsResponse { error_code, error_message, ..Default::default() })
    };
    if !context.shard.image().acls().are_enforced() {
        return refuse(DISABLED.code, "No Authorizer is configured on the broker");
    }
    let asked = DeleteAclsFilter {
        resource_type_filter: body.resource_type_filter,
        resource_name_filter: body.resource_name_filter,
        pattern_type_filter: body.pattern_type_filter,
        principal_filter: body.principal_filter,
        host_filter: body.host_filter,
        operation: body.operation,
        permission_type: body.permission_type,
    };
    let filter = match Filter::of(&asked) {
        Ok(filter) => filter,
        Err(text) => return refuse(ErrorCode::InvalidRequest, text),
    };
    let things = context.shard.image().acls().bytes() / limits::ANSWER_ENTITY_BYTES;
    let _long = request.long_turn(context, things).await?;
    let image = context.shard.image();
    let mut by_name = BTreeMap::<_, Vec<_>>::new();
    paced::each(image.acls().of(asked.principal_filter.as_deref()), |acl| {
        if filter.matches(acl) {
            let own = by_name.entry((acl.resource, acl.name.as_str(), acl.pattern));
            own.or_insert_with(|| Vec::with_capacity(1)).push(AclDescription {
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
    let resources = paced::collect(resources).await;
    drop(image);
    answer_long(context, request, DescribeAclsResponse { resources, ..Default::default() }).await
}

/// Answers a `CreateAcls` request.
pub async fn create(
    context: &Rc<Context>,
    request: &Incoming,
    body: CreateAclsRequest,
) -> Result<Response, Refusal> {
    if !context.shard.image().acls().are_enforced() {
        return answer_paced(request, none_created(body, DISABLED).await).await;
    }
    let commands = paced::collect(body.creations.into_iter().map(CreateAcl)).await;
    let outcomes =
        request.control(context).propose(commands, Mode::Apply).await.map_err(|_| Refusal::Stopping)?;
    let mut sentences = Sentences::default();
    let results = outcomes.into_iter().map(|outcome| match outcome {
        Ok(()) => AclCreationResult::default(),
        Err(why) => {
            AclCreationResult { error_code: why.code.code(), error_message: sentences.say(|| why.message) }
        }
    });
    answer_paced(request, CreateAclsResponse { results: paced::collect(results).await, ..Default::default() })
        .await
}

/// Answers a `DeleteAcls` request. An ACL that several filters match is told with the first.
pub async fn delete(
    context: &Rc<Context>,
    request: &Incoming,
    body: DeleteAclsRequest,
) -> Result<Response, Refusal> {
    if !context.shard.image().acls().are_enforced() {
        return answer_paced(request, none_deleted(body, DISABLED).await).await;
    }
    let commands = paced::collect(body.filters.into_iter().map(DeleteAcls)).await;
    let outcomes =
        request.control(context).propose(commands, Mode::Apply).await.map_err(|_| Refusal::Stopping)?;
    let _long = request.long_turn(context, outcomes.iter().flatten().map(Vec::len).sum()).await?;
    let told = |acl: Arc<Acl>| DeleteAclsMatchingAcl {
        resource_type: acl.resource as i8,
        resource_name: acl.name.as_str().into(),
        pattern_type: acl.pattern as i8,
        principal: acl.principal.as_str().into(),
        host: acl.host.as_str().into(),
        operation: acl.access as i8,
        permission_type: acl.permission as i8,
        ..Default::default()
    };
    let (mut filter_results, mut sentences) = (Vec::with_capacity(outcomes.len()), Sentences::default());
    for outcome in outcomes {
        let (error_code, error_message, matching_acls) = match outcome {
            Ok(gone) => (0, None, paced::collect(gone.into_iter().map(told)).await),
            Err(why) => (why.code.code(), sentences.say(|| why.message), Vec::new()),
        };
        filter_results.push(DeleteAclsFilterResult { error_code, error_message, matching_acls });
        reactor::give_way().await;
    }
    answer_long(context, request, DeleteAclsResponse { filter_results, ..Default::default() }).await
}

pub(super) async fn none_created(body: CreateAclsRequest, why: Denied) -> CreateAclsResponse {
    let refuse = |_| AclCreationResult {
        error_code: why.code.code(),
        error_message: Some(Str::from_static(why.message)),
    };
    CreateAclsResponse {
        results: paced::collect(body.creations.into_iter().map(refuse)).await,
        ..Default::default()
    }
}

pub(super) async fn none_deleted(body: DeleteAclsRequest, why: Denied) -> DeleteAclsResponse {
    let refuse = |_| DeleteAclsFilterResult {
        error_code: why.code.code(),
        error_message: Some(Str::from_static(why.message)),
        matching_acls: Vec::new(),
    };
    DeleteAclsResponse {
        filter_results: paced::collect(body.filters.into_iter().map(refuse)).await,
        ..Default::default()
    }
}
