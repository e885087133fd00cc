//! Finds the smallest part of the suites that holds a crate's unit tests, or the tests of a name.
//!
//! Tests are found in the sources, because asking the test programs would mean building them all.

use std::collections::BTreeMap;
use std::path::Path;

use anyhow::{Context, Result, ensure};

use super::table::{SCENARIO_FOLDER, SuiteKind, SuiteTable, TestSuite};
use crate::workspace::{CargoPackage, CargoTarget, CargoWorkspace};

/// The suites for `names`, which are Cargo packages or parts of tests' names. With both, only those
/// packages are searched for the tests.
pub fn narrow_suites(
    workspace: &CargoWorkspace,
    table: &SuiteTable,
    names: &[&str],
) -> Result<Vec<TestSuite>> {
    let (packages, tests): (Vec<&str>, Vec<&str>) = names
        .iter()
        .partition(|name| workspace.member(name).is_some());
    if tests.is_empty() {
        return packages
            .iter()
            .map(|name| unit_suite(table, name))
            .collect();
    }
    let mut files = workspace.files()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
    let mut suites = BTreeMap::new();
    for test in tests {
        let mut is_found = false;
        for file in &files {
            let path = workspace.root.join(file);
            let text = std::fs::read_to_string(&path)?;
            if !text.contains(test.rsplit("::").next().unwrap_or(test)) {
                continue;
            }
            let owners = workspace
                .members()
                .filter(|package| path.starts_with(package.folder()));
            let Some(package) = owners
                .max_by_key(|package| package.folder().as_os_str().len())
                .filter(|package| packages.is_empty() || packages.contains(&package.name.as_str()))
            else {
                continue;
            };
            let program = package
                .targets
                .iter()
                .find(|target| is_part_of(&path, target));
            let own_mains = package.programs_without_harness();
            let has_own_main = program.is_some_and(|target| own_mains.contains(&target.name));
            let module = module_path(path.strip_prefix(package.folder())?);
            let mut functions = test_functions(&text, has_own_main).into_iter();
            if functions.any(|function| is_match(test, &module, function)) {
                let mut suite = suite_of(table, package, program, file)?;
                suite.name = format!("{}:{test}", suite.name);
                suite.about = format!("the tests with `{test}` in their names");
                suite.test_name = Some(test.to_owned());
                // Several scenarios are one program, which runs once with the needs of all.
                let needs = std::mem::take(&mut suite.needs);
                suites
                    .entry(suite.name.clone())
                    .or_insert(suite)
                    .needs
                    .extend(needs);
                is_found = true;
            }
        }
        ensure!(
            is_found,
            "no suite, crate or test is named {test}; `cargo xtask test --list` names the suites, and crates have names like oast-model"
        );
    }
    Ok(suites.into_values().collect())
}

/// The unit tests of one package.
fn unit_suite(table: &SuiteTable, package: &str) -> Result<TestSuite> {
    let unit = table
        .suites
        .iter()
        .find(|suite| suite.runs == SuiteKind::Unit);
    Ok(TestSuite {
        name: package.to_owned(),
        about: "the crate's unit tests".to_owned(),
        package: Some(package.to_owned()),
        ..unit.context("no suite runs unit tests")?.clone()
    })
}

/// A suite that builds only the test program of `file`, and leaves none of its tests out.
fn suite_of(
    table: &SuiteTable,
    package: &CargoPackage,
    program: Option<&CargoTarget>,
    file: &Path,
) -> Result<TestSuite> {
    let Some(program) = program else {
        return unit_suite(table, &package.name);
    };
    let is_owner = |suite: &&TestSuite| match suite.runs {
        SuiteKind::Scenario => file
            .with_extension("")
            .starts_with(Path::new(SCENARIO_FOLDER).join(&suite.name)),
        _ => suite.programs().contains(&program.name.as_str()),
    };
    let owners: Vec<&TestSuite> = table.suites.iter().filter(is_owner).collect();
    let first = owners
        .first()
        .with_context(|| format!("no suite runs {}", file.display()))?;
    let runs = match first.runs {
        SuiteKind::Scenario => SuiteKind::Scenario,
        _ => SuiteKind::Programs(vec![program.name.clone()]),
    };
    Ok(TestSuite {
        name: program.name.clone(),
        runs,
        args: Vec::new(),
        sample: None,
        needs: owners
            .iter()
            .flat_map(|suite| suite.needs.clone())
            .collect(),
        ..(*first).clone()
    })
}

/// Whether a file is the root of a test program, or one of its modules.
fn is_part_of(file: &Path, target: &CargoTarget) -> bool {
    let mut modules = target.src_path.with_extension("");
    if modules.ends_with("main") {
        modules.pop();
    }
    target.kind == ["test"] && (file == target.src_path || file.starts_with(modules))
}

/// `state::runs` for `src/state/runs.rs`.
fn module_path(file: &Path) -> String {
    let file = file.with_extension("");
    let parts: Vec<_> = file
        .iter()
        .skip(1)
        .map(|part| part.to_string_lossy())
        .collect();
    parts.join("::")
}

/// Whether `wanted` is a part of the function's name or, if it has `::`, of its whole path.
fn is_match(wanted: &str, module: &str, function: &str) -> bool {
    let paths = [
        format!("{module}::{function}"),
        format!("{module}::tests::{function}"),
    ];
    function.contains(wanted)
        || (wanted.contains("::") && paths.iter().any(|path| path.contains(wanted)))
}

/// The functions with a test attribute. In a program with its own `main`, any function at the top of
/// a module can be a test.
fn test_functions(text: &str, has_own_main: bool) -> Vec<&str> {
    let (mut names, mut has_attribute) = (Vec::new(), false);
    for line in text.lines() {
        let code = line.trim_start();
        has_attribute |= code.starts_with("#[test]") || code.starts_with("#[tokio::test");
        if let Some((_, rest)) = code.split_once("fn ").filter(|_| !code.starts_with("//")) {
            if has_attribute || (has_own_main && code == line) {
                names.extend(rest.split(['(', '<']).next());
            }
            has_attribute = false;
        }
    }
    names
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test::compile::build_commands;

    #[test]
    fn a_crate_or_a_test_builds_only_its_own_program() {
        let workspace = CargoWorkspace::find().unwrap();
        let table = SuiteTable::read(&workspace).unwrap();
        let commands = |names: &[&str]| {
            let suites = narrow_suites(&workspace, &table, names).ok()?;
            let commands = build_commands(&workspace, &suites);
            Some(commands.concat().join(" "))
        };
        let ledger = "test --no-run --package oast --package oast-ledger --lib";
        for (names, expected) in [
            (&["oast-ledger"][..], ledger),
            (&["the_version_rises_once"], ledger),
            (&["state::version::tests::the_version"], ledger),
            (&["oast-ledger", "the_recorded_log"], ledger),
            (&["oast"], "test --no-run --workspace --bin oast"),
            (
                &["a_0_1_0_farm_continues"],
                "build --workspace --bin oast --test scenarios",
            ),
            (
                &["scripts_run_as_the_user_in"],
                "build --workspace --test steps",
            ),
        ] {
            assert_eq!(commands(names).as_deref(), Some(expected), "{names:?}");
        }
        assert_eq!(commands(&["oast-types", "the_version_rises_once"]), None);
        assert_eq!(
            commands(&["raise_cluster_version"]),
            None,
            "it is not a test"
        );
    }
}
