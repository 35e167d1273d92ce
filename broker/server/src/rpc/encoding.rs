//! Serializes the messages of the services that travel between nodes as opaque bytes.

use bytes::Bytes;
use rkyv::api::high::{HighDeserializer, HighSerializer, HighValidator};
use rkyv::bytecheck::CheckBytes;
use rkyv::rancor::Error;
use rkyv::ser::allocator::ArenaHandle;
use rkyv::util::AlignedVec;
use rkyv::{Archive, Deserialize, Serialize};

/// A request or response. Every sendable type that derives the traits of rkyv is one.
pub trait Message: Send + Sized + 'static {
    /// Returns the rkyv archive of the message, or `None` if it is too large for that format.
    fn to_archive(&self) -> Option<Bytes>;

    /// Reads an archive at any alignment. Returns `None` if it is malformed.
    fn from_archive(bytes: &[u8]) -> Option<Self>;
}

impl<T> Message for T
where
    T: Archive + for<'a> Serialize<HighSerializer<AlignedVec, ArenaHandle<'a>, Error>> + Send + 'static,
    T::Archived: for<'a> CheckBytes<HighValidator<'a, Error>> + Deserialize<T, HighDeserializer<Error>>,
{
    fn to_archive(&self) -> Option<Bytes> {
        rkyv::to_bytes::<Error>(self).ok().map(Bytes::from_owner)
    }

    fn from_archive(bytes: &[u8]) -> Option<Self> {
        let mut aligned: AlignedVec = AlignedVec::with_capacity(bytes.len());
        aligned.extend_from_slice(bytes);
        rkyv::from_bytes::<T, Error>(&aligned).ok()
    }
}
