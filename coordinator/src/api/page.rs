//! Pagination: page sizes and page tokens.
//!
//! A token holds the last item returned and a hash of the list's filter. The next page starts after
//! that item, so members keep no cursor state.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use oast_model::codec;
use oast_model::digest::Digest;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tonic::Status;

use super::status;

/// Default number of items per page.
pub(super) const PAGE: usize = 50;
/// Maximum items per page.
pub(super) const PAGE_MAX: usize = 500;
/// Maximum length of a page token.
const TOKEN_MAX: usize = 512;

/// Which list a token belongs to.
type ListFilter = [u8; 8];

/// Hashes all parameters that filter or order a list.
fn filter_hash(of: &impl Serialize) -> ListFilter {
    let digest = Digest::of(&codec::encode(of));
    let mut filter = [0; 8];
    filter.copy_from_slice(&digest.as_bytes()[..8]);
    filter
}

/// The page size, after applying the default and the maximum.
pub(super) fn effective_page_size(requested_size: u32, usual: usize, most: usize) -> usize {
    match usize::try_from(requested_size).unwrap_or(most) {
        0 => usual,
        requested_size => requested_size.min(most),
    }
}

/// The requested page of a list.
pub(super) struct PageRequest<T> {
    of: ListFilter,
    /// The last item of the previous page; none for the first page.
    pub(super) last: Option<T>,
    /// The page size.
    pub(super) size: usize,
}

impl<T: Serialize + DeserializeOwned> PageRequest<T> {
    /// Reads the page parameters. `of` identifies the list by its name and filters.
    pub(super) fn read(of: &impl Serialize, token: &str, size: usize) -> Result<Self, Status> {
        let of = filter_hash(of);
        let last = decode_page_token(token, of)?;
        Ok(PageRequest { of, last, size })
    }

    /// The token for the next page, given this page's `last` item; empty if there is none.
    pub(super) fn next(&self, last: Option<T>) -> String {
        last.map_or_else(String::new, |last| encode_page_token(&last, self.of))
    }
}

/// Encodes a token for the items after `last`.
fn encode_page_token(last: &impl Serialize, filter: ListFilter) -> String {
    URL_SAFE_NO_PAD.encode(codec::encode(&(filter, last)))
}

/// Decodes the position in a token; none for the first page.
fn decode_page_token<T: DeserializeOwned>(
    token: &str,
    filter: ListFilter,
) -> Result<Option<T>, Status> {
    if token.is_empty() {
        return Ok(None);
    }
    let wrong =
        || status::invalid_field("page_token", "the page token was not issued by this farm");
    if token.len() > TOKEN_MAX {
        return Err(wrong());
    }
    let bytes = URL_SAFE_NO_PAD.decode(token).map_err(|_| wrong())?;
    let (of, last): (ListFilter, T) = codec::decode(&bytes).map_err(|_| wrong())?;
    if of != filter {
        let message =
            "the page token belongs to a different query: use the same filters for every page";
        return Err(status::invalid_field("page_token", message));
    }
    Ok(Some(last))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_token_is_valid_only_for_the_list_that_issued_it() {
        let (web, api) = (filter_hash(&("web", true)), filter_hash(&("api", true)));
        let made = encode_page_token(&42_u64, web);
        assert_eq!(decode_page_token::<u64>(&made, web).unwrap(), Some(42));
        assert_eq!(decode_page_token::<u64>("", web).unwrap(), None);
        for (text, of) in [
            (made.as_str(), api),
            ("r-1@web/true", web),
            ("AAAA", web),
            (&"A".repeat(1000), web),
        ] {
            let status = decode_page_token::<u64>(text, of).expect_err(text);
            assert_eq!(status.code(), tonic::Code::InvalidArgument, "{text}");
        }
    }

    #[test]
    fn sizes_are_bounded() {
        let sizes =
            [0, 1, 500, 501, u32::MAX].map(|asked| effective_page_size(asked, PAGE, PAGE_MAX));
        assert_eq!(sizes, [50, 1, 500, 500, 500]);
    }
}
