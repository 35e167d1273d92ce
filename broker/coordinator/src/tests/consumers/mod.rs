//! Tests of the consumer group protocol. `broker/tests/e2e/kafka/ecosystem` also compares its responses with a live
//! Kafka.

mod assignors;
mod cases;
mod harness;
mod random;
mod share_groups;
mod streams;
