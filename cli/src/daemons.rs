//! `oast coordinator`, `oast worker`, `oast local-cloud`: from a configuration file to a process.

use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail};
use camino::Utf8PathBuf;
use oast_client::command::workers::worker::DaemonArgs;
use oast_client::fail;
use oast_client::output::print_note;
use oast_client::version::build_info;
use oast_coordinator::RunError;
use oast_coordinator::config::ExportConfig;
use oast_coordinator::export::ExportDestinations;
use oast_coordinator::secrets::vault::{SecretSource, TeamVault, VaultEntry};
use oast_coordinator::store_place::AccountOpenError;
use oast_daemon::clock::{Clock as _, SharedClock, SystemClock};
use oast_daemon::config::{COMMON_ENV, ConfigError, load, process_env};
use oast_daemon::exit::ProcessExit;
use oast_daemon::health::HealthRegistry;
use oast_daemon::metrics::{MetricsRegistry, ProcessRole};
use oast_daemon::process::ProcessContext;
use oast_daemon::secret::Secret;
use oast_daemon::task::TaskRegistry;
use oast_daemon::{panic, shutdown, telemetry};
use oast_local_cloud::LocalCloudConfig;
use oast_model::export::ExportTarget;
use oast_model::time::Timestamp;
use oast_outbox::otlp::TraceCollector;
use oast_sandbox::isolate;
use oast_tls::{IDENTITY_FILE, PemBundle, is_resumable};
use oast_worker::bake::app::GuestDaemon;
use oast_worker::join::JoinOptions;
use oast_worker::{OpenAzure, WorkerConfig, WorkerError};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::accounts::{account_opener, check_account_settings};

/// Deadline for a daemon's graceful shutdown.
const SHUTDOWN_DEADLINE: Duration = Duration::from_secs(10);
/// Grace period for abandoned threads.
const THREADS_END: Duration = Duration::from_secs(1);

/// Reports how a daemon ended. Its exit code shows a service manager whether a restart can help.
pub fn report_daemon_exit(result: anyhow::Result<()>) -> ProcessExit {
    let Err(err) = result else {
        return ProcessExit::Ok;
    };
    let exit = fail::report_error(&err);
    let is_permanent = err.downcast_ref().is_some_and(ConfigError::is_permanent)
        || err.downcast_ref().is_some_and(RunError::is_permanent)
        || err.is::<AccountOpenError>()
        || err.downcast_ref().is_some_and(WorkerError::is_permanent);
    if is_permanent {
        ProcessExit::Halted
    } else {
        exit
    }
}

/// Runs a member of the farm until it receives a signal.
pub fn run_coordinator(config: Option<&Path>) -> anyhow::Result<()> {
    let config: oast_coordinator::config::CoordinatorConfig =
        load(config, &oast_coordinator::config::MEMBER_ENV, &process_env)?;
    telemetry::init(&config.log)?;
    // The allocator requests huge pages, and one live object then keeps 2 MiB resident.
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        info!(%error, "Transparent huge pages could not be disabled; expect higher memory use.");
    }
    let clock = SystemClock::shared();
    let vaults = config.key_vaults.iter().map(|vault| {
        let keeper = oast_azure_farm::vault::open_vault(&vault.url, &vault.azure, &clock);
        let keeper = keeper.with_context(|| format!("cannot use the key vault {}", vault.url))?;
        Ok(TeamVault::new(vault, Arc::new(KeyVault(keeper))))
    });
    let vaults = vaults.collect::<anyhow::Result<Vec<TeamVault>>>()?;
    check_account_settings(config.store.as_deref(), &config.store_azure)?;
    let accounts = account_opener(&config.store_azure);
    let exports = export_destinations(&config.export, &clock)?;
    run_daemon(|tasks| async move {
        oast_coordinator::run_until_shutdown(
            config,
            build_info(),
            tasks,
            clock,
            accounts,
            vaults,
            exports,
        )
        .await
        .context("cannot run the member")
    })
}

/// The clients for a member's `[export]`.
fn export_destinations(
    config: &ExportConfig,
    clock: &SharedClock,
) -> anyhow::Result<ExportDestinations> {
    let mut destinations = ExportDestinations::new();
    if let (Some(endpoint), Some(rule)) = (&config.endpoint, &config.rule) {
        let tables = oast_azure_farm::logs::open_tables(endpoint, rule, &config.azure, clock)?;
        destinations.push((ExportTarget::LogAnalytics, Arc::new(tables)));
    }
    if let Some(address) = &config.traces {
        let collector = TraceCollector::new(address).context("cannot use `[export]`")?;
        destinations.push((ExportTarget::Traces, Arc::new(collector)));
    }
    Ok(destinations)
}

/// Azure Key Vault as a member's secret source.
#[derive(Debug)]
struct KeyVault(oast_azure_farm::vault::VaultClient);

#[tonic::async_trait]
impl SecretSource for KeyVault {
    async fn list(&self) -> Result<Vec<VaultEntry>, String> {
        let listing = self.0.list().await.map_err(|problem| problem.to_string())?;
        let time = |seconds: u64| Timestamp::from_millis(seconds.saturating_mul(1000));
        let entries = listing.into_iter().map(|secret| VaultEntry {
            name: secret.name,
            updated: secret.updated,
            not_before: secret.not_before.map(time),
            expires_at: secret.expires.map(time),
            tags: secret.tags,
        });
        Ok(entries.collect())
    }

    async fn value(&self, name: &str) -> Result<(Secret<String>, String), String> {
        let value = self.0.value(name).await;
        value.map_err(|problem| problem.to_string())
    }
}

/// Runs a worker until it receives a signal.
pub fn run_worker(flags: &DaemonArgs) -> anyhow::Result<()> {
    let env_setting = |variable: &str| {
        flags
            .env_override(variable)
            .or_else(|| process_env(variable))
    };
    let config: WorkerConfig = load(
        flags.config.as_deref(),
        &oast_worker::config::ENV,
        &env_setting,
    )?;
    let join = join_options(flags, &config)?;
    // Before starting any thread, an ordinary user becomes root in its own user namespace.
    isolate::enter_farm_namespace()?;
    telemetry::init(&config.log)?;
    run_daemon(|tasks| async move {
        let process = process_context(ProcessRole::Worker, &tasks);
        if let Some(join) = join {
            join.run(&process.clock)
                .await
                .context("cannot join the farm")?;
            info!(worker_id = config.name, "Joined the farm.");
        }
        let reaching = process.clone();
        let azure = config.azure.clone().map(|table| -> OpenAzure {
            Box::new(move |farm| Ok(oast_azure_farm::open_services(&table, farm, &reaching)?))
        });
        let guest_daemon = GuestDaemon {
            bytes: oast_guest_binary::DAEMON,
            architecture: oast_guest_binary::ARCHITECTURE,
        };
        oast_worker::run_until_shutdown(config, build_info(), azure, Some(guest_daemon), &process)
            .await
            .context("cannot run the worker")
    })
}

/// The join options from the flags. None if the worker has already joined, so that the same command
/// line works for every start.
fn join_options(flags: &DaemonArgs, config: &WorkerConfig) -> anyhow::Result<Option<JoinOptions>> {
    let (Some(_), Some(ca_hash)) = (&flags.join, flags.ca_hash.clone()) else {
        return Ok(None);
    };
    let Some(tls) = &config.tls else {
        bail!(
            "joining a farm requires a directory for the worker's certificate: set --tls-dir, or \
             [tls] dir in its configuration"
        );
    };
    let folder = tls.dir.clone().into_std_path_buf();
    if JoinOptions::is_done(&folder, SystemClock.wall())? {
        // Only a warning: a unit file may keep its old pin after the authority was replaced.
        if let Err(err) = JoinOptions::check_owner(&folder, &ca_hash, &config.name) {
            print_note(format!("warning: --join is ignored: {err}"));
        }
        return Ok(None);
    }
    // Its token is spent, and it gets a new certificate without one.
    let own = PemBundle::read(&folder.join(IDENTITY_FILE));
    if own.is_ok_and(|own| is_resumable(&own.chain, SystemClock.wall())) {
        return Ok(None);
    }
    // Read the token only now, because the file of a used token may have been deleted.
    let Some(token) = flags.token()? else {
        return Ok(None);
    };
    Ok(Some(JoinOptions {
        token,
        ca_hash,
        coordinators: config.coordinators.clone(),
        worker: config.name.clone(),
        folder,
    }))
}

/// Runs the local cloud until it receives a signal.
pub fn local_cloud(config: Option<&Path>) -> anyhow::Result<()> {
    let config: LocalCloudConfig = load(config, &COMMON_ENV, &process_env)?;
    check_account_settings(config.store.as_deref(), &config.store_azure)?;
    isolate::enter_farm_namespace()?;
    telemetry::init(&telemetry::LogConfig::default())?;
    let exe = Utf8PathBuf::try_from(std::env::current_exe()?)?;
    run_daemon(|tasks| async move {
        let process = process_context(ProcessRole::LocalCloud, &tasks);
        let metrics = Arc::new(process.metrics.clone());
        let accounts = account_opener(&config.store_azure).with_metrics(&metrics);
        let open = Box::new(move |url: &str| accounts.open(url).map_err(|err| err.0));
        oast_local_cloud::run_local_cloud(&config, &exe, open, &process)
            .await
            .context("cannot run the local cloud")
    })
}

/// Exports farm activity to Log Analytics until the process receives a signal.
pub fn run_log_shipper(args: &oast_client::command::farm::ship::Args) -> anyhow::Result<()> {
    let config = crate::command::farm::ship::config(args)?;
    run_daemon(|tasks| async move {
        let client = args.connect.client()?;
        tokio::select! {
            ended = crate::command::farm::ship::run(config, client) => ended.context("cannot ship records"),
            () = tasks.cancelled().cancelled_owned() => Ok(()),
        }
    })
}

fn process_context(role: ProcessRole, tasks: &TaskRegistry) -> ProcessContext {
    let clock = SystemClock::shared();
    ProcessContext {
        metrics: MetricsRegistry::for_process(
            role,
            env!("CARGO_PKG_VERSION"),
            clock.clone(),
            tasks,
        ),
        clock,
        tasks: tasks.clone(),
        health: HealthRegistry::default(),
    }
}

/// Runs a daemon: sets up tasks and signals, runs the work, and shuts down gracefully.
fn run_daemon<F, Fut>(work: F) -> anyhow::Result<()>
where
    F: FnOnce(TaskRegistry) -> Fut,
    Fut: Future<Output = anyhow::Result<()>>,
{
    panic::abort_on_panic();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    let exit_result: anyhow::Result<()> = runtime.block_on(async {
        let shutdown = CancellationToken::new();
        let tasks = TaskRegistry::for_process(shutdown.clone());
        shutdown::on_signals(&tasks)?;
        let result = work(tasks.clone()).await;
        shutdown.cancel();
        let exit_result = tasks.finish(SHUTDOWN_DEADLINE).await;
        result?;
        exit_result?;
        Ok(())
    });
    // Dropping the runtime would wait for threads that missed the deadline.
    runtime.shutdown_timeout(THREADS_END);
    exit_result
}
