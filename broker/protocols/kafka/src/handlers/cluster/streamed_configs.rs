//! The part of a `DescribeConfigs` response that is generated while the client reads it.
//!
//! The response length has already been sent. As long as the client keeps reading, results are generated from
//! the metadata image of the request. For a slow client only the request is retained, and results are
//! generated from whichever image is current. If a result's length has changed by then, the response cannot
//! be completed and the connection is closed, as it is when records are deleted during a slow fetch.

use std::io;
use std::sync::Arc;
use std::vec::IntoIter;

use broker_metadata::image::MetadataImage;
use broker_server::net::outgoing::StreamedBody;
use broker_shard::shard::Shard;
use bytes::Bytes;
use futures_util::future::LocalBoxFuture;
use wire::kafka::describe_configs::DescribeConfigsResource;

use super::describe_configs::ConfigDescriber;
use crate::limits;

/// Generates the remaining results of a `DescribeConfigs` response on demand.
pub struct StreamedConfigs {
    describer: ConfigDescriber,
    image: Option<Arc<MetadataImage>>,
    resources: IntoIter<DescribeConfigsResource>,
    lengths: IntoIter<u32>,
    /// The bytes that follow the last result.
    suffix: Option<Bytes>,
    retained_bytes: usize,
}

impl StreamedConfigs {
    /// Creates the stream for `resources`. Each result must encode to the corresponding entry of `lengths`.
    pub fn new(
        describer: ConfigDescriber,
        image: Arc<MetadataImage>,
        resources: Vec<DescribeConfigsResource>,
        lengths: Vec<u32>,
        suffix: Bytes,
        retained_bytes: usize,
    ) -> StreamedConfigs {
        let (resources, lengths) = (resources.into_iter(), lengths.into_iter());
        StreamedConfigs {
            describer,
            image: Some(image),
            resources,
            lengths,
            suffix: Some(suffix),
            retained_bytes,
        }
    }

    /// Generates the next chunk, or returns `None` at the end. A chunk covers only a few resources, because
    /// filtering their settings is slow even if the output is small.
    async fn generate(
        &mut self,
        current_image: impl FnOnce() -> Arc<MetadataImage>,
    ) -> io::Result<Option<Vec<Bytes>>> {
        let image = self.image.clone().unwrap_or_else(current_image);
        let (mut chunk, mut chunk_bytes) = (Vec::new(), 0);
        while chunk_bytes < limits::STREAMED_RESPONSE_CHUNK_BYTES
            && chunk.len() < limits::PARTITIONS_PER_YIELD as usize
            && let Some(resource) = self.resources.next()
        {
            let (bytes, _) = self.describer.encode_resource(&image, &resource).await;
            if self.lengths.next() != Some(bytes.len() as u32) {
                return Err(io::ErrorKind::NotFound.into());
            }
            chunk_bytes += bytes.len();
            chunk.push(bytes);
        }
        if chunk.is_empty() {
            return Ok(self.suffix.take().map(|suffix| vec![suffix]));
        }
        Ok(Some(chunk))
    }
}

impl StreamedBody for StreamedConfigs {
    fn next_chunk<'a>(&'a mut self, shard: &'a Shard) -> LocalBoxFuture<'a, io::Result<Option<Vec<Bytes>>>> {
        Box::pin(self.generate(|| shard.image()))
    }

    fn retained_bytes(&self) -> usize {
        self.retained_bytes
    }

    /// Drops the metadata image, so that a slow client does not keep an outdated one alive.
    fn release_shared(&mut self) {
        self.image = None;
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::super::describe_configs::tests::{describer, image, topics};
    use super::*;

    fn new_stream() -> StreamedConfigs {
        stream_for(topics(40))
    }

    fn stream_for(topics: Vec<DescribeConfigsResource>) -> StreamedConfigs {
        let (before, mut first) = (Arc::new(image("5")), describer(1 << 20));
        let length =
            |resource| first.encode_resource(&before, resource).now_or_never().unwrap().0.len() as u32;
        let lengths = topics.iter().map(length).collect();
        StreamedConfigs::new(describer(1 << 20), before.clone(), topics, lengths, Bytes::from_static(b"!"), 0)
    }

    /// Drains the stream and returns its bytes with the size of the largest chunk.
    fn drain(
        mut stream: StreamedConfigs,
        current_image: &Arc<MetadataImage>,
    ) -> io::Result<(Vec<u8>, usize)> {
        let (mut bytes, mut max_chunk_bytes) = (Vec::new(), 0);
        while let Some(chunk) = stream.generate(|| current_image.clone()).now_or_never().unwrap()? {
            max_chunk_bytes = max_chunk_bytes.max(chunk.iter().map(Bytes::len).sum());
            bytes.extend(chunk.concat());
        }
        Ok((bytes, max_chunk_bytes))
    }

    #[test]
    fn response_is_streamed_in_bounded_chunks() {
        let (bytes, max_chunk_bytes) = drain(new_stream(), &Arc::new(image("500"))).unwrap();
        assert!(
            bytes.len() > 2 * limits::STREAMED_RESPONSE_CHUNK_BYTES && bytes.ends_with(b"!"),
            "{}",
            bytes.len()
        );
        assert!(max_chunk_bytes < limits::STREAMED_RESPONSE_CHUNK_BYTES * 3 / 2, "{max_chunk_bytes}");
        let mut slow = new_stream();
        slow.release_shared();
        assert_eq!(drain(slow, &Arc::new(image("6"))).unwrap().0.len(), bytes.len());
    }

    #[test]
    fn chunk_has_bounded_resource_count() {
        let mut topics = topics(40);
        for topic in &mut topics {
            topic.configuration_keys = Some(vec!["x".into()]);
        }
        let (mut stream, current_image) = (stream_for(topics), Arc::new(image("5")));
        let mut part_count = 0;
        while let Some(chunk) = stream.generate(|| current_image.clone()).now_or_never().unwrap().unwrap() {
            assert!(chunk.len() <= limits::PARTITIONS_PER_YIELD as usize, "{}", chunk.len());
            part_count += chunk.len();
        }
        assert_eq!(part_count, 41, "40 results plus the suffix");
    }

    #[test]
    fn stream_fails_if_result_length_changes() {
        let mut slow = new_stream();
        slow.release_shared();
        assert_eq!(drain(slow, &Arc::new(image("500"))).unwrap_err().kind(), io::ErrorKind::NotFound);
    }
}
