//! Which transactions may begin in a partition, and which markers may end one. In memory, for one leadership.
//!
//! **None begins that nobody will end.** The leader notes that it is [asking](Asking), then hears from the coordinator that the transaction
//! has the partition; so its marker comes after that note, and takes the admission away, or keeps it from being made.
//!
//! **No marker ends a later transaction.** One is written if its stamp is above that of the admission. Of a transaction that has begun under
//! another leadership there may be none: then the coordinator is told what is open, makes sure that it has no successor, and sends it again.

use std::collections::btree_map::Entry;
use std::rc::Rc;

use bytes::Bytes;
use reactor::planted::{Planted, planted};
use storage::types::{Offset, ProducerId};
use storage::{Origin, Purpose, StageError, Weight};
use wire::kafka::marker::Outcome;
use wire::kafka::record_batch::{BatchError, BatchHeader};

use super::{Appended, Appender, Leadership, Partition};
use crate::shard::Acks;
use crate::shard::error_codes::AppendError;
use crate::shard::transactions::{Marked, Marker, Seen, Stamp, Writer};
use crate::shard::validate::Checked;

/// Of one producer. There are as many as questions on their way, and partitions that coordinators have memory for.
#[derive(Default)]
pub(super) struct Admission {
    asking: u32,
    /// Of the newest marker since it is there.
    marked: Stamp,
    admitted: Option<(Stamp, i16)>,
    /// Of the transactional id that the coordinator has confirmed.
    name: IdDigest,
}

/// The SHA-256 of a transactional id.
pub type IdDigest = [u8; 32];

/// A question to a coordinator is on its way.
pub struct Asking {
    partition: Rc<Partition>,
    leadership: Leadership,
    writer: Writer,
}

impl Partition {
    /// Whether a transactional batch would be taken now.
    pub fn admits(&self, writer: Writer) -> bool {
        self.admitted(writer).is_some_and(|(_, epoch)| epoch == writer.epoch)
    }

    /// Whether that is known to be the producer of this transactional id. Rights are to ids, and every reader knows the numbers of a writer.
    pub fn admits_as(&self, writer: Writer, name: &IdDigest) -> bool {
        self.admissions.borrow().get(&writer.id).is_some_and(|one| {
            one.name == *name && one.admitted.is_some_and(|(_, epoch)| epoch == writer.epoch)
        })
    }

    /// Before the coordinator is asked.
    pub fn ask_for(self: Rc<Self>, writer: Writer) -> Asking {
        self.admissions.borrow_mut().entry(writer.id).or_default().asking += 1;
        Asking { leadership: self.leadership(), partition: self, writer }
    }

    /// What it has of a producer now.
    pub fn seen(&self, writer: Writer) -> Seen {
        Seen {
            leader_epoch: self.leadership().epoch.0,
            first_offset: self.log.open_transaction(ProducerId(writer.id)).map(|open| open.first.0),
            admitted: self.admitted(writer).map(|(stamp, _)| stamp),
        }
    }

    /// Whether a marker would end no other transaction than its own.
    pub fn check_marker(&self, marker: &Marker, sure_of: Option<Seen>) -> Result<(), Marked> {
        let seen = self.seen(marker.writer);
        let is_due = seen.admitted.map_or(seen.first_offset.is_none(), |stamp| stamp < marker.stamp);
        if is_due || sure_of == Some(seen) || planted(Planted::LateMarkerCounts) {
            Ok(())
        } else {
            Err(Marked::Unsure(seen))
        }
    }

    /// Writes a marker, if that is so, and waits until it is committed; for followers no longer than a producer does.
    ///
    /// Markers go onto a full disk, so there must not be more of them than batches: where nothing is open none is written. But a replica
    /// that was filled knows no transaction whose records were all deleted before, and the others do. There one is, if there is room for
    /// what this log `keeps`.
    pub async fn mark(&self, marker: &Marker, sure_of: Option<Seen>, keeps: Purpose) -> Marked {
        if let Err(unsure) = self.check_marker(marker, sure_of) {
            return unsure;
        }
        let Marker { writer, commits, coordinator_epoch, stamp } = *marker;
        let close = || {
            self.change_admission(writer, |admission| {
                (admission.marked, admission.admitted) = (admission.marked.max(stamp), None);
            });
        };
        let marked = async {
            if self.seen(writer).first_offset.is_none() {
                if !self.log.is_replicated()
                    || self.log_start_offset() == 0
                    || planted(Planted::MarksWhatItKnows)
                {
                    close();
                    return self.stands().await;
                }
                if keeps == Purpose::Data && self.store.is_full() {
                    // So that it gives way, though no producer writes.
                    self.tell_followers();
                    return Err(AppendError::Stage(StageError::NoSpace));
                }
            }
            let batch = Outcome::from_wire(commits).marker(
                (writer.id, writer.epoch),
                coordinator_epoch,
                self.log.ages().to_date().0,
            );
            let appended = self.append_own(batch, || self.check_marker(marker, sure_of).is_ok()).await?;
            close();
            self.acknowledged(Appended { purpose: Purpose::Data, ..appended }).await
        };
        marked.await.map_or_else(|error| Marked::Failed(error.code().code()), |()| Marked::Committed)
    }

    /// Waits until no leader can have less than this log has now, or more of an earlier time.
    async fn stands(&self) -> Result<(), AppendError> {
        let (epoch, end) = (self.leadership().epoch, self.log.end_offset());
        self.check_settled().map_err(|_| AppendError::NotLeader)?;
        self.log.flushed_above(Offset(end.0 - 1)).await.map_err(AppendError::Storage)?;
        self.committed_for(Purpose::Data, end, epoch).await?;
        let leads = self.still_leads_within(epoch, crate::limits::COMMIT_WAITS_MAX).await;
        if leads { Ok(()) } else { Err(AppendError::NotLeader) }
    }

    /// Stages a small batch that a coordinator has made, also on a full disk, if it `is_wanted` then.
    pub async fn append_own(
        &self,
        batch: Result<Bytes, BatchError>,
        is_wanted: impl Fn() -> bool,
    ) -> Result<Appended, AppendError> {
        let parsed = batch.and_then(|bytes| Ok((BatchHeader::parse(&bytes)?, bytes)));
        let (header, bytes) = parsed.map_err(|_| AppendError::Stage(StageError::Invalid))?;
        let by = Appender {
            origin: Origin::UNKNOWN,
            weight: Weight::Light,
            acks: Acks::All,
            purpose: Purpose::Coordination,
        };
        self.append_if(&Checked { bytes, header, sent: header, append_time_ms: -1 }, by, is_wanted).await
    }

    fn admitted(&self, writer: Writer) -> Option<(Stamp, i16)> {
        self.admissions.borrow().get(&writer.id)?.admitted
    }

    fn change_admission(&self, writer: Writer, change: impl FnOnce(&mut Admission)) {
        let mut all = self.admissions.borrow_mut();
        let Entry::Occupied(mut admission) = all.entry(writer.id) else { return };
        change(admission.get_mut());
        if admission.get().asking == 0 && admission.get().admitted.is_none() {
            admission.remove();
        }
        if all.is_empty() {
            // Gives its node back.
            all.clear();
        }
    }
}

impl Asking {
    /// The transaction had the partition as of this stamp.
    pub fn admit(self, stamp: Stamp, name: IdDigest) {
        self.change(|admission| {
            admission.admitted =
                admission.admitted.max((admission.marked < stamp).then_some((stamp, self.writer.epoch)));
            admission.name = name;
        });
    }

    fn change(&self, change: impl FnOnce(&mut Admission)) {
        if self.partition.leadership() == self.leadership {
            self.partition.change_admission(self.writer, change);
        }
    }
}

impl Drop for Asking {
    fn drop(&mut self) {
        self.change(|admission| admission.asking -= 1);
    }
}
