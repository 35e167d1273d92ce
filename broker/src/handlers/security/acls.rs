//! `DescribeAcls`, `CreateAcls` and `DeleteAcls`, as a Kafka without an authorizer answers them: by this code consoles hide their
//! page, and `MirrorMaker` goes on without copying rules.

use std::rc::Rc;

use wire::kafka::create_acls::{AclCreationResult, CreateAclsRequest, CreateAclsResponse};
use wire::kafka::delete_acls::{DeleteAclsFilterResult, DeleteAclsRequest, DeleteAclsResponse};
use wire::kafka::describe_acls::{DescribeAclsRequest, DescribeAclsResponse};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::response::{Response, answer, answer_paced};
use crate::handlers::{Context, Incoming, Refusal, paced};

const DISABLED: i16 = ErrorCode::SecurityDisabled as i16;
const NO_AUTHORIZER: &str = "No Authorizer is configured.";

/// Answers a `DescribeAcls` request.
pub async fn describe(
    _: &Rc<Context>,
    request: &Incoming,
    _: DescribeAclsRequest,
) -> Result<Response, Refusal> {
    let error_message = Some(Str::from_static("No Authorizer is configured on the broker"));
    answer(request, &DescribeAclsResponse { error_code: DISABLED, error_message, ..Default::default() })
}

/// Answers a `CreateAcls` request.
pub async fn create(
    _: &Rc<Context>,
    request: &Incoming,
    body: CreateAclsRequest,
) -> Result<Response, Refusal> {
    let refuse =
        |_| AclCreationResult { error_code: DISABLED, error_message: Some(Str::from_static(NO_AUTHORIZER)) };
    let results = paced::collect(body.creations.into_iter().map(refuse)).await;
    answer_paced(request, CreateAclsResponse { results, ..Default::default() }).await
}

/// Answers a `DeleteAcls` request.
pub async fn delete(
    _: &Rc<Context>,
    request: &Incoming,
    body: DeleteAclsRequest,
) -> Result<Response, Refusal> {
    let refuse = |_| DeleteAclsFilterResult {
        error_code: DISABLED,
        error_message: Some(Str::from_static(NO_AUTHORIZER)),
        matching_acls: Vec::new(),
    };
    let filter_results = paced::collect(body.filters.into_iter().map(refuse)).await;
    answer_paced(request, DeleteAclsResponse { filter_results, ..Default::default() }).await
}
