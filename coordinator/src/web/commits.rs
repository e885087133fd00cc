//! Commits as parts of pages.

use maud::{Html, html};
use oast_proto::v1;

use super::words;

/// The subject, or what stands in for it.
pub(super) fn commit_title(commit: &v1::Commit) -> String {
    match (commit.subject.as_str(), commit.id.as_str()) {
        ("", "") => "Uploaded files".to_owned(),
        ("", id) => format!("Commit {}", words::short_hash(id)),
        (subject, _) => subject.to_owned(),
    }
}

/// The branch unless it is the default one, the short ID and the author.
pub(super) fn commit_byline(commit: &v1::Commit) -> Html {
    html! {
        (words::source_label(&commit.id, &commit.branch, commit.dirty))
        @if !commit.author.is_empty() { " by " span title=(commit.author) { (commit.author_name()) } }
    }
}

/// Both sides of a range.
pub(super) fn commit_range_list(range: &v1::CommitRange) -> Html {
    html! {
        @if range.is_empty() { p.quiet { "Both were built from the same commit." } }
        (commit_list(&range.added, range.added_count, usize::MAX))
        @if range.removed_count > 0 {
            p.note { "Removes " (range.describe_count(range.removed_count)) ":" }
            (commit_list(&range.removed, range.removed_count, usize::MAX))
        }
        @if !range.complete { p.quiet { "This list may be incomplete." } }
    }
}

/// At most `limit` commits of a side that has `count`.
pub(super) fn commit_list(commits: &[v1::Commit], count: u32, limit: usize) -> Html {
    let visible_commits = &commits[..commits.len().min(limit)];
    let more = (count as usize).saturating_sub(visible_commits.len());
    html! {
        @if !visible_commits.is_empty() {
            ol.commits {
                @for commit in visible_commits { li {
                    b { (commit_title(commit)) }
                    span.quiet { (commit_byline(commit)) @if commit.at_ms > 0 { ", " (words::past_time(commit.at_ms)) } }
                } }
                @if more > 0 { li.quiet { "and " (more) " more" } }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_list_shows_both_sides_as_text_and_counts_what_it_omits() {
        let commit = |subject: &str| v1::Commit {
            id: "0123456789".into(),
            subject: subject.into(),
            author: "Ann <ann@example.com>".into(),
            ..v1::Commit::default()
        };
        let range = v1::CommitRange {
            added: vec![commit("Add <b>")],
            added_count: 3,
            removed: vec![commit("")],
            removed_count: 1,
            complete: true,
        };
        let text = commit_range_list(&range).into_string();
        for part in [
            "Add &lt;b&gt;",
            ">Ann<",
            "and 2 more",
            "Removes 1 commit:",
            "Commit 01234567",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
    }

    #[test]
    fn a_byline_names_the_branch_as_text() {
        let commit = v1::Commit {
            branch: "feature/<cart>".into(),
            ..v1::Commit::default()
        };
        let text = commit_byline(&commit).into_string();
        assert!(text.contains(">feature/&lt;cart&gt;<"), "{text}");
    }
}
