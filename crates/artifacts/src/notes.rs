//! Named, mutable records shared between workers, such as intents to create cloud resources.
//!
//! These are the store's only mutable records. Each is written atomically, and the last write wins.

use std::io;

use crate::backend::files::make_folder;
use crate::backend::list_all;
use crate::logs::check_part;
use crate::remote::{NoteAct, NoteOutcome};
use crate::store::{ArtifactStore, StoreError};

/// The valid subjects of notes. Each is a directory in the store.
const SUBJECTS: [&str; 1] = ["azure/debts"];
const ENDING: &str = ".json";

impl ArtifactStore {
    /// Reads or changes the notes of a subject.
    ///
    /// # Errors
    /// The subject or name is invalid, or the store cannot be read or written.
    pub fn note(&self, subject: &str, act: NoteAct) -> Result<NoteOutcome, StoreError> {
        if let Some(upstream) = self.upstream() {
            let outcome = upstream.note(subject, act);
            return outcome.map_err(|err| StoreError::Upstream {
                action: "store notes for",
                object: subject.to_owned(),
                err,
            });
        }
        if !SUBJECTS.contains(&subject) {
            return Err(invalid_name_error(subject));
        }
        let store = self.pinned();
        let backend = store.backend();
        let object = |name: &str| match check_part(name) {
            Ok(()) => Ok(format!("{subject}/{name}{ENDING}")),
            Err(_) => Err(invalid_name_error(name)),
        };
        let mut outcome = NoteOutcome::default();
        match act {
            NoteAct::List => {
                let prefix = format!("{subject}/");
                for info in list_all(&*backend, &prefix)? {
                    let name = info.name[prefix.len()..].strip_suffix(ENDING);
                    outcome.names.extend(name.map(str::to_owned));
                }
                outcome.names.sort();
            }
            NoteAct::Read(name) => {
                outcome.text = backend.get(&object(&name)?)?.map(|(_, text)| text)
            }
            NoteAct::Write(name, text) => {
                let name = object(&name)?;
                if let Some(root) = backend.folder() {
                    make_folder(&root.join(subject))?;
                }
                store.write_named(&name, &text)?;
            }
            NoteAct::Remove(name) => drop(backend.delete(&[(object(&name)?, None)])?),
        }
        Ok(outcome)
    }
}

fn invalid_name_error(name: &str) -> StoreError {
    let err = io::Error::new(io::ErrorKind::InvalidInput, "this is not a valid note name");
    StoreError::io("name", name, err)
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use camino::Utf8PathBuf;

    use super::*;

    #[test]
    fn notes_are_written_read_listed_and_removed() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let store = ArtifactStore::open(&root).unwrap();
        let note = |act| store.note("azure/debts", act).unwrap();
        assert_eq!(note(NoteAct::List), NoteOutcome::default());
        assert_eq!(note(NoteAct::Read("a.1".to_owned())).text, None);
        for (name, text) in [("b", "1"), ("a.1", "2"), ("a.1", "3")] {
            note(NoteAct::Write(name.to_owned(), text.into()));
        }
        assert_eq!(note(NoteAct::List).names, ["a.1", "b"]);
        let read = note(NoteAct::Read("a.1".to_owned()));
        assert_eq!(read.text.as_deref(), Some(&b"3"[..]));
        note(NoteAct::Remove("a.1".to_owned()));
        note(NoteAct::Remove("a.1".to_owned()));
        assert_eq!(note(NoteAct::List).names, ["b"]);
    }

    #[test]
    fn a_note_path_cannot_escape_the_notes_directory() {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        let store = ArtifactStore::open(&root).unwrap();
        for (subject, name) in [
            ("chunks", "a"),
            ("azure/debts", "../a"),
            ("azure/debts", ""),
        ] {
            let act = NoteAct::Write(name.to_owned(), Bytes::new());
            assert!(store.note(subject, act).is_err(), "{subject} {name}");
        }
    }
}
