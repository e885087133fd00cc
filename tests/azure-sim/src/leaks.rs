//! Searches every request for texts that must never reach Azure.

use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use flate2::read::GzDecoder;
use memchr::memmem;
use serde_json::{Value, json};

use crate::wire::http::Request;

/// The texts to look for, and where they were found.
#[derive(Debug, Default)]
pub(crate) struct LeakSearch {
    /// Each text, with the forms that it can take.
    texts: Vec<(String, Vec<String>)>,
    requests: u64,
    bytes: usize,
    found: Vec<Value>,
}

impl LeakSearch {
    /// Looks for a text in all later requests.
    pub(crate) fn add(&mut self, text: &str) {
        let quoted = json!(text).to_string();
        let mut forms = vec![text.to_owned(), quoted[1..quoted.len() - 1].to_owned()];
        // In base64, its whole groups of three bytes look the same whatever surrounds them.
        for skipped in 0..3 {
            let rest = text.as_bytes().get(skipped..).unwrap_or_default();
            forms.push(STANDARD_NO_PAD.encode(&rest[..rest.len() - rest.len() % 3]));
        }
        forms.retain(|form| !form.is_empty());
        forms.dedup();
        self.texts.push((text.to_owned(), forms));
    }

    /// Searches the path, query, headers and body, which may be compressed.
    pub(crate) fn search(&mut self, request: &Request) {
        if self.texts.is_empty() {
            return;
        }
        let mut unpacked = Vec::new();
        if request.header("content-encoding") == Some("gzip") {
            // The service itself refuses a damaged body.
            let _ = GzDecoder::new(&request.body[..]).read_to_end(&mut unpacked);
        }
        let mut parts = vec![request.path.as_bytes(), &request.body[..], &unpacked[..]];
        let pairs = request.query.iter().chain(&request.headers);
        parts.extend(pairs.map(|(_, value)| value.as_bytes()));
        self.requests += 1;
        self.bytes += parts.iter().map(|part| part.len()).sum::<usize>();
        for (text, forms) in &self.texts {
            let occurs = |form: &String| {
                let mut all = parts.iter();
                all.any(|part| memmem::find(part, form.as_bytes()).is_some())
            };
            if forms.iter().any(occurs) {
                let (method, path) = (request.method.name(), &request.path);
                self.found
                    .push(json!({"text": text, "method": method, "path": path}));
            }
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        json!({"requests": self.requests, "bytes": self.bytes, "found": self.found})
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::http::Method;

    #[test]
    fn a_text_is_found_in_urls_json_and_base64_at_any_offset() {
        let text = "pass\"word-0123";
        let mut search = LeakSearch::default();
        search.add(text);
        let mut bodies = vec![json!({"tags": {"a": text}}).to_string()];
        bodies.extend(["", "a", "ab"].map(|lead| STANDARD_NO_PAD.encode(format!("{lead}{text}!"))));
        for body in bodies {
            let mut request = Request::new(Method::Put, "/a");
            request.body = body.into();
            search.search(&request);
        }
        search.search(&Request::at(Method::Get, "/a?b=pass%22word-0123"));
        search.search(&Request::at(Method::Get, "/a?b=password"));
        assert_eq!((search.requests, search.found.len()), (6, 5));
    }
}
