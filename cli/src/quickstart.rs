//! `oast quickstart`: an end-to-end demo on one machine.
//!
//! It starts real members, workers and the local cloud in one namespace that dies with this
//! process, then makes four pushes and measures the results. The farm has no demo mode: this is an
//! ordinary client with a Git repository.

mod demo;
mod examination;
mod example;
mod layout;
mod load;
mod mirror;
mod observer;
mod report;
mod repository;
mod sudo;
mod supervisor;
mod tokens;
mod tour;
mod ui;

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context, bail};
use oast_client::client::FarmClient;
use oast_client::command::farm::quickstart::QuickstartArgs;
use oast_client::context;
use oast_client::fail::CliError;
use oast_client::output::print_note;
use oast_daemon::clock::{Clock, SystemClock, with_timeout};
use oast_daemon::lock::DirLock;
use oast_daemon::task::TaskRegistry;
use oast_daemon::{random, shutdown};
use oast_proto::v1::{ApplyResourceRequest, ListPeersRequest, ListResourcesRequest};
use oast_sandbox::cgroup;
use oast_sandbox::isolate::{FarmEvent, FarmEvents, FarmNamespace, FarmSpec};
use tokio_util::sync::CancellationToken;

use self::demo::{DemoContext, follow_fleet};
use self::layout::{QuickstartLayout, last_log_lines};
use self::load::LoadGenerator;
use self::observer::{StepCounter, VersionObserver};
use self::report::DemoReport;
use self::repository::DemoRepository;
use self::sudo::{SudoCaller, change_contexts};
use self::supervisor::{HeldProcesses, ProcessSupervisor};
use self::ui::DemoUi;
use crate::host::programs::offer_installation;

/// How long the farm may take to elect a leader and to connect its workers.
const START_DEADLINE: Duration = Duration::from_secs(30);
/// Deadline for the processes' graceful shutdown.
const GRACE: Duration = Duration::from_secs(5);
/// Polling interval while the farm starts.
const LOOK: Duration = Duration::from_millis(50);
/// Lines of a process's log that an error shows.
const LOG_LINES: usize = 15;

/// Runs the demo and returns whether it succeeded.
pub fn run(args: &QuickstartArgs) -> anyhow::Result<bool> {
    let exe = std::env::current_exe().context("cannot find the path of this program")?;
    let caller = SudoCaller::find();
    if args.clean {
        return remove_data_directory(args, &exe, caller.as_ref()).map(|()| true);
    }
    cgroup::restart_in_user_scope(&exe)?;
    offer_installation(rustix::process::geteuid().is_root() && caller.is_none())?;
    if let Some(caller) = &caller {
        let cause = caller.restart_as_user(&exe, &args.data)?;
        print_note(format!(
            "Continuing as root, so later starts and --clean need sudo too. The cause: {cause}"
        ));
    }
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let stop = CancellationToken::new();
        let tasks = TaskRegistry::new(SystemClock::shared(), stop.clone());
        shutdown::on_signals(&tasks)?;
        let result = run_quickstart(args, exe, caller.as_ref(), &tasks).await;
        stop.cancel();
        let finish_result = tasks.finish(GRACE).await;
        let good = result?;
        finish_result?;
        Ok(good)
    })
}

/// Removes the data, including files owned by mapped users, which only root in the farm's namespace
/// can delete.
fn remove_data_directory(
    args: &QuickstartArgs,
    exe: &std::path::Path,
    caller: Option<&SudoCaller>,
) -> anyhow::Result<()> {
    if !args.data.exists() {
        print_note(format!(
            "There is no quickstart data at {}.",
            args.data.display()
        ));
        return Ok(());
    }
    examination::require_own_data(exe, &args.data)?;
    examination::require_only_farm_data(&args.data)?;
    let root = args.data.canonicalize()?;
    let _lock = DirLock::acquire(&root, "quickstart", &SystemClock)?;
    let token = QuickstartLayout::new(root.clone(), exe.to_owned(), args.port_base, args.cache)
        .token("you");
    print_note("Removing the farm, which can take a few minutes.");
    let status = std::process::Command::new(exe)
        .args(["internal", "farm-remove"])
        .arg(&root)
        .status()
        .context("cannot re-execute this program")?;
    if !status.success() {
        bail!("{} could not be removed completely", root.display());
    }
    print_note(format!("Removed {}.", root.display()));
    if let Some(caller) = caller {
        caller.give_parent(&root)?;
    }
    // A farm that never started has no token.
    if let Ok(token) = token {
        for name in change_contexts(caller, |file| {
            context::remove_contexts_with_token(file, &token)
        })? {
            print_note(format!("Removed its context, {name}."));
        }
    }
    Ok(())
}

async fn run_quickstart(
    args: &QuickstartArgs,
    exe: PathBuf,
    caller: Option<&SudoCaller>,
    tasks: &TaskRegistry,
) -> anyhow::Result<bool> {
    let ui = DemoUi::new(args.verbose);
    let clock = SystemClock;
    let started_at = clock.monotonic();
    examination::examine_start(args, &exe, &ui).await?;
    std::fs::create_dir_all(&args.data)
        .with_context(|| format!("cannot create {}", args.data.display()))?;
    let root = args.data.canonicalize()?;
    let _lock = DirLock::acquire(&root, "quickstart", &clock)?;
    let without_demo = match root.join("members").exists() {
        true => tour::RESUMED_FARM,
        false => tour::EMPTY_FARM,
    };
    let layout = QuickstartLayout::new(root, exe.clone(), args.port_base, args.cache);
    let counter = StepCounter::start(tasks)
        .await
        .context("cannot listen for the demo steps' requests")?;
    layout.prepare(counter.address(), &args.permit, &args.registry_mirror)?;
    if let Err(fault) = cgroup::prepare_memory_limits() {
        ui.print_line(format!(
            "warning: fleets cannot use `local.memory`: {fault}"
        ));
    }
    let waiting = ui.wait("starting three members, the local cloud and two workers");
    let (farm, events) = FarmNamespace::start(FarmSpec {
        exe,
        farm: layout.farm(),
    })
    .await?;
    let held_processes = HeldProcesses::default();
    let up = AtomicBool::new(false);
    let supervisor = (ProcessSupervisor::new(held_processes.clone()), &up);
    run_until_exit(
        &layout,
        &farm,
        events,
        args,
        tasks,
        &ui,
        supervisor,
        async {
            let client = set_up(&layout, args.no_demo).await?;
            drop(waiting);
            up.store(true, Ordering::Relaxed);
            let started = clock.monotonic() - started_at;
            if let Some(caller) = caller {
                caller.give_file(&layout.token_path("you"))?;
                caller.give_parent(layout.root())?;
            }
            let (addresses, token) = (client.addresses(), layout.token("you")?);
            let context = change_contexts(caller, |file| {
                context::save_local_context(file, addresses, &token, TEAM)
            })?;
            // A token must not end up in a log, so only a terminal gets the link.
            let link_token = match ui.is_terminal() && !args.exit {
                true => tokens::create_browser_token(&client).await.ok(),
                false => None,
            };
            ui.print_line(tour::welcome_text(&layout, &context, link_token.as_ref()));
            if args.no_demo {
                ui.print_line(without_demo);
                return Ok(true);
            }
            let stage =
                prepare_demo(&layout, &farm, client, counter, tasks, &ui, held_processes).await?;
            let report = run_demo(&stage, started).await?;
            let good = report.passed();
            if args.verbose {
                ui.print_line(format!("\n{}", report.measurements().trim_end()));
            }
            ui.print_line(format!("\n{}", report.verdict()));
            if !args.exit {
                ui.print_line(tour::next_steps(&layout));
            }
            Ok(good)
        },
    )
    .await
}

/// Runs `story` while the farm lives, stays up afterwards unless told to exit, and ends everything.
/// Once the farm is `up`, its processes are started again whatever ends them.
#[expect(
    clippy::too_many_arguments,
    reason = "called once, from its only setting"
)]
async fn run_until_exit(
    layout: &QuickstartLayout,
    farm: &FarmNamespace,
    mut events: FarmEvents,
    args: &QuickstartArgs,
    tasks: &TaskRegistry,
    ui: &DemoUi,
    (mut supervisor, up): (ProcessSupervisor, &AtomicBool),
    story: impl Future<Output = anyhow::Result<bool>>,
) -> anyhow::Result<bool> {
    let clock = SystemClock;
    let is_up = || up.load(Ordering::Relaxed);
    layout.start(farm)?;
    let stopped = tasks.cancelled();
    let mut story = std::pin::pin!(story);
    let mut result: Option<bool> = None;
    let outcome = loop {
        tokio::select! {
            biased;
            () = stopped.cancelled() => break Ok(result.unwrap_or(false)),
            event = events.next() => match event {
                Ok(Some(FarmEvent::Started { name, .. })) => supervisor.started(&name, clock.monotonic()),
                Ok(Some(FarmEvent::NotStarted { name, fault })) if is_up() => {
                    supervisor.ended(&name, clock.monotonic());
                    ui.print_line(format!("{name} could not be started: {fault}. Retrying."));
                }
                Ok(Some(FarmEvent::NotStarted { name, fault })) => {
                    break Err(anyhow::anyhow!("{name} could not be started: {fault}"));
                }
                Ok(Some(FarmEvent::Ended { name, code, signal, .. })) => {
                    let how = describe_exit(code, signal);
                    let log = layout.log(&name);
                    if !is_up() {
                        break Err(anyhow::anyhow!(
                            "{name} {how}; the last lines of {} are:\n{}",
                            log.display(),
                            last_log_lines(&log, LOG_LINES)
                        ));
                    }
                    if let Some(pause) = supervisor.ended(&name, clock.monotonic()) {
                        ui.print_line(format!(
                            "{name} {how} and will restart in {} s. See {}",
                            pause.as_secs(),
                            log.display()
                        ));
                    }
                }
                Ok(Some(FarmEvent::Ready { .. } | FarmEvent::Failed(_))) => {}
                Ok(None) => break Err(anyhow::anyhow!("the farm's processes have exited")),
                Err(err) => break Err(err.into()),
            },
            () = sleep_until_if_set(supervisor.next()) => {
                let due = supervisor.take_due(clock.monotonic());
                if let Err(err) = due.iter().try_for_each(|name| farm.restart(name)) {
                    break Err(err.into());
                }
            }
            told = &mut story, if result.is_none() => match told {
                Ok(good) if args.exit => break Ok(good),
                Ok(good) => {
                    result = Some(good);
                    ui.print_line(tour::KEEPS_RUNNING);
                }
                // Keep the farm up, because the user may be using it.
                Err(err) if is_up() && !args.exit => {
                    result = Some(false);
                    supervisor.take_over(clock.monotonic());
                    ui.end_push();
                    ui.print_line(format!("\n✖ The demo did not finish: {err:#}"));
                    ui.print_line("You can still inspect the farm. Press Ctrl-C to stop it.");
                }
                Err(err) => break Err(err),
            },
        }
    };
    ui.end_push();
    let waiting = ui.wait("stopping the farm");
    farm.shutdown(GRACE)?;
    let finish_result = with_timeout(&SystemClock, GRACE * 3, events.finish()).await;
    drop(waiting);
    let good = outcome?;
    finish_result.context("cannot stop the farm")??;
    Ok(good)
}

/// Describes how a process ended.
fn describe_exit(code: Option<i32>, signal: Option<i32>) -> String {
    match (code, signal) {
        (Some(code), _) => format!("exited with status {code}"),
        (None, Some(signal)) => format!("was killed by signal {signal}"),
        (None, None) => "ended".to_owned(),
    }
}

/// Sleeps until the given time, or forever if there is none.
async fn sleep_until_if_set(at: Option<Duration>) {
    match at {
        Some(at) => SystemClock.sleep_until(at).await,
        None => std::future::pending().await,
    }
}

/// Initializes the started farm with a name, tokens and resources.
async fn set_up(layout: &QuickstartLayout, only_team: bool) -> anyhow::Result<FarmClient> {
    let client = tokens::init_farm(layout).await?;
    let mut documents = example::resource_documents(layout.fleet(), REPOSITORY);
    // The user may have changed or renamed the team.
    let has_team = has_demo_team(&client).await?;
    documents.retain(|document| match document.contains("\nkind: Team\n") {
        true => !has_team,
        false => !only_team,
    });
    for document in documents {
        let request = ApplyResourceRequest {
            request_id: random::request_id(),
            document,
            validate_only: false,
            expected_revision: -1,
            ..ApplyResourceRequest::default()
        };
        client
            .call(|member| {
                let request = request.clone();
                async move { member.resources().apply_resource(request).await }
            })
            .await
            .map_err(|status| {
                CliError::failed(format!(
                    "cannot apply the tour's resources: {}",
                    status.message()
                ))
                .hint("add --no-demo to start the farm without the tour")
            })?;
    }
    tokens::user_token(layout, &client).await?;
    Ok(client)
}

async fn has_demo_team(client: &FarmClient) -> Result<bool, tonic::Status> {
    let listing = client.call(|member| async move {
        let kind = "Team".to_owned();
        member
            .resources()
            .list_resources(ListResourcesRequest { kind })
            .await
    });
    let teams = listing.await?.resources;
    let mut names = teams
        .iter()
        .flat_map(|team| team.former_team_names.iter().chain([&team.name]));
    Ok(names.any(|name| name == TEAM))
}

/// Creates the demo's repository, and starts its load and its observers.
async fn prepare_demo(
    layout: &QuickstartLayout,
    farm: &FarmNamespace,
    client: FarmClient,
    counter: StepCounter,
    tasks: &TaskRegistry,
    ui: &DemoUi,
    held_processes: HeldProcesses,
) -> anyhow::Result<DemoContext> {
    let you = layout.token("you")?;
    let remotes = layout
        .members()
        .iter()
        .map(|member| format!("http://{member}/git/web.git"))
        .collect();
    let repository = DemoRepository::open(&layout.repository(), remotes, &you).await?;
    let last = example::site_version(repository.folder());
    example::write_example(repository.folder()).context("cannot write the example")?;
    let stop_token = tasks.cancelled().child_token();
    let observer = VersionObserver::start(stop_token.clone(), tasks);
    let fleet = follow_fleet(&client, &observer, tasks);
    let load = LoadGenerator::start(layout.fleet(), stop_token.clone(), tasks);
    Ok(DemoContext {
        farm: farm.clone(),
        held: held_processes,
        run: std::sync::Mutex::default(),
        client,
        repository,
        fleet,
        load,
        observer,
        counter,
        ui: ui.clone(),
        mark: random::request_id(),
        last,
        _stops_load: stop_token.drop_guard(),
    })
}

/// The example's team.
const TEAM: &str = "demo";
/// The example's repository, hosted by the farm itself.
const REPOSITORY: &str = "apiVersion: oast/v1\nkind: Repository\nname: web\nspec:\n  team: demo\n  url: farm:web\n  branches: [main]\n";

/// Runs the four pushes and collects their results.
async fn run_demo(stage: &DemoContext, started: Duration) -> anyhow::Result<DemoReport> {
    let version = |push: u32| (stage.last + push).to_string();
    let narrate = |line: String| {
        stage.ui.end_push();
        stage.ui.print_line(line);
    };
    let first = stage.first(&version(1)).await?;
    let instances = stage.fleet.borrow().total;
    narrate(tour::first_push(&first, instances));
    // Requests before the first page was served do not count.
    let serving = stage.load.counts();
    let second = stage.second(&version(2)).await?;
    narrate(tour::second_push(&second));
    let after_second = stage.load.counts();
    let third = stage.third(&version(3)).await?;
    narrate(tour::third_push(&third));
    let after_third = stage.load.counts();
    let replaced = replacement_counts(stage);
    let (fourth, losses) = stage.fourth(&version(4)).await?;
    narrate(tour::fourth_push(&fourth, losses.len()));
    let after_fourth = stage.load.counts();
    // The farm has fully recovered: every member votes.
    let _ = stage
        .client
        .call(|member| async move {
            member
                .operator()
                .list_peers(ListPeersRequest::default())
                .await
        })
        .await;
    let replaced_again = replacement_counts(stage);
    Ok(DemoReport {
        started,
        instances,
        second_requests: after_second.since(&serving),
        third_requests: after_third.since(&after_second),
        fourth_requests: after_fourth.since(&after_third),
        bad_instances: stage.observer.with(&version(3)),
        boot_notes: boot_notes(stage),
        step_counts: stage.counter.counts(),
        replaced: replaced
            .into_iter()
            .map(|(name, before)| {
                let after = replaced_again.get(&name).copied().unwrap_or(before);
                (name, after - before)
            })
            .collect(),
        first,
        second,
        third,
        fourth,
        losses,
    })
}

fn replacement_counts(stage: &DemoContext) -> std::collections::BTreeMap<String, u32> {
    let fleet = stage.fleet.borrow();
    fleet
        .instances
        .iter()
        .map(|instance| (instance.name.clone(), instance.replaced))
        .collect()
}

/// The distinct ways in which the instances were started.
fn boot_notes(stage: &DemoContext) -> Vec<String> {
    let fleet = stage.fleet.borrow();
    let notes: std::collections::BTreeSet<String> = fleet
        .instances
        .iter()
        .map(|instance| instance.note.clone())
        .collect();
    notes.into_iter().collect()
}
