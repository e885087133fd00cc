//! The source task: turns a commit or upload into a stored tree and a validated pipeline.
//!
//! Later tasks need neither Git nor its credentials. An invalid pipeline file *fails* the run with
//! all diagnostics. An unreachable remote is an infrastructure error and is retried.

mod dockerfile;
mod gap;
mod gates;
pub mod git;
mod packer;
mod pipeline;
mod policy;
mod triggers;

use std::sync::Arc;

use camino::Utf8PathBuf;
use oast_artifacts::{ArtifactStore, Digest, SourceTree};
use oast_daemon::clock::SharedClock;
use oast_daemon::task::TaskRegistry;
use oast_model::names::TeamName;
use oast_model::pipeline::policy::inject_policy_steps;
use oast_model::pipeline::{Pipeline, azure_profile, cloud_base, expand_app, host_keys};
use oast_model::resource::RemoteAccess;
use oast_model::task::{CommitSummary, RolloutConcern, RunOrigin, SourceOutput};
use std::collections::BTreeMap;

use crate::bake::steps::ansible::CONFIG_BYTES_MAX;
use crate::bake::system::require_system_support;
use crate::fleets::probe::PrometheusServer;
use crate::runner::{AttemptError, TaskAttempt};
use dockerfile::CommitDockerfiles;
use gap::TreeGap;
use git::{GitFetcher, StoredCommit};
use triggers::GitEvent;

/// Maximum number of missing paths listed in the log.
const GAPS_SHOWN: usize = 20;

/// Executes source tasks.
#[derive(Clone, Debug)]
pub struct SourceExecutor {
    /// Fetches commits.
    pub git: Arc<GitFetcher>,
    /// The store for trees.
    pub store: ArtifactStore,
    /// For blocking work.
    pub tasks: TaskRegistry,
    /// For deadlines.
    pub clock: SharedClock,
    /// The operator's policies.
    pub policy_file: Option<Utf8PathBuf>,
    /// The default metrics server for gates.
    pub prometheus: Option<PrometheusServer>,
    /// Whether this worker publishes to an Azure gallery.
    pub has_gallery: bool,
}

/// The parameters of a source task.
#[derive(Clone, Debug)]
pub struct SourceRequest {
    /// The origin of the files.
    pub origin: RunOrigin,
    /// The path of the pipeline file.
    pub path: String,
    /// The team that the pipeline must name.
    pub team: TeamName,
    /// Whether this push or pull request must match a trigger.
    pub check_triggers: bool,
    /// Further commits with which path filters compare a push.
    pub compare_with: Vec<String>,
    /// Values given to the run.
    pub inputs: BTreeMap<String, String>,
    /// The repository's LFS logins and SSH host keys.
    pub access: RemoteAccess,
    /// Whether the farm accepts steps that log in as a template's user.
    pub template_logins: bool,
}

impl SourceExecutor {
    /// Executes one source task.
    pub async fn run(
        &self,
        attempt: &TaskAttempt,
        request: SourceRequest,
    ) -> Result<SourceOutput, AttemptError> {
        let (mut tree, mut commit) = match &request.origin {
            RunOrigin::Git { .. } => {
                let commit = self
                    .git
                    .commit(attempt, &request.origin, &request.access)
                    .await?;
                attempt.commit.get_or_init(|| CommitSummary {
                    subject: commit.subject.clone(),
                    author: commit.author.clone(),
                });
                (commit.tree, Some(commit))
            }
            RunOrigin::Upload { tree, dirty, .. } => {
                let dirty = if *dirty {
                    " with uncommitted changes"
                } else {
                    ""
                };
                attempt
                    .log
                    .engine(0, format!("uploaded tree {}{dirty}", tree.short()));
                (*tree, None)
            }
        };
        let mut list = Arc::new(self.git.read_tree(tree).await?);
        let mut gaps = self.gaps(&list, commit.as_ref()).await?;
        let read = self.pipeline(attempt, &request, &list, &gaps);
        if let (Err(AttemptError::NoFile { .. }), Some(commit)) = (&read, &commit) {
            Box::pin(self.skip_unrelated(attempt, &request, commit)).await?;
        }
        let (checked, ineffective) = read?;
        if let Some(commit) = commit.as_ref().filter(|_| request.check_triggers) {
            self.check_triggers(attempt, &request, commit, &checked, &ineffective)
                .await?;
        }
        let mut expanded = self.expand(attempt, &request, &checked, &list, &gaps).await;
        // Submodules are fetched only for a pipeline that cannot do without them.
        if matches!(expanded, Err(AttemptError::Failed { .. }))
            && let Some(partial) = commit.take_if(|commit| !commit.submodules.is_empty())
        {
            let (origin, access) = (&request.origin, &request.access);
            let whole = self
                .git
                .with_submodules(attempt, origin, access, partial)
                .await?;
            tree = whole.tree;
            gaps.clone_from(&whole.gaps);
            commit = Some(whole);
            list = Arc::new(self.git.read_tree(tree).await?);
            expanded = self.expand(attempt, &request, &checked, &list, &gaps).await;
        }
        log_gaps(attempt, &gaps);
        let mut pipeline = expanded?;
        self.inject(attempt, &mut pipeline)?;
        self.prepare_for_boot(attempt, &mut pipeline);
        expand_app(&mut pipeline);
        require_system_support(pipeline.system_findings(), drop)?;
        attempt.log.engine(
            0,
            format!(
                "tree {}: {} files, {} bytes; pipeline {} of team {}",
                tree.short(),
                list.entries().len(),
                list.total_bytes(),
                pipeline.name,
                pipeline.team
            ),
        );
        let usual = self.prometheus.as_ref();
        let note = |text| attempt.log.engine(0, text);
        let doubts = gates::find_concerns(usual, &pipeline, note).await;
        let history = match commit.is_some() && request.origin.pull_request().is_none() {
            true => Box::pin(self.git.history(attempt, &request.origin, &request.access)).await,
            false => None,
        };
        Ok(SourceOutput {
            history,
            ..source_output(tree, pipeline, commit, doubts, ineffective)
        })
    }

    /// Paths that a checkout would have but the tree lacks.
    async fn gaps(
        &self,
        tree: &Arc<SourceTree>,
        commit: Option<&StoredCommit>,
    ) -> Result<Vec<TreeGap>, AttemptError> {
        Ok(match commit {
            Some(commit) => commit.gaps.clone(),
            None => {
                let (store, tree) = (self.store.clone(), tree.clone());
                let looking = move || gap::missing_submodules(&store, &tree);
                self.tasks.blocking("find-submodules", looking).await?
            }
        })
    }

    fn pipeline(
        &self,
        attempt: &TaskAttempt,
        request: &SourceRequest,
        tree: &SourceTree,
        gaps: &[TreeGap],
    ) -> Result<(Pipeline, Vec<String>), AttemptError> {
        if let Some(gap) = gaps.iter().find(|gap| gap.path == request.path) {
            return Err(gap.attempt_error("this run"));
        }
        let text = pipeline::read_pipeline_text(&self.store, tree, &request.path)?;
        let team = (&request.team, attempt.former_teams.as_slice());
        pipeline::check_pipeline(&request.path, &text, team, |warning| {
            attempt.log.engine(0, warning);
        })
    }

    /// Skips the run of a push or a pull request that no trigger wants.
    async fn check_triggers(
        &self,
        attempt: &TaskAttempt,
        request: &SourceRequest,
        commit: &StoredCommit,
        pipeline: &Pipeline,
        ineffective: &[String],
    ) -> Result<(), AttemptError> {
        let (origin, access) = (&request.origin, &request.access);
        let target = origin
            .pull_request()
            .map(|pull| pull.target_branch.as_str());
        let branch = target.or_else(|| origin.branch()).unwrap_or_default();
        let changed = match (target, commit.changed.clone()) {
            _ if !triggers::filters_paths(pipeline, branch) => None,
            (Some(_), _) => {
                self.git
                    .changed_by_pull_request(attempt, origin, access)
                    .await
            }
            (None, Some(own)) => {
                let earlier =
                    self.git
                        .changed_since(attempt, origin, access, &request.compare_with);
                earlier.await.map(|earlier| [own, earlier].concat())
            }
            (None, None) => None,
        };
        let submodules = commit.submodules.iter().map(|module| module.path.as_str());
        let submodules: Vec<&str> = submodules.collect();
        let event = GitEvent {
            submodules: &submodules,
            branch,
            changed: changed.as_deref(),
            own_files: &triggers::own_files(pipeline, &request.path),
            asks_to_skip: commit.asks_to_skip,
            is_pull_request: target.is_some(),
        };
        triggers::check_triggers(pipeline, event, ineffective)
    }

    /// Skips a pull request that is older than the pipeline file, if its target's triggers do not want it.
    async fn skip_unrelated(
        &self,
        attempt: &TaskAttempt,
        request: &SourceRequest,
        head: &StoredCommit,
    ) -> Result<(), AttemptError> {
        let Some(origin) = request
            .origin
            .target_head()
            .filter(|_| request.check_triggers)
        else {
            return Ok(());
        };
        let target = self.git.commit(attempt, &origin, &request.access).await?;
        let tree = self.git.read_tree(target.tree).await?;
        let Ok((pipeline, _)) = self.pipeline(attempt, request, &tree, &target.gaps) else {
            return Ok(());
        };
        match self
            .check_triggers(attempt, request, head, &pipeline, &[])
            .await
        {
            Err(AttemptError::Skipped { reason, .. }) => Err(AttemptError::Skipped {
                reason,
                starts: None,
            }),
            Err(other) => Err(other),
            Ok(()) => Err(AttemptError::failed(format!(
                "the pull request has no {}, although its target has: merge the target into it, or rebase it",
                request.path
            ))),
        }
    }

    /// Fills in the inputs, the template and the Dockerfiles, and checks that their files are there.
    async fn expand(
        &self,
        attempt: &TaskAttempt,
        request: &SourceRequest,
        checked: &Pipeline,
        tree: &Arc<SourceTree>,
        gaps: &[TreeGap],
    ) -> Result<Pipeline, AttemptError> {
        self.check_gaps(checked, tree, gaps)?;
        pipeline::check_sources_exist(checked, tree, &request.path)?;
        let pipeline = pipeline::substitute_inputs(checked, &request.inputs, &request.path)?;
        let pipeline = self
            .template(attempt, pipeline, tree, gaps, request.template_logins)
            .await?;
        let pipeline = self
            .expand_dockerfiles(attempt, pipeline, &request.path, tree, gaps)
            .await?;
        // Check again, now with the template's steps and the paths that inputs name.
        self.check_gaps(&pipeline, tree, gaps)?;
        Ok(pipeline)
    }

    fn check_gaps(
        &self,
        pipeline: &Pipeline,
        tree: &SourceTree,
        gaps: &[TreeGap],
    ) -> Result<(), AttemptError> {
        gap::check_gaps(pipeline, gaps, |path| {
            self.store.read_file(tree, path, CONFIG_BYTES_MAX).ok()
        })
    }

    /// Reads the Packer template that the pipeline names, if it names one.
    async fn template(
        &self,
        attempt: &TaskAttempt,
        pipeline: Pipeline,
        tree: &Arc<SourceTree>,
        gaps: &[TreeGap],
        has_logins: bool,
    ) -> Result<Pipeline, AttemptError> {
        if pipeline.bake.packer.is_none() {
            return Ok(pipeline);
        }
        let (store, tree) = (self.store.clone(), tree.clone());
        let (gaps, now) = (gaps.to_vec(), self.clock.wall());
        let reading = move || {
            let mut notes = Vec::new();
            let filled =
                packer::apply_template(&store, &tree, &gaps, pipeline, now, has_logins, |note| {
                    notes.push(note)
                });
            filled.map(|pipeline| (pipeline, notes))
        };
        let (pipeline, notes) = self.tasks.blocking("read-template", reading).await??;
        for note in notes {
            attempt.log.engine(0, note);
        }
        Ok(pipeline)
    }

    /// Replaces the stages that name a Dockerfile by the stages of that file.
    async fn expand_dockerfiles(
        &self,
        attempt: &TaskAttempt,
        mut pipeline: Pipeline,
        pipeline_file: &str,
        tree: &Arc<SourceTree>,
        gaps: &[TreeGap],
    ) -> Result<Pipeline, AttemptError> {
        let stages = &pipeline.bake.stages;
        if stages.iter().all(|stage| stage.dockerfile.is_none()) {
            return Ok(pipeline);
        }
        let (store, tree) = (self.store.clone(), tree.clone());
        let (gaps, pipeline_file) = (gaps.to_vec(), pipeline_file.to_owned());
        let reading = move || {
            let files = CommitDockerfiles {
                store: &store,
                tree: &tree,
                gaps: &gaps,
            };
            let warnings = files.expand(&mut pipeline.bake, &pipeline_file);
            warnings.map(|warnings| (pipeline, warnings))
        };
        let (pipeline, warnings) = self.tasks.blocking("read-dockerfiles", reading).await??;
        for warning in warnings {
            attempt.log.engine(0, warning);
        }
        Ok(pipeline)
    }

    /// Adds the packages and files that Azure needs, and the step that removes SSH host keys.
    fn prepare_for_boot(&self, attempt: &TaskAttempt, pipeline: &mut Pipeline) {
        // A source task is strict from cluster version 4, from which a pipeline can opt out.
        let is_for_azure =
            attempt.is_strict && cloud_base::publishes_to_azure(pipeline, self.has_gallery);
        let mut added = Vec::new();
        if is_for_azure {
            let has_own_agent = pipeline.publish.azure.agent.is_some();
            added = cloud_base::add_agents(pipeline);
            added.extend(azure_profile::add_packages(
                &mut pipeline.bake,
                has_own_agent,
            ));
            azure_profile::add_step(&mut pipeline.bake);
        }
        if !added.is_empty() {
            let text = format!(
                "the image is published to Azure, so Oast adds {} to its base; set \
                 `publish.azure.agent` to use your own agent instead",
                added.join(", ")
            );
            attempt.log.engine(0, text);
        }
        host_keys::add_removal_step(&mut pipeline.bake, is_for_azure);
    }

    /// Adds the steps of the operator's policies.
    fn inject(&self, attempt: &TaskAttempt, filled: &mut Pipeline) -> Result<(), AttemptError> {
        if let Some(file) = &self.policy_file {
            let mut policies = policy::read_policies(file)?;
            // A rename must not free a team from a policy.
            let listed_teams = policies.iter_mut().flat_map(|policy| &mut policy.teams);
            for team in listed_teams.filter(|team| attempt.former_teams.contains(team)) {
                team.clone_from(&filled.team);
            }
            inject_policy_steps(filled, &policies);
            for policy in &policies {
                // The worker does not know the farm's teams, so this is where a wrong name shows.
                let text = match policy.applies_to(&filled.team) {
                    true => format!("policy {} adds its steps", policy.name),
                    false => format!(
                        "policy {} does not apply to team {}",
                        policy.name, filled.team
                    ),
                };
                attempt.log.engine(0, text);
            }
        }
        Ok(())
    }
}

fn log_gaps(attempt: &TaskAttempt, gaps: &[TreeGap]) {
    for gap in gaps.iter().take(GAPS_SHOWN) {
        attempt.log.engine(0, format!("{} {}", gap.path, gap.why));
    }
    if let Some(more @ 1..) = gaps.len().checked_sub(GAPS_SHOWN) {
        let text = format!("{more} more paths are missing from the tree");
        attempt.log.engine(0, text);
    }
}

fn source_output(
    tree: Digest,
    pipeline: Pipeline,
    commit: Option<StoredCommit>,
    doubts: Vec<RolloutConcern>,
    ineffective: Vec<String>,
) -> SourceOutput {
    let (subject, author) = commit.map_or((None, None), |commit| {
        (Some(commit.subject), Some(commit.author))
    });
    SourceOutput {
        tree,
        pipeline,
        subject,
        author,
        doubts,
        ineffective,
        history: None,
    }
}
