//! Finds copied scripts with CRLF line endings. Linux takes the CR of a `#!` line as part of the
//! interpreter's name, and then reports that the script is not found.
//!
//! Only files that a command names are read, so the size of the context does not matter.

use std::collections::BTreeSet;

use super::context::{LoadedContext, RepositoryFiles};
use crate::file::ParsedDockerfile;
use crate::instruction::{CommandForm, CopyInstruction, Instruction};
use crate::path::{clean, join_inside};

/// The most words of a file's commands that are taken for scripts.
const WORDS_MAX: usize = 64;
/// A script is looked for under at most this many of its path's last parts.
const DEPTH_MAX: usize = 4;

/// The words of a file's commands that may be scripts. None if a command converts line endings.
pub(super) fn script_words(file: &ParsedDockerfile) -> Vec<String> {
    let mut all_words = Vec::new();
    for placed in file.stages.iter().flat_map(|stage| &stage.instructions) {
        let command = match &placed.parsed {
            Instruction::Run(run) => &run.command,
            Instruction::Cmd(command)
            | Instruction::Entrypoint(command)
            | Instruction::HealthCheck(_, Some(command)) => command,
            _ => continue,
        };
        let mut text = match command {
            CommandForm::Shell(text) => text.clone(),
            CommandForm::Exec(words) => words.join(" "),
        };
        text.extend(
            placed
                .source
                .heredocs
                .iter()
                .flat_map(|content| ["\n", content.as_str()]),
        );
        if text.contains("dos2unix") || text.contains("\\r") {
            return Vec::new();
        }
        for command in text.split([';', '&', '|', '\n', '(', ')']) {
            let words = command.split_whitespace().enumerate();
            let words = words.filter(|(index, word)| *index == 0 || word.ends_with(".sh"));
            all_words.extend(words.map(|(_, word)| clean(word.trim_matches(['"', '\'']))));
        }
    }
    // The last ones include the entry point.
    let mut seen_words = BTreeSet::new();
    let distinct = all_words
        .into_iter()
        .rev()
        .filter(|word| seen_words.insert(word.clone()));
    distinct.take(WORDS_MAX).collect()
}

/// The repository paths of the scripts with CRLF that a copy provides for these words.
pub(super) fn crlf_scripts(
    copy: &CopyInstruction,
    context: &LoadedContext,
    words: &[String],
    files: &dyn RepositoryFiles,
) -> BTreeSet<String> {
    let mut candidates = BTreeSet::new();
    for source in &copy.paths {
        let source = join_inside(&context.stored.folder, source);
        for word in words {
            let names = [last_name(&source), last_name(&copy.destination)];
            if names.contains(&last_name(word)) {
                candidates.insert(source.clone());
            }
            // The source may be a directory that holds the script.
            let endings = word.rmatch_indices('/').map(|(at, _)| &word[at + 1..]);
            let endings = endings.chain([word.as_str()]).take(DEPTH_MAX);
            candidates.extend(endings.map(|ending| join_inside(&source, ending)));
        }
    }
    candidates.retain(|path| matches!(files.read(path), Ok(Some(bytes)) if is_crlf_script(&bytes)));
    candidates
}

fn last_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn is_crlf_script(bytes: &[u8]) -> bool {
    let first = bytes
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default();
    first.starts_with(b"#!") && first.ends_with(b"\r")
}
