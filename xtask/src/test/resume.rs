//! Remembers which suites have passed on which files, for `cargo xtask test --resume`.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::counts::TestCounts;
use super::table::TestSuite;
use crate::command::capture_stdout;
use crate::workspace::CargoWorkspace;

/// Identifies what is tested: the names, modes and contents of the repository's files, committed or
/// not, the variables that steer tests, and the binary that `OAST_BIN` names.
pub fn tree_fingerprint(workspace: &CargoWorkspace) -> Result<u64> {
    let mut files = workspace.files()?;
    files.extend(std::env::var_os("OAST_BIN").map(PathBuf::from));
    let mut hasher = DefaultHasher::new();
    let mut git = Command::new("git");
    git.args(["hash-object", "--no-filters", "--"]).args(&files);
    capture_stdout(git.current_dir(&workspace.root))?.hash(&mut hasher);
    for file in files {
        let mode = workspace.root.join(&file).metadata()?.permissions().mode();
        (file, mode).hash(&mut hasher);
    }
    let mut variables: Vec<_> = std::env::vars_os().collect();
    variables.retain(|(name, _)| {
        ["OAST_", "PROPTEST_"]
            .iter()
            .any(|prefix| name.to_string_lossy().starts_with(prefix))
    });
    variables.sort();
    variables.hash(&mut hasher);
    Ok(hasher.finish())
}

/// The file that says on which tree, and in which form, a suite last passed.
pub struct PassRecord {
    path: PathBuf,
    heading: String,
}

impl PassRecord {
    pub fn new(folder: &Path, suite: &TestSuite, fingerprint: u64) -> PassRecord {
        PassRecord {
            path: folder.join(format!("{}.passed", suite.name)),
            heading: format!("{fingerprint:016x} {:?} {:?}\n", suite.args, suite.env),
        }
    }

    /// The counts of the suite's last run, if that passed on this tree and in this form.
    pub fn read(&self) -> Option<TestCounts> {
        let text = std::fs::read_to_string(&self.path).ok()?;
        Some(TestCounts {
            passed: text.strip_prefix(&self.heading)?.parse().ok()?,
            ..TestCounts::default()
        })
    }

    /// Replaces the record. A run with a failed or skipped test leaves it empty.
    pub fn write(&self, counts: TestCounts) -> Result<()> {
        let text = match counts.failed + counts.skipped {
            0 => format!("{}{}", self.heading, counts.passed),
            _ => String::new(),
        };
        Ok(std::fs::write(&self.path, text)?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_complete_pass_of_the_same_form_on_the_same_tree_counts() {
        let folder = tempfile::tempdir().unwrap();
        let sample = TestSuite {
            args: vec!["--skip".to_owned(), "slow".to_owned()],
            ..TestSuite::default()
        };
        let record = PassRecord::new(folder.path(), &sample, 1);
        let skipped = TestCounts {
            skipped: 1,
            ..TestCounts::PASSED
        };
        for incomplete in [TestCounts::FAILED, skipped] {
            record.write(TestCounts::PASSED).unwrap();
            assert_eq!(record.read(), Some(TestCounts::PASSED));
            assert_eq!(PassRecord::new(folder.path(), &sample, 2).read(), None);
            assert_eq!(
                PassRecord::new(folder.path(), &TestSuite::default(), 1).read(),
                None
            );
            record.write(incomplete).unwrap();
            assert_eq!(record.read(), None);
        }
    }

    #[test]
    fn an_edit_changes_the_fingerprint_and_staging_does_not() {
        let folder = tempfile::tempdir().unwrap();
        let workspace = CargoWorkspace {
            root: folder.path().to_owned(),
            target: PathBuf::new(),
            packages: Vec::new(),
        };
        let git = |args: &[&str]| {
            capture_stdout(Command::new("git").args(args).current_dir(folder.path())).unwrap()
        };
        let fingerprint_with = |text: &str| {
            std::fs::write(folder.path().join("lib.rs"), text).unwrap();
            tree_fingerprint(&workspace).unwrap()
        };
        git(&["init"]);
        let first = fingerprint_with("one");
        git(&["add", "."]);
        assert_ne!(fingerprint_with("two"), first);
        assert_eq!(fingerprint_with("one"), first);
    }
}
