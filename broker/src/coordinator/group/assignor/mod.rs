//! Assignors: which member is to have which partition. Members and topics are numbers here, and all work is done with pauses.

mod range;
mod uniform;

use wire::kafka::message::Pace;

/// A look into a tree, as work for a [`Pace`].
const LOOK_BYTES: usize = 64;

/// One of the two that Kafka has.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Assignor {
    /// About as many for each, and few move.
    Uniform,
    /// Each topic in runs: topics with as many partitions are divided alike.
    Range,
}

/// What is to be divided, and among whom.
#[derive(Clone, Debug, Default)]
pub(crate) struct Division {
    /// The class of each member: those of one subscribe to the same.
    pub(crate) class_of: Vec<usize>,
    /// The members of each class, rising. None is empty.
    pub(crate) classes: Vec<Vec<u32>>,
    pub(crate) topics: Vec<Divided>,
}

/// One topic.
#[derive(Clone, Debug, Default)]
pub(crate) struct Divided {
    /// Those that subscribe to it, rising; at least one.
    pub(crate) classes: Vec<usize>,
    /// By partition. Only subscribers.
    pub(crate) owners: Vec<Option<u32>>,
}

impl Assignor {
    /// By its name.
    pub fn named(name: &str) -> Option<Self> {
        [Self::Uniform, Self::Range].into_iter().find(|each| each.name() == name)
    }

    /// What members call it.
    pub fn name(self) -> &'static str {
        match self {
            Self::Uniform => "uniform",
            Self::Range => "range",
        }
    }

    /// Gives each partition an owner; those that it finds are the owners so far.
    pub(crate) async fn assign(self, division: &mut Division, pace: &mut impl Pace) {
        match self {
            Self::Uniform => uniform::assign(division, pace).await,
            Self::Range => range::assign(division, pace).await,
        }
    }
}

/// Work of about so many looks into a tree comes next.
pub(crate) async fn work(pace: &mut impl Pace, looks: usize) {
    if pace.is_due(looks * LOOK_BYTES) {
        pace.pause().await;
    }
}
