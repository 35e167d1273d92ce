//! Searches and encodes sets of offsets.

use roaring::RoaringTreemap;

pub(super) fn count_below(set: &RoaringTreemap, end: i64) -> u64 {
    if end > 0 { set.rank(end as u64 - 1) } else { 0 }
}

pub(super) fn first_from(set: &RoaringTreemap, from: i64) -> Option<i64> {
    set.select(count_below(set, from)).map(|offset| offset as i64)
}

pub(super) fn decode_bitmap(bytes: &[u8]) -> Option<RoaringTreemap> {
    RoaringTreemap::deserialize_from(bytes).ok()
}

pub(super) fn encode_bitmap(set: &RoaringTreemap) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(set.serialized_size());
    let Ok(()) = set.serialize_into(&mut bytes) else { unreachable!("writing to memory cannot fail") };
    bytes
}
