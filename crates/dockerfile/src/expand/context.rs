//! The repository's files, and the part of them that a build can see.

use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

use oast_model::document::reader::shorten_for_message;
use oast_model::document::suggest::nearest_match;
use oast_model::document::text::TextError;
use oast_model::pipeline::BuildContext;

use crate::encoding::decode_dockerfile;
use crate::error::{DockerfileError, InstructionError, InstructionResult, instruction_error};
use crate::path::{clean, join_inside};
use crate::pattern::{PathPatterns, has_wildcard, matches_name};

/// The largest Dockerfile or `.dockerignore`.
pub const DOCKERFILE_BYTES_MAX: usize = 512 << 10;
/// The most rules of a `.dockerignore`.
const RULES_MAX: usize = 2000;
/// A wildcard that matches more directories than this is not followed into them.
const MATCHES_MAX: usize = 32;

/// A commit or a working tree. Paths are relative to its root, and have no `.` or `..`.
pub trait RepositoryFiles {
    /// The content of a file, or none if there is no such file. It need not read more than one byte
    /// beyond [`DOCKERFILE_BYTES_MAX`].
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String>;

    /// Whether a file or directory may have this path. It may if the path passes through a link.
    fn may_have(&self, path: &str) -> bool;

    /// The names in a directory, or none if they are not known. They serve only warnings and hints.
    fn names_in(&self, directory: &str) -> Option<Vec<String>>;
}

/// The names directly inside a directory, among these paths.
pub fn names_below<'a>(directory: &str, paths: impl Iterator<Item = &'a str>) -> Vec<String> {
    let names = paths.filter_map(|path| relative_to(directory, path)?.split('/').next());
    let names: BTreeSet<&str> = names.filter(|name| !name.is_empty()).collect();
    names.into_iter().map(str::to_owned).collect()
}

/// A hint that names the existing path of which a missing one is probably a misspelling.
pub(super) fn similar_path(files: &dyn RepositoryFiles, path: &str) -> Option<String> {
    let (directory, name) = path.rsplit_once('/').unwrap_or(("", path));
    let names = files.names_in(directory)?;
    let others = names.iter().map(String::as_str);
    let suggestion = nearest_match(name, others.filter(|other| *other != name))?;
    let suggestion = shorten_for_message(&join_inside(directory, suggestion));
    Some(format!("did you mean `{suggestion}`?"))
}

/// Text files in memory.
impl RepositoryFiles for BTreeMap<String, String> {
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        Ok(self.get(path).map(|text| text.as_bytes().to_vec()))
    }

    fn may_have(&self, path: &str) -> bool {
        self.keys().any(|file| relative_to(path, file).is_some())
    }

    fn names_in(&self, directory: &str) -> Option<Vec<String>> {
        Some(names_below(directory, self.keys().map(String::as_str)))
    }
}

/// A Dockerfile whose context is not known.
pub(super) struct LoneDockerfile<'a>(pub &'a str);

impl RepositoryFiles for LoneDockerfile<'_> {
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        Ok((path == "Dockerfile").then(|| self.0.as_bytes().to_vec()))
    }

    fn may_have(&self, _: &str) -> bool {
        true
    }

    fn names_in(&self, _: &str) -> Option<Vec<String>> {
        None
    }
}

/// The path below a directory, if it is inside it or is the directory.
fn relative_to<'a>(directory: &str, path: &'a str) -> Option<&'a str> {
    match path.strip_prefix(directory)? {
        rest if directory.is_empty() || rest.is_empty() => Some(rest),
        rest => rest.strip_prefix('/'),
    }
}

pub(super) fn read_text(
    files: &dyn RepositoryFiles,
    path: &str,
) -> Result<Option<String>, DockerfileError> {
    let unreadable = |why: String| {
        let message = format!("{} cannot be read: {why}", shorten_for_message(path));
        InstructionError::new(message, "commit it as a small text file").at(path, 1)
    };
    let Some(bytes) = files.read(path).map_err(unreadable)? else {
        return Ok(None);
    };
    if bytes.len() > DOCKERFILE_BYTES_MAX {
        let why = format!("it is larger than {DOCKERFILE_BYTES_MAX} bytes");
        return Err(unreadable(why));
    }
    decode_dockerfile(&bytes)
        .map(Some)
        .map_err(|why| match why {
            TextError::Byte { line, column, byte } => {
                let path_shown = shorten_for_message(path);
                let message =
                    format!("{path_shown} is not UTF-8: column {column} has the byte 0x{byte:02x}");
                let line = u32::try_from(line).unwrap_or(1);
                InstructionError::new(message, "save the file as UTF-8").at(path, line)
            }
            other => unreadable(other.to_string()),
        })
}

/// A directory of the repository with its compiled `.dockerignore`.
#[derive(Debug, Default)]
pub(super) struct LoadedContext {
    pub stored: BuildContext,
    patterns: PathPatterns,
    /// The path of the file that has the patterns.
    ignore_file: String,
}

impl LoadedContext {
    /// Loads a directory's rules. `preferred` is a file that replaces its `.dockerignore`.
    pub(super) fn load(
        files: &dyn RepositoryFiles,
        directory: &str,
        preferred: Option<String>,
    ) -> Result<LoadedContext, DockerfileError> {
        let mut context = LoadedContext::default();
        context.stored.folder = clean(directory);
        for path in preferred
            .into_iter()
            .chain([join_inside(directory, ".dockerignore")])
        {
            let Some(text) = read_text(files, &path)? else {
                continue;
            };
            let lines = (1u32..).zip(text.lines());
            for (line, rule) in lines.filter(|(_, rule)| !rule.starts_with('#')) {
                let added = context.add_rule(rule.trim());
                added.map_err(|error| error.at(&path, line))?;
            }
            context.patterns = PathPatterns::new(&context.stored.ignore).unwrap_or_default();
            context.ignore_file = path;
            break;
        }
        Ok(context)
    }

    fn add_rule(&mut self, rule: &str) -> InstructionResult<()> {
        if let Err(why) = PathPatterns::new(&[rule.to_owned()]) {
            return instruction_error(why, "correct the rule");
        }
        if !rule.is_empty() {
            self.stored.ignore.push(rule.to_owned());
        }
        if self.stored.ignore.len() > RULES_MAX {
            let message = format!("the file exceeds the limit of {RULES_MAX} rules");
            return instruction_error(message, "exclude directories, or use wildcards");
        }
        Ok(())
    }

    /// Whether a source has a wildcard, and is certain to match nothing.
    pub(super) fn matches_nothing(&self, files: &dyn RepositoryFiles, source: &str) -> bool {
        let is_literal = !source.contains(['$', '"', '\'', '\\', '`']) && !source.contains("**");
        if !has_wildcard(source) || !is_literal {
            return false;
        }
        let mut matches = vec![self.stored.folder.clone()];
        for pattern in clean(source).split('/') {
            let mut next = Vec::new();
            for directory in &matches {
                let Some(names) = files.names_in(directory) else {
                    return false;
                };
                let names = names.iter().filter(|name| matches_name(pattern, name));
                next.extend(names.map(|name| join_inside(directory, name)));
            }
            if next.len() > MATCHES_MAX {
                return false;
            }
            matches = next;
        }
        let is_ignored = |path: &String| {
            relative_to(&self.stored.folder, path).is_some_and(|path| self.patterns.matches(path))
        };
        matches.is_empty() || (!self.patterns.has_exceptions() && matches.iter().all(is_ignored))
    }

    /// Fails if a source is certain to be missing, so that the run ends before any step.
    pub(super) fn check_source(
        &self,
        files: &dyn RepositoryFiles,
        source: &str,
    ) -> InstructionResult<()> {
        if has_wildcard(source) || source.contains(['$', '"', '\'', '\\', '`']) {
            return Ok(());
        }
        let (short_source, path) = (
            shorten_for_message(source),
            join_inside(&self.stored.folder, source),
        );
        if !path.is_empty() && !files.may_have(&path) {
            let hint = match files.may_have(&clean(source)) {
                true => "it is in the repository root: set `dockerfile.context` to `.`".to_owned(),
                false => match similar_path(files, &path) {
                    Some(similar) => format!("{similar} If not, commit it"),
                    None => "commit it, or create it with RUN".to_owned(),
                },
            };
            let message = format!(
                "`{short_source}` is not in the context: {} does not exist",
                shorten_for_message(&path)
            );
            return instruction_error(message, hint);
        }
        if self.patterns.matches(&clean(source)) && !self.patterns.has_exceptions() {
            let message = format!("`{short_source}` is excluded by {}", self.ignore_file);
            return instruction_error(message, format!("add `!{}` to that file", clean(source)));
        }
        Ok(())
    }
}

/// One source that an instruction reads from the repository.
#[derive(Debug)]
pub(super) struct ContextRead {
    pub place: String,
    pub context: Rc<LoadedContext>,
    /// As written, with wildcards and variables.
    pub source: String,
}

impl ContextRead {
    /// A read of one file, whatever `.dockerignore` says.
    pub(super) fn whole(place: String, path: &str) -> ContextRead {
        ContextRead {
            place,
            context: Rc::default(),
            source: path.to_owned(),
        }
    }

    /// Whether the source can be this repository path, lie inside it or contain it.
    pub(super) fn overlaps(&self, path: &str) -> bool {
        let directory = &self.context.stored.folder;
        let Some(inner) = relative_to(directory, path) else {
            return relative_to(path, directory).is_some();
        };
        let source = clean(&self.source);
        let fixed = source.split('/');
        let fixed = fixed.take_while(|part| !matches!(*part, "" | "**") && !part.contains('$'));
        let mut pairs = fixed.zip(inner.split('/').filter(|name| !name.is_empty()));
        pairs.all(|(pattern, name)| matches_name(pattern, name))
            && !self.context.patterns.matches(inner)
    }
}
