//! Connection handling that the AMQP, MQTT and STOMP front ends share.
//!
//! | type | purpose |
//! |---|---|
//! | [`Gateway`] | a shard's listeners and open connections, and the events that close them |
//! | [`ByteStream`] | a connection over TCP, TLS or WebSocket, and the logins that it permits |
//! | [`Input`] | received bytes that do not form a complete frame yet |
//! | [`Output`] | unsent bytes, and the backpressure that they and the quotas cause |
//! | [`Transaction`] | uncommitted messages and settlements, and their memory |
//!
//! See `design/messaging.md` for the design and its reasons.
#![forbid(unsafe_code)]

mod gateway;
mod greeting;
mod input;
pub mod limits;
mod output;
mod output_buffer;
mod stream;
mod transaction;
mod websocket;

pub use gateway::{ForcedClose, Gateway, OpenConnection, await_release};
pub use greeting::{plain_credentials, server_properties};
pub use input::{Input, InputError};
pub use output::Output;
pub use output_buffer::OutputBuffer;
pub use stream::ByteStream;
pub use transaction::Transaction;
