//! Replicas that end at different offsets, made by cutting the real log of an MQTT backlog. The integration test
//! `data_format::upgrade` describes the fixture, and covers everything else.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use storage::types::{LogId, Offset};
use storage::{Catalog, DirectIo, LogConfig, LogSpec, Store, StoreOptions};
use wire::kafka::record_batch::BatchHeader;

use crate::checkpoint::{self, Log};
use crate::dirs::{has_extension, list};
use crate::mqtt::{Converter, LogFormat};
use crate::staging::Staging;
use crate::{NodeDirs, segments};

const FIXTURE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tests/fixtures/format-2.tar.gz");

/// The log with the backlog, in a copy of the standalone broker.
struct Backlog {
    _root: tempfile::TempDir,
    data: PathBuf,
    shard: u32,
    checkpoint: checkpoint::Checkpoint,
    id: u64,
}

impl Backlog {
    fn extract() -> Self {
        let root = tempfile::tempdir().unwrap();
        let tar =
            Command::new("tar").args(["-xzf", FIXTURE, "./standalone"]).current_dir(root.path()).status();
        assert!(tar.unwrap().success());
        let data = root.path().join("standalone");
        let with_backlog = |shard| {
            let checkpoint = checkpoint::load(&data.join(format!("shard-{shard}"))).unwrap();
            let (id, _) = checkpoint.mqtt_logs.iter().find(|(_, (_, log))| log.segments.len() > 1)?;
            Some((shard, *id, checkpoint))
        };
        let (shard, id, mut checkpoint) = (0..2).find_map(with_backlog).unwrap();
        checkpoint.mqtt_logs.retain(|other, _| *other == id);
        Self { _root: root, data, shard, checkpoint, id }
    }

    fn log(&mut self) -> &mut Log {
        &mut self.checkpoint.mqtt_logs.get_mut(&self.id).unwrap().1
    }

    /// Returns the batches in the segment files.
    fn batches(&mut self) -> Vec<(BatchHeader, Vec<u8>)> {
        let name = format!("topics/{}-{:016x}", self.log().name.clone(), self.id);
        let mut batches = Vec::new();
        for path in list(&self.data.join(name)).unwrap().iter().filter(|path| has_extension(path, "log")) {
            let bytes = fs::read(path).unwrap();
            let mut rest = &bytes[..];
            while let Ok(header) = BatchHeader::peek(rest) {
                batches.push((header, rest[..header.size].to_vec()));
                rest = &rest[header.size..];
            }
        }
        batches
    }

    /// Makes the checkpoint end at `end`, as that of a follower that is behind.
    fn cut(&mut self, end: i64) {
        let batches = self.batches();
        let log = self.log();
        log.segments.retain(|segment| segment.base < end);
        let active = log.segments.last_mut().unwrap();
        let kept = batches.iter().filter(|(header, _)| (active.base..end).contains(&header.base_offset));
        active.bytes = kept.map(|(header, _)| header.size as u64).sum();
        (active.synced, active.next_offset, active.largest_offset) = (active.bytes, end, end - 1);
        active.indexes = Some(checkpoint::Indexes::default());
        log.end = end;
        if let Some(extras) = &mut log.extras {
            extras.cleaned_up_to = None;
        }
    }

    /// Converts the log, and returns its batches after checking that a store recovers them and can append.
    fn convert(mut self) -> Vec<(BatchHeader, Vec<u8>)> {
        let (staging, topics) = (Staging::new(&|| ()), self.data.join("topics"));
        segments::convert(&topics, self.log(), Converter::new(LogFormat::Sessions, 64), &staging).unwrap();
        let dirs = NodeDirs { data: vec![self.data.clone()], commit_logs: None };
        staging.install(&dirs).unwrap();
        let end = self.log().end;
        let mut batches = self.batches();
        batches.retain(|(header, _)| header.base_offset < end);
        let spec =
            LogSpec { id: LogId(self.id), name: self.log().name.clone(), config: LogConfig::default() };
        self.checkpoint.stage(&staging).unwrap();
        staging.install(&dirs).unwrap();
        recover_and_append(&self.data, self.shard, spec, batches.last().unwrap().clone());
        batches
    }
}

fn recover_and_append(data: &Path, shard: u32, spec: LogSpec, (last, bytes): (BatchHeader, Vec<u8>)) {
    let options =
        StoreOptions { direct: DirectIo::Off, commit_log_bytes: 8 << 20, ..StoreOptions::new(data, shard) };
    let run = async move {
        let id = spec.id;
        let catalog = Catalog { live: [(id, spec)].into(), issued_max: LogId(u64::MAX) };
        let (store, _) = Store::open(options, &catalog).await.unwrap();
        let log = store.log(id).unwrap();
        assert_eq!((log.end_offset(), log.is_offline()), (Offset(last.next_offset()), false));
        log.read(Offset(last.base_offset), 1, Offset::MAX).await.unwrap();
        let source = storage::AppendSource::Leader { epoch: log.epochs().last().unwrap().0 };
        log.append(storage::Append::new(&bytes.into(), &last), source).await.unwrap();
        store.close().await.unwrap();
    };
    reactor::Builder::new("test").run(|| run).unwrap();
}

#[test]
fn replica_that_ends_within_a_write_or_a_page_becomes_a_prefix_of_the_others() {
    let mut whole = Backlog::extract();
    let old = whole.batches();
    let new = whole.convert();
    assert_eq!(old.len(), new.len());
    let is_same_size = |index: usize| old[index].0.size == new[index].0.size;
    let is_part = |index: usize| (32 << 10..33 << 10).contains(&old[index].0.size) && is_same_size(index);
    let changed_bytes =
        |index: usize| old[index].1.iter().zip(&new[index].1).filter(|(old, new)| old != new).count();
    // The key and the checksum of any part change, but only in a page do its contents.
    let in_page = (0..old.len()).find(|index| is_part(*index) && changed_bytes(*index) > 100).unwrap();
    let in_write =
        (0..old.len()).find(|index| old[*index].0.size > 200_000 && !is_same_size(*index)).unwrap();
    for index in [in_page, in_write] {
        let mut replica = Backlog::extract();
        replica.cut(old[index].0.next_offset());
        assert!(replica.convert() == new[..index], "the replica that ends after batch {index} differs");
    }
}
