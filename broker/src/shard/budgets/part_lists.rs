//! Memory for the lists of parts that reads give.
//!
//! Records are not copied into an answer: it lists where they lie, a part for each batch in memory. Of tiny batches that list is nearly
//! as large as they are, and thousands of answers may be on their way. So a list that is longer than what a connection may cost is
//! charged to the shard that has read it, until its last part is sent or dropped, on whatever shard. Nobody waits for this memory: who
//! has his [fair share](Shares) gets fewer batches, and the others with his next request.

use async_channel::{Receiver, Sender};
use bytes::Bytes;
use storage::{Origin, ReadPart, Shares};

use crate::metrics::MemoryUse;

/// The account of one shard.
pub struct PartLists {
    shares: Shares,
    /// Charges come back by message. No more are on their way than were made, so the account bounds the queue.
    back: Sender<(Origin, usize)>,
    came_back: Receiver<(Origin, usize)>,
}

/// What of a list is kept whether there is room or not.
#[derive(Debug, Clone, Copy)]
pub struct AtLeast {
    /// Parts that need no charge, one or more.
    pub parts: usize,
    /// Bytes that are of use only together: a consumer cannot go on without a whole batch.
    pub bytes: usize,
}

/// The last part of a list that lies in memory, and with it the charge of the whole list.
struct Last {
    bytes: Bytes,
    charge: (Origin, usize),
    back: Sender<(Origin, usize)>,
}

impl PartLists {
    /// Nothing is held.
    pub fn new(limit_bytes: u64) -> PartLists {
        let (back, came_back) = async_channel::unbounded();
        PartLists { shares: Shares::new(limit_bytes as usize), back, came_back }
    }

    /// Charges a list to its reader, and cuts off its end as far as there is no room. How many bytes of records went.
    pub fn fit(&self, reader: Origin, parts: &mut Vec<ReadPart>, least: AtLeast) -> usize {
        assert!(least.parts > 0, "a reader gets on");
        if parts.len() <= least.parts {
            return 0;
        }
        self.collect();
        let uncharged = least.parts.max(count_for(parts, least.bytes));
        let mut count = parts.len();
        while count > uncharged
            && !self.shares.allow(reader, size_of_val(&parts[..count]), self.shares.limit())
        {
            count = uncharged.max(count / 2);
        }
        let cut_bytes = parts.drain(count..).map(|part| part.len()).sum();
        parts.shrink_to_fit();
        if count > uncharged {
            self.charge(reader, parts);
        }
        cut_bytes
    }

    /// What is held, and the limit.
    pub fn copy(&self) -> MemoryUse {
        self.collect();
        let (used_bytes, limit_bytes) = (self.shares.used() as u64, self.shares.limit() as u64);
        MemoryUse { kind: "reads", used_bytes, limit_bytes }
    }

    fn charge(&self, reader: Origin, parts: &mut [ReadPart]) {
        let charge = (reader, size_of_val(parts));
        let last = parts.iter_mut().rfind(|part| matches!(part, ReadPart::Memory(_)));
        if let Some(ReadPart::Memory(bytes)) = last {
            self.shares.take(charge.0, charge.1);
            *bytes =
                Bytes::from_owner(Last { bytes: std::mem::take(bytes), charge, back: self.back.clone() });
        }
    }

    fn collect(&self) {
        while let Ok((reader, bytes)) = self.came_back.try_recv() {
            self.shares.give_back(reader, bytes);
        }
    }
}

/// How many parts hold the first bytes.
fn count_for(parts: &[ReadPart], bytes: usize) -> usize {
    let begins = parts.iter().scan(0, |at, part| Some(std::mem::replace(at, *at + part.len())));
    begins.take_while(|begin| *begin < bytes).count()
}

impl AsRef<[u8]> for Last {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Last {
    fn drop(&mut self) {
        // A shard that is gone counts nothing.
        let _ = self.back.try_send(self.charge);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LEAST: AtLeast = AtLeast { parts: 2, bytes: 0 };

    /// What is left of 100 parts of 10 bytes.
    fn read(lists: &PartLists, address: u64, least: AtLeast) -> Vec<ReadPart> {
        let mut parts = vec![ReadPart::Memory(Bytes::from_static(&[7; 10])); 100];
        let cut_bytes = lists.fit(Origin::new([address; 3]), &mut parts, least);
        assert_eq!(parts.iter().map(ReadPart::len).sum::<usize>() + cut_bytes, 1000);
        parts
    }

    #[test]
    fn a_crowd_gets_short_lists_and_another_client_a_whole_one() {
        let lists = PartLists::new(1000 * size_of::<ReadPart>() as u64);
        let crowd: Vec<_> = (0..50).map(|_| read(&lists, 1, LEAST)).collect();
        assert_eq!((crowd[0].len(), crowd[49].capacity()), (100, LEAST.parts));
        assert_eq!(read(&lists, 2, LEAST).len(), 100);
        assert_eq!(lists.copy().used_bytes, lists.copy().limit_bytes / 2);
        std::thread::spawn(move || drop(crowd)).join().unwrap();
        assert_eq!(lists.copy().used_bytes, 0);
    }

    #[test]
    fn the_first_batch_is_whole_without_any_room() {
        let lists = PartLists::new(0);
        for (bytes, parts) in [(1, 2), (50, 5), (51, 6), (1000, 100)] {
            assert_eq!(read(&lists, 1, AtLeast { bytes, ..LEAST }).len(), parts);
        }
    }
}
