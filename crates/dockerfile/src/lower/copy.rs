//! `COPY`, `ADD` and `WORKDIR`.

use oast_model::document::reader::shorten_for_message;
use oast_model::pipeline::rules::TextRule;
use oast_model::pipeline::{CopyFiles, CopySource, DockerCopy, DockerInstruction, DockerSource};

use super::{StageState, parse_mode, resolve_copy_source};
use crate::error::{InstructionResult, instruction_error};
use crate::instruction::{CopyInstruction, is_remote};
use crate::path::{clean, make_absolute};
use crate::pattern::{PathPatterns, check_pattern};
use crate::variables::VariableScope;

/// The longest path that Linux accepts.
const PATH_BYTES_MAX: usize = 4096;

impl StageState {
    /// A copy of nothing, which creates the directory for the current user.
    pub(super) fn lower_workdir(
        &mut self,
        raw_path: &str,
        stored: &DockerInstruction,
    ) -> InstructionResult<CopyFiles> {
        let path = check_path_length(make_absolute(
            self.workdir(),
            &self.scope(stored).word(raw_path)?,
        ))?;
        self.config.workdir = Some(path.clone());
        Ok(CopyFiles {
            owner: self.config.user.clone(),
            docker: Some(Box::default()),
            ..CopyFiles::new("nothing", path)
        })
    }

    pub(super) fn lower_copy(
        &self,
        copy: &CopyInstruction,
        stored: &DockerInstruction,
    ) -> InstructionResult<CopyFiles> {
        let (scope, flags) = (self.scope(stored), &copy.flags);
        if let Some(remote) = copy.paths.iter().find(|path| is_remote(path)) {
            check_remote(copy, remote)?;
        }
        let option = |name: &str| -> InstructionResult<Option<String>> {
            let value = flags.get(name).map(|value| scope.word(value)).transpose()?;
            Ok(value.filter(|value| !value.is_empty()))
        };
        let mut docker = DockerCopy {
            exclude: flags.all("exclude").map(str::to_owned).collect(),
            parents: flags.switch("parents").unwrap_or(false),
            unpack: flags.switch("unpack").unwrap_or(copy.is_add),
            ..DockerCopy::default()
        };
        if let Err(why) = PathPatterns::new(&docker.exclude) {
            return instruction_error(format!("--exclude: {why}"), "correct the pattern");
        }
        let mut files = CopyFiles {
            mode: option("chmod")?.as_deref().map(parse_mode).transpose()?,
            owner: option("chown")?,
            ..CopyFiles::new("", self.destination(&scope.word(&copy.destination)?)?)
        };
        let paths = copy
            .paths
            .iter()
            .map(|path| check_path_length(scope.word(path)?));
        let paths = paths.collect::<InstructionResult<Vec<String>>>()?;
        if let Some(url) = paths.iter().find(|path| is_remote(path)) {
            check_remote(copy, url)?;
            files.source = download_source(url, &option("checksum")?.unwrap_or_default())?;
            files.from.clone_from(url);
            docker.unpack = flags.switch("unpack").unwrap_or(false);
            docker.sources.push(DockerSource::Path(url.clone()));
        } else if flags.get("checksum").is_some() || flags.get("keep-git-dir").is_some() {
            let message = "`--checksum` and `--keep-git-dir` do not apply to files in the context";
            return instruction_error(message, "remove the flag");
        } else {
            if !paths.is_empty() {
                (files.source, docker.context) =
                    resolve_copy_source(stored, flags.get("from").unwrap_or_default())?;
            }
            files.from = paths.join(" ");
            docker.sources = lower_sources(copy, &paths, scope)?;
        }
        files.docker = Some(Box::new(docker));
        Ok(files)
    }

    /// The absolute destination, with a final slash if it must be a directory.
    fn destination(&self, raw_path: &str) -> InstructionResult<String> {
        let mut path = make_absolute(self.workdir(), raw_path);
        let last = raw_path.rsplit('/').next().unwrap_or_default();
        if matches!(last, "" | "." | "..") && !path.ends_with('/') {
            path.push('/');
        }
        check_path_length(path)
    }
}

fn check_path_length(path: String) -> InstructionResult<String> {
    if path.len() > PATH_BYTES_MAX {
        let message = format!("the path `{}` is too long", shorten_for_message(&path));
        return instruction_error(message, format!("keep it below {PATH_BYTES_MAX} bytes"));
    }
    Ok(path)
}

fn lower_sources(
    copy: &CopyInstruction,
    paths: &[String],
    scope: VariableScope<'_>,
) -> InstructionResult<Vec<DockerSource>> {
    let keeps_parents = copy.flags.switch("parents").unwrap_or(false);
    let mut sources = Vec::new();
    for path in paths {
        if let Err(why) = check_pattern(path) {
            let hint = "use `[[]` for a literal `[`, and `/` between directories";
            return instruction_error(format!("`{}` {why}", shorten_for_message(path)), hint);
        }
        sources.push(DockerSource::Path(match path.split_once("/./") {
            Some((dropped, kept)) if keeps_parents && !clean(dropped).is_empty() => {
                format!("{}/./{}", clean(dropped), clean(kept))
            }
            _ => clean(path),
        }));
    }
    for (marker, content) in &copy.heredocs {
        if marker.name.contains('/') || matches!(marker.name.as_str(), "." | "..") {
            let message = format!(
                "the heredoc name `{}` is not a valid file name",
                shorten_for_message(&marker.name)
            );
            return instruction_error(message, "use a name such as EOF");
        }
        let content = marker.stripped(content);
        sources.push(DockerSource::Inline {
            name: marker.name.clone(),
            content: match marker.is_quoted {
                true => content,
                false => scope.heredoc(&content)?,
            },
        });
    }
    Ok(sources)
}

/// Accepts only one download with a checksum: a layer's key must be known before the download.
fn check_remote(copy: &CopyInstruction, source: &str) -> InstructionResult<()> {
    let repository = source.split(['#', '?']).next().unwrap_or(source);
    let short_source = shorten_for_message(source);
    if !copy.is_add {
        return instruction_error(format!("COPY cannot download {short_source}"), "use ADD");
    }
    if !source.starts_with("http") || repository.ends_with(".git") {
        let message = format!("ADD of the Git repository {short_source} is not supported");
        return instruction_error(message, "clone it with `RUN git clone`");
    }
    if copy.flags.get("checksum").is_none() {
        let hint = "add `--checksum=sha256:DIGEST`, or download it with `RUN curl`";
        return instruction_error(format!("ADD of {short_source} requires a checksum"), hint);
    }
    if copy.paths.len() + copy.heredocs.len() > 1 {
        return instruction_error(
            "`--checksum` can only be used with one source",
            "use a separate ADD for each URL",
        );
    }
    Ok(())
}

fn download_source(url: &str, checksum: &str) -> InstructionResult<CopySource> {
    if let Err(why) = TextRule::Web.validate(url) {
        return instruction_error(
            format!("`{}` {why}", shorten_for_message(url)),
            "correct the URL",
        );
    }
    match checksum.strip_prefix("sha256:") {
        Some(digits) if digits.len() == 64 && digits.bytes().all(|b| b.is_ascii_hexdigit()) => {
            Ok(CopySource::Url {
                sha256: digits.to_ascii_lowercase(),
            })
        }
        _ => instruction_error(
            format!(
                "`{}` is not a SHA-256 checksum",
                shorten_for_message(checksum)
            ),
            "use `sha256:` followed by the 64 hex digits that sha256sum prints",
        ),
    }
}
