//! The examples in each command's help.
//!
//! `examples.txt` holds pairs of lines: a comment and a command. The suite `command_line` runs them
//! from top to bottom, so their order also tells a story that must work.

use std::fmt::Write as _;

use clap::Command;

const EXAMPLES: &str = include_str!("examples.txt");
/// The number of subcommands that lend their first example to their parent.
const INHERITED_MAX: usize = 3;

#[derive(Clone, Copy, Debug)]
struct HelpExample {
    comment: &'static str,
    line: &'static str,
}

fn all_examples() -> Vec<HelpExample> {
    let lines = EXAMPLES.lines().zip(EXAMPLES.lines().skip(1));
    let pairs = lines.filter(|(_, line)| line.starts_with("oast "));
    pairs
        .map(|(comment, line)| HelpExample { comment, line })
        .collect()
}

/// Adds the examples to the help of all subcommands.
pub fn add_examples(root: Command) -> Command {
    let examples = all_examples();
    root.mut_subcommands(|command| add_at_depth(command, 1, &examples))
}

/// `depth` is the position of the command's name in the `candidates`, which belong to its parent.
fn add_at_depth(command: Command, depth: usize, candidates: &[HelpExample]) -> Command {
    let candidates = candidates.iter().copied();
    let examples: Vec<_> = candidates
        .filter(|example| word_at(example, depth) == command.get_name())
        .collect();
    if examples.is_empty() {
        return command;
    }
    let is_own = |example: &&HelpExample| {
        command
            .find_subcommand(word_at(example, depth + 1))
            .is_none()
    };
    let inherited = command.get_subcommands().filter_map(|subcommand| {
        let mut all = examples.iter();
        all.find(|example| word_at(example, depth + 1) == subcommand.get_name())
    });
    let mut text = match command.get_after_help() {
        Some(text) => format!("{text}\n\n"),
        None => String::new(),
    };
    let heading = *command.get_styles().get_header();
    // Writing to a String cannot fail.
    let _ = write!(text, "{heading}Examples:{heading:#}");
    for example in examples
        .iter()
        .filter(is_own)
        .chain(inherited.take(INHERITED_MAX))
    {
        let _ = write!(text, "\n  {}\n  {}\n", example.comment, example.line);
    }
    command
        .after_help(text)
        .mut_subcommands(|subcommand| add_at_depth(subcommand, depth + 1, &examples))
}

fn word_at(example: &HelpExample, position: usize) -> &'static str {
    example.line.split(' ').nth(position).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;
    use crate::help::visible_commands;

    #[test]
    fn every_command_shows_an_example_of_itself() {
        let root = add_examples(Cli::command());
        let missing = visible_commands(&root, "oast")
            .into_iter()
            .filter(|(path, command)| {
                let help = command.get_after_help().map(ToString::to_string);
                !help.is_some_and(|help| help.contains(&format!("\n  {path}")))
            });
        let missing: Vec<String> = missing.map(|(path, _)| path).collect();
        assert!(missing.is_empty(), "add to examples.txt: {missing:?}");
    }

    #[test]
    fn every_example_parses_fits_80_columns_and_uses_only_visible_flags() {
        let root = Cli::command();
        let commands = visible_commands(&root, "oast");
        for HelpExample { comment, line } in all_examples() {
            assert!(comment.starts_with("# "), "{line}");
            assert!(comment.len().max(line.len()) <= 78, "{line}");
            let parts = line.split('"').enumerate();
            let words = parts.flat_map(|(index, part)| match index % 2 {
                0 => part.split_whitespace().collect(),
                _ => vec![part],
            });
            let words: Vec<&str> = words.collect();
            if let Err(error) = root.clone().try_get_matches_from(&words) {
                panic!("`{line}`: {error}");
            }
            let on_path = commands.iter().filter(|(path, _)| line.starts_with(path));
            let flags = on_path.flat_map(|(_, command)| command.get_arguments());
            let flags = flags.filter(|flag| !flag.is_hide_set());
            let flags: Vec<&str> = flags.filter_map(|flag| flag.get_long()).collect();
            for flag in words.iter().filter_map(|word| word.strip_prefix("--")) {
                assert!(flag.is_empty() || flags.contains(&flag), "{line}");
            }
        }
    }

    #[test]
    fn a_command_keeps_its_own_remarks_and_shows_examples_of_its_subcommands() {
        let root = add_examples(Cli::command());
        let help = |name: &str| {
            let text = root.find_subcommand(name).unwrap().get_after_help();
            text.unwrap().to_string()
        };
        assert!(help("status").starts_with("Outside a Git repository"));
        assert!(help("run").contains("\n  oast run\n") && help("run").contains("oast run list"));
        assert_eq!(help("fleet").matches("\n  oast ").count(), INHERITED_MAX);
    }
}
