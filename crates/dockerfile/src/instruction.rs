//! The syntax of one instruction. Its arguments keep their quotes and variables.

mod flags;
mod mount;

pub(crate) use flags::{InstructionFlags, parse_boolean};
pub(crate) use mount::{MountKind, MountOptions};
use oast_model::document::reader::shorten_for_message;
use oast_model::document::suggest::nearest_match;

use crate::error::{InstructionResult, instruction_error, suggestion_hint};
use crate::lines::{HeredocMarker, heredoc_markers, heredoc_words};
use crate::words::{first_word, json_list, json_or_words, quoted_words};

/// Every instruction, with its flags.
const KEYWORDS: [(&str, &str); 18] = [
    (
        "ADD",
        "checksum chmod chown exclude keep-git-dir link unpack",
    ),
    ("ARG", ""),
    ("CMD", ""),
    ("COPY", "chmod chown exclude from link parents"),
    ("ENTRYPOINT", ""),
    ("ENV", ""),
    ("EXPOSE", ""),
    ("FROM", "platform"),
    (
        "HEALTHCHECK",
        "interval retries start-interval start-period timeout",
    ),
    ("LABEL", ""),
    ("MAINTAINER", ""),
    ("ONBUILD", ""),
    ("RUN", "device mount network security"),
    ("SHELL", ""),
    ("STOPSIGNAL", ""),
    ("USER", ""),
    ("VOLUME", ""),
    ("WORKDIR", ""),
];

/// One parsed instruction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Instruction {
    From(FromInstruction),
    Run(RunInstruction),
    Copy(CopyInstruction),
    Workdir(String),
    /// Names with their defaults.
    Arg(Vec<(String, Option<String>)>),
    Env(Vec<(String, String)>),
    Label(Vec<(String, String)>),
    Cmd(CommandForm),
    Entrypoint(CommandForm),
    /// Without a command for `HEALTHCHECK NONE`.
    HealthCheck(InstructionFlags, Option<CommandForm>),
    Expose(Vec<String>),
    Volume(Vec<String>),
    Shell(Vec<String>),
    User(String),
    StopSignal(String),
    Maintainer,
    /// The text of the instruction that later stages run.
    OnBuild(String),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FromInstruction {
    pub image: String,
    pub platform: Option<String>,
    /// The name after `AS`, in lower case.
    pub name: Option<String>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct RunInstruction {
    pub flags: InstructionFlags,
    pub mounts: Vec<MountOptions>,
    pub command: CommandForm,
    pub heredocs: Vec<(HeredocMarker, String)>,
}

/// `COPY` or `ADD`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct CopyInstruction {
    pub is_add: bool,
    pub flags: InstructionFlags,
    pub paths: Vec<String>,
    pub heredocs: Vec<(HeredocMarker, String)>,
    pub destination: String,
}

/// The two ways to write a command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CommandForm {
    /// Text for the shell.
    Shell(String),
    /// A program and its arguments.
    Exec(Vec<String>),
}

impl CommandForm {
    fn parse(text: &str) -> InstructionResult<CommandForm> {
        Ok(match json_list(text)? {
            Some(arguments) => CommandForm::Exec(arguments),
            None => CommandForm::Shell(text.to_owned()),
        })
    }

    fn parse_filled(keyword: &str, text: &str) -> InstructionResult<CommandForm> {
        let command = CommandForm::parse(text)?;
        if text.is_empty() || command == CommandForm::Exec(Vec::new()) {
            return instruction_error(format!("{keyword} has no command"), "add a command");
        }
        Ok(command)
    }
}

impl Instruction {
    /// Parses a logical line and the contents of its heredocs.
    pub(crate) fn parse(text: &str, heredocs: &[String], escape: char) -> InstructionResult<Self> {
        let (keyword_text, rest) = first_word(text);
        let mut keywords = KEYWORDS.into_iter();
        let Some((keyword, known_flags)) =
            keywords.find(|(one, _)| one.eq_ignore_ascii_case(keyword_text))
        else {
            let message = format!(
                "`{}` is not a valid instruction",
                shorten_for_message(keyword_text)
            );
            return instruction_error(message, unknown_keyword_hint(keyword_text, escape));
        };
        let (flags, rest) = InstructionFlags::parse(keyword, known_flags, rest, escape)?;
        if rest.is_empty() && !matches!(keyword, "CMD" | "ENTRYPOINT") {
            return instruction_error(
                format!("{keyword} has no arguments"),
                "add them, or remove the line",
            );
        }
        let contents = heredocs.iter().cloned();
        let documents = heredoc_markers(text).into_iter().zip(contents).collect();
        Ok(match keyword {
            "FROM" => Self::From(parse_from(&flags, rest)?),
            "RUN" => {
                let mounts = flags.all("mount").map(MountOptions::parse);
                let mounts = mounts.collect::<InstructionResult<_>>()?;
                Self::Run(RunInstruction {
                    flags,
                    mounts,
                    command: CommandForm::parse_filled(keyword, rest)?,
                    heredocs: documents,
                })
            }
            "COPY" | "ADD" => Self::Copy(parse_copy(keyword, flags, rest, documents)?),
            "WORKDIR" => Self::Workdir(rest.to_owned()),
            "ARG" => Self::Arg(parse_args(rest, escape)?),
            "ENV" => Self::Env(parse_pairs(keyword, rest, escape)?),
            "LABEL" => Self::Label(parse_pairs(keyword, rest, escape)?),
            "CMD" => Self::Cmd(CommandForm::parse(rest)?),
            "ENTRYPOINT" => Self::Entrypoint(CommandForm::parse(rest)?),
            "HEALTHCHECK" => Self::HealthCheck(flags, parse_health_check(rest)?),
            "EXPOSE" => Self::Expose(rest.split_whitespace().map(str::to_owned).collect()),
            "VOLUME" => Self::Volume(json_or_words(rest)?),
            "SHELL" => match CommandForm::parse_filled(keyword, rest)? {
                CommandForm::Exec(shell) => Self::Shell(shell),
                CommandForm::Shell(_) => {
                    let hint = r#"use `SHELL ["/bin/bash", "-c"]`"#;
                    return instruction_error("SHELL requires a JSON list", hint);
                }
            },
            "USER" => Self::User(rest.to_owned()),
            "STOPSIGNAL" => Self::StopSignal(rest.to_owned()),
            "MAINTAINER" => Self::Maintainer,
            _ => {
                let trigger = first_word(rest).0.to_ascii_uppercase();
                if matches!(trigger.as_str(), "ONBUILD" | "FROM" | "MAINTAINER") {
                    return instruction_error(
                        format!("ONBUILD cannot be used with {trigger}"),
                        "remove the line",
                    );
                }
                Self::parse(rest, heredocs, escape)?;
                Self::OnBuild(rest.to_owned())
            }
        })
    }

    /// Whether it can change files.
    pub(crate) const fn has_layer(&self) -> bool {
        matches!(self, Self::Run(_) | Self::Copy(_) | Self::Workdir(_))
    }

    /// The paths that it copies or mounts, each after its `from`, which is empty for the context.
    pub(crate) fn inputs(&self) -> Vec<(&str, &str)> {
        match self {
            Self::Copy(copy) => {
                let from = copy.flags.get("from").unwrap_or_default();
                copy.paths
                    .iter()
                    .map(|path| (from, path.as_str()))
                    .collect()
            }
            Self::Run(run) => {
                let binds = run.mounts.iter().filter(|one| one.kind == MountKind::Bind);
                binds.map(MountOptions::input).collect()
            }
            _ => Vec::new(),
        }
    }
}

/// Whether a source of `ADD` names something outside the context.
pub(crate) fn is_remote(source: &str) -> bool {
    let starts = ["http://", "https://", "git://", "ssh://", "git@"];
    starts.iter().any(|start| source.starts_with(start))
}

/// A word that is not written like a keyword usually belongs to the line before.
fn unknown_keyword_hint(keyword_text: &str, escape: char) -> String {
    let keywords = KEYWORDS.map(|(one, _)| one);
    if keyword_text.chars().all(|next| next.is_ascii_uppercase()) {
        return suggestion_hint(keyword_text, &keywords);
    }
    let hint = format!("to continue the previous line, end that line with `{escape}`");
    match nearest_match(keyword_text, keywords)
        .filter(|_| keyword_text.starts_with(char::is_alphabetic))
    {
        Some(meant) => format!("{hint}; or did you mean `{meant}`?"),
        None => hint,
    }
}

fn parse_from(flags: &InstructionFlags, rest: &str) -> InstructionResult<FromInstruction> {
    let (image, name) = match rest.split_whitespace().collect::<Vec<_>>()[..] {
        [image] => (image, None),
        [image, word, name] if word.eq_ignore_ascii_case("AS") => {
            (image, Some(name.to_ascii_lowercase()))
        }
        _ => {
            let hint =
                "use `FROM IMAGE` or `FROM IMAGE AS NAME`, and put any comment on its own line";
            return instruction_error("FROM requires exactly one image", hint);
        }
    };
    let is_allowed = |next: char| next.is_ascii_alphanumeric() || "-_.".contains(next);
    if let Some(name) = &name
        && !(name.starts_with(char::is_alphabetic)
            && name.chars().all(is_allowed)
            && name.len() <= 64)
    {
        let message = format!("`{}` is not a valid stage name", shorten_for_message(name));
        let hint = "start with a letter, and use at most 64 letters, digits, `-`, `_` and `.`";
        return instruction_error(message, hint);
    }
    Ok(FromInstruction {
        image: image.to_owned(),
        platform: flags.get("platform").map(str::to_owned),
        name,
    })
}

fn parse_copy(
    keyword: &str,
    flags: InstructionFlags,
    rest: &str,
    heredocs: Vec<(HeredocMarker, String)>,
) -> InstructionResult<CopyInstruction> {
    let mut paths = match heredocs.is_empty() {
        true => json_or_words(rest)?,
        false => heredoc_words(rest),
    };
    let is_path = |word: &String| heredocs.is_empty() || HeredocMarker::parse(word).is_none();
    let destination = paths.pop().filter(is_path);
    let Some(destination) = destination.filter(|_| !paths.is_empty()) else {
        let message = format!("{keyword} requires a source and a destination");
        return instruction_error(message, format!("use `{keyword} SOURCE DESTINATION`"));
    };
    paths.retain(is_path);
    Ok(CopyInstruction {
        is_add: keyword == "ADD",
        flags,
        paths,
        heredocs,
        destination,
    })
}

fn parse_args(rest: &str, escape: char) -> InstructionResult<Vec<(String, Option<String>)>> {
    let words = quoted_words(rest, escape).into_iter();
    let args = words.map(|word| match word.split_once('=') {
        Some(("", _)) => instruction_error(
            "ARG has a value without a name",
            "use `NAME=value`, without spaces",
        ),
        Some((name, default)) => Ok((name.to_owned(), Some(default.to_owned()))),
        None => Ok((word.to_owned(), None)),
    });
    args.collect()
}

/// Parses `NAME=value ...`, or the older `NAME value with blanks`.
fn parse_pairs(
    keyword: &str,
    rest: &str,
    escape: char,
) -> InstructionResult<Vec<(String, String)>> {
    let words = quoted_words(rest, escape);
    if let (Some(first), (name, value)) = (words.first(), first_word(rest))
        && !first.contains('=')
        && !value.is_empty()
    {
        return Ok(vec![(name.to_owned(), value.to_owned())]);
    }
    let pairs = words.into_iter().map(|word| match word.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => instruction_error(
            format!(
                "{keyword} expects `NAME=value`, found `{}`",
                shorten_for_message(word)
            ),
            "quote values that contain spaces, and put any comment on its own line",
        ),
    });
    pairs.collect()
}

fn parse_health_check(rest: &str) -> InstructionResult<Option<CommandForm>> {
    let (kind, command) = first_word(rest);
    match kind.to_ascii_uppercase().as_str() {
        "NONE" if command.is_empty() => Ok(None),
        "CMD" => CommandForm::parse_filled("HEALTHCHECK", command).map(Some),
        _ => instruction_error(
            "HEALTHCHECK must be followed by `CMD` and a command, or by `NONE` alone",
            "use `HEALTHCHECK [OPTIONS] CMD COMMAND`",
        ),
    }
}
