//! The inventory that Packer writes for a play.

use std::fmt::Write as _;

use super::mapper::{BuildMapper, MapResult};
use crate::settings::BlockSettings;

/// The name of Packer's machine for `ansible`.
const ALIAS: &str = "default";

/// The one host of a play, and the groups.
#[derive(Debug)]
pub(super) struct PlayInventory {
    host: String,
    groups: Vec<String>,
    empty_groups: Vec<String>,
}

impl PlayInventory {
    /// Reads a provisioner's settings. Returns `None` if the farm accepts no inventories yet.
    pub(super) fn read(
        mapper: &mut BuildMapper<'_>,
        settings: &BlockSettings,
    ) -> MapResult<Option<Self>> {
        if !mapper.has_logins {
            return Ok(None);
        }
        let host = match settings.label.as_str() {
            "ansible-local" => Some("127.0.0.1".to_owned()),
            _ => mapper.text(settings, "host_alias")?,
        };
        let host = host.filter(|host| !host.is_empty());
        let host = host.unwrap_or_else(|| ALIAS.to_owned());
        let mut groups = mapper.texts(settings, "groups")?;
        for list in mapper.texts(settings, "inventory_groups")? {
            groups.extend(list.split(',').map(|group| group.trim().to_owned()));
        }
        groups.retain(|group| !group.is_empty());
        // `hosts: default` always means the image.
        if host != ALIAS && !groups.iter().any(|group| group == ALIAS) {
            groups.push(ALIAS.to_owned());
        }
        Ok(Some(Self {
            host,
            groups,
            empty_groups: mapper.texts(settings, "empty_groups")?,
        }))
    }

    /// The host's name, followed by those of its groups.
    pub(super) fn names(&self) -> Vec<String> {
        let names = std::iter::once(&self.host).chain(&self.groups);
        names.cloned().collect()
    }

    /// The inventory in INI format.
    pub(super) fn text(&self) -> String {
        let mut text = format!("{}\n", self.host);
        for group in &self.groups {
            let _ = writeln!(text, "[{group}]\n{}", self.host);
        }
        for group in &self.empty_groups {
            let _ = writeln!(text, "[{group}]");
        }
        text
    }
}
