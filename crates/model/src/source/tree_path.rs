//! Paths in a source tree, as pipelines write them.

/// Normalizes a source path to the tree's format.
pub fn normal_path(path: &str) -> &str {
    let path = path.trim_end_matches('/');
    let path = path.strip_prefix("./").unwrap_or(path);
    if path == "." { "" } else { path }
}

/// A path without empty components and `.`.
pub fn clean_path(path: &str) -> String {
    let parts = path.split('/').filter(|part| !matches!(*part, "" | "."));
    parts.collect::<Vec<_>>().join("/")
}

/// The last component of a clean path.
pub fn last_name(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

/// Joins a directory and a name.
pub fn join_path(folder: &str, name: &str) -> String {
    if folder.is_empty() {
        name.to_owned()
    } else {
        format!("{folder}/{name}")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_leading_dot_and_a_trailing_slash_are_removed() {
        for (path, expected) in [("web/site/", "web/site"), ("./web", "web"), (".", "")] {
            assert_eq!(normal_path(path), expected);
        }
    }
}
