//! An object store on loopback, with the behaviors of cloud services that local stores lack.
//!
//! It keeps delete markers, has no bulk delete, and lists a bucket whose name ends in `--x-s3` out of order. It never
//! finishes an Azure copy by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::io::{self, BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;

pub(super) struct MockStore {
    pub(super) endpoint: String,
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) objects: BTreeMap<String, Vec<u8>>,
    pub(super) delete_markers: BTreeSet<String>,
    /// The most delete markers that one listing of claims has stepped over.
    pub(super) skipped_markers_max: usize,
    pub(super) denies_deletes: bool,
    /// The destinations of unfinished copies.
    pub(super) pending_copies: BTreeSet<String>,
}

struct Request {
    method: String,
    bucket: String,
    key: String,
    /// The query parameters, and the headers by their names in lowercase.
    fields: BTreeMap<String, String>,
    body: Vec<u8>,
}

#[derive(Default)]
struct Response {
    status: u16,
    headers: String,
    body: Vec<u8>,
}

impl MockStore {
    pub(super) fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let store =
            Self { endpoint: format!("http://{}", listener.local_addr().unwrap()), state: Arc::default() };
        let state = Arc::clone(&store.state);
        thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let state = Arc::clone(&state);
                thread::spawn(move || serve(&stream, &state));
            }
        });
        store
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }

    /// Returns the `rsm.config.*` properties for URLs with this scheme. Their credentials are static.
    pub(super) fn properties(&self, scheme: &str) -> Vec<(String, String)> {
        let endpoint = self.endpoint.as_str();
        let account = serde_json::json!({
            "gcs_base_url": endpoint, "disable_oauth": true, "client_email": "", "private_key": "", "private_key_id": "",
        });
        let account = account.to_string();
        let properties = match scheme {
            "s3" => {
                vec![("endpoint", endpoint), ("access_key_id", "mock-id"), ("secret_access_key", "mock-key")]
            }
            "az" => vec![("endpoint", endpoint), ("account_name", "mock"), ("account_key", "bW9jaw==")],
            _ => vec![("service_account_key", account.as_str()), ("skip_signature", "true")],
        };
        let all = properties.into_iter().chain([("allow_http", "true")]);
        all.map(|(name, value)| (name.to_owned(), value.to_owned())).collect()
    }
}

impl State {
    fn respond(&mut self, request: Request) -> Response {
        let status = |status| Response { status, ..Response::default() };
        let has = |name| request.fields.contains_key(name);
        match request.method.as_str() {
            "PUT" if self.pending_copies.contains(&request.key) => status(409),
            "PUT" if has("x-ms-copy-source") => {
                self.objects.insert(request.key.clone(), Vec::new());
                self.pending_copies.insert(request.key);
                Response { headers: "x-ms-copy-status: pending\r\n".to_owned(), ..status(202) }
            }
            "PUT" if has("if-none-match") && self.objects.contains_key(&request.key) => status(412),
            "PUT" => {
                self.objects.insert(request.key, request.body);
                status(200)
            }
            "DELETE" if self.denies_deletes => status(403),
            "DELETE" => {
                self.objects.remove(&request.key);
                self.delete_markers.insert(request.key);
                status(204)
            }
            "GET" if has("list-type") => Response { body: self.list(&request).into(), ..status(200) },
            "GET" | "HEAD" => {
                let Some(contents) = self.objects.get(&request.key) else { return status(404) };
                let Some(range) = request.fields.get("range") else {
                    return Response { body: contents.clone(), ..status(200) };
                };
                let (first, last) = range.trim_start_matches("bytes=").split_once('-').unwrap();
                let first: usize = first.parse().unwrap();
                let last = last.parse::<usize>().unwrap().min(contents.len() - 1);
                let headers = format!("content-range: bytes {first}-{last}/{}\r\n", contents.len());
                Response { status: 206, headers, body: contents[first..=last].to_vec() }
            }
            _ => status(400),
        }
    }

    fn list(&mut self, request: &Request) -> String {
        let field = |name| request.fields.get(name).map_or("", String::as_str);
        let is_selected =
            |key: &&String| key.starts_with(field("prefix")) && key.as_str() > field("start-after");
        if field("prefix").ends_with("/claims/") {
            let skipped = self.delete_markers.iter().filter(is_selected).count();
            self.skipped_markers_max = self.skipped_markers_max.max(skipped);
        }
        let mut keys: Vec<_> = self.objects.keys().filter(is_selected).collect();
        if request.bucket.ends_with("--x-s3") {
            keys.reverse();
        }
        let mut xml = "<ListBucketResult>".to_owned();
        for key in keys {
            let (size, modified) =
                (self.objects[key].len(), "<LastModified>2024-01-01T00:00:00Z</LastModified>");
            write!(xml, "<Contents><Key>{key}</Key><Size>{size}</Size>{modified}</Contents>").unwrap();
        }
        xml + "</ListBucketResult>"
    }
}

/// Responds to one request.
fn serve(mut stream: &TcpStream, state: &Mutex<State>) -> io::Result<()> {
    let mut reader = BufReader::new(stream);
    let head: Vec<_> =
        reader.by_ref().lines().map_while(Result::ok).take_while(|line| !line.is_empty()).collect();
    let Some((method, target)) = head.first().and_then(|line| line.split_once(" /")) else { return Ok(()) };
    let target = target.trim_end_matches(" HTTP/1.1");
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let (bucket, key) = path.split_once('/').unwrap_or((path, ""));
    let parameters = query.split('&').filter_map(|pair| pair.split_once('='));
    let headers = head.iter().filter_map(|line| line.split_once(": "));
    let fields: BTreeMap<_, _> =
        parameters.chain(headers).map(|(name, value)| (name.to_lowercase(), unescape(value))).collect();
    let mut body = vec![0; fields.get("content-length").map_or(0, |length| length.parse().unwrap())];
    reader.read_exact(&mut body)?;
    let request =
        Request { method: method.to_owned(), bucket: bucket.to_owned(), key: unescape(key), fields, body };
    let Response { status, headers, body } = state.lock().unwrap().respond(request);
    let common = "connection: close\r\netag: \"1\"\r\nlast-modified: Mon, 01 Jan 2024 00:00:00 GMT";
    let head =
        format!("HTTP/1.1 {status} Mock\r\n{headers}{common}\r\ncontent-length: {}\r\n\r\n", body.len());
    stream.write_all(head.as_bytes())?;
    if method == "HEAD" { Ok(()) } else { stream.write_all(&body) }
}

/// Decodes the percent-encoding of ASCII text.
fn unescape(text: &str) -> String {
    let mut parts = text.split('%');
    let mut decoded = parts.next().unwrap().to_owned();
    for part in parts {
        decoded.push(u8::from_str_radix(&part[..2], 16).unwrap().into());
        decoded.push_str(&part[2..]);
    }
    decoded
}
