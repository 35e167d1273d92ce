//! `DescribeUserScramCredentials` (KIP-554). Nobody can be given a password yet, so no user has one. `kafka-configs` asks for them
//! whenever it tells the quotas of users.

use std::rc::Rc;

use indexmap::IndexMap;
use wire::kafka::describe_user_scram_credentials::{
    DescribeUserScramCredentialsRequest, DescribeUserScramCredentialsResponse,
    DescribeUserScramCredentialsResult,
};
use wire::kafka::{ErrorCode, Str};

use crate::handlers::response::{Response, answer_long};
use crate::handlers::sentences::Sentences;
use crate::handlers::{Context, Incoming, Refusal, paced};

/// Each user that is named is answered once.
pub async fn describe(
    context: &Rc<Context>,
    request: &Incoming,
    body: DescribeUserScramCredentialsRequest,
) -> Result<Response, Refusal> {
    let users = body.users.unwrap_or_default();
    let _long = request.long_turn(context, users.len()).await?;
    let mut times_named = IndexMap::<Str, usize>::with_capacity(users.len());
    paced::each(users, |user| *times_named.entry(user.name).or_default() += 1).await;
    let mut sentences = Sentences::default();
    let results = times_named.into_iter().map(|(user, times)| {
        let (code, text) = if times > 1 {
            (
                ErrorCode::DuplicateResource,
                "Cannot describe SCRAM credentials for the same user twice in a single request",
            )
        } else {
            (ErrorCode::ResourceNotFound, "Attempt to describe a user credential that does not exist")
        };
        let error_message = sentences.say(|| format!("{text}: {user}"));
        DescribeUserScramCredentialsResult {
            user,
            error_code: code.code(),
            error_message,
            credential_infos: Vec::new(),
        }
    });
    let results = paced::collect(results).await;
    let error_message = Some(Str::default());
    let response = DescribeUserScramCredentialsResponse { error_message, results, ..Default::default() };
    answer_long(context, request, response).await
}
