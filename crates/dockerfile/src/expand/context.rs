//! The repository's files, and the part of them that a build can see.

use std::collections::BTreeMap;
use std::rc::Rc;

use oast_model::document::reader::shorten;
use oast_model::document::text;
use oast_model::pipeline::BuildContext;

use crate::error::{DockerfileError, InstructionError, InstructionResult, refuse};
use crate::path::{clean, inside};
use crate::pattern::{PathPatterns, has_wildcard, matches_name};

/// The largest Dockerfile or `.dockerignore`.
pub const DOCKERFILE_BYTES_MAX: usize = 512 << 10;
/// The most rules of a `.dockerignore`.
const RULES_MAX: usize = 2000;

/// A commit or a working tree. Paths are relative to its root, and have no `.` or `..`.
pub trait RepositoryFiles {
    /// The content of a file, or none if there is no such file. It need not read more than one byte
    /// beyond [`DOCKERFILE_BYTES_MAX`].
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String>;

    /// Whether a file or directory may have this path. It may if the path passes through a link.
    fn may_have(&self, path: &str) -> bool;
}

/// Text files in memory.
impl RepositoryFiles for BTreeMap<String, String> {
    fn read(&self, path: &str) -> Result<Option<Vec<u8>>, String> {
        Ok(self.get(path).map(|text| text.as_bytes().to_vec()))
    }

    fn may_have(&self, path: &str) -> bool {
        self.keys().any(|file| relative_to(path, file).is_some())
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
    let decoded = files.read(path).and_then(|bytes| match bytes {
        Some(bytes) if bytes.len() > DOCKERFILE_BYTES_MAX => {
            Err(format!("it has more than {DOCKERFILE_BYTES_MAX} bytes"))
        }
        bytes => bytes
            .map(text::decode)
            .transpose()
            .map_err(|why| why.to_string()),
    });
    decoded.map_err(|why| {
        let message = format!("the file cannot be read: {why}");
        InstructionError::new(message, "commit it as a small text file").at(path, 1)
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
            .chain([inside(directory, ".dockerignore")])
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
            return refuse(why, "correct the rule");
        }
        if !rule.is_empty() {
            self.stored.ignore.push(rule.to_owned());
        }
        if self.stored.ignore.len() > RULES_MAX {
            let message = format!("the file has more than {RULES_MAX} rules");
            return refuse(message, "exclude directories, or use wildcards");
        }
        Ok(())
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
        let (shown, path) = (shorten(source), inside(&self.stored.folder, source));
        if !path.is_empty() && !files.may_have(&path) {
            let hint = match files.may_have(&clean(source)) {
                true => "it is at the top of the repository: set `dockerfile.context` to `.`",
                false => "commit it, or create it with RUN",
            };
            let message = format!(
                "`{shown}` is not in the context: there is no {}",
                shorten(&path)
            );
            return refuse(message, hint);
        }
        if self.patterns.matches(&clean(source)) && !self.patterns.has_exceptions() {
            let message = format!("`{shown}` is excluded by {}", self.ignore_file);
            return refuse(message, format!("add `!{}` to that file", clean(source)));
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
