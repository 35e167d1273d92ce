//! Runs requests with the `object_store` crate, on S3, Google Cloud Storage, Azure Blob Storage or a directory.

use std::collections::BTreeMap;
use std::error::Error as _;
use std::io::{Read, Seek, SeekFrom};
use std::sync::Arc;

use broker_bucket::limits::{GET_BYTES_MAX, LIST_KEYS_MAX};
use broker_bucket::{Backend, Block, BucketError, BucketOptions, Listed, Request, Response, verify_blocks};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use object_store::aws::AmazonS3Builder;
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{
    Certificate, ClientOptions, Error, GetOptions, GetResultPayload, ObjectStore, ObjectStoreExt, PutMode,
    RetryConfig,
};
use wire_text::Text;

use crate::buffers::BlockBuffers;
use crate::directory::{Directory, MARKER};
use crate::limits::{CA_FILE_BYTES_MAX, COPY_POLL_INTERVAL, ERROR_CHARS_MAX, RETRIES_MAX};

/// The property that names a PEM file with additional trusted certificates.
const CA_LOCATION: &str = "ssl_ca_location";
/// How the names of S3 directory buckets, and of their access points, end.
const DIRECTORY_BUCKET_SUFFIXES: [&str; 2] = ["--x-s3", "--xa-s3"];
const URL_FORMS: &str = "the URL must be s3://BUCKET/PREFIX, gs://BUCKET/PREFIX, az://CONTAINER/PREFIX or \
                         file:///DIRECTORY, without a user or a query";

/// A store, and the prefix of all keys in it.
pub(crate) struct Store {
    store: Box<dyn ObjectStore>,
    prefix: Path,
    directory: Option<Directory>,
    /// Whether listings are in key order. Those of directories and of S3 directory buckets are not.
    lists_in_order: bool,
    /// Whether a copy can still be in progress after its response, as on Azure.
    copies_in_background: bool,
    buffers: BlockBuffers,
    /// The values to remove from error messages.
    secrets: Vec<String>,
}

impl Backend for Store {
    fn execute<'a>(&'a self, key: &'a str, request: Request) -> BoxFuture<'a, Result<Response, BucketError>> {
        Box::pin(self.run(key, request))
    }

    fn open_other(&self, url: &str, options: &BucketOptions) -> Result<Arc<dyn Backend>, BucketError> {
        Ok(Arc::new(Self::new(url, options, false)?))
    }
}

impl Store {
    /// Creates the client for `url`. `may_initialize` allows creating the marker file of a `file://` bucket.
    pub(crate) fn new(url: &str, options: &BucketOptions, may_initialize: bool) -> Result<Self, BucketError> {
        let invalid_url = || BucketError::Config(URL_FORMS.to_owned());
        let (scheme, rest) =
            url.split_once("://").filter(|_| !url.contains(['@', '?', '#'])).ok_or_else(invalid_url)?;
        let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
        let prefix = Path::parse(prefix).map_err(|_| invalid_url())?;
        let is_bucket_name = |char: char| char.is_ascii_alphanumeric() || "._-".contains(char);
        match scheme {
            "file" if !options.properties.is_empty() => {
                Err(BucketError::Config("rsm.config.* settings do not apply to a file:// URL".to_owned()))
            }
            "file" if bucket.is_empty() && !prefix.is_root() => {
                let path = format!("/{prefix}").into();
                let directory = Some(Directory::new(path, options.state_file.clone(), may_initialize));
                let store = Box::new(LocalFileSystem::new().with_fsync(true));
                Ok(Self {
                    store,
                    prefix,
                    directory,
                    lists_in_order: false,
                    copies_in_background: false,
                    buffers: BlockBuffers::new(),
                    secrets: Vec::new(),
                })
            }
            "s3" | "gs" | "az" if !bucket.is_empty() && bucket.chars().all(is_bucket_name) => {
                let secrets = secrets(&options.properties);
                let store = cloud_store(scheme, bucket, options)
                    .map_err(|message| BucketError::Config(redact(&message, &secrets)))?;
                Ok(Self {
                    store,
                    prefix,
                    directory: None,
                    lists_in_order: !DIRECTORY_BUCKET_SUFFIXES.iter().any(|suffix| bucket.ends_with(suffix)),
                    copies_in_background: scheme == "az",
                    buffers: BlockBuffers::new(),
                    secrets,
                })
            }
            _ => Err(invalid_url()),
        }
    }

    async fn run(&self, key: &str, request: Request) -> Result<Response, BucketError> {
        if let Some(directory) = &self.directory {
            match request {
                Request::Put(_) | Request::PutObject(_) | Request::Create(_) | Request::CopyFrom(_) => {
                    directory.prepare_write(key).await?;
                }
                _ => directory.check().await?,
            }
        }
        let is_delete = matches!(request, Request::Delete);
        let blocks = if let Request::GetBlocks(blocks) = &request { Some(blocks.clone()) } else { None };
        let result = self.send(key, request).await;
        // The result means nothing if the file system was unmounted in the meantime.
        match &self.directory {
            Some(directory) if is_delete && result.is_ok() => directory.remove_empty_parents(key).await?,
            Some(directory) => directory.check().await?,
            None => {}
        }
        let response = result.map_err(|error| self.classify(key, &error))?;
        blocks.map_or(Ok(()), |blocks| verify_blocks(key, &blocks, &response.data))?;
        Ok(response)
    }

    async fn send(&self, key: &str, request: Request) -> Result<Response, Error> {
        let (store, path, mut response) = (&self.store, &self.path(key)?, Response::default());
        match request {
            Request::Put(contents) => drop(store.put(path, contents.into()).await?),
            Request::PutObject(parts) => drop(store.put(path, parts.into_iter().collect()).await?),
            Request::Create(contents) => {
                drop(store.put_opts(path, contents.into(), PutMode::Create.into()).await?);
            }
            Request::Get(range) => {
                let found = store.get_opts(path, GetOptions::new().with_range(range)).await?;
                if found.range.end - found.range.start > GET_BYTES_MAX {
                    return Err(read_error(format!("{key} has more than {GET_BYTES_MAX} bytes")));
                }
                response.data.push(found.bytes().await?);
            }
            Request::GetBlocks(blocks) => response.data = self.get_blocks(path, blocks).await?,
            Request::Size => response.size = store.head(path).await?.size,
            Request::Delete => store.delete(path).await?,
            // The library would make a hard link, which shares any later damage with the original.
            Request::CopyFrom(from) if self.directory.is_some() => {
                let contents = store.get(&self.path(&from)?).await?.bytes().await?;
                store.put(path, contents.into()).await?;
            }
            Request::CopyFrom(from) if self.copies_in_background => {
                self.copy_and_wait(&self.path(&from)?, path).await?;
            }
            Request::CopyFrom(from) => store.copy(&self.path(&from)?, path).await?,
            Request::List { after } => response.listed = self.list(path, after).await?,
            Request::ListDirectories => {
                let found = store.list_with_delimiter(Some(path)).await?.common_prefixes;
                response.directories = found.iter().filter_map(Path::filename).map(str::to_owned).collect();
            }
        }
        Ok(response)
    }

    /// Copies an object, and waits until the copy has the size of the original.
    ///
    /// The library does not expose the status of a copy, but Azure keeps the destination empty until it has succeeded.
    /// A copy that fails later therefore ends in the caller's timeout.
    async fn copy_and_wait(&self, from: &Path, to: &Path) -> Result<(), Error> {
        let bytes = self.store.head(from).await?.size;
        match self.store.copy(from, to).await {
            // The conflict is with the pending copy of an earlier attempt.
            Ok(()) | Err(Error::AlreadyExists { .. }) => {}
            Err(error) => return Err(error),
        }
        while self.store.head(to).await?.size != bytes {
            tokio::time::sleep(COPY_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Reads each block into its own buffer, which is incomplete if the object is truncated.
    async fn get_blocks(&self, path: &Path, blocks: Vec<Block>) -> Result<Vec<Bytes>, Error> {
        let (start, pool) = (blocks[0].position, self.buffers.clone());
        let range = start..start + blocks.iter().map(|block| u64::from(block.bytes)).sum::<u64>();
        let mut stream =
            match self.store.get_opts(path, GetOptions::new().with_range(Some(range))).await?.payload {
                GetResultPayload::Stream(stream) => stream,
                GetResultPayload::File(file, _) => {
                    let read = move |block: &Block| -> std::io::Result<Bytes> {
                        let mut buffer = pool.take(block.bytes);
                        (&file).seek(SeekFrom::Start(block.position))?;
                        (&file).take(block.bytes.into()).read_to_end(&mut buffer)?;
                        Ok(pool.freeze(buffer))
                    };
                    let read_all = move || blocks.iter().map(read).collect::<Result<Vec<_>, _>>();
                    return tokio::task::spawn_blocking(read_all).await?.map_err(read_error);
                }
            };
        let (mut buffers, mut chunk) = (Vec::new(), Bytes::new());
        for block in blocks {
            let mut buffer = pool.take(block.bytes);
            loop {
                buffer
                    .extend_from_slice(&chunk.split_to(chunk.len().min(block.bytes as usize - buffer.len())));
                if buffer.len() == block.bytes as usize {
                    break;
                }
                // The HTTP client reuses its buffer only if no chunk refers to it.
                drop(chunk);
                let Some(next) = stream.next().await else { return Ok(buffers) };
                chunk = next?;
            }
            buffers.push(pool.freeze(buffer));
        }
        Ok(buffers)
    }

    async fn list(&self, dir: &Path, after: Option<String>) -> Result<Vec<Listed>, Error> {
        let mut objects = match after {
            Some(after) => self.store.list_with_offset(Some(dir), &self.path(&after)?),
            None => self.store.list(Some(dir)),
        };
        let mut first = BTreeMap::new();
        while (first.len() < LIST_KEYS_MAX || !self.lists_in_order)
            && let Some(object) = objects.next().await.transpose()?
        {
            let key = object.location.as_ref().strip_prefix(self.prefix.as_ref());
            if let Some(key) = key.map(|key| key.trim_start_matches('/')).filter(|key| *key != MARKER) {
                first.insert(key.to_owned(), (object.size, object.last_modified.timestamp_millis()));
            }
            if first.len() > LIST_KEYS_MAX {
                first.pop_last();
            }
        }
        Ok(first.into_iter().map(|(key, (bytes, modified_ms))| Listed { key, bytes, modified_ms }).collect())
    }

    /// Returns the location of a key. This rejects `..`, so no key leads out of the prefix.
    fn path(&self, key: &str) -> Result<Path, Error> {
        Ok(Path::parse(format!("{}/{key}", self.prefix))?)
    }

    fn classify(&self, key: &str, error: &Error) -> BucketError {
        let message = describe(error);
        let has_bucket = !message.contains("NoSuchBucket") && !message.contains("ContainerNotFound");
        match error {
            Error::NotFound { .. } if has_bucket => BucketError::NotFound(key.to_owned()),
            Error::AlreadyExists { .. } => BucketError::AlreadyExists(key.to_owned()),
            Error::InvalidPath { .. } => BucketError::Config(format!("invalid key {key}")),
            _ => BucketError::Unavailable(redact(&message, &self.secrets)),
        }
    }
}

fn read_error(source: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Error {
    Error::Generic { store: "read", source: source.into() }
}

/// Returns an error's message with its root cause, such as a refused connection or an unknown certificate.
fn describe(error: &Error) -> String {
    let cause = std::iter::successors(error.source(), |&cause| cause.source()).last();
    match (error.to_string(), cause.map(ToString::to_string)) {
        (message, Some(cause)) if !message.contains(&cause) => format!("{message}: {cause}"),
        (message, _) => message,
    }
}

/// Returns the environment variables whose names start with `prefix`, with their names in lowercase.
fn environment(prefix: &str) -> Vec<(String, String)> {
    std::env::vars_os()
        .filter_map(|(name, value)| Some((name.into_string().ok()?, value.into_string().ok()?)))
        .filter(|(name, _)| name.starts_with(prefix))
        .map(|(name, value)| (name.to_ascii_lowercase(), value))
        .collect()
}

/// Returns the credentials among the properties and in the environment, the longest first.
fn secrets(properties: &[(String, String)]) -> Vec<String> {
    let all =
        ["AWS_", "AZURE_", "GOOGLE_"].into_iter().flat_map(environment).chain(properties.iter().cloned());
    let is_secret = |name: &str| ["key", "secret", "token"].iter().any(|word| name.contains(word));
    // A shorter value would match unrelated parts of a message.
    let mut secrets: Vec<_> =
        all.filter(|(name, value)| is_secret(name) && value.len() >= 4).map(|(_, value)| value).collect();
    secrets.sort_by_key(|secret| std::cmp::Reverse(secret.len()));
    secrets
}

/// Creates a client from the provider's environment variables and the properties, which take precedence.
fn cloud_store(scheme: &str, bucket: &str, options: &BucketOptions) -> Result<Box<dyn ObjectStore>, String> {
    // This fails only if a provider is installed already.
    #[expect(deprecated, reason = "ring lacks post-quantum key exchange, but aws-lc is a far larger build")]
    let _ = rustls::crypto::ring::default_provider().install_default();
    let mut client = ClientOptions::new().with_timeout(options.timeout);
    let mut properties = Vec::new();
    for (name, value) in &options.properties {
        if name != CA_LOCATION {
            properties.push((name, value));
            continue;
        }
        let pem = Text::read(value.as_ref(), CA_FILE_BYTES_MAX)
            .map_err(|error| format!("rsm.config.{name}: {value}: {error}"))?;
        let certificates =
            Certificate::from_pem_bundle(pem.unchecked().as_bytes()).ok().filter(|all| !all.is_empty());
        let certificates = certificates.ok_or_else(|| {
            let cause = pem.checked().err().map(|error| format!(": {error}")).unwrap_or_default();
            format!("rsm.config.{name}: {value} has no PEM certificate{cause}")
        })?;
        client = certificates.into_iter().fold(client, ClientOptions::with_root_certificate);
    }
    let retry =
        RetryConfig { max_retries: RETRIES_MAX, retry_timeout: options.timeout, ..RetryConfig::default() };
    // The builders have the same methods, but no common trait.
    macro_rules! build {
        ($builder:ty, $environment_prefix:literal) => {{
            let mut builder = <$builder>::from_env().with_client_options(client).with_retry(retry);
            // Each call deletes one object, and some compatible stores lack the bulk request. Azure has no such key.
            if let Ok(key) = "disable_bulk_delete".parse() {
                builder = builder.with_config(key, "true");
            }
            // The client options have replaced those from the environment.
            for (name, value) in environment($environment_prefix) {
                if let Ok(key) = name.parse() {
                    builder = builder.with_config(key, value);
                }
            }
            for (name, value) in properties {
                let unknown = |_| format!("rsm.config.{name} is not a setting for {scheme}:// URLs");
                builder = builder.with_config(name.parse().map_err(unknown)?, value);
            }
            Box::new(
                builder.with_url(format!("{scheme}://{bucket}")).build().map_err(|error| describe(&error))?,
            )
        }};
    }
    Ok(match scheme {
        "s3" => build!(AmazonS3Builder, "AWS_"),
        "gs" => build!(GoogleCloudStorageBuilder, "GOOGLE_"),
        _ => build!(MicrosoftAzureBuilder, "AZURE_"),
    })
}

/// Returns a message of the storage library without anything that may be a credential: `secrets`, the user and
/// query of a URL, and the body of a response, in which servers repeat the request's headers.
fn redact(message: &str, secrets: &[String]) -> String {
    let message = secrets.iter().fold(message.to_owned(), |text, secret| text.replace(secret, "[hidden]"));
    let after_status = message.split_once("status code: ").and_then(|(_, rest)| rest.split_once(':'));
    let head = &message[..message.len() - after_status.map_or(0, |(_, body)| body.len())];
    let head = head.split(['<', '{', '\n']).next().unwrap_or_default();
    let code = message.split_once("<Code>").and_then(|(_, rest)| rest.split_once('<')).map(|(code, _)| code);
    let words = head.split_whitespace().chain(code).map(|word| {
        let word = word.split('?').next().unwrap_or_default();
        match (word.split_once("://"), word.rsplit_once('@')) {
            (Some((scheme, _)), Some((_, host))) => format!("{scheme}://{host}"),
            _ => word.to_owned(),
        }
    });
    words.collect::<Vec<_>>().join(" ").chars().take(ERROR_CHARS_MAX).collect()
}
