//! The identity of a data directory on a node with several disks.
//!
//! The label follows the version line in the `format` file. One atomic write therefore both formats a directory
//! and assigns it to a node.
//!
//! ```text
//! corelane 7
//! node 9f3c1a7e5b2d8c40
//! disk 51e0c6a2f7b39d18
//! generation 0
//! members 51e0c6a2f7b39d18 c27d94e1036fa8b5
//! adding
//! ready
//! ```

/// The identity of one directory. All ids are random.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Label {
    /// The id that all directories of the node share.
    pub(crate) node: u64,
    pub(crate) disk: u64,
    /// The number of completed rebalances. It exposes a copy that predates one.
    pub(crate) generation: u64,
    /// The ids of the node's directories, in the order of `log.dirs`. Only the first directory lists them.
    pub(crate) members: Vec<u64>,
    /// The directories that a rebalance is adding, for as long as they hold nothing but copies.
    pub(crate) adding: Vec<u64>,
    pub(crate) state: LabelState,
}

/// The operation that a directory is part of.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LabelState {
    Ready,
    /// The node is new, and its other directories may not be formatted yet.
    Creating,
    /// Partitions may be in the wrong directory, or in two.
    Rebalancing,
    /// The directory was prepared to take the place of disk `of`. This is ignored once it is a member.
    Replacement {
        of: u64,
        allows_data_loss: bool,
    },
}

impl Label {
    /// Returns the label of the first of `count` directories.
    pub(crate) fn new_node(count: usize, state: LabelState) -> Self {
        let members: Vec<u64> = (0..count).map(|_| reactor::random_u64()).collect();
        Self {
            node: reactor::random_u64(),
            disk: members[0],
            generation: 0,
            members,
            adding: Vec::new(),
            state,
        }
    }

    /// Returns the label of another directory of the same node.
    pub(crate) fn sibling(&self, disk: u64) -> Self {
        Self { disk, members: Vec::new(), adding: Vec::new(), state: LabelState::Ready, ..*self }
    }

    pub(crate) fn encode(&self) -> String {
        let line = |key: &str, values: &[u64]| {
            values.iter().fold(key.to_owned(), |line, value| format!("{line} {value:x}")) + "\n"
        };
        let state = match self.state {
            LabelState::Ready => line("ready", &[]),
            LabelState::Creating => line("creating", &[]),
            LabelState::Rebalancing => line("rebalancing", &[]),
            LabelState::Replacement { of, allows_data_loss } => {
                line("replaces", &[of, allows_data_loss.into()])
            }
        };
        [
            line("node", &[self.node]),
            line("disk", &[self.disk]),
            line("generation", &[self.generation]),
            line("members", &self.members),
            line("adding", &self.adding),
            state,
        ]
        .concat()
    }

    pub(crate) fn parse(text: &str) -> Option<Self> {
        let values = |key: &str| -> Option<Vec<u64>> {
            let rest = text.lines().find_map(|line| line.strip_prefix(key))?;
            rest.split_whitespace().map(|value| u64::from_str_radix(value, 16).ok()).collect()
        };
        let state = match (text.lines().next_back()?, values("replaces").as_deref()) {
            ("ready", None) => LabelState::Ready,
            ("creating", None) => LabelState::Creating,
            ("rebalancing", None) => LabelState::Rebalancing,
            (_, Some(&[of, flag])) => LabelState::Replacement { of, allows_data_loss: flag == 1 },
            _ => return None,
        };
        Some(Self {
            node: values("node")?.pop()?,
            disk: values("disk")?.pop()?,
            generation: values("generation")?.pop()?,
            members: values("members")?,
            adding: values("adding")?,
            state,
        })
    }
}
