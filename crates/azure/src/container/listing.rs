//! Reads one page of a container's listing.

use super::{BlobFacts, TRASHED, parse_blob_facts, unreadable_error};
use crate::problem::AzureError;

/// A part of a listing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BlobPage {
    /// The blobs. There may be none although more pages follow.
    pub blobs: Vec<BlobFacts>,
    /// The folders, each with its whole path and a final slash.
    pub folders: Vec<String>,
    /// Where the next page begins.
    pub next: Option<String>,
}

pub(super) fn read_page(body: &str) -> Result<BlobPage, AzureError> {
    // Garbage collection must never take a part of a listing for the whole.
    if !body.trim_end().ends_with("</EnumerationResults>") {
        return Err(unreadable_error("the listing is incomplete"));
    }
    let mut page = BlobPage::default();
    // A name that XML cannot hold has an attribute. The store writes no such name.
    for blob in xml_elements(body, "Blob") {
        if let Some(name) = first_xml_element(blob, "Name") {
            let etag = first_xml_element(blob, "Etag").map(unescape_xml);
            page.blobs.push(parse_blob_facts(
                unescape_xml(name),
                first_xml_element(blob, "Content-Length"),
                first_xml_element(blob, "Last-Modified"),
                etag.as_deref(),
                first_xml_element(blob, TRASHED),
            )?);
        }
    }
    let folders = xml_elements(body, "BlobPrefix").into_iter();
    page.folders = folders
        .filter_map(|folder| first_xml_element(folder, "Name").map(unescape_xml))
        .collect();
    let next = first_xml_element(body, "NextMarker").filter(|marker| !marker.is_empty());
    page.next = next.map(unescape_xml);
    Ok(page)
}

fn xml_elements<'a>(text: &'a str, name: &str) -> Vec<&'a str> {
    let (open, close) = (format!("<{name}>"), format!("</{name}>"));
    let starts = text.split(open.as_str()).skip(1);
    let inside = starts.filter_map(|rest| Some(rest.split_once(close.as_str())?.0));
    inside.collect()
}

fn first_xml_element<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    let rest = text.split_once(&format!("<{name}>"))?.1;
    Some(rest.split_once(&format!("</{name}>"))?.0)
}

fn unescape_xml(text: &str) -> String {
    let entities = [
        ("&lt;", "<"),
        ("&gt;", ">"),
        ("&quot;", "\""),
        ("&apos;", "'"),
        ("&amp;", "&"),
    ];
    let replace = |text: String, (entity, plain): (&str, &str)| text.replace(entity, plain);
    entities.into_iter().fold(text.to_owned(), replace)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_listing_counts_only_if_it_is_whole() {
        let whole = "<EnumerationResults><Blobs><Blob><Name>a&amp;b</Name><Properties>\
            <Last-Modified>Thu, 01 Jan 1970 00:00:09 GMT</Last-Modified><Etag>0x1</Etag>\
            <Content-Length>3</Content-Length></Properties><Metadata /></Blob></Blobs>\
            <NextMarker>2!x</NextMarker></EnumerationResults>";
        let page = read_page(whole).expect("a page");
        assert_eq!(
            (page.blobs[0].name.as_str(), page.blobs[0].size),
            ("a&b", 3)
        );
        assert_eq!(page.next.as_deref(), Some("2!x"));
        for end in 0..whole.len() {
            assert!(read_page(&whole[..end]).is_err(), "{end}");
        }
    }
}
