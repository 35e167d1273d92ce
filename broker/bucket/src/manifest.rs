//! The format of a manifest: the list of a partition's objects.
//!
//! The *root* has the newest entries, and refers to *pages* with the older ones. All of them are immutable, so a
//! change writes a new root, which shares its pages with the previous one. Pages are written before their root.

use std::collections::VecDeque;

use bytes::Bytes;

use crate::bucket::Bucket;
use crate::encoding::{Stored, new_key, seal, stored_fields, unseal};
use crate::error::BucketError;
use crate::limits::PAGE_OBJECTS_MAX;
use crate::object::{EpochStart, ObjectEntry};

/// The summary of a stored list of entries. Only the last [`Self::objects`] of them belong to the manifest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Page {
    /// The key, relative to the bucket's URL.
    pub key: String,
    /// The start offset of the first object.
    pub start: i64,
    /// The end offset of the last object.
    pub end: i64,
    /// The total size of the objects.
    pub bytes: u64,
    /// The largest timestamp of the objects in milliseconds, or -1.
    pub max_timestamp: i64,
    /// The number of objects.
    pub objects: u32,
}
stored_fields!(Page: key, start, end, bytes, max_timestamp, objects);

impl Page {
    /// Reads the entries of the page.
    pub async fn load(&self, bucket: &Bucket) -> Result<Vec<ObjectEntry>, BucketError> {
        self.decode(bucket.get(&self.key).await?)
    }

    /// Decodes the entries of the page from its stored bytes.
    pub fn decode(&self, sealed: Bytes) -> Result<Vec<ObjectEntry>, BucketError> {
        let mut entries = Vec::from_bytes(&self.key, &unseal(&self.key, sealed)?)?;
        entries.drain(..entries.len().saturating_sub(self.objects as usize));
        if Self::summarize(&self.key, &entries).as_ref() != Some(self) {
            return Err(BucketError::corrupt(&self.key, "it is not the page that the manifest lists"));
        }
        Ok(entries)
    }

    fn summarize(key: &str, entries: &[ObjectEntry]) -> Option<Self> {
        Some(Self {
            key: key.to_owned(),
            start: entries.first()?.start,
            end: entries.last()?.end,
            bytes: entries.iter().map(|entry| entry.bytes).sum(),
            max_timestamp: entries.iter().map(|entry| entry.max_timestamp).max()?,
            objects: entries.len() as u32,
        })
    }
}

/// The root of a manifest.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Manifest {
    /// The older objects, in offset order.
    pub pages: Vec<Page>,
    /// The objects after the last page, in offset order.
    pub objects: Vec<ObjectEntry>,
    /// The leader epochs of all objects, in increasing order.
    pub epochs: Vec<EpochStart>,
}
stored_fields!(Manifest: pages, objects, epochs);

impl Manifest {
    /// Reads a root. An empty `key` stands for the manifest without objects.
    pub async fn load(bucket: &Bucket, key: &str) -> Result<Self, BucketError> {
        if key.is_empty() { Ok(Self::default()) } else { Self::decode(key, bucket.get(key).await?) }
    }

    /// Decodes a root from the bytes that are stored under `key`.
    pub fn decode(key: &str, sealed: Bytes) -> Result<Self, BucketError> {
        Self::from_bytes(key, &unseal(key, sealed)?)
    }

    /// Writes any full pages and then the root to `dir`, and returns the key of the root. See [`new_key`].
    pub async fn store(
        &mut self,
        bucket: &Bucket,
        dir: &str,
        sequence: u64,
        random: u64,
    ) -> Result<String, BucketError> {
        while let Some(entries) = self.objects.get(..PAGE_OBJECTS_MAX) {
            let key = new_key(dir, sequence, random, &format!("{}.page", self.pages.len()));
            bucket.put(&key, seal(&entries.to_vec().to_bytes())).await?;
            self.pages.extend(Page::summarize(&key, entries));
            self.objects.drain(..PAGE_OBJECTS_MAX);
        }
        let key = new_key(dir, sequence, random, "manifest");
        bucket.put(&key, seal(&self.to_bytes())).await?;
        Ok(key)
    }

    /// Appends an object with its leader epochs.
    ///
    /// # Errors
    /// Fails if the object starts before the end of the manifest. Either may have been read from a bucket.
    pub fn push(&mut self, entry: ObjectEntry, epochs: &[EpochStart]) -> Result<(), BucketError> {
        if self.end().is_some_and(|end| end > entry.start) {
            return Err(BucketError::corrupt(&entry.key, "it overlaps the previous object of its manifest"));
        }
        for start in epochs {
            if self.last_epoch().is_none_or(|last| last < start.epoch) {
                self.epochs.push(*start);
            }
        }
        self.objects.push(entry);
        Ok(())
    }

    /// Removes the oldest object for as long as `should_drop` returns `true` for it and for the size of all
    /// remaining objects, including that one. Returns the number of objects that were removed.
    pub async fn drop_while(
        &mut self,
        bucket: &Bucket,
        mut should_drop: impl FnMut(&ObjectEntry, u64) -> bool,
    ) -> Result<usize, BucketError> {
        let (mut bytes, mut dropped) = (self.bytes(), 0);
        loop {
            let mut entries = VecDeque::from(self.page(bucket, 0).await?);
            while let Some(oldest) = entries.pop_front_if(|oldest| should_drop(oldest, bytes)) {
                (bytes, dropped) = (bytes - oldest.bytes, dropped + 1);
            }
            let Some(first) = self.pages.first_mut() else {
                self.objects = entries.into();
                break;
            };
            if let Some(rest) = Page::summarize(&first.key, entries.make_contiguous()) {
                *first = rest;
                break;
            }
            self.pages.remove(0);
        }
        let start = self.start().unwrap_or(i64::MAX);
        self.epochs.drain(..self.epochs.partition_point(|epoch| epoch.offset <= start).saturating_sub(1));
        Ok(dropped)
    }

    /// Returns the start offset of the first object.
    pub fn start(&self) -> Option<i64> {
        self.pages.first().map(|page| page.start).or(self.objects.first().map(|entry| entry.start))
    }

    /// Returns the end offset of the last object.
    pub fn end(&self) -> Option<i64> {
        self.objects.last().map(|entry| entry.end).or(self.pages.last().map(|page| page.end))
    }

    /// Returns the total size of the objects.
    pub fn bytes(&self) -> u64 {
        self.pages.iter().map(|page| page.bytes).chain(self.objects.iter().map(|entry| entry.bytes)).sum()
    }

    /// Returns the number of objects.
    pub fn object_count(&self) -> usize {
        self.pages.iter().map(|page| page.objects as usize).sum::<usize>() + self.objects.len()
    }

    /// Returns whether the manifest has no objects.
    pub fn is_empty(&self) -> bool {
        self.pages.is_empty() && self.objects.is_empty()
    }

    /// Returns the leader epoch of the last batch that was added.
    pub fn last_epoch(&self) -> Option<i32> {
        self.epochs.last().map(|start| start.epoch)
    }

    /// Returns the leader epoch of the record at `offset`.
    pub fn epoch_at(&self, offset: i64) -> Option<i32> {
        self.epochs.iter().rfind(|start| start.offset <= offset).map(|start| start.epoch)
    }

    /// Returns the number of pages, counting the entries of the root as the last one.
    pub fn page_count(&self) -> usize {
        self.pages.len() + 1
    }

    /// Returns the entries of the page with the given index, which is below [`Self::page_count`].
    pub async fn page(&self, bucket: &Bucket, index: usize) -> Result<Vec<ObjectEntry>, BucketError> {
        match self.pages.get(index) {
            Some(page) => page.load(bucket).await,
            None => Ok(self.objects.clone()),
        }
    }

    /// Returns the entries of all objects.
    pub async fn entries(&self, bucket: &Bucket) -> Result<Vec<ObjectEntry>, BucketError> {
        let mut entries = Vec::new();
        for index in 0..self.page_count() {
            entries.extend(self.page(bucket, index).await?);
        }
        Ok(entries)
    }

    /// Returns the keys of all pages and objects, but not the key of the root.
    pub async fn keys(&self, bucket: &Bucket) -> Result<Vec<String>, BucketError> {
        let objects = self.entries(bucket).await?.into_iter().map(|entry| entry.key);
        Ok(self.pages.iter().map(|page| page.key.clone()).chain(objects).collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_keeps_its_format() {
        let page = Page { key: "page".into(), start: 1, end: 2, bytes: 3, max_timestamp: 4, objects: 5 };
        let key = new_key("dir", 6, 7, "data");
        let entry = ObjectEntry {
            key,
            start: 8,
            end: 9,
            bytes: 10,
            footer_bytes: 11,
            footer_crc: 12,
            max_timestamp: 13,
        };
        let manifest = Manifest { pages: vec![page], objects: vec![entry], epochs: Vec::new() };
        golden::assert_bytes!("manifest", [seal(&manifest.to_bytes())]);
    }
}
