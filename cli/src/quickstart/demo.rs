//! The demo scenario: four pushes, their outcomes, and the injected failures.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use anyhow::{Context, bail};
use oast_client::client::FarmClient;
use oast_daemon::clock::{Clock, SystemClock, with_timeout};
use oast_daemon::task::{TaskPolicy, TaskRegistry};
use oast_proto::v1::{
    Fleet, GetFleetRequest, GetRolloutRequest, ListPeersRequest, ListRunsRequest, Rollout, Run,
    WatchRunRequest,
};
use oast_sandbox::isolate::FarmNamespace;
use tokio::sync::watch;

use super::example;
use super::layout::LEASE_TTL;
use super::load::LoadGenerator;
use super::observer::{StepCounter, VersionObserver};
use super::repository::DemoRepository;
use super::supervisor::HeldProcesses;
use super::ui::{DemoUi, RunTeller};

/// The fleet of the example.
pub const FLEET: &str = "web-prod";
/// Timeout for an expected event.
const WAIT: Duration = Duration::from_secs(300);
/// Polling interval for state that cannot be watched.
const LOOK: Duration = Duration::from_millis(20);
/// SIGKILL.
const KILL: i32 = 9;

/// The components of the demo.
pub struct DemoContext {
    /// The farm's processes.
    pub farm: FarmNamespace,
    /// Processes that the demo has killed and restarts itself.
    pub held: HeldProcesses,
    /// The run of the last push. Other users may be starting runs too.
    pub run: Mutex<Option<String>>,
    /// The API client.
    pub client: FarmClient,
    /// The user's repository.
    pub repository: DemoRepository,
    /// The fleet as last observed.
    pub fleet: watch::Receiver<Fleet>,
    /// The load generator.
    pub load: LoadGenerator,
    /// Polls the instances directly.
    pub observer: VersionObserver,
    /// Receives calls from the slow steps.
    pub counter: StepCounter,
    /// The display.
    pub ui: DemoUi,
    /// Distinguishes this quickstart from earlier ones on the same data.
    pub mark: String,
    /// The site's last version number, if this data was used before.
    pub last: u32,
    /// Ends the load and the observer with the demo, however that ends.
    pub _stops_load: tokio_util::sync::DropGuard,
}

/// The result of one push.
#[derive(Clone, Debug, Default)]
pub struct PushResult {
    /// The run.
    pub run: Run,
    /// Its rollout.
    pub rollout: Rollout,
    /// From the commit until the image was published.
    pub image_ready: Duration,
    /// From the commit until every instance ran it, or had rolled back.
    pub settled: Duration,
    /// From the commit until the fleet's address served it.
    pub first_page: Option<Duration>,
}

/// An injected crash and its cost.
#[derive(Clone, Debug)]
pub struct CrashResult {
    /// What was killed, and when.
    pub what: String,
    /// The time until work resumed.
    pub lost: Duration,
}

impl DemoContext {
    /// Push 1: everything is new.
    pub async fn first(&self, version: &str) -> anyhow::Result<PushResult> {
        self.ui.begin_push("Push 1 bakes a web server");
        example::set_version(self.repository.folder(), version)?;
        self.load.expect(version);
        self.push_and_follow("Serve the site", version, true).await
    }

    /// Push 2: the site changes.
    pub async fn second(&self, version: &str) -> anyhow::Result<PushResult> {
        self.ui.begin_push("Push 2 changes the site");
        example::set_version(self.repository.folder(), version)?;
        self.load.expect(version);
        self.push_and_follow("Change the site", version, true).await
    }

    /// Push 3: the site is broken.
    pub async fn third(&self, version: &str) -> anyhow::Result<PushResult> {
        self.ui.begin_push("Push 3 breaks the site");
        example::set_version(self.repository.folder(), version)?;
        example::break_page(self.repository.folder())?;
        self.push_and_follow("Break the site", version, false).await
    }

    /// Push 4: a slow bake and a rollout, while a worker and the leader are killed in each.
    pub async fn fourth(&self, version: &str) -> anyhow::Result<(PushResult, Vec<CrashResult>)> {
        self.ui.begin_push("Push 4 runs during crashes");
        example::set_version(self.repository.folder(), version)?;
        example::fix_page(self.repository.folder())?;
        example::add_slow_steps(self.repository.folder(), self.counter.address(), &self.mark)?;
        self.load.expect(version);
        let play = self.push_and_follow("Fix the site, add slow steps", version, true);
        let kills = self.kill_everything();
        // Wait for both, or return the first error.
        tokio::try_join!(play, kills)
    }

    /// Pushes and follows the run to its end.
    async fn push_and_follow(
        &self,
        message: &str,
        version: &str,
        good: bool,
    ) -> anyhow::Result<PushResult> {
        let clock = SystemClock;
        self.set_followed_run(None);
        let pushed = clock.monotonic();
        let commit = self.repository.push(message).await?;
        self.ui
            .detail(&format!("pushed {}", &commit[..commit.len().min(10)]));
        let mut run = self.run_of(&commit).await?;
        self.set_followed_run(Some(run.id.clone()));
        let mut recorder = RunTeller::new(&self.ui);
        let mut chapter = PushResult::default();
        let first_page = self.first_page(version, pushed, good);
        let follow = async {
            loop {
                recorder.run(&run);
                if !run.version.is_empty() && chapter.image_ready.is_zero() {
                    chapter.image_ready = clock.monotonic() - pushed;
                }
                if let Some(rollout) = run.rollouts.last() {
                    chapter.rollout = self.rollout(rollout).await?;
                    recorder.rollout(&chapter.rollout);
                }
                if run.ended {
                    break;
                }
                run = self.next_change(&run).await?;
            }
            chapter.run = run;
            anyhow::Ok(())
        };
        let page = run_with_watcher(follow, first_page).await?;
        chapter.first_page = page.flatten();
        let expected_version = if good {
            &chapter.run.version
        } else {
            &chapter.rollout.from
        };
        if good && chapter.run.phase != "succeeded" {
            bail!(
                "run {} {}: {}\n{}",
                chapter.run.id,
                chapter.run.phase,
                chapter.run.reason,
                chapter.run.details.join("\n")
            );
        }
        if good {
            let line = oast_client::command::images::image::signed_provenance(
                &self.client,
                &chapter.run.version,
            )
            .await?;
            self.ui.detail(&line);
        }
        self.wait_until_settled(expected_version).await?;
        chapter.settled = clock.monotonic() - pushed;
        self.ui.detail(&format!(
            "run {} {}: {}",
            chapter.run.id, chapter.run.phase, chapter.run.reason
        ));
        Ok(chapter)
    }

    /// When the fleet's own address first served the version.
    async fn first_page(&self, version: &str, pushed: Duration, good: bool) -> Option<Duration> {
        let clock = SystemClock;
        while good && clock.monotonic() - pushed < WAIT {
            if self.load.counts().versions.contains_key(version) {
                return Some(clock.monotonic() - pushed);
            }
            clock.sleep(LOOK).await;
        }
        None
    }

    /// The run that a commit started.
    async fn run_of(&self, commit: &str) -> anyhow::Result<Run> {
        let clock = SystemClock;
        let end = clock.monotonic() + WAIT;
        while clock.monotonic() < end {
            let request = ListRunsRequest {
                page_size: 1,
                commit: commit.to_owned(),
                ..ListRunsRequest::default()
            };
            let list = self
                .client
                .call(|member| {
                    let request = request.clone();
                    async move { member.runs().list_runs(request).await }
                })
                .await
                .context("cannot list the runs")?;
            if let Some(run) = list.runs.into_iter().find(|run| run.commit == commit) {
                return Ok(run);
            }
            clock.sleep(LOOK).await;
        }
        bail!("commit {commit} was pushed but started no run; see the members' logs")
    }

    /// Returns the run as soon as it differs from `last_run`, using any live member.
    async fn next_change(&self, last_run: &Run) -> anyhow::Result<Run> {
        let clock = SystemClock;
        let end = clock.monotonic() + WAIT;
        while clock.monotonic() < end {
            let request = WatchRunRequest {
                run: last_run.id.clone(),
                after_seq: last_run.seq,
            };
            // Killing a member breaks its streams, so fail over to another.
            let next = async {
                let mut stream = self
                    .client
                    .member()
                    .runs()
                    .watch_run(request)
                    .await?
                    .into_inner();
                stream.message().await
            };
            match with_timeout(&clock, Duration::from_secs(2), next).await {
                Ok(Ok(Some(run))) if run.seq > last_run.seq || run.ended => return Ok(run),
                Ok(Ok(_)) => clock.sleep(LOOK).await,
                Ok(Err(_)) => {
                    self.client.fail_over();
                    clock.sleep(LOOK).await;
                }
                Err(_) => {}
            }
        }
        bail!(
            "run {} made no progress for {WAIT:?}: {}",
            last_run.id,
            last_run.phase
        )
    }

    async fn rollout(&self, id: &str) -> anyhow::Result<Rollout> {
        let request = GetRolloutRequest {
            rollout: id.to_owned(),
        };
        self.client
            .call(|member| {
                let request = request.clone();
                async move { member.fleets().get_rollout(request).await }
            })
            .await
            .with_context(|| format!("cannot read rollout {id}"))
    }

    /// Waits until every instance runs `version` and serves.
    async fn wait_until_settled(&self, version: &str) -> anyhow::Result<()> {
        let mut fleet = self.fleet.clone();
        let settled = fleet.wait_for(|fleet| {
            fleet.observed
                && fleet.instances.len() == usize::try_from(fleet.total).unwrap_or(usize::MAX)
                && fleet.instances.iter().all(|instance| {
                    instance.version == version && instance.healthy && instance.in_rotation
                })
        });
        match with_timeout(&SystemClock, WAIT, settled).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => bail!("the fleet's event stream ended unexpectedly"),
            Err(_) => bail!("the fleet did not reach {version} within {WAIT:?}"),
        }
    }

    fn set_followed_run(&self, run: Option<String>) {
        *self.run.lock().unwrap_or_else(PoisonError::into_inner) = run;
    }

    fn followed_run(&self) -> Option<String> {
        let run = self.run.lock().unwrap_or_else(PoisonError::into_inner);
        run.clone()
    }

    /// The run of the last push with its tasks, while it is active.
    async fn open_run(&self) -> anyhow::Result<Option<Run>> {
        let Some(run) = self.followed_run() else {
            return Ok(None);
        };
        let request = oast_proto::v1::GetRunRequest { run };
        let run = self
            .client
            .call(|member| {
                let request = request.clone();
                async move { member.runs().get_run(request).await }
            })
            .await
            .context("cannot read the run")?;
        Ok(Some(run).filter(|run| !run.ended))
    }

    async fn kill_everything(&self) -> anyhow::Result<Vec<CrashResult>> {
        let mut losses = Vec::new();
        let (worker, token) = self.wait_for_bake_step("slow-2", 0).await?;
        losses.push(
            self.kill_worker(
                &worker,
                "mid-bake",
                self.wait_for_bake_step("slow-2", token),
            )
            .await?,
        );
        losses.push(self.kill_leader("mid-bake", "slow-3").await?);
        let (worker, token) = self.wait_for_batch(0, 1).await?;
        losses.push(
            self.kill_worker(&worker, "mid-rollout", self.wait_for_batch(token, 1))
                .await?,
        );
        let after = self.wait_for_batch(0, 3).await?.1;
        losses.push(self.kill_leader_in_rollout(after).await?);
        Ok(losses)
    }

    /// Kills a worker, waits until another lease resumes its work, and restarts it.
    async fn kill_worker(
        &self,
        worker: &str,
        when: &str,
        resumed: impl Future<Output = anyhow::Result<(String, u64)>>,
    ) -> anyhow::Result<CrashResult> {
        let clock = SystemClock;
        self.ui.detail(&format!(
            "killed {worker} {when}; its leases expire in {LEASE_TTL}"
        ));
        self.held.hold(worker);
        self.farm.kill(worker, KILL)?;
        let killed = clock.monotonic();
        let (other, _) = resumed.await?;
        let lost = clock.monotonic() - killed;
        self.ui.detail(&format!(
            "{other} resumed the work after {:.1} s",
            lost.as_secs_f64()
        ));
        self.farm.restart(worker)?;
        self.held.release(worker);
        Ok(CrashResult {
            what: format!("worker {worker}, {when}"),
            lost,
        })
    }

    async fn kill_leader(&self, when: &str, step: &str) -> anyhow::Result<CrashResult> {
        self.wait_for_bake_step(step, 0).await?;
        self.replace_leader(when).await
    }

    async fn kill_leader_in_rollout(&self, _token: u64) -> anyhow::Result<CrashResult> {
        self.replace_leader("mid-rollout").await
    }

    /// Kills the leader and waits until another member leads.
    async fn replace_leader(&self, when: &str) -> anyhow::Result<CrashResult> {
        let clock = SystemClock;
        let leader = self.leader(0).await?;
        let name = format!("member-{leader}");
        self.ui
            .detail(&format!("killed the leader, {name}, {when}"));
        self.held.hold(&name);
        self.farm.kill(&name, KILL)?;
        let killed = clock.monotonic();
        let next = self.leader(leader).await?;
        let lost = clock.monotonic() - killed;
        self.ui.detail(&format!(
            "member-{next} became the leader after {:.1} s",
            lost.as_secs_f64()
        ));
        self.farm.restart(&name)?;
        self.held.release(&name);
        Ok(CrashResult {
            what: format!("the leader, {when}"),
            lost,
        })
    }

    /// Waits for a leader other than `other` and returns its id.
    async fn leader(&self, other: u64) -> anyhow::Result<u64> {
        let clock = SystemClock;
        let end = clock.monotonic() + WAIT;
        while clock.monotonic() < end {
            let mut operator = self.client.member().operator();
            let call = operator.list_peers(ListPeersRequest::default());
            match with_timeout(&clock, Duration::from_secs(1), call).await {
                Ok(Ok(peers)) => {
                    let leader = peers.into_inner().leader;
                    if leader != 0 && leader != other {
                        return Ok(leader);
                    }
                }
                _ => self.client.fail_over(),
            }
            clock.sleep(LOOK).await;
        }
        bail!("the farm has no leader")
    }

    /// Waits for the worker that runs a bake step under a token greater than `above`.
    async fn wait_for_bake_step(&self, title: &str, above: u64) -> anyhow::Result<(String, u64)> {
        let clock = SystemClock;
        let end = clock.monotonic() + WAIT;
        while clock.monotonic() < end {
            if let Some(run) = self.open_run().await?
                && let Some(running_step) = step_running(&run, title, above)
            {
                // Let the step run briefly, so that there is work to interrupt.
                clock.sleep(Duration::from_millis(500)).await;
                return Ok(running_step);
            }
            clock.sleep(LOOK).await;
        }
        bail!("step {title} did not run")
    }

    /// Waits for the worker that replaces instances in batch `from` or later, under a token greater
    /// than `above`.
    async fn wait_for_batch(&self, above: u64, from: usize) -> anyhow::Result<(String, u64)> {
        let clock = SystemClock;
        let end = clock.monotonic() + WAIT;
        while clock.monotonic() < end {
            let run = self.open_run().await?;
            if let Some(rollout) = run.as_ref().and_then(|run| run.rollouts.last()) {
                let rollout = self.rollout(rollout).await?;
                let running_attempt = rollout
                    .batches
                    .iter()
                    .skip(from)
                    .filter(|batch| above > 0 || batch.phase == "running")
                    .flat_map(|batch| &batch.attempts)
                    .filter(|attempt| attempt.token > above)
                    .find(|attempt| above > 0 || attempt.ended_at_ms == 0);
                if let Some(attempt) = running_attempt {
                    return Ok((attempt.worker.clone(), attempt.token));
                }
            } else if run.is_none() {
                bail!("the run ended before its rollout could be observed");
            }
            clock.sleep(LOOK).await;
        }
        bail!("no batch ran")
    }
}

/// Follows the demo; the other watchers stop with it.
async fn run_with_watcher(
    story: impl Future<Output = anyhow::Result<()>>,
    watched: impl Future<Output = Option<Duration>>,
) -> anyhow::Result<Option<Option<Duration>>> {
    let mut story = std::pin::pin!(story);
    let mut watched = std::pin::pin!(watched);
    let mut watch_result = None;
    loop {
        tokio::select! {
            biased;
            told = &mut story => return told.map(|()| watch_result),
            value = &mut watched, if watch_result.is_none() => watch_result = Some(value),
        }
    }
}

fn step_running(run: &Run, title: &str, above: u64) -> Option<(String, u64)> {
    let task = run.tasks.iter().find(|task| task.kind == "bake")?;
    let step = task.steps.iter().find(|step| step.title == title)?;
    if step.phase != "running" || step.token <= above {
        return None;
    }
    let attempt = task
        .attempts
        .iter()
        .find(|attempt| attempt.token == step.token)?;
    Some((attempt.worker.clone(), attempt.token))
}

/// Follows the fleet in the background, across member failures, and updates the observer.
pub fn follow_fleet(
    client: &FarmClient,
    observer: &VersionObserver,
    tasks: &TaskRegistry,
) -> watch::Receiver<Fleet> {
    let (tell, fleet) = watch::channel(Fleet::default());
    let (client, observer) = (client.clone(), observer.clone());
    tasks.spawn("fleet-follower", TaskPolicy::BACKGROUND, async move {
        let clock = SystemClock;
        loop {
            let request = GetFleetRequest {
                fleet: FLEET.into(),
            };
            if let Ok(stream) = client.member().fleets().watch_fleet(request).await {
                let mut stream = stream.into_inner();
                while let Ok(Some(fleet)) = stream.message().await {
                    observer.watch(direct_addresses(&fleet));
                    if tell.send(fleet).is_err() {
                        return;
                    }
                }
            }
            client.fail_over();
            clock.sleep(Duration::from_millis(100)).await;
        }
    });
    fleet
}

fn direct_addresses(fleet: &Fleet) -> BTreeMap<String, SocketAddr> {
    fleet
        .instances
        .iter()
        .filter_map(|instance| Some((instance.name.clone(), instance.direct.parse().ok()?)))
        .collect()
}
