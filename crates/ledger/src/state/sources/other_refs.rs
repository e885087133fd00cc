//! Tags and pull requests: what a scan found, and the runs that it starts.
//!
//! The rules of [`super::reference`] apply: the remote is the source of truth, and a scan changes
//! nothing that another scan has recorded since it began.
//!
//! ```text
//! a new or moved tag               --> a run, unless the tag is older than the Repository's `tags`
//! a new head or target of a pull   --> its older runs are cancelled, and a run starts
//! a pull request that is not open  --> its runs are cancelled
//! ```

use std::collections::{BTreeMap, BTreeSet};

use oast_model::ids::Seq;
use oast_model::names::RepositoryName;
use oast_model::pipeline::rules::TAG_PREFIX;
use oast_model::reason::ReasonCode;
use oast_model::resource::RepositorySpec;
use oast_model::task::{PullRequestHead, RunOrigin, RunRef, pull_request_label, tag_label};
use oast_model::trace::TraceSpan;
use serde::{Deserialize, Serialize};

use super::pull_request;
use crate::state::runs::run;
use crate::state::{
    ApplyContext, BRANCH_BYTES_MAX, CommandRejection, CommandReply, Ledger, RepositoryRecord,
    SubmitRun,
};

/// Tags that a Repository watches.
const TAGS_MAX: usize = 20_000;
/// Open pull requests that a Repository watches.
const PULL_REQUESTS_MAX: usize = 1_000;
/// More new tags than this in one scan are an import. Their runs would publish old releases.
const NEW_TAGS_MAX: usize = 10;
/// Refs in one command.
const REPORTED_MAX: usize = 500;

/// The last observed state of a tag or an open pull request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherRefState {
    /// Full commit id.
    commit: String,
    /// A pull request's target branch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    target: Option<String>,
    /// The command that recorded it.
    seq: Seq,
}

/// What a Repository remembers of its scans for tags and pull requests.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherRefsListing {
    /// A scan has listed the tags of this declaration, so an unknown tag is new.
    has_tags: bool,
    /// The last command that removed a ref. An earlier scan may still show that ref.
    removed: Seq,
}

impl OtherRefsListing {
    /// The state after a Repository is applied.
    pub(crate) fn after_apply(
        before: Option<&RepositoryRecord>,
        spec: &RepositorySpec,
    ) -> OtherRefsListing {
        before.map_or_else(OtherRefsListing::default, |before| OtherRefsListing {
            has_tags: before.other_refs.has_tags
                && before.spec.url == spec.url
                && before.spec.tags == spec.tags,
            removed: before.other_refs.removed,
        })
    }
}

/// A commit, with what it is to its repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RefHead {
    /// Full commit id.
    pub commit: String,
    /// The tag or pull request.
    pub reference: RunRef,
}

impl RefHead {
    fn target(&self) -> Option<&String> {
        match &self.reference {
            RunRef::PullRequest(pull) => Some(&pull.target_branch),
            RunRef::Branch | RunRef::Tag { .. } | RunRef::Commit => None,
        }
    }

    /// The origin of a run of this commit.
    pub fn origin(self, repository: &RepositorySpec, before: Option<String>) -> RunOrigin {
        RunOrigin::Git {
            url: repository.url.clone(),
            branch: self.reference.label(&self.commit).unwrap_or_default(),
            commit: self.commit,
            before,
            credentials: repository.fetch_secret(),
            reference: self.reference,
        }
    }
}

/// A complete listing of a remote's tags or open pull requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OtherRefsScan {
    /// Tag to the full id of its commit.
    Tags(BTreeMap<String, String>),
    /// Each with the full id of its head.
    PullRequests(Vec<(PullRequestHead, String)>),
}

/// A part of a scan that the ledger lacks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct OtherRefsReport {
    /// The Repository.
    pub repository: RepositoryName,
    /// Its revision when the report was made.
    pub revision: u64,
    /// The last command known when the scan began.
    pub since: Seq,
    /// What has changed.
    pub change: RefChange,
    /// The run's parent span in the reporter's trace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trace: Option<TraceSpan>,
}

/// A change of tags or pull requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RefChange {
    /// Tags that start no runs.
    OldTags {
        /// Tag to commit.
        tags: BTreeMap<String, String>,
        /// Whether the scan has no more of them.
        is_last: bool,
    },
    /// A new or moved ref, which starts a run.
    Moved(RefHead),
    /// The labels of deleted tags or closed pull requests.
    Gone(BTreeSet<String>),
}

/// What remains to do for a scan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ScanStep {
    /// Propose this report, then ask again.
    Report(Box<OtherRefsReport>),
    /// Another scan has recorded something else in the meantime, so scan again.
    Repeat,
    /// The ledger has all of it.
    Done,
}

impl OtherRefsScan {
    /// The refs that a Repository watches, by label.
    fn watched_by(&self, spec: &RepositorySpec) -> BTreeMap<String, RefHead> {
        let head = |commit: &String, reference: RunRef| RefHead {
            commit: commit.clone(),
            reference,
        };
        match self {
            OtherRefsScan::Tags(tags) => tags
                .iter()
                .filter(|(name, _)| name.len() <= BRANCH_BYTES_MAX && spec.watches_tag(name))
                .map(|(name, commit)| {
                    let tag = RunRef::Tag {
                        name: name.clone(),
                        is_watched: true,
                    };
                    (tag_label(name), head(commit, tag))
                })
                .collect(),
            OtherRefsScan::PullRequests(open) => open
                .iter()
                .filter(|(pull, _)| spec.pull_requests && spec.watches(&pull.target_branch))
                .map(|(pull, commit)| {
                    let reference = RunRef::PullRequest(Box::new(pull.clone()));
                    (pull_request_label(pull.number), head(commit, reference))
                })
                .collect(),
        }
    }

    const fn is_of_tags(&self) -> bool {
        matches!(self, OtherRefsScan::Tags(_))
    }

    const fn limit(&self) -> usize {
        match self {
            OtherRefsScan::Tags(_) => TAGS_MAX,
            OtherRefsScan::PullRequests(_) => PULL_REQUESTS_MAX,
        }
    }

    /// Explains that some refs start no runs, if the Repository would watch too many.
    pub fn problem(&self, spec: &RepositorySpec) -> Option<String> {
        let limit = self.limit();
        let excess = self.watched_by(spec).len().saturating_sub(limit);
        let (what, fix) = match self {
            OtherRefsScan::Tags(_) => ("tags", "delete tags, or narrow `tags`"),
            OtherRefsScan::PullRequests(_) => ("open pull requests", "close some"),
        };
        (excess > 0).then(|| {
            format!("a Repository watches at most {limit} {what}, so {excess} start no runs: {fix}")
        })
    }
}

impl Ledger {
    /// The next step for a scan that began after the command `since`.
    pub fn next_scan_step(
        &self,
        name: &RepositoryName,
        scan: &OtherRefsScan,
        since: Seq,
    ) -> ScanStep {
        let Some(record) = self.repositories.get(name) else {
            return ScanStep::Done;
        };
        let report = |change: RefChange| {
            ScanStep::Report(Box::new(OtherRefsReport {
                repository: name.clone(),
                revision: record.revision,
                since,
                change,
                trace: None,
            }))
        };
        let known_refs: BTreeMap<&String, &OtherRefState> = self
            .other_refs_of(name)
            .filter(|(label, _)| label.starts_with(TAG_PREFIX) == scan.is_of_tags())
            .collect();
        let scanned_refs = scan.watched_by(&record.spec);
        let room = scan.limit().saturating_sub(known_refs.len());
        let new = scanned_refs
            .iter()
            .filter(|(label, _)| !known_refs.contains_key(label));
        let mut new: Vec<(&String, &RefHead)> = new.collect();
        let lists_tags = scan.is_of_tags() && !record.spec.tags.is_empty();
        let is_first = lists_tags && !record.other_refs.has_tags;
        let is_import = lists_tags && new.len() > NEW_TAGS_MAX && room > 0;
        new.truncate(room);
        if is_first || is_import {
            // The rest of an import must not be few enough to start runs.
            let is_last = new.len() <= REPORTED_MAX + NEW_TAGS_MAX;
            new.truncate(if is_last { new.len() } else { REPORTED_MAX });
            let old = new.iter().filter_map(|(label, head)| {
                let tag = label.strip_prefix(TAG_PREFIX)?;
                Some((tag.to_owned(), head.commit.clone()))
            });
            let tags = old.collect();
            return report(RefChange::OldTags { tags, is_last });
        }
        let moved = scanned_refs.iter().filter(|(label, head)| {
            let state = known_refs.get(label);
            state.is_some_and(|state| !state.is_at(head))
        });
        let changed: Vec<(&String, &RefHead)> = moved.chain(new).collect();
        let is_fresh = |label: &String| self.is_scan_newer(record, label, since);
        if let Some((_, head)) = changed.iter().find(|(label, _)| is_fresh(label)) {
            return report(RefChange::Moved(RefHead::clone(head)));
        }
        // Removals come last, because they outdate this scan's own new refs.
        let deleted_refs = known_refs.keys().copied();
        let deleted_refs: Vec<&String> = deleted_refs
            .filter(|label| !scanned_refs.contains_key(*label))
            .collect();
        let fresh = deleted_refs.iter().copied().filter(|label| is_fresh(label));
        let fresh: BTreeSet<String> = fresh.take(REPORTED_MAX).cloned().collect();
        if !fresh.is_empty() {
            report(RefChange::Gone(fresh))
        } else if changed.is_empty() && deleted_refs.is_empty() {
            ScanStep::Done
        } else {
            ScanStep::Repeat
        }
    }

    fn other_refs_of<'l>(
        &'l self,
        name: &'l RepositoryName,
    ) -> impl Iterator<Item = (&'l String, &'l OtherRefState)> {
        let all = self.other_refs.iter();
        all.filter(move |((of, _), _)| of == name)
            .map(|((_, label), state)| (label, state))
    }

    /// Whether a scan began after the ledger last heard of a ref.
    fn is_scan_newer(&self, record: &RepositoryRecord, label: &str, since: Seq) -> bool {
        let key = (record.spec.name.clone(), label.to_owned());
        let ref_state = self.other_refs.get(&key);
        ref_state.map_or(record.other_refs.removed, |ref_state| ref_state.seq) <= since
    }
}

impl OtherRefState {
    fn is_at(&self, head: &RefHead) -> bool {
        self.commit == head.commit && self.target.as_ref() == head.target()
    }
}

/// Applies [`crate::state::Command::ObserveOtherRefs`].
pub(crate) fn observe_other_refs(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    report: OtherRefsReport,
) -> Result<CommandReply, CommandRejection> {
    let name = &report.repository;
    let not_found = || CommandRejection::NotFound {
        kind: "repository".into(),
        name: name.to_string(),
    };
    let record = ledger.repositories.get_shared(name).ok_or_else(not_found)?;
    if record.revision != report.revision || ledger.is_foreign(&record.spec.team, &record.spec.url)
    {
        return Ok(CommandReply::Unchanged);
    }
    Ok(match report.change {
        RefChange::OldTags { tags, is_last } => record_old_tags(ledger, cx, name, tags, is_last),
        RefChange::Moved(head) => {
            start_ref_run(ledger, cx, &record, head, report.since, report.trace)
        }
        RefChange::Gone(mut labels) => {
            labels.retain(|label| {
                ledger.other_refs.contains(&(name.clone(), label.clone()))
                    && ledger.is_scan_newer(&record, label, report.since)
            });
            remove_refs(ledger, cx, name, &labels);
            match labels.is_empty() {
                true => CommandReply::Unchanged,
                false => CommandReply::Done,
            }
        }
    })
}

fn record_old_tags(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &RepositoryName,
    tags: BTreeMap<String, String>,
    is_last: bool,
) -> CommandReply {
    for (tag, commit) in tags {
        let key = (name.clone(), tag_label(&tag));
        if !ledger.other_refs.contains(&key) {
            let state = OtherRefState {
                commit,
                target: None,
                seq: cx.seq,
            };
            ledger.other_refs.insert(key, state);
        }
    }
    if is_last && let Some(record) = ledger.repositories.get_mut(name) {
        record.other_refs.has_tags = true;
    }
    CommandReply::Done
}

fn start_ref_run(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    record: &RepositoryRecord,
    head: RefHead,
    since: Seq,
    trace: Option<TraceSpan>,
) -> CommandReply {
    let name = &record.spec.name;
    // Stored text: replicas of all versions must produce the same bytes.
    let (label, cause) = match &head.reference {
        RunRef::Tag { name, .. } => (tag_label(name), format!("tag {name}")),
        RunRef::PullRequest(pull) => (
            pull_request_label(pull.number),
            format!("pull request {}", pull.number),
        ),
        RunRef::Branch | RunRef::Commit => return CommandReply::Unchanged,
    };
    let key = (name.clone(), label);
    let ref_state = ledger.other_refs.get(&key);
    if ref_state.is_some_and(|ref_state| ref_state.is_at(&head))
        || !ledger.is_scan_newer(record, &key.1, since)
    {
        return CommandReply::Unchanged;
    }
    let target = head.target().cloned();
    let base = target.clone().map(|branch| (name.clone(), branch));
    let base = base.and_then(|branch| Some(ledger.refs.get(&branch)?.commit.clone()));
    let state = OtherRefState {
        commit: head.commit.clone(),
        target,
        seq: cx.seq,
    };
    let reason = ReasonCode::PullRequestChanged {
        commit: head.commit.clone(),
    };
    pull_request::cancel_runs(ledger, cx, name, |label| label == key.1, &reason);
    ledger.other_refs.insert(key, state);
    let submit = SubmitRun {
        team: record.spec.team.clone(),
        repository: Some(name.clone()),
        origin: head.origin(&record.spec, base),
        path: record.spec.path.clone(),
        cause,
        inputs: BTreeMap::new(),
        priority: None,
        no_cache: false,
        trace,
    };
    CommandReply::Run(run::start(ledger, cx, "farm", submit))
}

fn remove_refs(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &RepositoryName,
    labels: &BTreeSet<String>,
) {
    if labels.is_empty() {
        return;
    }
    for label in labels {
        ledger.other_refs.remove(&(name.clone(), label.clone()));
    }
    if let Some(record) = ledger.repositories.get_mut(name) {
        record.other_refs.removed = cx.seq;
    }
    let reason = ReasonCode::PullRequestClosed;
    pull_request::cancel_runs(ledger, cx, name, |label| labels.contains(label), &reason);
}

/// Removes what a changed or deleted Repository does not watch. `is_moved` says that its URL changed.
pub(crate) fn remove_unwatched(
    ledger: &mut Ledger,
    cx: &ApplyContext,
    name: &RepositoryName,
    is_moved: bool,
) {
    let spec = ledger.repositories.get(name).map(|record| &record.spec);
    let is_watched = |label: &str, state: &OtherRefState| {
        spec.is_some_and(
            |spec| match (label.strip_prefix(TAG_PREFIX), &state.target) {
                (Some(tag), _) => spec.watches_tag(tag),
                (None, target) => spec.pull_requests && target.iter().all(|it| spec.watches(it)),
            },
        )
    };
    let unwatched: BTreeSet<String> = ledger
        .other_refs_of(name)
        .filter(|(label, state)| is_moved || !is_watched(label, state))
        .map(|(label, _)| label.clone())
        .collect();
    remove_refs(ledger, cx, name, &unwatched);
}
