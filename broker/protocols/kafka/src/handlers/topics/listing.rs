//! The Corelane extensions of `Metadata` that list all topics in pages, or summarize them. Unlike a complete
//! list, these responses do not grow with the number of topics.

use std::collections::BTreeMap;

use broker_metadata::image::MetadataImage;
use broker_metadata::topic_name::TOPIC_NAME_BYTES_MAX;
use broker_metadata::view::{Access, View};
use reactor::YieldBudget;
use wire::kafka::Str;
use wire::kafka::metadata::{ListingRequest, ListingResult, MetadataResponseTopic};

use super::metadata::{describe, describe_partition, topic_entry};
use crate::handlers::IncomingRequest;
use crate::handlers::brokers::Brokers;
use crate::limits;

struct Lister<'a> {
    image: &'a MetadataImage,
    view: View<'a>,
    brokers: &'a Brokers,
    partitions_left: usize,
    topics: Vec<MetadataResponseTopic>,
    has_hidden_topics: bool,
}

/// Returns a page or the summary of the topics that the client may describe.
pub(super) async fn list(
    image: &MetadataImage,
    request: &IncomingRequest,
    listing: &ListingRequest,
) -> (Vec<MetadataResponseTopic>, ListingResult) {
    let view = image.view_for(&request.session).unaudited();
    let mut lister = Lister {
        image,
        view,
        brokers: request.brokers(),
        partitions_left: listing.partitions_max as usize,
        topics: Vec::new(),
        has_hidden_topics: false,
    };
    let mut result = ListingResult::default();
    if listing.summarize {
        lister.summarize().await;
    } else if listing.name_contains.len() <= TOPIC_NAME_BYTES_MAX {
        result.next_name = lister.fill_page(listing).await.unwrap_or_default();
    }
    // Probing this flag page by page reveals names, which this permission allows through `ListConfigResources`.
    if view.authorize_cluster(Access::DescribeConfigs).is_ok() {
        result.has_hidden_topics = lister.has_hidden_topics.into();
    }
    (lister.topics, result)
}

impl Lister<'_> {
    /// Lists whole topics until the page is full. Returns the first name of the next page.
    async fn fill_page(&mut self, listing: &ListingRequest) -> Option<Str> {
        let mut budget = YieldBudget::every(limits::PARTITIONS_PER_YIELD);
        let text = listing.name_contains.to_ascii_lowercase();
        let matches = |name: &str| text.is_empty() || name.to_ascii_lowercase().contains(&text);
        for topic in self.view.iter_from(&listing.first_name) {
            self.has_hidden_topics |= topic.is_none();
            if let Some(topic) = topic.filter(|topic| matches(&topic.name)) {
                if self.partitions_left == 0 {
                    return Some(topic.name.clone());
                }
                let described = describe(self.brokers, self.image, topic).await;
                self.partitions_left = self.partitions_left.saturating_sub(described.partitions.len());
                self.topics.push(described);
                reactor::yield_if_needed().await;
            }
            budget.step().await;
        }
        None
    }

    /// Lists partitions up to the limit, and after that only those in a new state. The others are counted at the
    /// first partition that has their state.
    async fn summarize(&mut self) {
        let (image, mut budget) = (self.image, YieldBudget::every(limits::PARTITIONS_PER_YIELD));
        // The position in `self.topics`, and within that topic, of the first partition in each state.
        let mut listed = BTreeMap::<_, (usize, usize)>::new();
        for topic in self.view.iter_unordered() {
            budget.step().await;
            self.has_hidden_topics |= topic.is_none();
            let Some(topic) = topic else { continue };
            let async_marks = (image.is_async(topic), image.has_async_replication(topic));
            for partition in &topic.partitions {
                budget.step().await;
                let state = (
                    self.brokers.leader_id(image, partition),
                    self.brokers.replicas_and_isr(image, partition),
                    topic.config.min_insync_replicas,
                    topic.config.is_in_memory(),
                    async_marks,
                    topic.internal,
                    partition.index == 0,
                    partition.reassignment.as_ref().map(|_| (topic.id, partition.index)),
                );
                if let Some((entry, position)) = listed.get(&state).filter(|_| self.partitions_left == 0) {
                    self.topics[*entry].partitions[*position].similar_count += 1;
                    continue;
                }
                if self.topics.last().is_none_or(|last| last.topic_id != topic.id) {
                    self.topics.push(topic_entry(topic, Vec::with_capacity(1)));
                }
                let entry = self.topics.len() - 1;
                let partitions = &mut self.topics[entry].partitions;
                listed.entry(state).or_insert((entry, partitions.len()));
                partitions.push(describe_partition(self.brokers, image, partition));
                self.partitions_left = self.partitions_left.saturating_sub(1);
            }
        }
    }
}
