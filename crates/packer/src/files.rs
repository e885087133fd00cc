//! File access for templates, backed by a commit, a directory or a test.

use std::collections::BTreeMap;

/// The largest file that an expression reads.
pub const FILE_BYTES_MAX: usize = 4 << 20;

/// A tree of files. Paths are relative to its root, use `/` and contain no `.` or `..`. The root is
/// the empty path.
pub trait TemplateFiles {
    /// The kind of entry at a path, if any.
    fn kind(&self, path: &str) -> Option<FileKind>;
    /// The content of a file, or the reason why it cannot be read.
    fn read(&self, path: &str) -> Result<Vec<u8>, String>;
    /// All files below a folder, sorted.
    fn below(&self, folder: &str) -> Vec<String>;
}

/// The kind of a directory entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKind {
    /// A file.
    File,
    /// A folder.
    Folder,
}

/// Files in memory.
impl TemplateFiles for BTreeMap<String, Vec<u8>> {
    fn kind(&self, path: &str) -> Option<FileKind> {
        if self.contains_key(path) {
            return Some(FileKind::File);
        }
        let inside = |file: &String| path.is_empty() || file.starts_with(&format!("{path}/"));
        self.keys().any(inside).then_some(FileKind::Folder)
    }

    fn read(&self, path: &str) -> Result<Vec<u8>, String> {
        self.get(path)
            .cloned()
            .ok_or_else(|| "it does not exist".to_owned())
    }

    fn below(&self, folder: &str) -> Vec<String> {
        let inside = |file: &&String| folder.is_empty() || file.starts_with(&format!("{folder}/"));
        self.keys().filter(inside).cloned().collect()
    }
}

/// Normalizes a path by removing `.`, `..` and doubled slashes. Returns `None` if it escapes the
/// root.
pub fn normalize_path(path: &str) -> Option<String> {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop()?;
            }
            part => parts.push(part),
        }
    }
    Some(parts.join("/"))
}

/// The parent directory of a path.
pub fn folder_of(path: &str) -> &str {
    path.rsplit_once('/').map_or("", |(folder, _)| folder)
}

/// Joins a directory and a path.
pub fn join_path(folder: &str, path: &str) -> String {
    match folder {
        "" | "." => path.to_owned(),
        _ => format!("{folder}/{path}"),
    }
}

/// Resolves a relative path in a template.
///
/// Packer resolves it against its working directory, which a template does not specify. That is
/// nearly always the template's own directory or an ancestor, so the nearest one that contains the
/// path is used.
pub fn resolve_template_path(
    files: &dyn TemplateFiles,
    folder: &str,
    path: &str,
) -> Result<String, String> {
    if path.starts_with('/') || path.starts_with('~') {
        return Err(
            "is a host-specific path; a template can use only files in the repository".to_owned(),
        );
    }
    let folders = std::iter::successors(Some(folder), |&folder| {
        (!folder.is_empty()).then(|| folder_of(folder))
    });
    let mut places = folders
        .filter_map(|folder| normalize_path(&join_path(folder, path)))
        .peekable();
    if places.peek().is_none() {
        return Err("points outside the repository".to_owned());
    }
    places
        .find(|path| files.kind(path).is_some())
        .ok_or_else(|| "is not in the repository".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_relative_path_is_looked_up_beside_the_template_and_then_above_it() {
        let names = ["images/a.sh", "a.sh", "ci/b.sh", "images/x/c"];
        let files: BTreeMap<String, Vec<u8>> =
            names.map(|name| (name.to_owned(), Vec::new())).into();
        let at = |path| resolve_template_path(&files, "images", path);
        assert_eq!(at("./a.sh").as_deref(), Ok("images/a.sh"));
        assert_eq!(at("ci/b.sh").as_deref(), Ok("ci/b.sh"));
        assert_eq!(at("../ci/b.sh").as_deref(), Ok("ci/b.sh"));
        assert_eq!(at("images/x/").as_deref(), Ok("images/x"));
        assert_eq!(at(".").as_deref(), Ok("images"));
        let deeper = resolve_template_path(&files, "images/x/y", "./a.sh");
        assert_eq!(deeper.as_deref(), Ok("images/a.sh"));
        assert!(at("/etc/passwd").unwrap_err().contains("host-specific"));
        assert!(at("../../x").unwrap_err().contains("points outside"));
        assert!(at("d").unwrap_err().contains("not in"));
    }
}
