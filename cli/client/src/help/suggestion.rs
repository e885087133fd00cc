//! Suggests the command that a user meant, where a similar spelling cannot find it.

use clap::Command;

use super::visible_commands;
use crate::fail::CliError;
use crate::output::strip_control_sequences;

/// More commands of the same name than this are not a useful suggestion.
const SUGGESTIONS_MAX: usize = 3;

/// What users of other tools type after `oast`, and the commands that do it.
const GUESSES: [(&[&str], &[&str]); 9] = [
    (&["build", "submit"], &["oast run"]),
    (&["deploy"], &["oast run", "oast rollout start"]),
    (
        &["describe", "view", "inspect"],
        &["oast run show", "oast fleet show", "oast image show"],
    ),
    (&["open", "browse", "ui", "web"], &["oast status --web"]),
    (&["undo", "rollout undo"], &["oast rollback"]),
    (
        &["reject", "rollout reject", "rollout cancel"],
        &["oast rollout abort"],
    ),
    (&["ssh", "fleet ssh"], &["oast fleet exec"]),
    (
        &["create", "fleet create", "team create"],
        &["oast apply -f FILE"],
    ),
    (&["fleet delete", "team delete"], &["oast resource delete"]),
];

/// Other words for common subcommands.
const SYNONYMS: [(&[&str], &str); 5] = [
    (
        &["view", "describe", "inspect", "get", "info", "status"],
        "show",
    ),
    (&["ls"], "list"),
    (&["rm", "remove"], "delete"),
    (&["rerun"], "retry"),
    (&["log"], "logs"),
];

/// The error for a command line with an unknown command, if it is clear what was meant. `words` are
/// those after `oast`.
pub fn explain_unknown_command(root: &Command, words: &[String]) -> Option<CliError> {
    let (typed, suggestions) = find_suggestions(root, words)?;
    let quoted: Vec<String> = suggestions.iter().map(|it| format!("`{it}`")).collect();
    let error = CliError::usage(format!(
        "unknown command `{}`",
        strip_control_sequences(&typed)
    ));
    let alternatives = match quoted.split_last()? {
        (only, []) => only.clone(),
        (last, others) => format!("{} or {last}", others.join(", ")),
    };
    Some(error.hint(format!("did you mean {alternatives}?")))
}

/// The command that starts with `noun`, as after `oast describe fleet`, or else all commands.
fn narrow_by_noun(commands: &[&str], noun: Option<&str>) -> Vec<String> {
    match commands.iter().find(|it| it.split(' ').nth(1) == noun) {
        Some(command) => vec![(*command).to_owned()],
        None => commands.iter().map(|it| (*it).to_owned()).collect(),
    }
}

/// The command line up to its unknown word, and the commands that it may mean.
fn find_suggestions(root: &Command, words: &[String]) -> Option<(String, Vec<String>)> {
    let (mut parent, mut path) = (root, "oast".to_owned());
    let mut words = words.iter().map(String::as_str);
    let word = loop {
        let word = words.next().filter(|word| !word.starts_with('-'))?;
        match parent.find_subcommand(word) {
            Some(command) => (parent, path) = (command, format!("{path} {word}")),
            None if parent.has_subcommands() => break word,
            None => return None,
        }
    };
    let typed = format!("{path} {word}");
    let guess = GUESSES
        .iter()
        .find(|(guesses, _)| guesses.iter().any(|guess| typed == format!("oast {guess}")));
    let synonym = SYNONYMS
        .iter()
        .find(|(synonyms, _)| synonyms.contains(&word));
    let sibling = synonym.and_then(|(_, name)| parent.find_subcommand(name));
    let suggestions: Vec<String> = match (guess, sibling) {
        (Some((_, commands)), _) => narrow_by_noun(commands, words.next()),
        (None, Some(sibling)) => vec![format!("{path} {}", sibling.get_name())],
        (None, None) => {
            let all = visible_commands(root, "oast").into_iter();
            let namesakes = all.filter(|(_, command)| command.get_name() == word);
            namesakes.map(|(path, _)| path).collect()
        }
    };
    let is_useful = (1..=SUGGESTIONS_MAX).contains(&suggestions.len());
    is_useful.then_some((typed, suggestions))
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    fn suggestions_for(line: &str) -> Option<String> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let (_, suggestions) = find_suggestions(&Cli::command(), &words)?;
        Some(suggestions.join(", "))
    }

    #[test]
    fn commands_of_other_tools_and_misplaced_verbs_lead_to_the_right_command() {
        for (line, expected) in [
            ("fleet rollback web-prod", "oast rollback"),
            ("fleet approve", "oast approve"),
            ("build", "oast run"),
            ("run view r-1", "oast run show"),
            ("rollout view", "oast rollout status"),
            ("describe fleet web-prod", "oast fleet show"),
            (
                "describe web-prod",
                "oast run show, oast fleet show, oast image show",
            ),
            ("token create", "oast operator token"),
            ("open", "oast status --web"),
        ] {
            assert_eq!(suggestions_for(line).as_deref(), Some(expected), "{line}");
        }
    }

    #[test]
    fn typing_mistakes_flags_and_arguments_are_left_to_the_parser() {
        for line in [
            "rollot list",
            "run --bogus",
            "fleet show build extra",
            "run",
        ] {
            assert_eq!(suggestions_for(line), None, "{line}");
        }
    }

    #[test]
    fn every_guessed_command_suggests_an_existing_command() {
        let root = Cli::command();
        let commands = visible_commands(&root, "oast");
        for (guesses, suggestions) in GUESSES {
            for guess in guesses {
                assert_eq!(suggestions_for(guess), Some(suggestions.join(", ")));
            }
            for suggestion in suggestions {
                let name = suggestion.split(" -").next().unwrap();
                assert!(commands.iter().any(|(path, _)| path == name), "{name}");
            }
        }
    }
}
