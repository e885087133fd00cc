//! `cargo xtask upgrade`: a farm of an earlier version is upgraded while it works, as
//! docs/operations/operating.md says.
//!
//! ```text
//! old binary: three members, two workers, a fleet on the local cloud; the cluster version is held
//!   load from here on: submissions, pushes that are each rolled out, requests to the fleet
//! members, the leader last --> workers --> `version finalize` --> one more push --> the local cloud
//!   --> the team is renamed: the old CLI, its files and one more push
//! ```
//!
//! Every process but the cloud is stopped in the middle of a batch that is being replaced, one of
//! each kind with SIGKILL. [`judged`] then looks at what became of the load.

use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, ensure};
use oast_proto::v1::{ListPeersRequest, Run};
use oast_tests::api::call;
use oast_tests::cli::Cli;
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, KILL, Plan, START, TERM};
use oast_tests::git::Copy;
use oast_tests::load::{Client, ended, run_of};
use oast_tests::released::{self, FLEET, IMAGE, pipeline, rollout, service};
use oast_tests::small::{self, Small};
use oast_tests::traffic::Traffic;
use oast_tests::wait::{seen, until};

mod judged;

/// Instances of the fleet.
const COUNT: u32 = 4;
/// Requests to the fleet a second.
const RATE: u32 = 50;
/// Time between an answer and the next submission.
const PACE: Duration = Duration::from_secs(1);
/// A run from its push to the end of its rollout, on a busy machine.
const LONG: Duration = Duration::from_secs(180);
/// Who submits, apart from those who push.
const CROWD: &str = "crowd";

/// A process that was stopped and started again with the new binary.
#[derive(Clone, Debug)]
struct Stop {
    name: String,
    /// Milliseconds since 1970: when it was stopped, and when it was back.
    from: u64,
    until: u64,
}

/// Upgrades a farm and prints what was checked.
///
/// # Errors
/// Something was lost, done twice or not done, or the farm did not go on.
pub async fn upgrade(old: &Path, oast: &Path) -> Result<()> {
    let everything = ["source", "bake", "test", "publish", "batch"];
    let farm = Plan::new(oast)
        .older(old)
        .worker(&everything)
        .worker(&everything)
        .cloud()
        .start()
        .await?;
    let told = play(&farm, old, oast).await;
    match farm.explain(told) {
        Ok(()) => println!("upgrade: good"),
        Err(error) => {
            println!("upgrade: BAD");
            return Err(error);
        }
    }
    farm.finish().await
}

async fn play(farm: &Farm, old: &Path, oast: &Path) -> Result<()> {
    let cli = farm.cli();
    let began = Instant::now();
    let before = farm.newest_version().await?;
    cli.good(&["operator", "version", "hold"])?;
    farm.apply(TEAM).await?;
    farm.apply(&TEAM.replace("demo", CROWD)).await?;
    farm.apply(&released::repository()).await?;
    let address = farm.fleet_address();
    let fleet = small::fleet(released::TEAM, FLEET, IMAGE, &address, COUNT);
    farm.apply(&fleet).await?;
    let (name, value) = released::SECRET;
    let typed = cli.clone().env("OAST_TEAM", released::TEAM).typed(value);
    typed.good(&["secret", "set", name])?;
    let small = Small::make()?;
    let pushes = Pushes {
        farm,
        copy: Copy::new()?,
        done: AtomicUsize::new(0),
    };
    small.lay_out(pushes.copy.folder())?;
    let first = pushes.push(0).await?;
    if released::has_services(before) {
        service::declare(farm, &farm.cli_of(old)).await?;
        service::deploy(farm, &farm.cli_of(old)).await?;
    }
    println!(
        "upgrade: the old farm works at cluster version {before} ({:.0?})",
        began.elapsed()
    );

    let people = Traffic::begin(&address, "/", RATE);
    let client = Client {
        name: CROWD.into(),
        team: CROWD,
        tree: small.upload(&farm.api(1)?, &work(), "crowd").await?,
        marks: u64::MAX,
        pace: PACE,
    };
    let over = AtomicBool::new(false);
    let upgrading = async {
        let upgraded = one_by_one(farm, &cli, oast, &pushes.done).await;
        over.store(true, Ordering::Relaxed);
        upgraded
    };
    let (submitted, pushed, upgraded) = tokio::join!(
        client.submit_until(farm, &over),
        pushes.until(&over),
        upgrading
    );
    let (stops, after) = upgraded?;
    let (submitted, mut pushed) = (submitted?, pushed?);
    pushed.insert(0, first);
    let upgraded = began.elapsed();

    let runs = judged::submissions(farm, CROWD, &submitted).await?;
    judged::pushes(farm, &pushed).await?;
    judged::steps(farm, &runs, &pushed, &stops).await?;
    judged::replacements(farm, pushed.len()).await?;
    people.nobody_failed("the upgrade")?;
    let (answered, rate) = people.end();
    println!("upgrade: {answered} requests to the fleet, {rate:.0} a second: each was answered");
    judged::states(farm, &cli).await?;
    cli.good(&["audit", "verify"])?;
    println!("upgrade: the audit log is intact");
    println!("upgrade: cluster version {before} until `version finalize`, then {after}");
    let newest = pushed.last().context("a push")?.version.clone();
    cloud(farm, oast, &newest).await?;
    if released::has_services(before) {
        service::approve(farm).await?;
        println!("upgrade: a waiting rollout ran its hook and delivered its settings and secret");
    }
    released::renamed::rename(farm, &farm.cli_of(old)).await?;
    let last = pushes.push(pushed.len()).await?;
    farm.all_run(FLEET, &last.version).await?;
    println!("upgrade: after a rename, the old CLI, files and URL work");
    println!(
        "upgrade: all of it took {:.0?}, with the judgement {:.0?}",
        upgraded,
        began.elapsed()
    );
    Ok(())
}

/// What the crowd runs: a step that no other run has, and that takes a moment.
fn work() -> String {
    let steps = "    - env: { MARK: \"${{ inputs.mark }}\" }\n    - run: { command: \"wait 300\\nwrite /etc/mark crowd\", network: none }\n";
    let rest = "inputs: { mark: { type: string, required: true } }\n";
    small::pipeline(CROWD, CROWD, steps, rest)
}

/// Somebody who pushes a version, waits until it is everywhere, and pushes the next one.
struct Pushes<'a> {
    farm: &'a Farm,
    copy: Copy,
    /// Versions that are everywhere.
    done: AtomicUsize,
}

impl Pushes<'_> {
    async fn until(&self, over: &AtomicBool) -> Result<Vec<Run>> {
        let mut runs = Vec::new();
        while !over.load(Ordering::Relaxed) {
            runs.push(self.push(runs.len() + 1).await?);
        }
        Ok(runs)
    }

    async fn push(&self, number: usize) -> Result<Run> {
        let version = format!("v{number}");
        let pipeline = pipeline(&version, &rollout("500ms"));
        let files = [
            ("oast.yaml", pipeline.as_str()),
            (small::VERSION, version.as_str()),
        ];
        let commit = self.copy.commit(&version, &files)?;
        let members = self.farm.members().len();
        let mut turn = number % members;
        until("a member takes the push", START, async || {
            turn = turn % members + 1;
            let pushed = self.copy.push(self.farm, turn, IMAGE);
            let why = pushed.as_ref().err().map(|error| format!("{error:#}"));
            Ok(seen(pushed.ok(), why.unwrap_or_default()))
        })
        .await?;
        let run = run_of(self.farm, &commit).await?;
        let run = ended(self.farm, &run, number % members + 1, LONG).await?;
        ensure!(run.phase == "succeeded", "{version}: {run:?}");
        self.done.fetch_add(1, Ordering::Relaxed);
        Ok(run)
    }
}

/// Upgrades everybody but the cloud. Returns who was stopped when, and the new cluster version.
async fn one_by_one(
    farm: &Farm,
    cli: &Cli,
    oast: &Path,
    done: &AtomicUsize,
) -> Result<(Vec<Stop>, u32)> {
    let held = farm.version().await?.version;
    let (mut stops, mut last) = (Vec::new(), Batch::default());
    let mut left = vec![1, 2, 3];
    while !left.is_empty() {
        let leader = farm.leader().await?;
        // The leader goes last.
        let next = left.iter().position(|id| *id != leader).unwrap_or(0);
        let id = left.remove(next);
        let signal = if stops.is_empty() { KILL } else { TERM };
        stops.push(replace(farm, oast, &format!("member-{id}"), signal, &mut last).await?);
        caught_up(farm, id as u64).await?;
        let now = farm.version().await?.version;
        ensure!(now == held, "the held cluster version went to {now}");
    }
    for (name, signal) in [("worker-1", KILL), ("worker-2", TERM)] {
        stops.push(replace(farm, oast, name, signal, &mut last).await?);
        connected(farm).await?;
    }
    cli.good(&["operator", "version", "finalize"])?;
    let after = farm.newest_version().await?;
    // One that began with the new version, and one that may have begun before.
    let so_far = done.load(Ordering::Relaxed);
    until("two more versions are everywhere", LONG, async || {
        let now = done.load(Ordering::Relaxed);
        Ok(seen((now >= so_far + 2).then_some(()), format!("{now}")))
    })
    .await?;
    Ok((stops, after))
}

/// A rollout, and how many batches of it have begun.
type Batch = (String, usize);

/// Stops a process while a batch is being replaced, another one than for the process before, and
/// starts it with the new binary.
async fn replace(
    farm: &Farm,
    oast: &Path,
    name: &str,
    signal: i32,
    last: &mut Batch,
) -> Result<Stop> {
    let (rollout, batch) = until("another batch is being replaced", LONG, async || {
        let rollout = farm.replacing(FLEET, 1).await?;
        let found = (rollout.id, rollout.batches.len());
        Ok(seen(
            (found != *last).then(|| found.clone()),
            format!("{found:?}"),
        ))
    })
    .await?;
    let from = now()?;
    farm.end(name, signal).await?;
    farm.install(name, oast);
    farm.begin(name).await?;
    let how = if signal == KILL { "killed" } else { "stopped" };
    println!("upgrade: {name} {how} during batch {batch} of rollout {rollout}, and restarted");
    *last = (rollout, batch);
    Ok(Stop {
        name: name.to_owned(),
        from,
        until: now()?,
    })
}

fn now() -> Result<u64> {
    let since = SystemTime::now().duration_since(UNIX_EPOCH)?;
    Ok(u64::try_from(since.as_millis())?)
}

/// What `oast operator raft list-peers` shows: the member is at the others' index.
async fn caught_up(farm: &Farm, member: u64) -> Result<()> {
    /// Entries behind, under load.
    const CLOSE: u64 = 20;
    until("the member is at the others' index", START, async || {
        let leader = farm.leader().await?;
        let list = ListPeersRequest { from_leader: true };
        let peers = farm.api(leader)?.operator().list_peers(call(list)).await?;
        let peers = peers.into_inner().peers;
        let peer = peers.iter().find(|peer| peer.id == member);
        let there = peer.is_some_and(|peer| peer.answers && peer.matched > 0 && peer.lag < CLOSE);
        Ok(seen(there.then_some(()), format!("{peers:?}")))
    })
    .await?;
    farm.everybody_answers().await
}

async fn connected(farm: &Farm) -> Result<()> {
    until("both workers are connected", START, async || {
        let leader = farm.leader().await?;
        let list = call(oast_proto::v1::ListWorkersRequest::default());
        let workers = farm.api(leader)?.operator().list_workers(list).await?;
        let workers = workers.into_inner().workers;
        Ok(seen(
            (workers.len() == 2).then_some(()),
            format!("{workers:?}"),
        ))
    })
    .await
}

/// The local cloud too: its instances end with it, and are there again.
async fn cloud(farm: &Farm, oast: &Path, newest: &str) -> Result<()> {
    farm.end("local-cloud", TERM).await?;
    farm.install("local-cloud", oast);
    farm.begin("local-cloud").await?;
    until("the instances are back", LONG, async || {
        let all = farm.all_run(FLEET, newest).await;
        let why = all.as_ref().err().map(ToString::to_string);
        Ok(seen(all.ok(), why.unwrap_or_default()))
    })
    .await?;
    println!("upgrade: the new local cloud has the old one's {COUNT} instances, all on {newest}");
    Ok(())
}
