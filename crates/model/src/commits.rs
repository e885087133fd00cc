//! A repository's recent commits, with their parents and authors.
//!
//! The graph is bounded, and clones can be shallow. An order that it does not prove is unknown.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::digest::Digest;

/// The commits that one run reads.
pub const HISTORY_DEPTH: usize = 1_000;
/// The commits that a graph keeps.
const COMMITS_MAX: usize = 2 * HISTORY_DEPTH;
/// The parents, and the authors, that a commit keeps.
const LINKS_MAX: usize = 16;
/// The characters that an author keeps.
const AUTHOR_MAX: usize = 200;

/// The arguments of the Git command whose output [`parse_log`] reads.
pub fn log_arguments(commit: &str) -> Vec<String> {
    let format = "--format=%H %P%x00%an <%ae>%x00%(trailers:key=Co-authored-by,valueonly,unfold,separator=%x00)";
    let count = format!("--max-count={HISTORY_DEPTH}");
    [
        "log",
        "--no-show-signature",
        format,
        &count,
        "--end-of-options",
        commit,
        "--",
    ]
    .map(str::to_owned)
    .into()
}

/// One commit as Git lists it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LoggedCommit {
    /// Its full id.
    pub id: String,
    /// Empty for a root, and at the end of a shallow clone.
    pub parents: Vec<String>,
    /// Its author and co-authors, as `Name <address>`.
    pub authors: Vec<String>,
}

/// Reads one commit from each line.
pub fn parse_log(text: &str) -> Vec<LoggedCommit> {
    let commits = text.lines().filter_map(|line| {
        let (ids, authors) = line.split_once('\0')?;
        let mut ids = ids.split_whitespace().map(str::to_owned);
        let authors = authors.split('\0').filter(|author| !author.is_empty());
        Some(LoggedCommit {
            id: ids.next()?,
            parents: ids.collect(),
            authors: authors
                .map(|author| author.chars().take(AUTHOR_MAX).collect())
                .collect(),
        })
    });
    commits.collect()
}

/// How a commit relates to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CommitRelation {
    /// They are one commit.
    Same,
    /// It is an ancestor of the other.
    Older,
    /// It contains the other.
    Newer,
    /// Each has commits that the other lacks, after a common ancestor.
    Diverged,
    /// They are unrelated or too far apart, or one is not in the graph.
    Unknown,
}

/// Commits in flat lists, which need a third of the memory of a node for each.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CommitGraph {
    /// The keys of the commits, the most recently reported first.
    commits: Vec<u64>,
    /// A place in `commits`, and the key of a parent.
    parents: Vec<(u16, u64)>,
    /// A place in `commits`, and one in `names`.
    authors: Vec<(u16, u16)>,
    names: Vec<String>,
}

#[derive(Debug, Default)]
struct CommitNode<'a> {
    parents: Vec<u64>,
    authors: Vec<&'a str>,
}

type CommitNodes<'a> = BTreeMap<u64, CommitNode<'a>>;

fn key_of(id: &str) -> u64 {
    let digest = Digest::of(id.as_bytes());
    u64::from_be_bytes(*digest.as_bytes().first_chunk().expect("it has 32 bytes"))
}

/// A commit and its ancestors, including the first missing ones.
fn ancestors_of(nodes: &CommitNodes<'_>, id: &str) -> BTreeSet<u64> {
    let (mut found, mut open) = (BTreeSet::new(), vec![key_of(id)]);
    while let Some(key) = open.pop() {
        if found.insert(key) {
            open.extend(nodes.get(&key).into_iter().flat_map(|node| &node.parents));
        }
    }
    found
}

impl CommitGraph {
    /// The graph of these commits.
    pub fn of(commits: &[LoggedCommit]) -> CommitGraph {
        CommitGraph::from_nodes(commits.iter().map(|commit| {
            let parents = commit.parents.iter().map(|id| key_of(id)).collect();
            let authors = commit.authors.iter().map(String::as_str).collect();
            (key_of(&commit.id), CommitNode { parents, authors })
        }))
    }

    fn from_nodes<'a>(nodes: impl Iterator<Item = (u64, CommitNode<'a>)>) -> CommitGraph {
        let (mut graph, mut numbers) = (CommitGraph::default(), BTreeMap::new());
        for ((key, node), place) in nodes.take(COMMITS_MAX).zip(0_u16..) {
            graph.commits.push(key);
            graph.parents.extend(
                node.parents
                    .iter()
                    .take(LINKS_MAX)
                    .map(|parent| (place, *parent)),
            );
            for name in node.authors.into_iter().take(LINKS_MAX) {
                let number = numbers.entry(name).or_insert_with(|| {
                    graph.names.push(name.to_owned());
                    u16::try_from(graph.names.len() - 1)
                        .expect("commits and their authors are limited")
                });
                graph.authors.push((place, *number));
            }
        }
        graph
    }

    fn nodes(&self) -> CommitNodes<'_> {
        let mut nodes: Vec<CommitNode<'_>> =
            self.commits.iter().map(|_| CommitNode::default()).collect();
        for (place, parent) in &self.parents {
            if let Some(node) = nodes.get_mut(usize::from(*place)) {
                node.parents.push(*parent);
            }
        }
        for (place, name) in &self.authors {
            if let Some(node) = nodes.get_mut(usize::from(*place)) {
                node.authors
                    .extend(self.names.get(usize::from(*name)).map(String::as_str));
            }
        }
        self.commits.iter().copied().zip(nodes).collect()
    }

    /// This graph, followed by as much of an earlier one as fits.
    #[must_use]
    pub fn merged_with(&self, earlier: &CommitGraph) -> CommitGraph {
        let mut nodes = earlier.nodes();
        for (key, new) in self.nodes() {
            let node = nodes.entry(key).or_default();
            if !new.parents.is_empty() {
                node.parents = new.parents;
            }
            // Another commit's `.mailmap` adds names, and removes none.
            for author in new.authors {
                if !node.authors.contains(&author) {
                    node.authors.push(author);
                }
            }
        }
        let keys = self.commits.iter().chain(&earlier.commits);
        CommitGraph::from_nodes(keys.filter_map(|key| nodes.remove_entry(key)))
    }

    /// Whether it has this commit.
    pub fn contains(&self, commit: &str) -> bool {
        self.commits.contains(&key_of(commit))
    }

    /// How `commit` relates to `other`.
    pub fn relation(&self, commit: &str, other: &str) -> CommitRelation {
        if commit == other {
            return CommitRelation::Same;
        }
        let nodes = self.nodes();
        let (own, others) = (ancestors_of(&nodes, commit), ancestors_of(&nodes, other));
        let leads_on = |key: &u64| nodes.get(key).is_some_and(|node| !node.parents.is_empty());
        if others.contains(&key_of(commit)) {
            CommitRelation::Older
        } else if own.contains(&key_of(other)) {
            CommitRelation::Newer
        } else if own.symmetric_difference(&others).all(leads_on) {
            CommitRelation::Diverged
        } else {
            CommitRelation::Unknown
        }
    }

    /// A commit and its known ancestors.
    pub fn history_of(&self, commit: &str) -> AddedCommits<'_> {
        let mut nodes = self.nodes();
        let keys = ancestors_of(&nodes, commit);
        nodes.retain(|key, _| keys.contains(key));
        AddedCommits(nodes)
    }

    /// The known commits that `commit` has and `base` lacks. Without a base, only `commit` itself.
    pub fn added(&self, commit: &str, base: Option<&str>) -> AddedCommits<'_> {
        let mut nodes = self.nodes();
        let keys = match base {
            Some(base) => &ancestors_of(&nodes, commit) - &ancestors_of(&nodes, base),
            None => [key_of(commit)].into(),
        };
        nodes.retain(|key, _| keys.contains(key));
        AddedCommits(nodes)
    }
}

/// The result of [`CommitGraph::added`].
#[derive(Debug)]
pub struct AddedCommits<'a>(CommitNodes<'a>);

impl AddedCommits<'_> {
    /// Their number.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Whether this commit is among them.
    pub fn contains(&self, commit: &str) -> bool {
        self.0.contains_key(&key_of(commit))
    }

    /// Their authors and co-authors.
    pub fn authors(&self) -> BTreeSet<String> {
        self.0
            .values()
            .flat_map(|node| &node.authors)
            .map(|name| (*name).to_owned())
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::CommitRelation::{Diverged, Newer, Older, Unknown};
    use super::*;

    fn chain(head: usize) -> CommitGraph {
        let numbers = (1..=head).rev().take(HISTORY_DEPTH);
        let lines: Vec<String> = numbers
            .map(|number| format!("{number} {}\0ann", number - 1))
            .collect();
        CommitGraph::of(&parse_log(&lines.join("\n")))
    }

    #[test]
    fn a_merge_adds_the_authors_of_its_branch() {
        let graph = CommitGraph::of(&parse_log(
            "m b f\0mia\0\nf a\0fay\0co\nb a\0bob\na \0ann\nx \0xi",
        ));
        let relations = ["a", "m", "f", "x", "absent"].map(|other| graph.relation("b", other));
        assert_eq!(relations, [Newer, Older, Diverged, Unknown, Unknown]);
        assert_eq!(
            Vec::from_iter(graph.added("m", Some("b")).authors()),
            ["co", "fay", "mia"]
        );
    }

    #[test]
    fn an_order_beyond_the_graph_is_unknown() {
        assert_eq!(
            chain(10_500)
                .merged_with(&chain(500))
                .relation("500", "10500"),
            Unknown
        );
        let joined = chain(3_000).merged_with(&chain(2_000).merged_with(&chain(1_000)));
        assert_eq!(joined.relation("1001", "3000"), Older);
        assert_eq!(joined.commits.len(), COMMITS_MAX);
    }

    #[test]
    fn a_shallow_clone_erases_no_parent() {
        let shallow = CommitGraph::of(&parse_log("5 \0ann"));
        assert_eq!(shallow.merged_with(&chain(3)).relation("3", "5"), Unknown);
        assert_eq!(shallow.merged_with(&chain(5)).relation("3", "5"), Older);
    }
}
