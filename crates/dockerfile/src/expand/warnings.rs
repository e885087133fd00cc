//! Warns of instructions that Docker accepts, but that rarely do what their author meant.

use oast_model::document::reader::shorten_for_message;
use oast_model::document::suggest::nearest_match;
use oast_model::pipeline::BaseImage;

use super::context::LoadedContext;
use super::scripts::crlf_scripts;
use super::stages::StageExpander;
use crate::error::InstructionError;
use crate::file::PlacedInstruction;
use crate::instruction::{CommandForm, CopyInstruction, Instruction, is_remote};

impl StageExpander<'_> {
    fn warn(&mut self, message: String, hint: impl Into<String>, line: u32) {
        let warning = InstructionError::new(message, hint).at(&self.file.path, line);
        self.result.warnings.push(warning);
    }

    pub(super) fn warn_of_instruction(&mut self, placed: &PlacedInstruction) {
        let line = placed.source.line;
        if has_invalid_list(&placed.parsed) {
            let message = "the list is not valid JSON, so it is read as plain text".to_owned();
            let hint = r#"use double quotes, with commas only between the items: `["a", "b"]`"#;
            self.warn(message, hint, line);
        }
        let Instruction::Copy(copy) = &placed.parsed else {
            return;
        };
        let from = copy.flags.get("from").unwrap_or_default();
        let Some(context) = self.contexts.get(from).cloned() else {
            return;
        };
        for path in crlf_scripts(copy, &context, &self.script_words, self.request.files) {
            let path = shorten_for_message(&path);
            let message =
                format!("the script {path} has CRLF line endings, so it cannot be executed");
            let hint = format!(
                "convert it to LF, and enforce that with `{path} text eol=lf` in .gitattributes"
            );
            self.warn(message, hint, line);
        }
        if self.copies_nothing(copy, &context) {
            let sources = shorten_for_message(&copy.paths.join(" "));
            let message = format!("`{sources}` matches nothing in the context");
            let hint = "correct the pattern, or check that the files are committed and not ignored";
            self.warn(message, hint, line);
        }
    }

    /// One wildcard without a match among other sources is the usual way to copy an optional file.
    fn copies_nothing(&self, copy: &CopyInstruction, context: &LoadedContext) -> bool {
        let is_unmatched =
            |path: &String| !is_remote(path) && context.matches_nothing(self.request.files, path);
        copy.heredocs.is_empty() && copy.paths.iter().all(is_unmatched)
    }

    /// Warns if a name in stage `index` is pulled from a registry, but looks like that of a stage.
    /// In `--from`, every name without a tag does.
    pub(super) fn warn_of_unknown_stage(
        &mut self,
        name: &str,
        base: &BaseImage,
        index: usize,
        line: u32,
    ) {
        let is_pulled = matches!(base, BaseImage::Registry(image) if image.reference == name);
        if !is_pulled || name.contains([':', '/', '@']) {
            return;
        }
        let stages = &self.file.stages;
        let earlier = stages[..index].iter();
        let earlier = earlier.filter_map(|stage| stage.from.name.as_deref());
        let short_name = shorten_for_message(name);
        let hint = match nearest_match(name, earlier) {
            Some(meant) => {
                format!("did you mean `{meant}`? For the image, use `{short_name}:latest`")
            }
            None if line == stages[index].header.line => return,
            None => {
                format!("name an earlier stage `AS {short_name}`, or use `{short_name}:latest`")
            }
        };
        let message = format!("`{short_name}` is not a stage, so it is pulled from Docker Hub");
        self.warn(message, hint, line);
    }
}

fn has_invalid_list(instruction: &Instruction) -> bool {
    let command = match instruction {
        Instruction::Run(run) => &run.command,
        Instruction::Cmd(command)
        | Instruction::Entrypoint(command)
        | Instruction::HealthCheck(_, Some(command)) => command,
        Instruction::Volume(paths) => return paths.iter().any(|path| path.starts_with('[')),
        _ => return false,
    };
    matches!(command, CommandForm::Shell(text) if resembles_list(text))
}

/// Whether a shell command was meant as a list. The shell's own `[ ... ]` and `[[ ... ]]` were not.
fn resembles_list(command: &str) -> bool {
    let Some(rest) = command.strip_prefix('[') else {
        return false;
    };
    if !rest.starts_with(char::is_whitespace) {
        return !rest.starts_with('[');
    }
    let mut words = rest.split_whitespace();
    let first = words.next().unwrap_or_default();
    let is_alone = words.eq(["]"]) && !first.contains('$');
    first.starts_with(['"', '\'']) && (is_alone || first.contains("',") || first.contains("\","))
}
