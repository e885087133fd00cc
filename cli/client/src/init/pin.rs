//! The files in which a project pins the version of its language, and comments in manifests.

use super::repository::RepositoryFiles;

/// The lines of a text that have more than a `#` comment, without it.
pub(super) fn lines_without_comments(text: &str) -> impl Iterator<Item = &str> {
    let lines = text.lines().map(|line| {
        // In a URL, `#` starts a fragment.
        let mut signs = line.match_indices('#').map(|(at, _)| &line[..at]);
        let before = signs.find(|text| text.is_empty() || text.ends_with(char::is_whitespace));
        before.unwrap_or(line).trim()
    });
    lines.filter(|line| !line.is_empty())
}

pub(super) fn without_xml_comments(text: &str) -> String {
    let mut parts = text.split("<!--");
    let first = parts.next();
    let later = parts.filter_map(|part| Some(part.split_once("-->")?.1));
    first.into_iter().chain(later).collect()
}

/// The version in the first of these files that has one, or else that of a tool in `.tool-versions`.
pub(super) fn pinned_version(
    files: &RepositoryFiles,
    paths: &[&str],
    tools: &[&str],
) -> Option<String> {
    let own = paths.iter().find_map(|path| {
        let text = files.text(path);
        lines_without_comments(&text).next().map(str::to_owned)
    });
    own.or_else(|| {
        let text = files.text(".tool-versions");
        lines_without_comments(&text).find_map(|line| {
            let mut words = line.split_whitespace();
            words.next().filter(|tool| tools.contains(tool))?;
            words.next().map(str::to_owned)
        })
    })
}
