//! The folders that a commit's `ansible.cfg` names.

use super::tree_path::{join_path, normal_path};
use crate::pipeline::AnsibleStep;

/// The path settings in the user's `ansible.cfg` that the step also sets.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AnsibleConfig {
    /// The file in the commit.
    pub file: String,
    /// `roles_path`.
    pub roles: Vec<ConfiguredPath>,
    /// `collections_path`.
    pub collections: Vec<ConfiguredPath>,
}

/// One entry of a search path.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConfiguredPath {
    /// A path in the commit, relative to its root.
    Commit(String),
    /// In the image.
    Image(String),
}

impl AnsibleConfig {
    /// The locations where Ansible would find the file: its working directory, or else next to the
    /// playbook, where users usually run it.
    pub fn candidate_paths(play: &AnsibleStep) -> [String; 2] {
        let beside = play.playbook.rsplit_once('/');
        let beside = beside.map_or("", |(folder, _)| folder);
        [normal_path(play.folder()), normal_path(beside)]
            .map(|folder| join_path(folder, "ansible.cfg"))
    }

    /// Finds and parses the configuration of a step. `read` returns a file of the commit.
    pub fn find(play: &AnsibleStep, read: impl Fn(&str) -> Option<Vec<u8>>) -> Option<Self> {
        Self::candidate_paths(play).into_iter().find_map(|path| {
            let text = read(&path)?;
            Some(Self::parse(&path, &String::from_utf8_lossy(&text)))
        })
    }

    /// Reads the file; `path` is where it is in the commit.
    pub fn parse(path: &str, text: &str) -> AnsibleConfig {
        let mut config = AnsibleConfig {
            file: path.to_owned(),
            ..AnsibleConfig::default()
        };
        let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
        let mut section = "";
        for line in text.lines().map(str::trim) {
            if let Some(name) = line.strip_prefix('[') {
                section = name.trim_end_matches(']').trim();
            }
            let Some((key, value)) = line.split_once(['=', ':']) else {
                continue;
            };
            let places = match (section, key.trim()) {
                ("defaults", "roles_path") => &mut config.roles,
                ("defaults", "collections_path" | "collections_paths") => &mut config.collections,
                _ => continue,
            };
            // An inline comment starts with a space and a semicolon.
            let value = value.split(" ;").next().unwrap_or_default().trim();
            let paths = value
                .split(':')
                .map(str::trim)
                .filter(|place| !place.is_empty());
            places.extend(paths.filter_map(|place| ConfiguredPath::parse(folder, place)));
        }
        config
    }

    /// Folders of the commit that it names.
    pub fn folders(&self) -> impl Iterator<Item = &str> {
        let places = self.roles.iter().chain(&self.collections);
        places.filter_map(|place| match place {
            ConfiguredPath::Commit(path) => Some(path.as_str()),
            ConfiguredPath::Image(_) => None,
        })
    }
}

impl ConfiguredPath {
    /// Returns `None` for a path outside the commit.
    fn parse(folder: &str, text: &str) -> Option<ConfiguredPath> {
        let text = text.strip_prefix("{{CWD}}/").unwrap_or(text);
        if text.starts_with(['/', '~', '$', '{']) {
            return Some(ConfiguredPath::Image(text.to_owned()));
        }
        let mut parts: Vec<&str> = folder.split('/').filter(|part| !part.is_empty()).collect();
        for part in text.split('/') {
            match part {
                "" | "." => {}
                ".." => drop(parts.pop()?),
                part => parts.push(part),
            }
        }
        Some(ConfiguredPath::Commit(parts.join("/")))
    }
}
