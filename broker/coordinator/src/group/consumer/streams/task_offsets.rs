//! The changelog offsets that members report, which tell the assignor where the state of a task is on disk.

use std::rc::Rc;

use rpds::RedBlackTreeMap;
use wire::kafka::Str;
use wire::kafka::streams_group_heartbeat::{StreamsGroupHeartbeatRequest, TaskOffset, Topology};

use super::tasks::find_subtopology;
use crate::group::consumer::step::Step;
use crate::group::memory::MemoryCharge;
use crate::limits;

/// Estimated memory of a [`TaskOffsets`] and its tree node, excluding the lists.
const REPORT_BYTES: usize = 512;

/// The latest report of each member. The map is persistent, so cloning it takes constant time.
pub(in crate::group::consumer) type TaskOffsetsByMember = RedBlackTreeMap<Str, Rc<TaskOffsets>>;

/// What one member last reported.
pub(in crate::group::consumer) struct TaskOffsets {
    /// How far the local state of each task has been restored.
    pub(super) offsets: Vec<TaskOffset>,
    /// Where the changelogs of each task end.
    pub(super) end_offsets: Vec<TaskOffset>,
    _charge: MemoryCharge,
}

impl<T> Step<'_, T> {
    /// Stores the offsets in a member's heartbeat. They are only a hint, and are dropped if memory is short.
    pub(super) fn store_task_offsets(
        &mut self,
        id: &Str,
        topology: &Topology,
        request: &StreamsGroupHeartbeatRequest,
    ) {
        if request.task_offsets.is_none() && request.task_end_offsets.is_none() {
            return;
        }
        let reports = &mut self.group.streams.task_offsets;
        let before = reports.get(id);
        let merge = |reported: &Option<Vec<TaskOffset>>, before: Option<&Vec<TaskOffset>>| match reported {
            Some(reported) => known_offsets(topology, reported),
            None => before.cloned().unwrap_or_default(),
        };
        let offsets = merge(&request.task_offsets, before.map(|before| &before.offsets));
        let end_offsets = merge(&request.task_end_offsets, before.map(|before| &before.end_offsets));
        reports.remove_mut(id);
        let bytes = REPORT_BYTES + (offsets.capacity() + end_offsets.capacity()) * size_of::<TaskOffset>();
        let memory = self.fx.member_memory.memory();
        if memory.allows_background_growth(self.client_key, bytes) {
            let mut charge = MemoryCharge::new(memory);
            charge.add(self.client_key, bytes);
            reports.insert_mut(id.clone(), Rc::new(TaskOffsets { offsets, end_offsets, _charge: charge }));
        }
    }
}

/// Copies the offsets of the subtopologies that exist. The result does not borrow from the request frame.
fn known_offsets(topology: &Topology, reported: &[TaskOffset]) -> Vec<TaskOffset> {
    let known = |task: &TaskOffset| {
        let subtopology = &topology.subtopologies[find_subtopology(topology, &task.subtopology_id)?];
        Some(TaskOffset { subtopology_id: subtopology.subtopology_id.clone(), ..*task })
    };
    reported.iter().take(limits::TASK_OFFSETS_MAX).filter_map(known).collect()
}
