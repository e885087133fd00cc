//! What a Repository needs besides its own credentials to reach its servers: LFS logins and SSH
//! host keys.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::format::*;
use crate::pipeline::SecretRef;

/// The prefixes of the key types that OpenSSH has.
const KEY_TYPES: [&str; 3] = ["ssh-", "ecdsa-", "sk-"];

/// A login for a Git LFS server.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "an LFS server",
    schema = "LfsServer",
    hint(
        "host",
        "use `url` instead, with a value such as `https://lfs.example.com`"
    ),
    hint("secret token password", "use `credentials: { secret: NAME }` instead")
)]
pub struct LfsLogin {
    /// Scheme, host and port of the server, such as `https://lfs.example.com`.
    #[key(FixedText(read_origin))]
    #[since(Feature::RemoteAccess)]
    pub url: String,
    /// Secret with a token or `USER:PASSWORD` for that server.
    #[since(Feature::RemoteAccess, unless = |_: &SecretRef| false)]
    pub credentials: SecretRef,
}

/// The settings of a Repository that a source task receives.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RemoteAccess {
    /// The logins for LFS servers.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub lfs: Vec<LfsLogin>,
    /// The accepted SSH host keys, each as `TYPE KEY`. Empty: the first key seen is trusted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_keys: Vec<String>,
    /// For the submodules of a hosted repository: the URLs of its team's hosted repositories, by name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hosted: BTreeMap<String, String>,
}

impl RemoteAccess {
    /// Whether the Repository has none of these settings.
    pub fn is_empty(&self) -> bool {
        self.lfs.is_empty() && self.host_keys.is_empty() && self.hosted.is_empty()
    }
}

/// Reads a URL without a path, because a login applies to the whole server.
fn read_origin(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "an LFS server address")?;
    let origin = text.trim_end_matches('/');
    let mut schemes = ["https://", "http://"].into_iter();
    let host = schemes.find_map(|scheme| origin.strip_prefix(scheme));
    let is_plain = |c: char| c.is_ascii_alphanumeric() || ".-_:[]".contains(c);
    if host.is_some_and(|host| !host.is_empty() && host.chars().all(is_plain)) {
        return Some(origin.to_owned());
    }
    // Do not echo the URL: it may contain a password.
    let message = "an LFS server address can have only a scheme, a host and a port";
    let hint = "use the form https://lfs.example.com; the path is read from .lfsconfig";
    reader.error_hint(DiagnosticCode::Address, node.place, message, hint);
    None
}

/// Reads `TYPE KEY`. The host that `ssh-keyscan` prints before it, and a comment, are dropped.
pub(super) fn read_host_key(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "an SSH host key")?;
    let words: Vec<&str> = text.split_whitespace().collect();
    let is_type = |word: &str| {
        let is_plain = |c: char| c.is_ascii_alphanumeric() || "-@.".contains(c);
        KEY_TYPES.iter().any(|prefix| word.starts_with(prefix)) && word.chars().all(is_plain)
    };
    let is_key = |word: &str| {
        let is_base64 = |c: char| c.is_ascii_alphanumeric() || "+/=".contains(c);
        word.starts_with("AAAA") && word.chars().all(is_base64)
    };
    let mut pairs = words.windows(2);
    let key_pair = pairs.find(|pair| is_type(pair[0]) && is_key(pair[1]));
    if key_pair.is_none() {
        // Do not echo the text: it may be a private key.
        let hint =
            "copy a line from the output of `ssh-keyscan HOST`, such as `ssh-ed25519 AAAAC3Nz...`";
        let message = "this is not a public SSH host key";
        reader.error_hint(DiagnosticCode::Address, node.place, message, hint);
    }
    key_pair.map(|pair| pair.join(" "))
}
