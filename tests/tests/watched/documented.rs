//! Every command that the documentation names is typed as it stands there, on a farm that has run
//! the demo. It may find nothing to do; it must be a command.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use oast_tests::git::Copy;
use oast_tests::need;
use oast_tests::quickstart::Quickstart;

/// Two images are read and compared on a busy machine.
const LONG: Duration = Duration::from_secs(90);
/// Commands that follow something do not end by themselves.
const BRIEF: Duration = Duration::from_secs(3);
const FOLLOW: [&str; 6] = ["watch", "ship", "run", "logs", "start", "rollback"];
/// What a farm answers with when the command line is wrong.
const USAGE: i32 = 64;
/// Fewer commands than this mean that the documentation was not found.
const LEAST: usize = 80;

/// Placeholders, and their values after the demo.
const VALUES: [(&str, &str); 32] = [
    ("CLONE_URL", "http://127.0.0.1:1/acme/shop/_git/site"),
    ("FLEET", "web-prod"),
    ("shop-prod", "web-prod"),
    ("shop-staging", "web-prod"),
    ("shop", "web"),
    ("shop:1", "web:1"),
    ("shop:2", "web:2"),
    ("VERSION", "web:2"),
    ("MEMBER", "127.0.0.1:1"),
    ("TEAM", "demo"),
    ("NAME", "something"),
    ("FILE", "file"),
    ("DIR", "folder"),
    ("HOW", "batch"),
    ("HOST", "127.0.0.1"),
    ("ID", "77"),
    ("OLD", "78"),
    ("ADDRESS", "127.0.0.1:1"),
    ("web:3", "web:2"),
    ("web:5", "web:1"),
    ("web:7", "web:2"),
    ("web@stable", "web@candidate"),
    ("new-host:7444", "127.0.0.1:1"),
    ("team.yaml", "farm.yaml"),
    ("./old.vhd", "web.vhd"),
    ("./new.raw", "web.vhd"),
    ("4", "77"),
    ("5", "79"),
    ("m4.example:7444", "127.0.0.1:1"),
    ("m5.example:7444", "127.0.0.1:1"),
    ("2", "78"),
    ("infra", "."),
];

/// Types them all.
pub fn everything(farm: &Quickstart) -> Result<()> {
    let commands = documented()?;
    ensure!(
        commands.len() >= LEAST,
        "only {} were found",
        commands.len()
    );
    let copy = Copy::new()?;
    let example = need::workspace().join("examples/web/.");
    let copied = Command::new("cp")
        .arg("-r")
        .arg(example)
        .arg(copy.folder())
        .status()?;
    ensure!(copied.success(), "the example cannot be copied");
    copy.commit("an example", &[])?;
    let cli = farm
        .cli()?
        .at(copy.folder())
        .typed("a secret\n")
        .limit(LONG);
    let brief = cli.clone().limit(BRIEF);
    let runs = cli.good(&["run", "list", "-o", "name"])?;
    let run = runs.lines().next().context("a run")?;
    let (mut worked, mut wrong) = (0, Vec::new());
    for (command, whole) in &commands {
        let mut words = typed(command, run);
        if names_a_migration_target(&words) {
            // Members would contact that account, and the metadata service for its token.
            words.push("--help".to_owned());
        }
        if words.starts_with(&["operator", "install"].map(str::to_owned)) {
            // It would set up this machine. The suite `install` runs it.
            words.push("--help".to_owned());
        }
        if command.contains("pki renew") && !command.contains("--addr") {
            // It would contact the hosts of the pages' examples.
            words.push("--addr=127.0.0.1:1".to_owned());
        }
        let first = words.first().map(String::as_str).unwrap_or_default();
        if ["quickstart", "logout"].contains(&first) {
            // The farm itself, and what would end the token that the others need.
            continue;
        }
        let follows = words.iter().any(|word| FOLLOW.contains(&word.as_str()));
        let cli = if follows { &brief } else { &cli };
        let mut done = attempt(cli, &words);
        if let Ok(refused) = &done
            && refused.err.contains("add --yes to confirm")
        {
            words.push("--yes".to_owned());
            done = attempt(cli, &words);
        }
        if let Ok(refused) = &done
            && !whole
            && refused.err.contains("required arguments were not provided")
        {
            // A sentence names it.
            words.push("--help".to_owned());
            done = attempt(cli, &words);
        }
        match done {
            Ok(done) if done.code == USAGE || done.said().contains("panicked") => {
                wrong.push(format!("{command}\n  {words:?}\n  {}", done.said()));
            }
            Ok(done) => worked += usize::from(done.code == 0),
            Err(_) if follows => worked += 1,
            Err(error) => wrong.push(format!("{command}\n  {error:#}")),
        }
    }
    println!("{} documented commands, {worked} worked", commands.len());
    ensure!(wrong.is_empty(), "{}", wrong.join("\n"));
    ensure!(
        worked * 2 > commands.len(),
        "most have to work, {worked} did"
    );
    Ok(())
}

/// Whether this is `store migrate` with any argument but a flag.
fn names_a_migration_target(words: &[String]) -> bool {
    let verb = words.windows(2).position(|two| two == ["store", "migrate"]);
    verb.is_some_and(|at| words[at + 2..].iter().any(|word| !word.starts_with('-')))
}

#[test]
fn a_migration_target_is_found_behind_flags() {
    let names =
        |rest: &str| names_a_migration_target(&typed(&format!("operator store {rest}"), "r-1"));
    assert!(names("migrate URL") && names("migrate --detach URL"));
    assert!(!names("migrate") && !names("migrate --cancel") && !names("check"));
}

fn attempt(cli: &oast_tests::cli::Cli, words: &[String]) -> Result<oast_tests::cli::Done> {
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    cli.run(&words)
}

/// The commands in all pages, each once, and whether one stands there to be typed.
fn documented() -> Result<BTreeMap<String, bool>> {
    let root = need::workspace();
    let mut pages = vec![
        root.join("README.md"),
        root.join("deploy/azure/README.md"),
        root.join("deploy/editors/vscode/README.md"),
    ];
    let folders = [
        ".",
        "tutorial",
        "guides",
        "operations",
        "reference",
        "runbooks",
    ];
    for folder in folders {
        for entry in fs::read_dir(root.join("docs").join(folder))? {
            pages.extend(Some(entry?.path()).filter(is_page));
        }
    }
    let mut commands = BTreeMap::new();
    for page in pages {
        let text = fs::read_to_string(&page).with_context(|| page.display().to_string())?;
        let mut code = false;
        for line in text.lines() {
            if line.trim_start().starts_with("```") {
                code = !code;
                continue;
            }
            let parts: Vec<&str> = match code {
                true => line
                    .trim_start_matches("$ ")
                    .split("  #")
                    .next()
                    .unwrap_or(line)
                    .split(';')
                    .filter_map(|part| part.split(" | ").next())
                    .collect(),
                false => line.split('`').skip(1).step_by(2).collect(),
            };
            let named = parts
                .iter()
                .filter_map(|part| part.trim().strip_prefix("oast "));
            // `pause|resume|abort` are three.
            for command in named.flat_map(alternatives) {
                *commands.entry(command).or_default() |= code;
            }
        }
    }
    Ok(commands)
}

fn is_page(path: &PathBuf) -> bool {
    Path::new(path).extension().is_some_and(|end| end == "md")
}

fn alternatives(command: &str) -> Vec<String> {
    let Some(word) = command.split(' ').find(|word| word.contains('|')) else {
        return vec![command.to_owned()];
    };
    let each = word.split('|');
    each.map(|one| command.replacen(word, one, 1)).collect()
}

/// As somebody would type it: values for what stands for something, no brackets, texts without
/// their quotes.
fn typed(command: &str, run: &str) -> Vec<String> {
    let mut words = Vec::new();
    for (place, part) in command.split('"').enumerate() {
        if place % 2 == 1 {
            words.push(part.to_owned());
            continue;
        }
        for word in part.split_whitespace() {
            let word = word.trim_matches(['[', ']']).trim_end_matches("...");
            if word.is_empty() {
                continue;
            }
            let is_run = word == "RUN" || word.starts_with("r-");
            let value = VALUES.iter().find(|(name, _)| *name == word);
            words.push(match value {
                _ if is_run => run.to_owned(),
                Some((_, value)) => (*value).to_owned(),
                None => word.to_owned(),
            });
        }
    }
    words
}
