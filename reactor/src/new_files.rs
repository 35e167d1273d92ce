//! Creates files and their directories in batches on a [`blocking_thread`](crate::blocking_thread).
//!
//! `io_uring` would hand each `mkdir` and `open` to a kernel worker separately and wake the reactor for each
//! one. A batch needs a single call.

use std::io;
use std::path::PathBuf;

use crate::blocking_thread::{BlockingThread, DiskThreads, for_current_disk};
use crate::faults::{FileOp, check};
use crate::limits::{CREATE_FILES_BATCH_MAX, CREATE_FILES_QUEUE_MAX};
use crate::{File, OpenOptions, dir_syscalls};

static THREADS: DiskThreads = [const { BlockingThread::new("files", CREATE_FILES_QUEUE_MAX) }; _];

/// A file to open with [`create_files`].
#[derive(Clone, Debug)]
pub struct NewFile {
    /// The path of the file. Its directory is created if it is missing.
    pub path: PathBuf,
    /// The options to open the file with.
    pub options: OpenOptions,
}

/// Opens up to [`CREATE_FILES_BATCH_MAX`] files sequentially and returns their results in the same order.
///
/// A missing parent directory is created, but not its ancestors. The new entries are not durable until their
/// directories are synced. If the future is dropped after the batch has started, the files are still created
/// and then closed.
///
/// # Errors
/// I/O errors are reported per file. The call fails with `OutOfMemory`, without any effect, if the helper
/// thread is unavailable.
pub async fn create_files(files: Vec<NewFile>) -> io::Result<Vec<io::Result<File>>> {
    assert!(files.len() <= CREATE_FILES_BATCH_MAX, "too many files in one batch");
    #[cfg(feature = "simulator")]
    if crate::sim::is_running() {
        return Ok(create_files_simulated(files).await);
    }
    let created = for_current_disk(&THREADS).call(move || {
        let created = files.into_iter().map(|file| (create_file(&file), file));
        Ok(created.collect::<Vec<_>>())
    });
    let opened = |(created, file): (io::Result<std::fs::File>, NewFile)| {
        created.map(|std_file| File::from_std(std_file, &file.path, file.options))
    };
    Ok(created.await?.into_iter().map(opened).collect())
}

/// Creates one file and its directory. Runs on the helper thread.
fn create_file(file: &NewFile) -> io::Result<std::fs::File> {
    if let Some(dir) = file.path.parent() {
        check(FileOp::Open, dir)?;
        ignore_already_exists(dir_syscalls::make_dir(dir))?;
    }
    check(FileOp::Open, &file.path)?;
    dir_syscalls::open(&file.path, file.options)
}

/// Treats `AlreadyExists` as success. If the path is not a directory, opening the file reports that.
fn ignore_already_exists(created: io::Result<()>) -> io::Result<()> {
    match created {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        other => other,
    }
}

/// Creates the files on the simulated disk, where a fault may occur between any two operations.
#[cfg(feature = "simulator")]
async fn create_files_simulated(files: Vec<NewFile>) -> Vec<io::Result<File>> {
    let mut created = Vec::with_capacity(files.len());
    for file in files {
        created.push(create_file_simulated(&file).await);
    }
    created
}

#[cfg(feature = "simulator")]
async fn create_file_simulated(file: &NewFile) -> io::Result<File> {
    if let Some(dir) = file.path.parent() {
        check(FileOp::Open, dir)?;
        let created = crate::executor::with(|reactor| reactor.driver().make_dir(dir))?;
        ignore_already_exists(crate::sys::completion_result(created.await.result).map(drop))?;
    }
    File::open(&file.path, &file.options).await
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use bytes::{Bytes, BytesMut};

    use super::*;
    use crate::{Builder, stats};

    fn new_file(path: PathBuf) -> NewFile {
        NewFile { path, options: OpenOptions::new().read(true).write(true).create(true) }
    }

    fn full_batch(dir: &Path) -> Vec<NewFile> {
        (0..CREATE_FILES_BATCH_MAX).map(|number| new_file(dir.join(format!("{number}/file")))).collect()
    }

    #[test]
    fn batch_costs_one_wake_up_and_no_ring_operations() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        let main = || async move {
            let before = stats();
            let created = create_files(full_batch(&path)).await.unwrap();
            let after = stats();
            assert_eq!(after.operations - before.operations, 0);
            assert!(after.remote_wakes_received - before.remote_wakes_received <= 1);
            for (number, file) in created.into_iter().enumerate() {
                let file = file.unwrap();
                file.write_at(Bytes::from(vec![number as u8; 3]), 0).await.unwrap();
                assert_eq!(file.size().await.unwrap(), 3);
            }
            // Opening the existing files again preserves their contents.
            for (number, file) in create_files(full_batch(&path)).await.unwrap().into_iter().enumerate() {
                let (read, bytes) = file.unwrap().read_at(BytesMut::with_capacity(3), 3, 0).await;
                assert_eq!((read.unwrap(), &bytes[..]), (3, &[number as u8; 3][..]));
            }
        };
        Builder::new("test").run(main).unwrap();
    }

    #[test]
    fn errors_are_reported_per_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().to_path_buf();
        std::fs::write(path.join("taken"), b"").unwrap();
        let main = || async move {
            let paths = ["taken/file", "a/b/file", "c/file", "c"].map(|name| new_file(path.join(name)));
            let kinds: Vec<_> = create_files(paths.to_vec())
                .await
                .unwrap()
                .into_iter()
                .map(|created| created.map(drop).map_err(|error| error.kind()))
                .collect();
            let expected =
                [io::ErrorKind::NotADirectory, io::ErrorKind::NotFound, io::ErrorKind::IsADirectory];
            assert_eq!(kinds, [Err(expected[0]), Err(expected[1]), Ok(()), Err(expected[2])]);
        };
        Builder::new("test").run(main).unwrap();
    }
}
