//! Exports farm activity to Log Analytics tables. The leader sends to [`LogTables`] directly, and
//! `oast ship` through a spool:
//!
//! ```text
//! farm changes  -> records (record.rs) -> batches -> spool files (spool.rs)
//!                                                    oldest first -> Logs Ingestion -> deleted
//! ```
//!
//! Delivery is at least once, with a stable `EventId`. The watch position is saved only after all
//! earlier records are spooled, so a crash can repeat records but not lose them. While Azure is
//! unreachable the spool grows to its limit; after that, changes stay with the farm until there is
//! space.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use oast_azure::ingest::{IngestionError, IngestionRule};
use oast_azure::transport::TrustStoreError;
use oast_azure::{AzureCredential, CloudConfigError, CloudSettings};
use oast_daemon::clock::SharedClock;
use oast_daemon::config::{ByteSize, ConfigProblems, TimeSpan, Validate};
use oast_daemon::telemetry::LogConfig;
use oast_outbox::export::SendOutcome;
use oast_outbox::spool::{LogSpool, SpoolError};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tracing::{info, warn};
use url::Url;

mod batch;
mod destination;
pub mod instances;
pub mod record;

use crate::settings::SettingsError;
use crate::vault::{data_plane_client, member_services};
use batch::RecordBatch;
pub use destination::LogTables;
use destination::{EVENTS, INSTANCES, LINES};
use record::LogLineRow;

/// Delay after a body was not accepted. The role assignments of a new rule take minutes to
/// propagate.
const PAUSE: Duration = Duration::from_secs(10);

/// The configuration of `oast ship`.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct ShipConfig {
    /// Farm name, included in every record. Required.
    pub farm: String,
    /// Logs ingestion endpoint of the data collection rule. Default: nothing is sent to Log
    /// Analytics.
    pub endpoint: String,
    /// Immutable id of the data collection rule (`dcr-...`). Set it together with `endpoint`.
    pub rule: String,
    /// OTLP/HTTP trace collector, such as `http://127.0.0.1:4318`. Default: no traces are sent.
    pub traces: String,
    /// Directory that buffers records until Azure accepts them. Required.
    pub data_dir: PathBuf,
    /// Maximum buffer size. Default 1GiB, about 20 million compressed lines.
    pub buffer: ByteSize,
    /// Maximum time between uploads. Default 5s.
    pub flush_every: TimeSpan,
    /// The Azure cloud to use.
    pub cloud: CloudSettings,
    /// Azure credentials. Default: the machine's managed identity.
    pub credential: AzureCredential,
    /// Logging.
    pub log: LogConfig,
}

impl Default for ShipConfig {
    fn default() -> ShipConfig {
        ShipConfig {
            farm: String::new(),
            endpoint: String::new(),
            rule: String::new(),
            traces: String::new(),
            data_dir: PathBuf::new(),
            buffer: ByteSize::from_bytes(1 << 30),
            flush_every: TimeSpan::from_secs(5),
            cloud: CloudSettings::default(),
            credential: AzureCredential::ManagedIdentity { identity: None },
            log: LogConfig::default(),
        }
    }
}

impl Validate for ShipConfig {
    fn validate(&self, problems: &mut ConfigProblems) {
        problems.require(!self.farm.is_empty(), "farm", "is required");
        let has_destination = !self.endpoint.is_empty() || !self.traces.is_empty();
        problems.require(
            has_destination,
            "endpoint",
            "is required unless `traces` is set",
        );
        let whole = self.endpoint.is_empty() == self.rule.is_empty();
        problems.require(whole, "rule", "requires `endpoint`: set both or neither");
        let http =
            Url::parse(&self.traces).is_ok_and(|url| ["http", "https"].contains(&url.scheme()));
        let traces = self.traces.is_empty() || http;
        problems.require(traces, "traces", "must be an http or https URL");
        let path = self.data_dir.is_absolute();
        problems.require(path, "data_dir", "must be an absolute path");
        let room = self.buffer.bytes() >= 16 << 20;
        problems.require(room, "buffer", "must be at least 16MiB");
    }
}

/// Why records cannot be sent.
#[derive(Debug, thiserror::Error)]
pub enum ShipError {
    /// The cloud's addresses.
    #[error("cannot read the cloud settings")]
    Cloud(#[from] CloudConfigError),
    /// TLS.
    #[error("cannot prepare connections to Azure")]
    Pool(#[from] TrustStoreError),
    /// The data collection rule.
    #[error("cannot use the data collection rule")]
    Rule(#[from] IngestionError),
    /// The folder.
    #[error("cannot buffer records on disk")]
    Spool(#[from] SpoolError),
}

/// Takes records, and tells how far the farm's changes were taken.
#[derive(Debug)]
pub struct LogIntake {
    spool: Arc<LogSpool>,
    events: RecordBatch,
    lines: RecordBatch,
    instances: RecordBatch,
    instances_refused: Arc<AtomicBool>,
    /// Whether Log Analytics is told.
    records: bool,
}

/// Sends the spooled records.
#[derive(Debug)]
pub struct LogShipper {
    spool: Arc<LogSpool>,
    tables: Option<LogTables>,
    clock: SharedClock,
}

/// Opens the rule of a member's `[export]`, with that table's `azure`.
///
/// # Errors
/// A setting is invalid.
pub fn open_tables(
    endpoint: &str,
    rule: &str,
    settings: &Value,
    clock: &SharedClock,
) -> Result<LogTables, SettingsError> {
    let (azure, storage) = member_services(settings, SettingsError::Export, clock)?;
    let rule = IngestionRule::new(azure, storage, endpoint, rule);
    rule.map(LogTables::new).map_err(SettingsError::Rule)
}

/// Opens the spool and returns its writing and sending ends.
///
/// # Errors
/// See [`ShipError`].
pub fn open_spool(
    config: &ShipConfig,
    clock: SharedClock,
) -> Result<(LogIntake, LogShipper), ShipError> {
    let (azure, storage) =
        data_plane_client::<ShipError>(&config.cloud, &config.credential, &[], &clock)?;
    let room = config.buffer.bytes();
    let spool = Arc::new(LogSpool::open(&config.data_dir, room)?);
    let ingestion = match config.endpoint.as_str() {
        "" => None,
        endpoint => Some(IngestionRule::new(azure, storage, endpoint, &config.rule)?),
    };
    let tables = ingestion.map(LogTables::new);
    let refused = tables.as_ref().map(|it| it.instances_refused.clone());
    let intake = LogIntake {
        spool: spool.clone(),
        events: RecordBatch::new(EVENTS),
        lines: RecordBatch::new(LINES),
        instances: RecordBatch::new(INSTANCES),
        instances_refused: refused.unwrap_or_default(),
        records: tables.is_some(),
    };
    let shipper = LogShipper {
        spool,
        tables,
        clock,
    };
    Ok((intake, shipper))
}

impl LogIntake {
    /// The position after which the watch for changes resumes.
    pub fn position(&self) -> u64 {
        self.spool.position()
    }

    /// The newest audit log record that was spooled.
    pub fn audited(&self) -> u64 {
        self.spool.audited()
    }

    /// Whether records are sent to Log Analytics.
    pub fn records(&self) -> bool {
        self.records
    }

    /// Adds an event record.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub async fn event(&mut self, record: &Value) -> Result<(), SpoolError> {
        push_record(&self.spool, &mut self.events, record).await
    }

    /// Adds a log line.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub async fn line(&mut self, record: &LogLineRow<'_>) -> Result<(), SpoolError> {
        push_record(&self.spool, &mut self.lines, record).await
    }

    /// Adds a record of what an instance runs.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub async fn instance(&mut self, record: &Value) -> Result<(), SpoolError> {
        push_record(&self.spool, &mut self.instances, record).await
    }

    /// Whether the rule has refused instance records since the last call.
    pub fn take_instances_refused(&self) -> bool {
        self.instances_refused.swap(false, Ordering::Relaxed)
    }

    /// Spools all pending records, then saves `position` and the audit log position `audited`.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub async fn flush(&mut self, position: u64, audited: u64) -> Result<(), SpoolError> {
        for batch in [&mut self.events, &mut self.lines, &mut self.instances] {
            if let Some(body) = batch.seal() {
                self.spool.put(batch.stream(), body).await?;
            }
        }
        self.spool.save_audited(audited).await?;
        self.spool.save_position(position).await
    }
}

async fn push_record(
    spool: &LogSpool,
    batch: &mut RecordBatch,
    record: &impl Serialize,
) -> Result<(), SpoolError> {
    match batch.push(record) {
        Some(full) => spool.put(batch.stream(), full).await,
        None => Ok(()),
    }
}

impl LogShipper {
    /// Sends forever.
    ///
    /// # Errors
    /// The folder cannot be read.
    pub async fn run(self) -> Result<std::convert::Infallible, SpoolError> {
        let Some(tables) = &self.tables else {
            return std::future::pending().await;
        };
        loop {
            let waiting = self.spool.oldest().await?;
            let stream = &*waiting.stream;
            match tables.post(stream, waiting.body.clone()).await {
                SendOutcome::Accepted => self.spool.remove(&waiting).await?,
                // A retry would be rejected again and block all later bodies.
                SendOutcome::Rejected(error) | SendOutcome::Misconfigured(error) => {
                    warn!(%stream, %error, "Log Analytics rejected records; setting them aside.");
                    self.spool.set_aside(&waiting).await?;
                }
                SendOutcome::Unavailable(error, _) => {
                    info!(%stream, waiting = self.spool.bytes(), %error, "Log Analytics is unavailable; records remain buffered.");
                    self.clock.sleep(PAUSE).await;
                }
            }
        }
    }
}
