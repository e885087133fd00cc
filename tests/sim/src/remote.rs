//! Git remotes with one branch each.

use oast_model::commits::{CommitGraph, LoggedCommit};

/// The branch of every remote.
pub const BRANCH: &str = "main";

/// The successive heads of a remote's branch, oldest first.
#[derive(Clone, Debug, Default)]
pub struct Remote {
    pub(crate) history: Vec<String>,
}

impl Remote {
    /// A commit's position in the branch's history.
    pub fn place(&self, commit: &str) -> Option<usize> {
        self.history.iter().position(|known| known == commit)
    }

    /// Who wrote the commit at this position.
    pub fn author(place: usize) -> String {
        format!("dev-{}", place % 4)
    }

    /// A commit's author and ancestors, as a source task reads them.
    pub fn read(&self, commit: &str) -> Option<(String, CommitGraph)> {
        let last = self.place(commit)?;
        let logged = |place: usize| LoggedCommit {
            id: self.history[place].clone(),
            parents: self.history[place.saturating_sub(1)..place].to_vec(),
            authors: vec![Remote::author(place)],
        };
        let commits: Vec<LoggedCommit> = (0..=last).rev().map(logged).collect();
        Some((Remote::author(last), CommitGraph::of(&commits)))
    }
}
