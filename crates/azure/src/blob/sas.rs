//! A blob URL with a shared access signature (SAS).

use std::fmt;

use oast_daemon::secret::Secret;
use url::{Host, Url};

/// A URL with a shared access signature.
#[derive(Clone)]
pub struct SasUrl {
    address: Url,
    signature: Secret<String>,
}

/// Shows the address but hides the signature.
impl fmt::Debug for SasUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Link({}?***)", self.address)
    }
}

/// Why a SAS URL is invalid. The input is not included, because it may contain a signature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LinkError {
    /// Not a valid URL.
    #[error("the blob's SAS URL is not a valid URL")]
    Address,
    /// The URL has no signature.
    #[error("the blob's SAS URL has no signature: it must end with ?sv=...&sig=...")]
    Unsigned,
    /// The URL does not use TLS.
    #[error("the blob's SAS URL must use https to protect its signature")]
    Clear,
}

impl SasUrl {
    /// Parses a SAS URL as Azure returns it. Plain HTTP is allowed only for loopback.
    ///
    /// # Errors
    /// The input is not a valid SAS URL.
    pub fn new(link: &str) -> Result<SasUrl, LinkError> {
        let mut address = Url::parse(link).map_err(|_| LinkError::Address)?;
        let near = match address.host() {
            Some(Host::Ipv4(address)) => address.is_loopback(),
            Some(Host::Ipv6(address)) => address.is_loopback(),
            Some(Host::Domain(name)) => name == "localhost",
            None => return Err(LinkError::Address),
        };
        if address.scheme() != "https" && !(near && address.scheme() == "http") {
            return Err(LinkError::Clear);
        }
        let signed = address.query_pairs().any(|(name, _)| name == "sig");
        let query = address.query().filter(|_| signed);
        let signature = Secret::new(query.ok_or(LinkError::Unsigned)?.to_owned());
        address.set_query(None);
        address.set_fragment(None);
        Ok(SasUrl { address, signature })
    }

    /// The URL without the signature.
    #[must_use]
    pub fn address(&self) -> &Url {
        &self.address
    }

    /// The full signed URL with extra query parameters. Used only where the request is sent.
    pub(super) fn signed_url(&self, query: &str) -> Url {
        let mut whole = self.address.clone();
        let signature = self.signature.expose();
        match query {
            "" => whole.set_query(Some(signature)),
            query => whole.set_query(Some(&format!("{query}&{signature}"))),
        }
        whole
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sas_url_needs_tls_and_prints_without_its_signature() {
        let disk =
            "https://md-impexp-1.z37.blob.storage.azure.net/c/abcd?sv=2018-03-28&sig=AAAA%3D";
        let link = SasUrl::new(disk).expect("a link");
        let shown = format!("{link:?}");
        assert_eq!(
            shown,
            "Link(https://md-impexp-1.z37.blob.storage.azure.net/c/abcd?***)"
        );
        assert_eq!(link.signed_url("").as_str(), disk);
        assert!(
            link.signed_url("comp=page")
                .as_str()
                .ends_with("abcd?comp=page&sv=2018-03-28&sig=AAAA%3D")
        );
        for (wrong, why) in [
            ("https://h/c/b", LinkError::Unsigned),
            ("https://h/c/b?sv=1", LinkError::Unsigned),
            ("http://h/c/b?sig=1", LinkError::Clear),
            ("nonsense", LinkError::Address),
        ] {
            assert_eq!(SasUrl::new(wrong).map(|_| ()), Err(why), "{wrong}");
        }
        assert!(SasUrl::new("http://127.0.0.1:10000/c/b?sig=1").is_ok());
    }
}
