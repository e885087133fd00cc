//! Expressions, variables and locals as Packer itself evaluates them.
//!
//! `testdata/judged.txt` has expressions; what Packer 1.6.6 of Debian says of each stands in
//! `testdata/judged.expected.txt`. One test holds us against the file, the other holds the file
//! against the program. `OAST_BLESS=1` regenerates the file from the program's output.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use jiff::Timestamp;
use oast_daemon::config::process_env;
use oast_daemon::testing::have;
use oast_packer::environment::EvalEnvironment;
use oast_packer::evaluate::{EvalScope, HclEvaluator};
use oast_packer::problem::{SourceFiles, TemplateProblems};
use oast_packer::syntax::parser::HclParser;
use oast_packer::variables::{TemplateValues, VariableInputs};
use oast_packer::{read, variables};

/// Where we and this old Packer differ, and why that is right.
const DIFFERENT: [(&str, &str); 2] = [
    ("{ a : 1, b : null }", "it is shown without what is null"),
    (
        "index(var.names, \"db\")",
        "`index` finds a value since 1.8; before it took the item at a place",
    ),
];

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata")
}

fn text(name: &str) -> String {
    std::fs::read_to_string(folder().join(name)).expect("a file of the test")
}

/// One expression a line; a heredoc goes on to its marker.
fn expressions() -> Vec<String> {
    let mut all: Vec<String> = Vec::new();
    let mut inside = false;
    for line in text("judged.txt").lines() {
        match all.last_mut() {
            Some(last) if inside => {
                last.push('\n');
                last.push_str(line);
            }
            _ => all.push(line.to_owned()),
        }
        inside = (inside || line.starts_with("<<")) && line != "EOT";
    }
    all
}

/// What the program says of the template with each expression as a local: `local.e7` and its value.
fn asked() -> BTreeMap<String, String> {
    let folder = tempfile::tempdir().expect("a folder");
    let mut template = text("judged.pkr.hcl");
    template.push_str("locals {\n");
    for (place, expression) in expressions().iter().enumerate() {
        let _ = writeln!(template, "  e{place} = {expression}");
    }
    template.push_str("}\n");
    std::fs::write(folder.path().join("judged.pkr.hcl"), template).expect("a template");
    let output = Command::new("packer")
        .args(["inspect", "judged.pkr.hcl"])
        .current_dir(folder.path())
        .env("CHECKPOINT_DISABLE", "1")
        .env("PACKER_CONFIG_DIR", folder.path())
        .output()
        .expect("packer runs");
    let said = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success(),
        "{said}{}",
        String::from_utf8_lossy(&output.stderr)
    );
    let lines = said.lines().filter_map(|line| line.split_once(": \""));
    lines
        .map(|(name, value)| {
            // Go quotes as JSON does, but for bytes that no value here has.
            let value = serde_json::from_str(&format!("\"{value}"));
            (
                name.to_owned(),
                value.unwrap_or_else(|err| panic!("{name}: {err}")),
            )
        })
        .collect()
}

fn values() -> (TemplateValues, SourceFiles) {
    let files = BTreeMap::from([(
        "judged.pkr.hcl".to_owned(),
        text("judged.pkr.hcl").into_bytes(),
    )]);
    let around = EvalEnvironment {
        files: &files,
        folder: "",
        now: Timestamp::UNIX_EPOCH,
        environment: None,
    };
    let mut sources = SourceFiles::default();
    let mut problems = TemplateProblems::default();
    let template = read::read_template(&files, "judged.pkr.hcl", &mut sources, &mut problems);
    let given = VariableInputs {
        is_open: true,
        ..VariableInputs::default()
    };
    let values = variables::resolve_values(&template, &given, around, &mut sources, &mut problems);
    assert!(!problems.failed(), "{problems:?}");
    (values, sources)
}

fn ours() -> BTreeMap<String, String> {
    let (values, _) = values();
    let files = BTreeMap::new();
    let around = EvalEnvironment {
        files: &files,
        folder: "",
        now: Timestamp::UNIX_EPOCH,
        environment: None,
    };
    let evaluator = HclEvaluator::new(around);
    let mut all = BTreeMap::new();
    for (place, expression) in expressions().iter().enumerate() {
        let mut problems = TemplateProblems::default();
        let parsed = HclParser::new(expression, 0, &mut problems).expression_alone();
        let value = parsed.ok().and_then(|parsed| {
            problems.take(evaluator.value(&parsed, EvalScope::of(&values.roots)))
        });
        let said = match value {
            Some(value) => value.to_string(),
            None => format!("{problems:?}"),
        };
        all.insert(format!("local.e{place}"), said);
    }
    for name in [
        "names", "ports", "machines", "region", "count", "fast", "numbered", "tags", "short",
    ] {
        let value = values.variable(name).expect("a variable");
        all.insert(format!("var.{name}"), value.to_string());
    }
    all.insert("var.missing".to_owned(), "<unknown>".to_owned());
    all.insert("var.token".to_owned(), "<sensitive>".to_owned());
    for name in ["greeting", "who", "script"] {
        let value = values.local(name).expect("a local");
        all.insert(format!("local.{name}"), value.to_string());
    }
    all
}

/// `expression` and below it, indented, its value in quotes.
fn shown(said: &BTreeMap<String, String>) -> String {
    let mut lines = Vec::new();
    let expressions = expressions();
    for (place, expression) in expressions.iter().enumerate() {
        let value = said
            .get(&format!("local.e{place}"))
            .map(|value| serde_json::json!(value));
        lines.push(format!("{expression}\n    {}", value.unwrap_or_default()));
    }
    for (name, value) in said {
        if !name.starts_with("local.e") {
            lines.push(format!("{name}\n    {}", serde_json::json!(value)));
        }
    }
    lines.join("\n") + "\n"
}

fn differences(ours: &str, theirs: &str) -> Vec<String> {
    let ours: Vec<&str> = ours.lines().collect();
    let theirs: Vec<&str> = theirs.lines().collect();
    assert_eq!(
        ours.len(),
        theirs.len(),
        "OAST_BLESS=1 regenerates the file"
    );
    let pairs = ours.iter().zip(&theirs).enumerate();
    pairs
        .filter(|(_, (a, b))| a != b)
        .filter(|(place, _)| !DIFFERENT.iter().any(|(known, _)| ours[place - 1] == *known))
        .map(|(place, (a, b))| format!("{}\n  we:     {a}\n  packer: {b}", ours[place - 1]))
        .collect()
}

#[test]
fn expressions_have_the_values_that_packer_gives_them() {
    let wrong = differences(&shown(&ours()), &text("judged.expected.txt"));
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn the_golden_values_match_real_packer() {
    let found = Command::new("packer").arg("version").output().is_ok();
    if !have(found, "packer", "judged") {
        return;
    }
    let theirs = shown(&asked());
    if process_env("OAST_BLESS").is_some() {
        std::fs::write(folder().join("judged.expected.txt"), &theirs).expect("write the file");
    }
    let wrong = differences(&text("judged.expected.txt"), &theirs);
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}
