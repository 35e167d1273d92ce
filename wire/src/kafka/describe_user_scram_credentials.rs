//! `DescribeUserScramCredentials` (key 50): lists the SCRAM mechanisms configured for users (KIP-554).

use super::types::Str;

messages! {
    api DescribeUserScramCredentials: DescribeUserScramCredentialsRequest -> DescribeUserScramCredentialsResponse, versions 0-0;
    flexible 0+;

    /// The `DescribeUserScramCredentials` request.
    struct DescribeUserScramCredentialsRequest {
        /// The users to describe. Null or empty means all users.
        users: Option<Vec<UserName>> [0+],
    }

    /// A user to describe.
    struct UserName {
        name: Str [0+],
    }

    /// The `DescribeUserScramCredentials` response.
    struct DescribeUserScramCredentialsResponse {
        /// How long the client is throttled for a quota violation, in milliseconds (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        results: Vec<DescribeUserScramCredentialsResult> [0+],
    }

    /// The credentials of one user.
    struct DescribeUserScramCredentialsResult {
        user: Str [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        credential_infos: Vec<CredentialInfo> [0+],
    }

    /// The mechanism and iteration count of one credential.
    struct CredentialInfo {
        mechanism: i8 [0+],
        iterations: i32 [0+],
    }
}
