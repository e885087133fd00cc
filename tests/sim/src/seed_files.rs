//! The committed lists of seeds: those that once failed, and one that finds each planted bug.

use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use crate::bugs::Bug;

const FAILED: &str = "seeds.txt";
const BUGS: &str = "bug-seeds.txt";
const BUGS_HEADER: &str =
    "# The seed that `--bugs` tries first for each bug. `--bugs --record` rewrites this file.\n";

/// The directory with both lists. An error is a sentence that names the file.
#[derive(Debug)]
pub struct SeedFiles(PathBuf);

impl SeedFiles {
    /// The lists of the checkout that this program was built from.
    pub fn committed() -> SeedFiles {
        SeedFiles(env!("CARGO_MANIFEST_DIR").into())
    }

    /// `count` consecutive seeds. If they start at 1, those that once failed follow.
    pub fn fixed_seeds(&self, from: u64, count: u64) -> Result<Vec<u64>, String> {
        let mut seeds: Vec<u64> = (from..).take(count as usize).collect();
        if from <= 1 {
            for seed in self.read_lines(FAILED, "a seed", |line| line.parse().ok())? {
                if !seeds.contains(&seed) {
                    seeds.push(seed);
                }
            }
        }
        Ok(seeds)
    }

    /// Adds a seed to those that once failed.
    pub fn append_failed(&self, seed: u64) -> Result<(), String> {
        let path = self.0.join(FAILED);
        let append = || {
            let text = std::fs::read_to_string(&path)?;
            let start = if text.ends_with('\n') { "" } else { "\n" };
            writeln!(
                OpenOptions::new().append(true).open(&path)?,
                "{start}{seed}"
            )
        };
        append().map_err(|error| describe_error(&path, &error))
    }

    /// The recorded seed of each bug.
    pub fn bug_seeds(&self) -> Result<BTreeMap<Bug, u64>, String> {
        let pairs = self.read_lines(BUGS, "a planted bug and a seed", |line| {
            let (name, seed) = line.split_once(' ')?;
            Some((Bug::from_name(name)?, seed.parse().ok()?))
        })?;
        Ok(pairs.into_iter().collect())
    }

    /// Replaces the recorded seeds.
    pub fn write_bug_seeds(&self, seeds: &BTreeMap<Bug, u64>) -> Result<(), String> {
        let path = self.0.join(BUGS);
        let mut text = BUGS_HEADER.to_owned();
        text.extend(
            seeds
                .iter()
                .map(|(bug, seed)| format!("{} {seed}\n", bug.name())),
        );
        std::fs::write(&path, text).map_err(|error| describe_error(&path, &error))
    }

    fn read_lines<T>(
        &self,
        name: &str,
        expected: &str,
        parse: fn(&str) -> Option<T>,
    ) -> Result<Vec<T>, String> {
        let path = self.0.join(name);
        let text = std::fs::read_to_string(&path).map_err(|error| describe_error(&path, &error))?;
        let lines = text
            .lines()
            .map(|line| line.split('#').next().unwrap_or_default().trim());
        let lines = (1..).zip(lines).filter(|(_, line)| !line.is_empty());
        let values = lines.map(|(number, line)| {
            parse(line)
                .ok_or_else(|| format!("{}:{number}: `{line}` must be {expected}", path.display()))
        });
        values.collect()
    }
}

fn describe_error(path: &Path, error: &std::io::Error) -> String {
    format!("cannot access {}: {error}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_seeds_join_only_the_runs_that_start_at_the_first_seed() {
        let folder = tempfile::tempdir().unwrap();
        let files = SeedFiles(folder.path().to_owned());
        std::fs::write(folder.path().join(FAILED), "# A list.\n2\n70 # a note").unwrap();
        files.append_failed(90).unwrap();
        assert_eq!(files.fixed_seeds(1, 3).unwrap(), [1, 2, 3, 70, 90]);
        assert_eq!(files.fixed_seeds(4, 2).unwrap(), [4, 5]);
        std::fs::write(folder.path().join(FAILED), "1\nten\n").unwrap();
        assert!(files.fixed_seeds(1, 3).unwrap_err().contains("seeds.txt:2"));
    }

    #[test]
    fn recorded_seeds_are_read_back_and_an_unknown_bug_is_an_error() {
        let folder = tempfile::tempdir().unwrap();
        let files = SeedFiles(folder.path().to_owned());
        let seeds = crate::bugs::ALL.into_iter().zip(1..).collect();
        files.write_bug_seeds(&seeds).unwrap();
        assert_eq!(files.bug_seeds().unwrap(), seeds);
        std::fs::write(folder.path().join(BUGS), "no-such 1\n").unwrap();
        assert!(files.bug_seeds().unwrap_err().contains("no-such"));
    }
}
