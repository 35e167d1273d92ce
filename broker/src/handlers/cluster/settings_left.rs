//! The part of an answer about settings that is made while the client takes it.
//!
//! It has its length already. While the client reads it is told from the metadata of that time. For one that does not nothing of
//! them is kept but what it has asked for: it is told from what holds when it goes on. If a length is another one then, what was
//! promised cannot be sent and the connection ends, as when records are deleted that somebody reads slowly.

use std::io;
use std::sync::Arc;
use std::vec::IntoIter;

use bytes::Bytes;
use wire::kafka::describe_configs::DescribeConfigsResource;

use super::describe_configs::Describer;
use crate::limits;
use crate::metadata::image::MetadataImage;

/// See the module.
pub struct SettingsLeft {
    describer: Describer,
    image: Option<Arc<MetadataImage>>,
    resources: IntoIter<DescribeConfigsResource>,
    lengths: IntoIter<u32>,
    /// What stands behind them all.
    end: Option<Bytes>,
    kept_bytes: usize,
}

impl SettingsLeft {
    /// Of `resources`, each of which takes as much as its length says.
    pub fn new(
        (describer, image): (Describer, Arc<MetadataImage>),
        (resources, lengths): (Vec<DescribeConfigsResource>, Vec<u32>),
        end: Bytes,
        kept_bytes: usize,
    ) -> SettingsLeft {
        let (resources, lengths) = (resources.into_iter(), lengths.into_iter());
        SettingsLeft { describer, image: Some(image), resources, lengths, end: Some(end), kept_bytes }
    }

    /// What it holds until it is sent.
    pub fn kept_bytes(&self) -> usize {
        self.kept_bytes
    }

    /// The client does not read: metadata that others replace is not kept for it.
    pub fn let_go(&mut self) {
        self.image = None;
    }

    /// The next bytes; none when it is all made. Of few resources, for it takes long to find little in the settings of each.
    pub async fn next(&mut self, now: impl FnOnce() -> Arc<MetadataImage>) -> io::Result<Option<Vec<Bytes>>> {
        let image = self.image.clone().unwrap_or_else(now);
        let (mut made, mut made_bytes) = (Vec::new(), 0);
        while made_bytes < limits::ANSWER_PIECE_BYTES
            && made.len() < limits::PARTITIONS_STEP as usize
            && let Some(resource) = self.resources.next()
        {
            let (bytes, _) = self.describer.result_of(&image, &resource).await;
            if self.lengths.next() != Some(bytes.len() as u32) {
                return Err(io::ErrorKind::NotFound.into());
            }
            made_bytes += bytes.len();
            made.push(bytes);
        }
        if made.is_empty() {
            return Ok(self.end.take().map(|end| vec![end]));
        }
        Ok(Some(made))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::super::describe_configs::tests::{describer, image, topics};
    use super::*;

    fn left() -> SettingsLeft {
        left_of(topics(40))
    }

    fn left_of(topics: Vec<DescribeConfigsResource>) -> SettingsLeft {
        let (before, mut first) = (Arc::new(image("5")), describer(1 << 20));
        let length = |one| first.result_of(&before, one).now_or_never().unwrap().0.len() as u32;
        let lengths = topics.iter().map(length).collect();
        SettingsLeft::new(
            (describer(1 << 20), before.clone()),
            (topics, lengths),
            Bytes::from_static(b"!"),
            0,
        )
    }

    /// Its bytes, and how many were made at a time at most.
    fn all(mut left: SettingsLeft, now: &Arc<MetadataImage>) -> io::Result<(Vec<u8>, usize)> {
        let (mut all, mut most) = (Vec::new(), 0);
        while let Some(made) = left.next(|| now.clone()).now_or_never().unwrap()? {
            most = most.max(made.iter().map(Bytes::len).sum());
            all.extend(made.concat());
        }
        Ok((all, most))
    }

    #[test]
    fn it_is_made_in_pieces_and_the_same_while_the_client_reads() {
        let (bytes, most) = all(left(), &Arc::new(image("500"))).unwrap();
        assert!(bytes.len() > 2 * limits::ANSWER_PIECE_BYTES && bytes.ends_with(b"!"), "{}", bytes.len());
        assert!(most < limits::ANSWER_PIECE_BYTES * 3 / 2, "{most}");
        let mut slow = left();
        slow.let_go();
        assert_eq!(all(slow, &Arc::new(image("6"))).unwrap().0.len(), bytes.len());
    }

    #[test]
    fn topics_of_which_little_is_asked_are_told_a_few_at_a_time() {
        let mut topics = topics(40);
        for topic in &mut topics {
            topic.configuration_keys = Some(vec!["x".into()]);
        }
        let (mut left, now) = (left_of(topics), Arc::new(image("5")));
        let mut told = 0;
        while let Some(made) = left.next(|| now.clone()).now_or_never().unwrap().unwrap() {
            assert!(made.len() <= limits::PARTITIONS_STEP as usize, "{}", made.len());
            told += made.len();
        }
        assert_eq!(told, 41, "with the end");
    }

    #[test]
    fn who_reads_slowly_gets_no_answer_of_another_length_than_promised() {
        let mut slow = left();
        slow.let_go();
        assert_eq!(all(slow, &Arc::new(image("500"))).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
