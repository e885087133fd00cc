//! The `--name=value` words at the start of an instruction.

use oast_model::document::reader::shorten_for_message;

use crate::error::{InstructionResult, instruction_error, suggestion_hint};
use crate::words::{unquote_word, word_length};

/// The flags that need no value.
const SWITCHES: [&str; 4] = ["keep-git-dir", "link", "parents", "unpack"];
/// The flags that can be given several times.
const REPEATABLE: [&str; 3] = ["device", "exclude", "mount"];

/// Names and values, in the order of the file.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct InstructionFlags(Vec<(String, String)>);

impl InstructionFlags {
    /// Returns the flags and the text after them. `known_flags` lists the valid names between blanks.
    pub(super) fn parse<'a>(
        keyword: &str,
        known_flags: &str,
        text: &'a str,
        escape: char,
    ) -> InstructionResult<(InstructionFlags, &'a str)> {
        let known_flags: Vec<&str> = known_flags.split_whitespace().collect();
        let (mut flags, mut rest) = (InstructionFlags::default(), text);
        while let Some(after) = rest.strip_prefix("--") {
            let (word, later) = after.split_at(word_length(after, escape));
            rest = later.trim_start();
            if word.is_empty() {
                break;
            }
            let word = unquote_word(word, escape);
            let name = word.split('=').next().unwrap_or_default();
            if !known_flags.contains(&name) {
                let message = format!(
                    "{keyword} does not support the flag `--{}`",
                    shorten_for_message(name)
                );
                return instruction_error(message, suggestion_hint(name, &known_flags));
            }
            if !REPEATABLE.contains(&name) && flags.get(name).is_some() {
                return instruction_error(
                    format!("`--{name}` is specified more than once"),
                    "specify it only once",
                );
            }
            let value = match word.split_once('=') {
                Some((_, value)) => value,
                None if SWITCHES.contains(&name) => "true",
                None => {
                    let hint = format!("use `--{name}=VALUE`");
                    return instruction_error(format!("`--{name}` requires a value"), hint);
                }
            };
            if SWITCHES.contains(&name) {
                parse_boolean(name, value)?;
            }
            flags.0.push((name.to_owned(), value.to_owned()));
        }
        Ok((flags, rest))
    }

    pub(crate) fn get(&self, name: &str) -> Option<&str> {
        let flag = self.0.iter().find(|(own, _)| own == name);
        flag.map(|(_, value)| value.as_str())
    }

    /// Every value of a repeatable flag.
    pub(crate) fn all<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        let matches = self.0.iter().filter(move |(own, _)| own == name);
        matches.map(|(_, value)| value.as_str())
    }

    /// The value of a flag that needs none, if it is given.
    pub(crate) fn switch(&self, name: &str) -> Option<bool> {
        parse_boolean(name, self.get(name)?).ok()
    }
}

/// Parses the value of the flag or option `name`.
pub(crate) fn parse_boolean(name: &str, value: &str) -> InstructionResult<bool> {
    match value.to_ascii_lowercase().as_str() {
        "true" | "t" | "1" => Ok(true),
        "false" | "f" | "0" => Ok(false),
        _ => instruction_error(
            format!("`{name}` cannot be `{}`", shorten_for_message(value)),
            "use `true` or `false`",
        ),
    }
}
