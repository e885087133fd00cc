//! `oast --help`: groups the commands by purpose, most common first.

use std::fmt::Write as _;

use clap::Command;

/// Every visible command, under its heading.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Start", &["quickstart", "init", "validate", "doctor"]),
    (
        "Build images",
        &[
            "status",
            "repository",
            "run",
            "watch",
            "logs",
            "cancel",
            "retry",
            "pipeline",
            "bake",
            "image",
            "packer",
        ],
    ),
    (
        "Deploy them",
        &[
            "fleet", "rollout", "compare", "apply", "resource", "secret", "notify",
        ],
    ),
    (
        "Browse and sign in",
        &[
            "search", "list", "show", "login", "logout", "whoami", "context", "audit",
        ],
    ),
    (
        "Run a farm",
        &[
            "team",
            "operator",
            "coordinator",
            "worker",
            "local-cloud",
            "ship",
        ],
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

/// Adds the grouped command list to the help.
pub fn grouped(command: Command) -> Command {
    let head = *command.get_styles().get_header();
    let name = *command.get_styles().get_literal();
    let names = GROUPS.iter().flat_map(|(_, names)| names.iter());
    let width = names.map(|name| name.len()).max().unwrap_or_default();
    let mut text = String::new();
    for (title, names) in GROUPS {
        // Writing to a String does not fail.
        let _ = writeln!(text, "{head}{title}:{head:#}");
        let known = names
            .iter()
            .filter_map(|name| command.find_subcommand(name));
        for one in known {
            let aliases: Vec<&str> = one.get_visible_aliases().collect();
            let also = match aliases.as_slice() {
                [] => String::new(),
                aliases => format!(" [alias: {}]", aliases.join(", ")),
            };
            let about = one.get_about().map(ToString::to_string).unwrap_or_default();
            let called = one.get_name();
            let room = " ".repeat(width - called.len());
            let _ = writeln!(text, "  {name}{called}{name:#}{room}  {about}{also}");
        }
        text.push('\n');
    }
    let template = format!(
        "{{about-with-newline}}\n{{usage-heading}} {{usage}}\n\n{text}{head}Options:{head:#}\n{{options}}{{after-help}}"
    );
    command.help_template(template)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use clap::CommandFactory as _;

    use super::*;
    use crate::Cli;

    #[test]
    fn every_command_stands_in_one_group_and_on_one_line() {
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
        assert_eq!(listed.len(), count, "one stands there twice");
        assert_eq!(listed, all.into_iter().collect::<Vec<_>>());
        let help = grouped(Cli::command()).render_help().to_string();
        let long = help.lines().find(|line| line.chars().count() > 100);
        assert_eq!(long, None);
        assert!(help.contains("Build images:") && help.contains("Exit codes:"));
    }
}
