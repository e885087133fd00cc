//! Human-readable cache key inputs. Comparing two of them explains a cache miss.
//!
//! They are stored with the layer's record and are informational only, so long texts are truncated
//! and excess entries dropped.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use oast_artifacts::{Digest, EntryKind, TreeEntry};
use oast_disk::layer::LayerKey;

/// Longer texts are truncated, with a hash of the full text.
const TEXT_BYTES: usize = 160;
/// Maximum size of one key's recorded inputs, excluding files. Beyond it, nothing is recorded.
const PARTS_BYTES: usize = 24 << 10;
/// Maximum size of a key's recorded file list. Beyond it, only the hash of all files is recorded.
const FILES_BYTES: usize = 16 << 10;

type KeyParts = BTreeMap<String, String>;

/// The named inputs of a bake's keys.
#[derive(Debug, Default)]
pub struct KeyInputs(Mutex<BTreeMap<Digest, KeyParts>>);

impl KeyInputs {
    fn keys(&self) -> MutexGuard<'_, BTreeMap<Digest, KeyParts>> {
        // Nothing under this lock panics.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// A key's inputs; empty if they were not recorded.
    pub fn parts_of(&self, key: Digest) -> KeyParts {
        self.keys().get(&key).cloned().unwrap_or_default()
    }

    /// Derives a key that has the inputs of `key` and one more.
    pub(in crate::bake) fn extend_key(&self, key: Digest, name: &str, value: &str) -> Digest {
        let extended = Digest::of(format!("{key}\n{name}\n{value}").as_bytes());
        let mut parts = self.parts_of(key);
        if !parts.is_empty() {
            parts.insert(name.to_owned(), shorten_with_hash(value));
            self.keys().insert(extended, parts);
        }
        extended
    }

    /// Records a key's inputs. `step` is the value of `key.step` before serialization.
    pub(super) fn record(&self, key: &LayerKey<'_>, step: &serde_json::Value) {
        let LayerKey {
            parent,
            engine,
            arch,
            step: _, // Its fields, below.
            env,
            args,
            inputs,
            packages,
            trust_scope,
        } = key;
        let mut parts = KeyParts::new();
        let mut part = |name: &str, value: &str| {
            if !value.is_empty() {
                parts.insert(name.to_owned(), shorten_with_hash(value));
            }
        };
        if let Some(parent) = parent {
            part("layer below", &parent.to_string());
        }
        part("engine version", &engine.to_string());
        part("arch", arch);
        part("package index", packages);
        part("trust", trust_scope);
        for (name, value) in step.as_object().into_iter().flatten() {
            match value {
                serde_json::Value::Null => {}
                serde_json::Value::String(text) => part(&format!("step.{name}"), text),
                other => part(&format!("step.{name}"), &other.to_string()),
            }
        }
        for (kind, map) in [("env", env), ("arg", args)] {
            for (name, value) in *map {
                part(&format!("{kind}.{name}"), value);
            }
        }
        for (name, digest) in *inputs {
            part(&format!("content.{name}"), &digest.to_string());
        }
        if total_size(&parts) <= PARTS_BYTES {
            self.keys().insert(key.digest(), parts);
        }
    }

    /// Adds the files whose contents went into a key, unless there are too many of them.
    pub fn files<'t>(&self, key: Digest, files: impl Iterator<Item = &'t TreeEntry>) {
        let mut parts = KeyParts::new();
        let mut left = FILES_BYTES;
        for entry in files {
            let what = match &entry.kind {
                EntryKind::File {
                    executable, digest, ..
                } => {
                    let mode = if *executable { ", executable" } else { "" };
                    format!("{}{mode}", digest.short())
                }
                EntryKind::Symlink { target } => format!("link to {}", shorten_with_hash(target)),
                EntryKind::EmptyFolder => "empty folder".to_owned(),
            };
            let name = format!("file {}", entry.path);
            let Some(rest) = left.checked_sub(name.len() + what.len()) else {
                return;
            };
            left = rest;
            parts.insert(name, what);
        }
        if let Some(key_parts) = self.keys().get_mut(&key) {
            key_parts.extend(parts);
        }
    }
}

fn total_size(parts: &KeyParts) -> usize {
    let sizes = parts.iter().map(|(name, value)| name.len() + value.len());
    sizes.sum()
}

/// The start of a long text and a hash of all of it.
fn shorten_with_hash(text: &str) -> String {
    if text.len() <= TEXT_BYTES {
        return text.to_owned();
    }
    let start = &text[..text.floor_char_boundary(TEXT_BYTES / 2)];
    format!(
        "{start}... ({} bytes, {})",
        text.len(),
        Digest::of(text.as_bytes()).short()
    )
}

#[cfg(test)]
mod tests {
    use oast_artifacts::{ArtifactStore, FileSource, SourceFile};
    use oast_model::bake::TrustScope;
    use oast_model::pipeline::{Arch, RunStep};

    use super::*;
    use crate::bake::key::{KeyScope, StepEnvironment, for_run_step};

    const SILENT: KeyScope<'_> = KeyScope {
        arch: Arch::Amd64,
        trust: &TrustScope::Protected,
        team: "payments",
        limited: &BTreeMap::new(),
        notes: None,
    };

    fn key(notes: &KeyInputs, command: &str, state: &StepEnvironment) -> Digest {
        let scope = KeyScope {
            notes: Some(notes),
            ..SILENT
        };
        for_run_step(
            scope,
            Digest::of(b"parent"),
            &RunStep::new(command),
            state,
            &[],
        )
    }

    #[test]
    fn key_inputs_are_recorded_by_name() {
        let notes = KeyInputs::default();
        let mut state = StepEnvironment::fresh();
        state.env.insert("A".to_owned(), "1".to_owned());
        let noted = key(&notes, "make", &state);
        let parent = Digest::of(b"parent");
        assert_eq!(
            noted,
            for_run_step(SILENT, parent, &RunStep::new("make"), &state, &[]),
            "noting changes nothing"
        );
        let parts = notes.parts_of(noted);
        assert_eq!(parts["layer below"], parent.to_string());
        assert_eq!(parts["step.run"], "make");
        assert_eq!(parts["env.A"], "1");
        assert_eq!(parts["trust"], "protected");
        assert!(notes.parts_of(Digest::of(b"unknown")).is_empty());
    }

    #[test]
    fn long_inputs_are_truncated_but_stay_distinct_and_oversized_records_are_dropped() {
        let notes = KeyInputs::default();
        let mut state = StepEnvironment::fresh();
        let long = |end: &str| {
            let command = format!("{}{end}", "x".repeat(500));
            notes.parts_of(key(&notes, &command, &state))["step.run"].clone()
        };
        let (one, other) = (long("a"), long("b"));
        assert!(one != other && one.len() < 200, "{one} {other}");
        for number in 0..400 {
            state.env.insert(format!("NAME_{number}"), "v".repeat(150));
        }
        assert!(notes.parts_of(key(&notes, "make", &state)).is_empty());
    }

    #[test]
    fn files_are_noted_by_path_with_content_and_mode() {
        let folder = tempfile::tempdir().unwrap();
        let store = ArtifactStore::open(camino::Utf8Path::from_path(folder.path()).unwrap());
        let store = store.unwrap();
        let file = |path: &str, text: &str, executable| SourceFile {
            path: path.to_owned(),
            source: FileSource::Bytes {
                bytes: text.as_bytes().to_vec(),
                executable,
            },
        };
        let link = SourceFile {
            path: "web/link".to_owned(),
            source: FileSource::Symlink {
                target: "index.html".to_owned(),
            },
        };
        let tree = |files: Vec<SourceFile>| {
            let stored = store.put_files(files).unwrap();
            store.tree(stored.blob).unwrap()
        };
        let small = tree(vec![
            file("web/index.html", "hello", false),
            file("web/run.sh", "hello", true),
            link,
            file("other", "hello", false),
        ]);
        let notes = KeyInputs::default();
        let noted = key(&notes, "make", &StepEnvironment::fresh());
        notes.files(noted, small.under("web"));
        let parts = notes.parts_of(noted);
        let content = Digest::of(b"hello").short().to_string();
        assert_eq!(parts["file web/index.html"], content);
        assert_eq!(parts["file web/run.sh"], format!("{content}, executable"));
        assert_eq!(parts["file web/link"], "link to index.html");
        assert!(!parts.contains_key("file other"));

        let many = (0..2_000).map(|at| file(&format!("web/{at}"), "x", false));
        let many = tree(many.collect());
        let crowded = key(&notes, "make all", &StepEnvironment::fresh());
        notes.files(crowded, many.under("web"));
        let parts = notes.parts_of(crowded);
        assert_eq!(parts["step.run"], "make all");
        assert!(!parts.keys().any(|name| name.starts_with("file ")));
    }
}
