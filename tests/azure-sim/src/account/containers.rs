//! Block blobs and append blobs: conditions, metadata, ranges and listings.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use bytes::Bytes;

use crate::time::Moment;
use crate::wire::http::{Content, Method, Reply, Request};

/// Entries in one page of a listing. Azure may return fewer than its 5,000, so this one does.
const PAGE_ENTRIES: usize = 1000;
const APPEND_BYTES_MAX: usize = 4 << 20;
const APPENDS_MAX: u32 = 50_000;
/// The metadata that is kept: what the artifact store writes.
const METADATA: [&str; 2] = ["x-ms-meta-oasttrashed", "x-ms-meta-oastwrite"];

type ContainerBlobs = BTreeMap<String, SimulatedBlob>;

#[derive(Debug, Default)]
pub(super) struct AccountContainers {
    containers: BTreeMap<String, ContainerBlobs>,
    /// Counts changes, for ETags.
    changes: u64,
}

#[derive(Debug)]
struct SimulatedBlob {
    bytes: Vec<u8>,
    /// How often an append blob was appended to; none for a block blob.
    appends: Option<u32>,
    metadata: Vec<(&'static str, String)>,
    stamp: ChangeStamp,
}

#[derive(Clone, Copy, Debug)]
struct ChangeStamp {
    number: u64,
    at: Moment,
}

impl ChangeStamp {
    fn etag(self) -> String {
        format!("0x8D{:013X}", self.number)
    }
}

/// The name under which a request is counted.
pub(super) fn operation(request: &Request) -> &'static str {
    match (request.method, request.parameter("comp")) {
        (Method::Head, _) => "stat",
        (Method::Get, Some("list")) => "list",
        (Method::Get, None) => "get",
        (Method::Delete, None) => "delete",
        (Method::Put, Some("metadata")) => "mark",
        (Method::Put, Some("appendblock")) => "append",
        (Method::Put, None) => match request.header("x-ms-blob-type") {
            Some("AppendBlob") => "append",
            Some("BlockBlob") => "put",
            _ => "other",
        },
        _ => "other",
    }
}

pub(super) fn error(status: u16, code: &str) -> Reply {
    let body = format!("<Error><Code>{code}</Code><Message>Simulated.</Message></Error>");
    Reply {
        content: Content::Text("application/xml", body),
        ..Reply::empty(status).with("x-ms-error-code", code)
    }
}

impl AccountContainers {
    pub(super) fn create(&mut self, container: &str) {
        self.blobs(container);
    }

    fn blobs(&mut self, container: &str) -> &mut ContainerBlobs {
        self.containers.entry(container.to_owned()).or_default()
    }

    pub(super) fn names(&self, container: &str) -> Vec<String> {
        let blobs = self.containers.get(container).into_iter();
        blobs.flat_map(BTreeMap::keys).cloned().collect()
    }

    pub(super) fn read(&self, container: &str, name: &str) -> Option<Vec<u8>> {
        Some(self.containers.get(container)?.get(name)?.bytes.clone())
    }

    pub(super) fn remove(&mut self, container: &str, name: &str) -> Option<Vec<u8>> {
        Some(self.containers.get_mut(container)?.remove(name)?.bytes)
    }

    pub(super) fn overwrite(&mut self, container: &str, name: &str, bytes: &[u8], now: Moment) {
        let blob = SimulatedBlob {
            bytes: bytes.to_vec(),
            appends: None,
            metadata: Vec::new(),
            stamp: self.stamp(now),
        };
        self.blobs(container).insert(name.to_owned(), blob);
    }

    fn stamp(&mut self, at: Moment) -> ChangeStamp {
        self.changes += 1;
        let number = self.changes;
        ChangeStamp { number, at }
    }

    pub(super) fn handle(&mut self, request: &Request, now: Moment) -> Reply {
        let stamp = self.stamp(now);
        let path = request.path.trim_start_matches('/');
        let (container, name) = path.split_once('/').unwrap_or((path, ""));
        let operation = operation(request);
        if operation == "other" || request.header("x-ms-version").is_none() {
            return error(400, "InvalidInput");
        }
        let Some(blobs) = self.containers.get_mut(container) else {
            return error(404, "ContainerNotFound");
        };
        if operation == "list" {
            return list(blobs, request);
        }
        let etag = blobs.get(name).map(|blob| blob.stamp.etag());
        let is_creation = request.method == Method::Put && request.parameter("comp").is_none();
        let wanted = request.header("if-match");
        let is_met = wanted.is_none_or(|wanted| Some(wanted.trim_matches('"')) == etag.as_deref());
        if !is_met && (is_creation || etag.is_some()) {
            return error(412, "ConditionNotMet");
        }
        if is_creation {
            if etag.is_some() && request.header("if-none-match") == Some("*") {
                return error(409, "BlobAlreadyExists");
            }
            let blob = SimulatedBlob {
                bytes: request.body.to_vec(),
                appends: (operation == "append").then_some(0),
                metadata: metadata(request),
                stamp,
            };
            blobs.insert(name.to_owned(), blob);
            return Reply::empty(201);
        }
        let Some(blob) = blobs.get_mut(name) else {
            return error(404, "BlobNotFound");
        };
        match operation {
            "stat" => blob.describe(Reply::empty(200).with("content-length", blob.size())),
            "get" => blob.read(request),
            "append" => blob.append(request, stamp),
            "mark" => {
                (blob.metadata, blob.stamp) = (metadata(request), stamp);
                Reply::empty(200)
            }
            _ => {
                blobs.remove(name);
                Reply::empty(202)
            }
        }
    }
}

impl SimulatedBlob {
    fn size(&self) -> String {
        self.bytes.len().to_string()
    }

    fn describe(&self, mut reply: Reply) -> Reply {
        reply.headers.extend(self.metadata.iter().cloned());
        let kind = self.appends.map_or("BlockBlob", |_| "AppendBlob");
        reply
            .with("etag", format!("\"{}\"", self.stamp.etag()))
            .with("last-modified", self.stamp.at.rfc1123())
            .with("x-ms-blob-type", kind)
    }

    fn read(&self, request: &Request) -> Reply {
        let with_bytes = |status: u16, bytes: &[u8]| Reply {
            content: Content::Bytes(Bytes::copy_from_slice(bytes)),
            ..self.describe(Reply::empty(status))
        };
        let Some(range) = request.header("x-ms-range") else {
            return with_bytes(200, &self.bytes);
        };
        let ends = range.trim_start_matches("bytes=").split_once('-');
        let ends = ends.and_then(|(first, last)| Some((first.parse().ok()?, last.parse().ok()?)));
        match ends {
            Some((first, last)) if first <= last && first < self.bytes.len() => {
                let last: usize = usize::min(last, self.bytes.len() - 1);
                let range = format!("bytes {first}-{last}/{}", self.size());
                with_bytes(206, &self.bytes[first..=last]).with("content-range", range)
            }
            _ => error(416, "InvalidRange"),
        }
    }

    fn append(&mut self, request: &Request, stamp: ChangeStamp) -> Reply {
        let position = request.header("x-ms-blob-condition-appendpos");
        match self.appends {
            None => error(409, "InvalidBlobType"),
            Some(_) if request.body.is_empty() => error(400, "InvalidHeaderValue"),
            Some(_) if request.body.len() > APPEND_BYTES_MAX => error(413, "RequestBodyTooLarge"),
            Some(_) if position.is_some_and(|position| position != self.size()) => {
                error(412, "AppendPositionConditionNotMet")
            }
            Some(APPENDS_MAX) => error(409, "BlockCountExceedsLimit"),
            Some(appends) => {
                self.bytes.extend_from_slice(&request.body);
                (self.appends, self.stamp) = (Some(appends + 1), stamp);
                Reply::empty(201)
            }
        }
    }

    fn listed(&self, name: &str, has_metadata: bool) -> String {
        let mut metadata = String::new();
        for (header, value) in self.metadata.iter().filter(|_| has_metadata) {
            let key = header.trim_start_matches("x-ms-meta-");
            // Writing to a String does not fail.
            let _ = write!(metadata, "<{key}>{}</{key}>", escape(value));
        }
        format!(
            "<Blob><Name>{}</Name><Properties><Last-Modified>{}</Last-Modified><Etag>{}</Etag>\
             <Content-Length>{}</Content-Length></Properties><Metadata>{metadata}</Metadata></Blob>",
            escape(name),
            self.stamp.at.rfc1123(),
            self.stamp.etag(),
            self.size(),
        )
    }
}

fn metadata(request: &Request) -> Vec<(&'static str, String)> {
    let given = |name: &'static str| Some((name, request.header(name)?.to_owned()));
    METADATA.into_iter().filter_map(given).collect()
}

fn list(blobs: &ContainerBlobs, request: &Request) -> Reply {
    let prefix = request.parameter("prefix").unwrap_or_default();
    let from = request.parameter("marker").unwrap_or(prefix).to_owned();
    let has_metadata = request.parameter("include") == Some("metadata");
    let below = blobs.range(from..);
    let (mut entries, mut next) = (Vec::new(), "");
    for (name, blob) in below.take_while(|(name, _)| name.starts_with(prefix)) {
        let delimiter = request.parameter("delimiter");
        let end = delimiter.and_then(|delimiter| name[prefix.len()..].find(delimiter));
        let entry = match end.map(|end| escape(&name[..=prefix.len() + end])) {
            Some(folder) => format!("<BlobPrefix><Name>{folder}</Name></BlobPrefix>"),
            None => blob.listed(name, has_metadata),
        };
        if entries.last() == Some(&entry) {
            continue;
        }
        if entries.len() == PAGE_ENTRIES {
            next = name;
            break;
        }
        entries.push(entry);
    }
    let body = format!(
        "<EnumerationResults><Blobs>{}</Blobs><NextMarker>{}</NextMarker></EnumerationResults>",
        entries.concat(),
        escape(next)
    );
    Reply {
        content: Content::Text("application/xml", body),
        ..Reply::empty(200)
    }
}

fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;")
}
