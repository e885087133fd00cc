//! A container's URL, which is safe to send credentials to and to print.

use std::fmt;

use url::{Host, Url};

/// The address of a container.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ContainerUrl(Url);

/// Why a container's URL cannot be used. The input is omitted, because it may hold a signature.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ContainerUrlError {
    /// It is not the URL of a container.
    #[error("it is not a container URL: use https://ACCOUNT.blob.core.windows.net/CONTAINER")]
    Form,
    /// It holds what may be a secret.
    #[error(
        "the URL must not contain a query string or a user name: remove it, and put the signature \
         in `store_azure.sas_file`"
    )]
    Secret,
    /// It does not use TLS.
    #[error("the URL must use https because it receives credentials")]
    Clear,
    /// Its host is not a storage account.
    #[error(
        "the URL's host does not end with .{0}: correct it, or set `store_azure.cloud` for another cloud"
    )]
    Host(String),
}

impl ContainerUrl {
    /// Accepts a container of the cloud with this storage suffix, or of an emulator on this machine.
    ///
    /// # Errors
    /// The URL is malformed, or credentials must not be sent there.
    pub fn new(text: &str, suffix: &str) -> Result<ContainerUrl, ContainerUrlError> {
        let url = Url::parse(text.trim_end_matches('/')).map_err(|_| ContainerUrlError::Form)?;
        if url.query().is_some() || !url.username().is_empty() || url.password().is_some() {
            return Err(ContainerUrlError::Secret);
        }
        let is_near = match url.host().ok_or(ContainerUrlError::Form)? {
            Host::Ipv4(address) => address.is_loopback(),
            Host::Ipv6(address) => address.is_loopback(),
            Host::Domain(name) => name == "localhost",
        };
        if url.scheme() != "https" && !(is_near && url.scheme() == "http") {
            return Err(ContainerUrlError::Clear);
        }
        let host = url.host_str().unwrap_or_default();
        if !is_near && !host.ends_with(&format!(".{suffix}")) {
            return Err(ContainerUrlError::Host(suffix.to_owned()));
        }
        let parts: Vec<&str> = url.path().split('/').skip(1).collect();
        // An emulator has the account's name in the path.
        let is_container = match parts[..] {
            [container] => is_container_name(container),
            [_, container] => is_near && is_container_name(container),
            _ => false,
        };
        match is_container && url.fragment().is_none() {
            true => Ok(ContainerUrl(url)),
            false => Err(ContainerUrlError::Form),
        }
    }

    /// The URL of a blob, or without a name that of the container.
    pub(super) fn blob(&self, name: &str) -> Url {
        let mut url = self.0.clone();
        if let (Ok(mut path), false) = (url.path_segments_mut(), name.is_empty()) {
            path.extend(name.split('/'));
        }
        url
    }
}

impl fmt::Display for ContainerUrl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

fn is_container_name(name: &str) -> bool {
    let is_plain = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (3..=63).contains(&name.len()) && name.chars().all(is_plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_go_only_to_a_container_of_the_cloud_or_of_this_machine() {
        let parse = |text: &str| ContainerUrl::new(text, "core.windows.net");
        let url = parse("https://acme.blob.core.windows.net/oast/").expect("a container");
        assert_eq!(
            url.blob("logs/a b").as_str(),
            "https://acme.blob.core.windows.net/oast/logs/a%20b"
        );
        assert!(parse("http://127.0.0.1:10000/devstoreaccount1/oast").is_ok());
        let other = ContainerUrlError::Host("core.windows.net".to_owned());
        for (rest, why) in [
            ("", ContainerUrlError::Form),
            ("/oast/chunks", ContainerUrlError::Form),
            ("/Oast", ContainerUrlError::Form),
            ("/oast?sig=secret", ContainerUrlError::Secret),
            (".example.com/oast", other),
        ] {
            let text = format!("https://acme.blob.core.windows.net{rest}");
            assert_eq!(parse(&text), Err(why), "{text}");
        }
        let clear = parse("http://acme.blob.core.windows.net/oast");
        assert_eq!(clear, Err(ContainerUrlError::Clear));
    }
}
