//! Shared code of the command-line tools: a blocking cluster client, connection options, record formats and output.
//!
//! A [`connection::Connection`] talks to one broker, a [`cluster::Cluster`] to all of them, and a [`router::Router`]
//! follows leaders and coordinators through failovers. A process runs one command, so the connection settings and the
//! output format are global. Errors are worded for the user of a command.
#![forbid(unsafe_code)]

pub mod amqp_messages;
pub mod args;
mod assignment;
pub mod client_properties;
pub mod client_settings;
pub mod cluster;
pub mod configs;
pub mod connection;
pub mod consumer_group;
pub mod contexts;
pub mod dead_letter;
pub mod error;
pub mod fetch;
pub mod input;
pub mod interrupt;
pub mod json_record;
mod json_text;
pub mod membership;
pub mod offsets;
pub mod operation;
pub mod output;
pub mod partition_reader;
pub mod position;
pub mod producing;
pub mod progress;
pub mod queue_settings;
pub mod record_filter;
pub mod record_id;
pub mod retry;
pub mod router;
pub mod schemas;
pub mod share_group;
pub mod suggestion;
pub mod transaction;
pub mod units;
