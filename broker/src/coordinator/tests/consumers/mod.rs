//! Groups of the consumer protocol. What each request is answered is compared with a live Kafka in `broker/tests/programs`.

mod assignors;
mod bed;
mod cases;
mod random;
