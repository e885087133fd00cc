//! The name of a container image, with Docker's rules for short names.

use std::fmt;
use std::net::Ipv6Addr;
use std::str::FromStr;

/// The registry of names without a host.
pub const DOCKER_HUB: &str = "docker.io";
/// Other names of [`DOCKER_HUB`].
const DOCKER_HUB_ALIASES: [&str; 2] = ["index.docker.io", "registry-1.docker.io"];
/// The maximum length of a host together with a repository.
const NAME_BYTES_MAX: usize = 255;
/// The maximum length of a tag.
const TAG_BYTES_MAX: usize = 128;

/// `[HOST/]REPOSITORY[:TAG][@DIGEST]`, with its defaults filled in.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ImageReference {
    /// The registry in lowercase, with its port if it has one.
    pub host: String,
    /// The repository, such as `library/node`.
    pub repository: String,
    /// The tag. It is `latest` if neither a tag nor a digest was given.
    pub tag: Option<String>,
    /// `sha256:...`. It takes precedence over the tag.
    pub digest: Option<String>,
}

impl FromStr for ImageReference {
    /// Continues a sentence that starts with the text.
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains("://") {
            return Err("is a URL: use HOST/REPOSITORY:TAG, without the scheme".to_owned());
        }
        let (rest, digest) = match text.split_once('@') {
            Some((rest, digest)) => (rest, Some(digest)),
            None => (text, None),
        };
        if digest.is_some_and(|digest| !is_image_digest(digest)) {
            return Err(
                "has an invalid digest: use `@sha256:` followed by 64 lowercase hexadecimal digits"
                    .to_owned(),
            );
        }
        let (name, tag) = match rest.rsplit_once(':') {
            Some((name, tag)) if !tag.contains('/') => (name, Some(tag)),
            _ => (rest, None),
        };
        if tag.is_some_and(|tag| !is_tag(tag)) {
            return Err(format!(
                "has an invalid tag: use 1 to {TAG_BYTES_MAX} letters, digits, `_`, `.` and `-`"
            ));
        }
        if name.len() > NAME_BYTES_MAX {
            return Err(format!("has a name longer than {NAME_BYTES_MAX} bytes"));
        }
        let (host, repository) = match name.split_once('/') {
            Some((first, rest)) if names_a_host(first) => {
                let host = registry_host(first);
                (host.ok_or("has an invalid host or port")?, rest)
            }
            _ => (DOCKER_HUB.to_owned(), name),
        };
        if !repository.split('/').all(is_path_component) {
            return Err(match repository.contains(char::is_uppercase) {
                true => "has uppercase letters in its repository name: use lowercase",
                false => {
                    "is not a valid image reference: use a form such as node:22 or \
                    registry.example.com/shop/web:1.4"
                }
            }
            .to_owned());
        }
        let repository = match host == DOCKER_HUB && !repository.contains('/') {
            true => format!("library/{repository}"),
            false => repository.to_owned(),
        };
        let default_tag = digest.is_none().then_some("latest");
        Ok(ImageReference {
            host,
            repository,
            tag: tag.or(default_tag).map(str::to_owned),
            digest: digest.map(str::to_owned),
        })
    }
}

impl fmt::Display for ImageReference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", self.host, self.repository)?;
        if let Some(tag) = &self.tag {
            write!(f, ":{tag}")?;
        }
        match &self.digest {
            Some(digest) => write!(f, "@{digest}"),
            None => Ok(()),
        }
    }
}

/// The canonical form of a registry's `HOST[:PORT]`, or `None` if it is invalid.
pub fn registry_host(text: &str) -> Option<String> {
    let host = text.to_ascii_lowercase();
    let is_port = |port: &str| !port.starts_with(['+', '0']) && port.parse::<u16>().is_ok();
    let name = match host.rsplit_once(':') {
        Some((name, port)) if is_port(port) => name,
        _ => host.as_str(),
    };
    let is_label = |label: &str| {
        let is_plain = label
            .bytes()
            .all(|b| b.is_ascii_alphanumeric() || b == b'-');
        is_plain && !label.is_empty() && !label.starts_with('-') && !label.ends_with('-')
    };
    let in_brackets = name.strip_prefix('[');
    let is_valid = match in_brackets.and_then(|rest| rest.strip_suffix(']')) {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None => name.split('.').all(is_label),
    };
    if DOCKER_HUB_ALIASES.contains(&host.as_str()) {
        return Some(DOCKER_HUB.to_owned());
    }
    is_valid.then_some(host)
}

/// Whether a text is `sha256:` and 64 lowercase hexadecimal digits.
pub fn is_image_digest(text: &str) -> bool {
    let is_digit = |b: u8| matches!(b, b'0'..=b'9' | b'a'..=b'f');
    let digits = text.strip_prefix("sha256:");
    digits.is_some_and(|digits| digits.len() == 64 && digits.bytes().all(is_digit))
}

/// Whether the first part of a name is a registry and not a Docker Hub account.
fn names_a_host(first: &str) -> bool {
    first == "localhost" || first.contains(['.', ':'])
}

fn is_tag(tag: &str) -> bool {
    let is_allowed = |b: u8| b.is_ascii_alphanumeric() || b"_.-".contains(&b);
    (1..=TAG_BYTES_MAX).contains(&tag.len())
        && !tag.starts_with(['.', '-'])
        && tag.bytes().all(is_allowed)
}

/// Lowercase words that are joined by `.`, `_`, `__` or any number of `-`.
fn is_path_component(part: &str) -> bool {
    let is_word = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit();
    let is_separator =
        |text: &str| matches!(text, "." | "_" | "__") || text.bytes().all(|b| b == b'-');
    part.starts_with(is_word) && part.ends_with(is_word) && part.split(is_word).all(is_separator)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn short_names_are_completed_as_docker_does() {
        let digest = format!("sha256:{}", "ab".repeat(32));
        for (text, full) in [
            ("node", "docker.io/library/node:latest"),
            ("node:22-slim", "docker.io/library/node:22-slim"),
            ("acme/web", "docker.io/acme/web:latest"),
            ("index.docker.io/node:1", "docker.io/library/node:1"),
            ("localhost/web", "localhost/web:latest"),
            ("localhost:5000", "docker.io/library/localhost:5000"),
            ("Hub.Test:5000/a/b__c--d", "hub.test:5000/a/b__c--d:latest"),
            ("[::1]:5000/web:V1.2", "[::1]:5000/web:V1.2"),
            ("a.test/web@D", "a.test/web@D"),
            ("web:1@D", "docker.io/library/web:1@D"),
        ] {
            let parsed: ImageReference = text.replace('D', &digest).parse().expect(text);
            assert_eq!(parsed.to_string(), full.replace('D', &digest));
            assert_eq!(parsed.to_string().parse(), Ok(parsed));
        }
    }

    #[test]
    fn each_mistake_is_named() {
        for (text, expected) in [
            ("", "is not a valid image"),
            ("https://hub.test/web", "without the scheme"),
            ("Node:22", "uppercase"),
            ("node:", "invalid tag"),
            ("node:-1", "invalid tag"),
            ("node:2 2", "invalid tag"),
            ("node@sha256:abc", "invalid digest"),
            ("hub.test:99999/web", "invalid host"),
            ("hub..test/web", "invalid host"),
            ("hub.test/a/../b", "is not a valid image"),
            ("hub.test/a//b", "is not a valid image"),
            ("hub.test/a?b", "is not a valid image"),
            ("a___b", "is not a valid image"),
        ] {
            let error = text.parse::<ImageReference>().expect_err(text);
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
