//! Serves parts of the payloads that a gateway had no memory to keep.

use std::sync::Arc;

use bytes::Bytes;
use rkyv::rancor::{Panic, ResultExt};

use super::SessionCoordinator;
use super::items::Item;
use super::pager::BodyItem;
use crate::Publication;
use crate::protocol::{PayloadRead, Response};
use crate::state::PayloadSource;
use crate::state::records::MessageId;

impl SessionCoordinator {
    /// Reads a part of the payload of an unacknowledged delivery. Returns `None` if the leadership has ended.
    pub(super) async fn read_payload(&self, read: &PayloadRead) -> Option<Response> {
        let range = read.start as usize..read.end as usize;
        let find = || self.state.borrow().payload_source(read);
        let location = loop {
            match find() {
                Some(PayloadSource::Resident(payload)) => {
                    return Some(Response::Payload(
                        payload.get(range).map(<[u8]>::to_vec).unwrap_or_default(),
                    ));
                }
                Some(PayloadSource::Stored(location)) => break Some(location),
                Some(PayloadSource::Paged(id, page)) => {
                    let entries = self.read_pages(&[(id, page)]).await?.pop().flatten().unwrap_or_default();
                    // Only a page that is still in its queue keeps its bodies from being reclaimed.
                    if find() == Some(PayloadSource::Paged(id, page)) {
                        let paged = entries.iter().find(|paged| paged.sequence == read.sequence);
                        break paged.map(|paged| paged.body.location);
                    }
                }
                None => break None,
            }
        };
        let Some(location) = location else { return Some(Response::Payload(Vec::new())) };
        let position = payload_position(&read.head);
        let item = self.read_item_range(location, position + range.start..position + range.end).await?;
        Some(Response::Payload(if let Item::Found(part) = item { part.to_vec() } else { Vec::new() }))
    }
}

/// Returns where the payload begins in the item of a body. This depends only on the fields that precede the payload.
fn payload_position(head: &Publication) -> usize {
    let publication = Publication { payload: Bytes::from_static(&[0]), ..head.clone() };
    let body: BodyItem = (MessageId::default(), Arc::new(publication));
    let item = rkyv::to_bytes::<Panic>(&body).always_ok();
    let archived = rkyv::access::<rkyv::Archived<BodyItem>, Panic>(&item).always_ok();
    archived.1.payload.as_ptr().addr() - item.as_ptr().addr()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::SessionKey;

    #[test]
    fn payload_is_found_without_decoding_its_item() {
        for length in 0..40 {
            let origin =
                Arc::new(SessionKey { vhost: "v".repeat(length / 3), client_id: "c".repeat(length / 2) });
            let head = Publication { origin, topic: "t".repeat(length), ..Publication::default() };
            let position = payload_position(&head);
            let publication = Publication { payload: "payload".into(), properties: "other".into(), ..head };
            let body: BodyItem = (MessageId::default(), Arc::new(publication));
            assert!(rkyv::to_bytes::<Panic>(&body).always_ok()[position..].starts_with(b"payload"));
        }
    }
}
