//! A site whose files are served as they are.

use crate::init::recipe::AppRecipe;
use crate::init::repository::RepositoryFiles;
use crate::init::web_server::{DocumentRoot, needs_apache};

pub(super) const PAGES: [&str; 7] = [
    "index.html",
    "public/index.html",
    "www/index.html",
    "public_html/index.html",
    "site/index.html",
    "dist/index.html",
    "docs/index.html",
];
/// Endings of files that belong to a program or a site generator.
const SOURCE_ENDINGS: [&str; 19] = [
    ".php",
    ".py",
    ".rb",
    ".go",
    ".java",
    ".kt",
    ".cs",
    ".rs",
    ".ex",
    ".jsx",
    ".tsx",
    ".vue",
    ".svelte",
    "server.js",
    "server.ts",
    "deno.json",
    "_config.yml",
    "hugo.toml",
    "Dockerfile",
];

pub(super) fn site_recipe(files: &RepositoryFiles) -> AppRecipe {
    let folder = files
        .first(&PAGES)
        .unwrap_or_default()
        .trim_end_matches("index.html");
    let path = format!("/app/{folder}");
    let root = DocumentRoot {
        path: path.trim_end_matches('/'),
        fallback: None,
        php: None,
        uses_apache: needs_apache(files),
    };
    let mut recipe = root.recipe(|recipe| recipe.runtime.copy_source(&[], None));
    recipe.notes.push(format!(
        "every file in ./{folder} will be public, except dot files"
    ));
    recipe
}

/// A file that shows that serving the tree would publish source code instead of the application.
pub(super) fn source_file(files: &RepositoryFiles) -> Option<String> {
    let manifest = files.text("package.json");
    if manifest.contains("\"build\"") || manifest.contains("\"dependencies\"") {
        return Some("package.json".to_owned());
    }
    files.sources(&SOURCE_ENDINGS).into_iter().next()
}
