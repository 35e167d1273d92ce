//! The shell around the handlers: sockets, frames, order of answers. It takes no decision of its own.

pub mod admission;
pub mod connection;
pub mod connections;
mod entrance;
pub mod frame_reader;
pub mod listener;
mod neighbour;
mod pending;
pub mod send;
mod stranger;
mod unread;
