//! The farm's Azure back end: it bakes in VMs, publishes images to galleries, runs fleets as scale
//! sets, and exports events to Log Analytics.
//!
//! * `bake` builds images in VMs, `gallery` publishes them one region at a time, and `boot_test`
//!   smoke-tests them before a channel may point to them.
//! * `fleet` is the worker's provider, `analytics` evaluates log gates, and `logs` is `oast ship`.
//! * `readiness` checks networks, quotas and roles before a rollout or an upload.
//! * `account` keeps the artifact store in a storage account.
//! * `cleanup` deletes orphaned resources, and `doctor` checks a worker's configuration.
//!
//! This crate implements the cloud traits of `worker` with the client in `azure`, so that those two
//! compile independently (docs/design/azure.md#the-sdk). It does not plan rollouts; the leader
//! does.
//!
//! Start reading at `gallery.rs`, `fleet.rs` or `bake.rs`.

use std::sync::Arc;

use oast_artifacts::ArtifactStore;
use oast_azure::analytics::AnalyticsClient;
use oast_azure::{
    CallMeter, ClientOptions, ConnectionPool, PollingPolicy, RateLimiter, SharedWire,
};
use oast_daemon::clock::SharedClock;
use oast_daemon::process::ProcessContext;
use oast_daemon::retry::RandomJitter;
use oast_daemon::task::TaskPolicy;
use oast_worker::FarmAccess;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

pub mod account;
mod analytics;
mod bake;
mod boot_test;
mod cleanup;
mod definition;
pub mod doctor;
mod fleet;
mod gallery;
pub mod logs;
mod meter;
mod owner;
mod permits;
mod preflight;
mod readiness;
mod refusal;
mod scheduled_events;
mod serial_log;
mod settings;
mod source;
mod task_client;
mod unpublish;
pub mod vault;

pub use analytics::LogWorkspaces;
pub use bake::AzureBaker;
pub use cleanup::CleanupLog;
pub use fleet::adoption::{AdoptionError, AdoptionPlan, SetAdopter, TagChange};
pub use fleet::router::FleetRouter;
pub use gallery::GalleryPublisher;
pub use permits::PermitClient;
pub use settings::{AzureSettings, SettingsError};

/// Opens the Azure services for a worker with these settings. Intent records are kept in the farm's
/// store.
///
/// # Errors
/// A setting is invalid.
pub fn open_services(
    settings: &Value,
    farm: &FarmAccess,
    process: &ProcessContext,
) -> Result<oast_worker::AzureServices, SettingsError> {
    let settings = AzureSettings::read(settings)?;
    let leave = Arc::new(PermitClient::new(
        farm.calls.clone(),
        settings.limits_factor,
        process.clock.clone(),
        &process.metrics,
    ));
    let (azure, wire) = create_client(&settings, &process.clock, leave.clone(), leave)?;
    let leaving = CancellationToken::new();
    let watching = scheduled_events::watch_scheduled_events(
        wire.clone(),
        settings.cloud.resolve()?.metadata,
        farm.worker.to_string(),
        process.clock.clone(),
        leaving.clone(),
    );
    process
        .tasks
        .spawn("azure-notice", TaskPolicy::BACKGROUND, watching);
    let parts = AzureComponents::from_client(azure, wire, &settings, &farm.store, process)?;
    let reaper = parts.cleanup_log.keep();
    process
        .tasks
        .spawn("azure-reaper", TaskPolicy::BACKGROUND, reaper);
    Ok(oast_worker::AzureServices {
        provider: Arc::new(parts.fleets),
        gallery: Arc::new(parts.copies),
        machines: Arc::new(parts.bakes),
        logs: Arc::new(parts.logs),
        leaving,
    })
}

/// Creates an Azure client and its transport.
fn create_client(
    settings: &AzureSettings,
    clock: &SharedClock,
    gate: Arc<dyn RateLimiter>,
    meter: Arc<dyn CallMeter>,
) -> Result<(oast_azure::AzureClient, SharedWire), SettingsError> {
    let wire =
        Arc::new(ConnectionPool::new(&settings.authorities()?).map_err(SettingsError::Pool)?);
    let azure = oast_azure::AzureClient::new(ClientOptions {
        cloud: settings.cloud.resolve()?,
        credential: settings.credential.clone(),
        wire: wire.clone(),
        clock: clock.clone(),
        jitter: Arc::new(RandomJitter),
        polling: PollingPolicy {
            least: settings.operation_poll_interval.duration(),
            ..PollingPolicy::default()
        },
        gate,
        meter,
    });
    Ok((azure, wire))
}

/// A worker's Azure components, built on an existing client.
#[derive(Debug)]
pub struct AzureComponents {
    /// Runs fleets.
    pub fleets: FleetRouter,
    /// Publishes images.
    pub copies: GalleryPublisher,
    /// Bakes images in VMs.
    pub bakes: AzureBaker,
    /// Runs the queries of log gates.
    pub logs: LogWorkspaces,
    /// Deletes abandoned resources.
    pub cleanup_log: CleanupLog,
}

impl AzureComponents {
    /// `wire` is the client's transport, which is also used to upload disks.
    ///
    /// # Errors
    /// A setting is invalid.
    pub fn from_client(
        azure: oast_azure::AzureClient,
        wire: SharedWire,
        settings: &AzureSettings,
        store: &ArtifactStore,
        process: &ProcessContext,
    ) -> Result<AzureComponents, SettingsError> {
        let clock = process.clock.clone();
        let storage = oast_azure::blob::BlobAccess {
            wire,
            clock: clock.clone(),
            jitter: Arc::new(RandomJitter),
        };
        let tasks = process.tasks.clone();
        let cleanup_log = CleanupLog::new(
            &settings.scope()?,
            settings.fleet_scopes()?,
            &settings.gallery()?,
            store.clone(),
            tasks.clone(),
            azure.clone(),
            clock.clone(),
        );
        let bakes = AzureBaker::new(
            azure.clone(),
            storage.clone(),
            settings,
            tasks.clone(),
            cleanup_log.clone(),
        )?;
        let workspace = settings.workspace.as_deref();
        if let Some(problem) = workspace.and_then(analytics::workspace_problem) {
            tracing::warn!(problem, "Log gates cannot be evaluated.");
        }
        let logs = LogWorkspaces {
            analytics: AnalyticsClient::new(azure.clone(), storage.clone()),
            usual: settings.workspace.clone(),
        };
        Ok(AzureComponents {
            copies: GalleryPublisher::new(
                azure.clone(),
                storage.clone(),
                settings,
                tasks.clone(),
                cleanup_log.clone(),
                bakes.clone(),
                &process.metrics,
            )?,
            // Fleets serve traffic, so their calls must not wait behind bakes.
            fleets: FleetRouter::new(
                &azure.prioritized(),
                storage,
                settings,
                &clock,
                &tasks,
                &cleanup_log.owner,
            )?,
            bakes,
            logs,
            cleanup_log,
        })
    }
}
