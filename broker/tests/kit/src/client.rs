//! A Kafka connection for tests that expect every request to get a response.

use std::time::Duration;

use wire::kafka::Request;
use wire::kafka::api_versions::ApiVersionsRequest;

/// Time allowed for a response, even from a broker with 100,000 partitions on a busy machine.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(120);

/// A [`wire_client::Client`] that panics on errors.
pub struct Client(wire_client::Client);

impl Client {
    pub fn connect(address: &str) -> Self {
        let connection = wire_client::Client::connect(address, "test", RESPONSE_TIMEOUT);
        Self(connection.expect("failed to connect to the broker"))
    }

    #[track_caller]
    pub fn call<R: Request>(&mut self, version: i16, request: &R) -> R::Response {
        self.0.call(version, request).expect("the request failed")
    }

    /// Returns the connection, for sending a request without waiting for its response.
    pub fn connection(&mut self) -> &mut wire_client::Client {
        &mut self.0
    }

    #[track_caller]
    pub fn ping(&mut self) {
        self.call(0, &ApiVersionsRequest::default());
    }
}
