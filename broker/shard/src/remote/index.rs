//! Finds the object that has an offset, through a cache of manifests and footers.

use std::any::Any;
use std::cell::RefCell;
use std::rc::Rc;

use broker_bucket::{Bucket, BucketError, Footer, Manifest, ObjectEntry, Page};

use super::lru::Lru;
use crate::limits::REMOTE_ENTRY_BYTES;

/// The recently used roots, pages and footers. They are immutable, so they are never stale.
pub(crate) struct RemoteIndex {
    bucket: Bucket,
    bytes_max: usize,
    cache: RefCell<Lru<String, Rc<dyn Any>>>,
}

impl RemoteIndex {
    pub(super) fn new(bucket: Bucket, bytes_max: usize) -> Self {
        Self { bucket, bytes_max, cache: RefCell::default() }
    }

    /// Returns the object that covers `offset` in the manifest with the given key.
    pub(super) async fn locate(&self, key: &str, offset: i64) -> Result<ObjectEntry, BucketError> {
        let find = |entries: &[ObjectEntry]| {
            let found = entries.iter().find(|entry| (entry.start..entry.end).contains(&offset)).cloned();
            found.ok_or_else(|| BucketError::corrupt(key, format!("it lists no object for offset {offset}")))
        };
        let manifest = self.manifest(key).await?;
        match manifest.pages.iter().find(|page| offset < page.end) {
            Some(page) => find(&self.page(page).await?),
            None => find(&manifest.objects),
        }
    }

    pub(crate) async fn manifest(&self, key: &str) -> Result<Rc<Manifest>, BucketError> {
        let bytes = |root: &Manifest| {
            (root.pages.len() + root.objects.len()) * REMOTE_ENTRY_BYTES + size_of_val(&*root.epochs)
        };
        self.get_or_load(key, Manifest::load(&self.bucket, key), bytes).await
    }

    /// Returns the entries of a page, which may include some that retention has removed since it was cached.
    pub(crate) async fn page(&self, page: &Page) -> Result<Rc<Vec<ObjectEntry>>, BucketError> {
        self.get_or_load(&page.key, page.load(&self.bucket), |entries| entries.len() * REMOTE_ENTRY_BYTES)
            .await
    }

    pub(crate) async fn footer(&self, entry: &ObjectEntry) -> Result<Rc<Footer>, BucketError> {
        self.get_or_load(&entry.key, self.bucket.read_footer(entry), |_| 2 * entry.footer_bytes as usize)
            .await
    }

    async fn get_or_load<T: 'static>(
        &self,
        key: &str,
        load: impl Future<Output = Result<T, BucketError>>,
        bytes: impl FnOnce(&T) -> usize,
    ) -> Result<Rc<T>, BucketError> {
        let key = key.to_owned();
        let cached = self.cache.borrow_mut().touch(&key, reactor::now()).cloned();
        if let Some(value) = cached.and_then(|value| value.downcast().ok()) {
            return Ok(value);
        }
        let value = Rc::new(load.await?);
        let (mut cache, bytes) = (self.cache.borrow_mut(), bytes(&value) + 2 * REMOTE_ENTRY_BYTES);
        cache.shrink_to(self.bytes_max.saturating_sub(bytes), reactor::now());
        cache.insert(key, value.clone(), bytes, reactor::now());
        Ok(value)
    }
}
