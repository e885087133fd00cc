//! Short descriptions of commits, which the web UI and the command line share.

use crate::v1;

impl v1::Commit {
    /// The author without the email address.
    pub fn author_name(&self) -> &str {
        let author = self.author.as_str();
        author.split_once(" <").map_or(author, |(name, _)| name)
    }
}

impl v1::CommitRange {
    /// Whether the versions are known to have the same commits.
    pub fn is_empty(&self) -> bool {
        self.complete && self.added_count == 0 && self.removed_count == 0
    }

    /// `2 commits`, or `at least 2 commits` if the range is incomplete.
    pub fn describe_count(&self, count: u32) -> String {
        let bound = if self.complete { "" } else { "at least " };
        let plural = if count == 1 { "" } else { "s" };
        format!("{bound}{count} commit{plural}")
    }

    /// Whether the ID of a listed new commit starts with these digits.
    pub fn adds_commit(&self, digits: &str) -> bool {
        self.added.iter().any(|one| one.id.starts_with(digits))
    }

    /// Whether the end of the range certainly has a commit of its start. Without a commit, it must
    /// have all of them and more: the same commit may have been built with other inputs.
    pub fn keeps_commit(&self, commit: Option<&str>) -> bool {
        let is_kept = match commit {
            Some(digits) => {
                self.removed.len() == self.removed_count as usize
                    && !self.removed.iter().any(|one| one.id.starts_with(digits))
            }
            None => self.removed_count == 0 && self.added_count > 0,
        };
        self.complete && is_kept
    }

    /// The counts for a heading that already says "Commits": `2 added`, or `1 added, 3 removed`.
    pub fn heading_counts(&self) -> String {
        let bound = if self.complete { "" } else { "at least " };
        match (self.added_count, self.removed_count) {
            (0, 0) if self.complete => "no changes".to_owned(),
            (0, 0) => "unknown".to_owned(),
            (added, 0) => format!("{bound}{added} added"),
            (0, removed) => format!("{bound}{removed} removed"),
            (added, removed) => format!("{bound}{added} added, {removed} removed"),
        }
    }

    /// `2 commits`, `1 commit removed`, or `1 commit added, 3 removed`.
    pub fn summary(&self) -> String {
        match (self.added_count, self.removed_count) {
            (0, 0) if self.complete => "no new commits".to_owned(),
            (0, 0) => "unknown commits".to_owned(),
            (added, 0) => self.describe_count(added),
            (0, removed) => format!("{} removed", self.describe_count(removed)),
            (added, removed) => format!("{} added, {removed} removed", self.describe_count(added)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_summary_says_when_its_count_is_a_lower_bound() {
        for (added_count, removed_count, complete, expected) in [
            (0, 0, true, "no new commits"),
            (0, 0, false, "unknown commits"),
            (1, 0, true, "1 commit"),
            (2, 0, false, "at least 2 commits"),
            (0, 2, true, "2 commits removed"),
            (1, 3, true, "1 commit added, 3 removed"),
        ] {
            let range = v1::CommitRange {
                added_count,
                removed_count,
                complete,
                ..v1::CommitRange::default()
            };
            assert_eq!(range.summary(), expected);
        }
    }

    #[test]
    fn a_range_counts_both_sides_but_adds_only_its_new_commits() {
        let commit = |id: &str| v1::Commit {
            id: id.to_owned(),
            ..v1::Commit::default()
        };
        let range = v1::CommitRange {
            added: vec![commit("41b7f2a5e8"), commit("00164f45e5")],
            removed: vec![commit("588f9d5ff3")],
            added_count: 2,
            removed_count: 1,
            complete: true,
        };
        assert!(range.adds_commit("00164f4") && !range.adds_commit("588f9d5"));
        assert_eq!(range.heading_counts(), "2 added, 1 removed");
    }

    #[test]
    fn another_branch_has_a_commit_only_if_that_is_certain() {
        let range = |removed: &[&str], removed_count: u32, complete: bool| v1::CommitRange {
            removed: removed
                .iter()
                .map(|&id| v1::Commit {
                    id: id.to_owned(),
                    ..v1::Commit::default()
                })
                .collect(),
            removed_count,
            added_count: 1,
            complete,
            ..v1::CommitRange::default()
        };
        let fix = Some("abc");
        assert!(range(&[], 0, true).keeps_commit(fix));
        assert!(range(&[], 0, true).keeps_commit(None));
        assert!(range(&["def0"], 1, true).keeps_commit(fix));
        assert!(!range(&["def0"], 1, true).keeps_commit(None));
        assert!(!range(&["abc0"], 1, true).keeps_commit(fix));
        assert!(!range(&["def0"], 101, true).keeps_commit(fix));
        assert!(!range(&[], 0, false).keeps_commit(fix));
    }
}
