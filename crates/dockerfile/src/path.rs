//! Paths as Docker reads them: by their text alone, without following links.

/// Removes `.`, `..` and needless slashes, also the leading one. `..` stops at the root.
pub(crate) fn clean(path: &str) -> String {
    let mut parts: Vec<&str> = Vec::new();
    for part in path.split('/') {
        match part {
            "" | "." => {}
            ".." => {
                parts.pop();
            }
            name => parts.push(name),
        }
    }
    parts.join("/")
}

/// The clean absolute form of a path that may be relative to `workdir`.
pub(crate) fn make_absolute(workdir: &str, path: &str) -> String {
    match path.starts_with('/') {
        true => format!("/{}", clean(path)),
        false => format!("/{}", clean(&format!("{workdir}/{path}"))),
    }
}

/// A path inside a directory of the repository, which it cannot leave.
pub(crate) fn join_inside(directory: &str, path: &str) -> String {
    clean(&format!("{directory}/{}", clean(path)))
}
