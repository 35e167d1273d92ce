//! Lets topics with equal configuration overrides share one copy of them and of their resolved configuration.
//!
//! Together these take about 1,200 bytes, which is more than the rest of a topic, and resolving them takes longer
//! than creating the topic.

use std::sync::Arc;

use broker_config::topic_config::{Overrides, TopicConfig};
use rpds::HashTrieMapSync;

/// The distinct, non-empty sets of overrides that topics have.
#[derive(Debug, Clone, Default)]
pub(crate) struct OverrideSets {
    sets: HashTrieMapSync<Arc<Overrides>, SharedSet>,
    /// The overrides of all topics that have none.
    pub(crate) empty: Arc<Overrides>,
    /// The number of topics that have overrides.
    topics: usize,
    /// Incremented whenever a broker setting changes, which invalidates the resolved configurations.
    generation: u64,
}

#[derive(Debug, Clone)]
struct SharedSet {
    overrides: Arc<Overrides>,
    topics: usize,
    generation: u64,
    /// The resolved configuration for each [derived](crate::min_isr) `min.insync.replicas`.
    configs: Vec<(Option<i32>, Arc<TopicConfig>)>,
}

impl OverrideSets {
    /// Returns the number of topics that do not need their own copy of their overrides.
    pub(crate) fn saved_copies(&self) -> usize {
        self.topics - self.sets.size()
    }

    /// Counts a topic as a user of `overrides`, and returns the shared copy.
    pub(crate) fn acquire(&mut self, overrides: &Arc<Overrides>) -> Arc<Overrides> {
        if overrides.is_empty() {
            return Arc::clone(&self.empty);
        }
        self.topics += 1;
        if let Some(set) = self.sets.get_mut(overrides) {
            set.topics += 1;
            return Arc::clone(&set.overrides);
        }
        let set =
            SharedSet { overrides: Arc::clone(overrides), topics: 1, generation: 0, configs: Vec::new() };
        self.sets.insert_mut(Arc::clone(overrides), set);
        Arc::clone(overrides)
    }

    /// Reverses [`Self::acquire`].
    pub(crate) fn release(&mut self, overrides: &Overrides) {
        if overrides.is_empty() {
            return;
        }
        let Some(set) = self.sets.get_mut(overrides) else { unreachable!("the overrides were not acquired") };
        self.topics -= 1;
        set.topics -= 1;
        if set.topics == 0 {
            self.sets.remove_mut(overrides);
        }
    }

    /// Returns the configurations that were resolved from `overrides` and the current broker settings, each with
    /// its derived `min.insync.replicas`.
    pub(crate) fn configs(&self, overrides: &Overrides) -> &[(Option<i32>, Arc<TopicConfig>)] {
        self.sets
            .get(overrides)
            .filter(|set| set.generation == self.generation)
            .map_or(&[], |set| &set.configs)
    }

    /// Keeps a resolved configuration if any topic already uses `overrides`.
    pub(crate) fn add_config(
        &mut self,
        overrides: &Overrides,
        min_isr: Option<i32>,
        config: &Arc<TopicConfig>,
    ) {
        let Some(set) = self.sets.get_mut(overrides) else { return };
        if std::mem::replace(&mut set.generation, self.generation) != self.generation {
            set.configs.clear();
        }
        set.configs.push((min_isr, Arc::clone(config)));
    }

    /// Invalidates all resolved configurations.
    pub(crate) fn invalidate_configs(&mut self) {
        self.generation += 1;
    }
}
