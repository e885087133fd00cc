//! Line endings of the script files that `run` steps execute.

use oast_artifacts::{ArtifactStore, Digest, SourceTree};
use oast_model::pipeline::RunStep;
use oast_model::source::tree_path::normal_path;

/// The largest script.
pub const SCRIPT_BYTES_MAX: u64 = 1 << 20;

/// Removes a byte order mark and converts CRLF to LF, because a CR would become part of words and
/// of the interpreter's name. Data with a zero byte is binary and stays unchanged.
pub fn unix_text(mut script: Vec<u8>) -> Vec<u8> {
    const MARK: &[u8] = b"\xef\xbb\xbf";
    if script.contains(&0) {
        return script;
    }
    if script.starts_with(MARK) {
        script.drain(..MARK.len());
    }
    let mut unix = Vec::with_capacity(script.len());
    for (place, byte) in script.iter().enumerate() {
        if *byte != b'\r' || script.get(place + 1) != Some(&b'\n') {
            unix.push(*byte);
        }
    }
    unix
}

/// The additional cache key input of a step whose script is converted, which separates its layer
/// from one that the unconverted script produced.
pub fn conversion_input(
    store: &ArtifactStore,
    tree: &SourceTree,
    run: &RunStep,
) -> Option<(String, Digest)> {
    let path = normal_path(run.script.as_deref()?);
    // The step itself reports an unreadable script.
    let text = store.read_file(tree, path, SCRIPT_BYTES_MAX).ok()?;
    (unix_text(text.clone()) != text).then(|| ("line ends".to_owned(), Digest::of(b"unix")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scripts_of_other_systems_are_read_as_text_and_programs_are_left_alone() {
        let read = |text: &[u8]| unix_text(text.to_vec());
        assert_eq!(
            read(b"\xef\xbb\xbf#!/bin/sh\r\necho a\rb\r\n"),
            b"#!/bin/sh\necho a\rb\n"
        );
        let program = b"\x7fELF\0\r\n";
        assert_eq!(read(program), program);
    }
}
