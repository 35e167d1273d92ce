//! `DescribeUserScramCredentials` (key 50): which users have passwords, of which kind (KIP-554).

use super::types::Str;

messages! {
    api DescribeUserScramCredentials: DescribeUserScramCredentialsRequest -> DescribeUserScramCredentialsResponse, versions 0-0;
    flexible 0+;

    /// Users to look at.
    struct DescribeUserScramCredentialsRequest {
        /// Null or empty: all of them.
        users: Option<Vec<UserName>> [0+],
    }

    /// One user.
    struct UserName {
        name: Str [0+],
    }

    /// What each has.
    struct DescribeUserScramCredentialsResponse {
        /// How long the client was, or is to be, held back for its quota (KIP-219).
        throttle_time_ms: i32 [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        results: Vec<DescribeUserScramCredentialsResult> [0+],
    }

    /// What one user has.
    struct DescribeUserScramCredentialsResult {
        user: Str [0+],
        error_code: i16 [0+],
        error_message: Option<Str> [0+],
        credential_infos: Vec<CredentialInfo> [0+],
    }

    /// One password.
    struct CredentialInfo {
        mechanism: i8 [0+],
        iterations: i32 [0+],
    }
}
