//! Project-specific lints.
//!
//! Each rule is a function from the workspace to problems; a problem names the location, the rule
//! and the fix. Warnings are printed and do not fail.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result};

use crate::problem::TidyProblem;
use crate::test::table;
use crate::workspace::CargoWorkspace;
use crate::{dashboards, reference};

mod arrows;
mod banned;
mod cycles;
mod dependencies;
mod docs;
mod files;
mod function_names;
mod lexer;
mod licence;
mod module_paths;
mod names;
mod reasons;
mod skips;

/// A committed text file.
#[derive(Debug)]
pub struct TextFile {
    /// Relative to the root.
    pub path: PathBuf,
    pub text: String,
}

impl TextFile {
    fn extension(&self) -> &str {
        self.path
            .extension()
            .and_then(|e| e.to_str())
            .unwrap_or_default()
    }

    fn place(&self, line: usize) -> String {
        format!("{}:{line}", self.path.display())
    }
}

/// Runs every rule and prints what it finds; true when nothing is wrong.
pub fn run(workspace: &CargoWorkspace) -> Result<bool> {
    let paths = workspace.files()?;
    let texts = read_text_files(&workspace.root, &paths)?;
    let mut problems = files::check_sizes(&workspace.root, &paths)?;
    problems.extend(files::check_names(&paths));
    problems.extend(files::check_contents(&workspace.root, &texts));
    problems.extend(banned::find_banned_patterns(&texts));
    let types = names::declared_types(&texts);
    println!(
        "tidy: {} of {} types have one-word names",
        names::one_word(&types),
        types.len()
    );
    problems.extend(names::unclear_types(&types));
    let functions = function_names::FunctionCount::of(&texts);
    println!(
        "tidy: {} of {} free functions have one-word names",
        functions.one_word, functions.total
    );
    problems.extend(functions.problem());
    problems.extend(names::retired_words(&texts));
    problems.extend(docs::check_named_pages(&texts, &paths));
    problems.extend(docs::long_guides(&texts));
    problems.extend(docs::check_examples(&texts));
    problems.extend(docs::check_links(&texts, &paths));
    problems.extend(arrows::check_direct(workspace));
    problems.extend(arrows::check_transitive(workspace)?);
    problems.extend(cycles::check_module_cycles(&texts));
    problems.extend(dependencies::check_manifests(&texts));
    problems.extend(dependencies::check_resolved_graph(workspace)?);
    problems.extend(dashboards::find_problems(workspace)?);
    problems.extend(reference::find_outdated_pages(workspace)?);
    problems.extend(reasons::find_undocumented(&texts));
    problems.extend(skips::find_uncounted_skips(&texts));
    let of_suites = table::problems(workspace)?.into_iter();
    problems.extend(of_suites.map(|what| TidyProblem::new(table::PATH, what)));
    for problem in &problems {
        println!("tidy: {}: {}", problem.place, problem.what);
    }
    for warning in files::check_lengths(&texts) {
        println!("tidy: note: {}: {}", warning.place, warning.what);
    }
    println!("tidy: {} files, {} problems", paths.len(), problems.len());
    Ok(problems.is_empty())
}

/// Reads the text files. For other files (images, archives), only the size is checked.
fn read_text_files(root: &Path, paths: &[PathBuf]) -> Result<Vec<TextFile>> {
    let mut texts = Vec::new();
    for path in paths {
        let bytes = std::fs::read(root.join(path))
            .with_context(|| format!("cannot read {}", path.display()))?;
        if let Ok(text) = String::from_utf8(bytes) {
            texts.push(TextFile {
                path: path.clone(),
                text,
            });
        }
    }
    Ok(texts)
}
