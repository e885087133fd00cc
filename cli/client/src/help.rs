//! `oast --help` lists the everyday commands, and `oast help` all of them by purpose.

mod examples;
mod suggestion;

use std::fmt::Write as _;

use clap::Command;

pub use suggestion::explain_unknown_command;

/// The start of the main help, in clap's syntax.
const HELP_HEAD: &str = "{about-with-newline}\n{usage-heading} {usage}\n\n";

/// The commands of `oast --help`, from the first day to an incident.
const EVERYDAY: &[&str] = &[
    "quickstart",
    "login",
    "init",
    "validate",
    "apply",
    "secret",
    "run",
    "status",
    "watch",
    "logs",
    "approve",
    "promote",
    "rollback",
    "retry",
    "doctor",
];

/// Every visible command, under its heading.
const GROUPS: [(&str, &[&str]); 7] = [
    (
        "Daily work",
        &[
            "status", "run", "watch", "logs", "approve", "promote", "rollback", "rollout", "fleet",
            "image", "search", "compare",
        ],
    ),
    (
        "Get started",
        &["quickstart", "init", "azure", "validate", "login", "doctor"],
    ),
    ("Builds", &["pipeline", "retry", "cancel", "bake", "packer"]),
    (
        "Resources",
        &[
            "apply",
            "resource",
            "repository",
            "secret",
            "notify",
            "team",
        ],
    ),
    ("Access", &["whoami", "context", "logout", "audit"]),
    (
        "Farm operations",
        &["operator", "coordinator", "worker", "local-cloud", "ship"],
    ),
    (
        "Reference",
        &[
            "schema",
            "metrics",
            "errors",
            "completion",
            "man",
            "version",
        ],
    ),
];

/// Completes the help of all commands, for the terminal and for man pages.
pub fn with_details(root: Command) -> Command {
    examples::add_examples(hide_empty_defaults(root))
}

/// Removes `[default: ""]` from the help.
fn hide_empty_defaults(command: Command) -> Command {
    command
        .mut_args(|arg| match arg.get_default_values() {
            [only] if only.is_empty() => arg.hide_default_value(true),
            _ => arg,
        })
        .mut_subcommands(hide_empty_defaults)
}

/// The visible commands below `parent` at any depth, each with its full name.
fn visible_commands<'a>(parent: &'a Command, path: &str) -> Vec<(String, &'a Command)> {
    let mut commands = Vec::new();
    for command in parent.get_subcommands().filter(|it| !it.is_hide_set()) {
        let path = format!("{path} {}", command.get_name());
        let nested = visible_commands(command, &path);
        commands.push((path, command));
        commands.extend(nested);
    }
    commands
}

/// Makes the help fit one screen.
pub fn with_everyday_commands(command: Command) -> Command {
    let list = format_groups(&command, &[("Commands", EVERYDAY)]);
    command.help_template(format!(
        "{HELP_HEAD}{list}`oast help` lists all commands. `oast COMMAND --help` has examples."
    ))
}

/// Adds the grouped list of all commands to the help.
pub fn with_all_commands(command: Command) -> Command {
    let head = *command.get_styles().get_header();
    let list = format_groups(&command, &GROUPS);
    command.help_template(format!(
        "{HELP_HEAD}{list}{head}Options:{head:#}\n{{options}}{{after-help}}"
    ))
}

fn format_groups(command: &Command, groups: &[(&str, &[&str])]) -> String {
    let head = *command.get_styles().get_header();
    let literal = *command.get_styles().get_literal();
    let names = groups.iter().flat_map(|(_, names)| names.iter());
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut text = String::new();
    for (title, names) in groups {
        // Writing to a String does not fail.
        let _ = writeln!(text, "{head}{title}:{head:#}");
        for subcommand in names
            .iter()
            .filter_map(|name| command.find_subcommand(name))
        {
            let about = subcommand
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            let name = subcommand.get_name();
            let padding = " ".repeat(width - name.len());
            let _ = writeln!(text, "  {literal}{name}{literal:#}{padding}  {about}");
        }
        text.push('\n');
    }
    text
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_is_in_one_group_and_fits_80_columns() {
        let mut listed: Vec<&str> = GROUPS
            .iter()
            .flat_map(|(_, names)| *names)
            .copied()
            .collect();
        let command = Cli::command();
        let all = command.get_subcommands().filter(|one| !one.is_hide_set());
        let all: BTreeSet<&str> = all.map(Command::get_name).collect();
        let count = listed.len();
        listed.sort_unstable();
        listed.dedup();
        assert_eq!(listed.len(), count, "a command is listed twice");
        assert_eq!(listed, all.into_iter().collect::<Vec<_>>());
        let help = with_all_commands(Cli::command())
            .term_width(80)
            .render_help()
            .to_string();
        let long = help.lines().find(|line| line.chars().count() > 80);
        assert_eq!(long, None);
        assert!(help.contains("Daily work:") && help.contains("Exit codes:"));
    }

    #[test]
    fn the_everyday_help_fits_a_screen_of_24_lines() {
        let mut command = with_everyday_commands(Cli::command()).term_width(80);
        let help = command.render_long_help().to_string();
        assert!(help.lines().count() < 24, "{help}");
        let listed = help.lines().filter(|line| line.starts_with("  "));
        assert_eq!(listed.count(), EVERYDAY.len());
    }

    #[test]
    fn no_help_shows_an_empty_default() {
        let root = with_details(Cli::command());
        for (path, command) in visible_commands(&root, "oast") {
            let mut args = command
                .get_arguments()
                .filter(|it| !it.is_hide_default_value_set());
            let is_empty =
                |arg: &clap::Arg| arg.get_default_values().iter().any(|it| it.is_empty());
            assert!(!args.any(is_empty), "{path}");
        }
    }
}
