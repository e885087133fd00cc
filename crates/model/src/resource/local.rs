//! `spec.local`: the settings of a fleet on the local cloud.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::ProviderKind;
use crate::document::YamlKey;
use crate::format::*;
use crate::units::ByteSize;

/// The maximum number of entries in `connect`.
const CONNECTIONS_MAX: usize = 32;
/// systemd and its journal do not start with less.
const MEMORY_MIN: ByteSize = ByteSize::from_bytes(32 << 20);

/// The settings of a fleet's instances on the local cloud.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`local`", check = check_connection_count(connect))]
pub struct LocalInstances {
    /// Ports on each instance's loopback address, and the `HOST:PORT` to which the local cloud
    /// forwards each. The local cloud's `permit.connect` must list the targets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`connect`", FixedText(read_target), check_port))]
    #[since(Feature::LocalOptions)]
    pub connect: BTreeMap<String, String>,
    /// Memory limit of each instance, from its next start. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(SizeFormat(read_memory))]
    #[since(Feature::LocalOptions)]
    pub memory: Option<ByteSize>,
}

impl LocalInstances {
    /// Each port of `connect` with its target.
    pub fn connections(&self) -> impl Iterator<Item = (u16, &str)> {
        let entries = self.connect.iter();
        entries.filter_map(|(port, target)| Some((parse_port(port)?, target.as_str())))
    }
}

/// Accepts only the usual spelling, so that two keys cannot be the same port.
fn parse_port(text: &str) -> Option<u16> {
    let port: u16 = text.parse().ok()?;
    (port != 0 && port.to_string() == text).then_some(port)
}

pub(super) fn read_local(
    reader: &mut DocumentReader,
    node: &YamlNode,
    provider: Option<ProviderKind>,
) -> Option<LocalInstances> {
    if provider == Some(ProviderKind::Azure) {
        let message = "a fleet on Azure does not support `local`";
        let hint = "remove it: instances can already reach their subnet, and `azure.size` sets \
            their memory";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
        return None;
    }
    LocalInstances::FORMAT.read(reader, node)
}

fn check_port(reader: &mut DocumentReader, key: &YamlKey, _: &YamlNode) {
    if parse_port(&key.text).is_none() {
        let message = format!("`{}` is not a valid port", shorten_for_message(&key.text));
        let hint = "use the instance's port as the key: `5432: \"10.0.0.5:5432\"`";
        reader.error_hint(DiagnosticCode::Address, key.place, message, hint);
    }
}

fn read_target(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a target")?.to_ascii_lowercase();
    let text = match text.strip_prefix("localhost:") {
        Some(port) => format!("127.0.0.1:{port}"),
        None => text,
    };
    let is_label = |label: &str| {
        let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
        !label.is_empty() && label.bytes().all(is_plain)
    };
    let is_valid = match (text.parse::<SocketAddr>(), text.rsplit_once(':')) {
        (Ok(address), _) => address.port() != 0 && !address.ip().is_unspecified(),
        (Err(_), Some((host, port))) => {
            let is_name = host.contains(|c: char| c.is_ascii_alphabetic());
            is_name && host.split('.').all(is_label) && parse_port(port).is_some()
        }
        (Err(_), None) => false,
    };
    if is_valid {
        return Some(text);
    }
    // The text is not repeated, because a database's URL can hold a password.
    let message = "a target must be a host and a port";
    let hint = "use the form `10.0.0.5:5432` or `db.example.com:5432`, without a scheme or user";
    reader.error_hint(DiagnosticCode::Address, node.place, message, hint);
    None
}

fn read_memory(reader: &mut DocumentReader, node: &YamlNode) -> Option<ByteSize> {
    let size = reader.size(node, "a memory limit")?;
    if size < MEMORY_MIN {
        let message =
            format!("an instance must have at least {MEMORY_MIN} of memory, found {size}");
        reader.error(DiagnosticCode::OutOfRange, node.place, message);
        return None;
    }
    Some(size)
}

fn check_connection_count(
    reader: &mut DocumentReader,
    node: &YamlNode,
    connect: &BTreeMap<String, String>,
) {
    if connect.len() > CONNECTIONS_MAX {
        let message = format!("`connect` can have at most {CONNECTIONS_MAX} ports");
        reader.error(
            DiagnosticCode::OutOfRange,
            node.place_of("connect"),
            message,
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<LocalInstances, String> {
        let (mut reader, documents) = DocumentReader::open("farm.yaml", text);
        let value = read_local(&mut reader, &documents[0], Some(ProviderKind::Local));
        match reader.finish().first() {
            Some(problem) => Err(problem.message.clone()),
            None => Ok(value.expect("there is no problem")),
        }
    }

    #[test]
    fn targets_are_addresses_or_names() {
        let text = "{ connect: { 25: 'Mail.Lab:587', 5432: 'localhost:6432', 6379: '[::1]:6379' }, memory: 64MiB }";
        let local = read(text).expect("valid");
        let expected = [
            (25, "mail.lab:587"),
            (5432, "127.0.0.1:6432"),
            (6379, "[::1]:6379"),
        ];
        assert_eq!(local.connections().collect::<Vec<_>>(), expected);
        assert_eq!(local.memory, Some(ByteSize::from_bytes(64 << 20)));
    }

    #[test]
    fn mistakes_are_named_without_repeating_a_password() {
        for (text, expected) in [
            ("connect: { db: 'a:1' }", "`db` is not a valid port"),
            ("connect: { 080: 'a:1' }", "`080` is not a valid port"),
            ("connect: { 1: db }", "a target must be a host and a port"),
            (
                "connect: { 1: '0.0.0.0:1' }",
                "a target must be a host and a port",
            ),
            (
                "connect: { 1: '127.1:1' }",
                "a target must be a host and a port",
            ),
            (
                "connect: { 1: 'pg://a:hunter2@db:1' }",
                "a target must be a host and a port",
            ),
            (
                "memory: 1MiB",
                "an instance must have at least 32MiB of memory, found 1MiB",
            ),
        ] {
            assert_eq!(read(text), Err(expected.to_owned()), "{text}");
        }
    }
}
