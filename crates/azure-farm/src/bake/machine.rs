//! An attempt's build VM and its associated resources.
//!
//! ```text
//! image ----------------.
//!                        >--> VM: runs scripts --> stopped, disk snapshot taken --> restarted
//! snapshot --> disk ----'
//! ```
//!
//! There is no login: scripts run as managed Run Commands, whose names show whether they have
//! started. A VM that is evicted or loses its capacity is replaced by one with the same disk. Every
//! resource is recorded in the intent log first ([`crate::cleanup`]), under a name unique to the
//! attempt, and deleted when the attempt ends.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::TryFutureExt as _;
use oast_artifacts::LogStream;
use oast_azure::compute::commands::{self, RunCommandScript, ScriptExecution};
use oast_azure::compute::machines::{self, AdminLogin, VmImage, VmSpec};
use oast_azure::compute::traits::{self, ImageTraits};
use oast_azure::compute::{PowerState, disks, interfaces, options, parse_model, snapshots};
use oast_azure::{ArmName, AzureError, ErrorClass, OperationError};
use oast_daemon::random;
use oast_daemon::secret::Secret;
use oast_daemon::telemetry::error_chain;
use oast_model::bake::AzureDisk;
use oast_model::pipeline::{AzureImageId, OsFamily};
use oast_worker::runner::serial_log::copy_serial_log;
use oast_worker::runner::{AttemptError, TaskAttempt};
use serde_json::{Value, json};
use tracing::warn;

use super::tail::OutputTail;
use super::{AzureBaker, BakeResources};
use crate::cleanup::{CleanupRecord, RUN};
use crate::refusal::{attempt_error, operation_attempt_error};
use crate::serial_log::read_serial_log;

/// Timeout for operations other than scripts, which take minutes at most.
const SHORT: Duration = Duration::from_secs(20 * 60);
/// Timeout for creating a VM. It outlasts Azure's wait for the guest, so that Azure's reason arrives.
const CREATION: Duration = Duration::from_secs(45 * 60);
/// Polling interval for a script, which Azure's limits sustain for many VMs.
const LOOK: Duration = Duration::from_secs(10);
/// Interval at which the power state is read while a script has no result.
const POWER_LOOK: Duration = Duration::from_secs(2 * 60);
/// Extra time to wait for a script that the VM agent does not stop at its timeout.
const GRACE: Duration = Duration::from_secs(10 * 60);
/// Azure retains 25 Run Commands per VM and rejects further ones.
const KEPT_MAX: usize = 20;

/// The source of a VM's OS disk.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum BootSource {
    /// An Azure image.
    Image(AzureImageId),
    /// A snapshot of the disk after a step.
    Copy(AzureDisk),
}

/// How a script ended.
#[derive(Debug)]
pub(crate) enum ScriptResult {
    /// The script exited on its own.
    Ran {
        /// The exit code.
        exit: i64,
        /// The last 4 KiB of stdout.
        output: String,
        /// The last 4 KiB of stderr.
        error: String,
    },
    /// The script timed out.
    Late,
    /// Its VM no longer exists, or was deallocated.
    Gone,
    /// Its VM powered off before the result reached Azure.
    Off,
}

/// Names of the Run Commands that Azure retains for a VM.
#[derive(Clone, Debug, Default)]
pub(crate) struct RetainedCommands(Arc<Mutex<Vec<ArmName>>>);

impl RetainedCommands {
    /// Adds a name. Returns the commands that must be deleted first to make room for it.
    fn add(&self, name: ArmName) -> Vec<ArmName> {
        let mut commands = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let old = match commands.len() >= KEPT_MAX {
            true => std::mem::take(&mut *commands),
            false => Vec::new(),
        };
        commands.push(name);
        old
    }
}

/// The desired properties of a build VM.
#[derive(Clone, Debug)]
pub(crate) struct BuilderSpec {
    /// Sizes in the order in which they are tried.
    pub(crate) sizes: Vec<String>,
    /// Whether to try spot VMs, which can be evicted.
    pub(crate) spot: bool,
    /// The disk size, if the disk should be enlarged.
    pub(crate) disk_gb: Option<u32>,
    /// The guest operating system.
    pub(crate) os: OsFamily,
}

impl BuilderSpec {
    /// The size and spot combinations to request, in order. For each size, the cheaper one comes
    /// first.
    fn candidates(&self) -> Vec<(String, bool)> {
        let mut places = Vec::new();
        for size in &self.sizes {
            if self.spot {
                places.push((size.clone(), true));
            }
            places.push((size.clone(), false));
        }
        places
    }
}

/// An existing build VM.
#[derive(Clone, Debug)]
struct RunningBuilder {
    name: ArmName,
    from: BootSource,
    stopped: bool,
    /// Size and price.
    kind: String,
    kept: RetainedCommands,
}

/// The value of the run tag on an attempt's resources.
pub(super) fn run_of(attempt: &TaskAttempt) -> String {
    let run = attempt.run.map(|run| run.to_string());
    run.unwrap_or_else(|| attempt.task.to_string())
}

/// How the names of an attempt's resources begin. Lease tokens are unique only within a farm.
pub(super) fn name_prefix(attempt: &TaskAttempt) -> String {
    let token = attempt.lease.token;
    match &attempt.farm {
        Some(farm) => format!("oast-{token}-{farm}"),
        None => format!("oast-{token}"),
    }
}

/// The name of an attempt's cleanup record.
pub(super) fn cleanup_record_name(attempt: &TaskAttempt) -> String {
    oast_model::cleanup::attempt_record_name(attempt.task, attempt.lease.token)
}

impl AzureBaker {
    /// Azure's description of a snapshot or disk; null if it does not exist.
    pub(crate) async fn describe_snapshot(&self, copy: &AzureDisk) -> Result<Value, AttemptError> {
        let call = traits::get(&copy.snapshot);
        let snapshot = self
            .ask
            .get_optional("read the disk snapshot", call)
            .await?;
        Ok(snapshot.unwrap_or_default())
    }

    /// Cleans up resources abandoned by earlier attempts of the task.
    pub(crate) async fn clean_up_earlier_attempts(
        &self,
        attempt: &TaskAttempt,
        step: u16,
    ) -> Result<(), AttemptError> {
        let all = self.cleanup_log.pending_records().await;
        let all = all.map_err(|err| {
            AttemptError::errored(format!("cannot read the Azure cleanup records: {err}"))
        })?;
        let (ours, own) = (
            format!("bake-{}-", attempt.task),
            cleanup_record_name(attempt),
        );
        for name in all {
            if name.starts_with(&ours) && name != own {
                attempt
                    .log
                    .engine(step, "delete the resources of an earlier attempt");
                self.spawn_cleanup(name);
            }
        }
        Ok(())
    }

    /// Deletes finished Run Commands. They remain if the worker lacks the permission.
    async fn delete_commands(&self, machine: &ArmName, scripts: &[ArmName]) {
        for name in scripts {
            let call = commands::delete(&self.scope, machine, name);
            let delete_result = match call {
                Ok(call) => self.ask.0.run(&call, SHORT).await.map(drop),
                Err(_) => continue,
            };
            if let Err(error) = delete_result {
                warn!(%machine, script = %name, error = %error_chain(error.problem()), "Failed to delete a finished Run Command.");
            }
        }
    }

    /// How a script without a result has ended, if its VM is not running.
    async fn interruption(&self, machine: &ArmName) -> Result<Option<ScriptResult>, AttemptError> {
        let call = machines::get_instance_view(&self.scope, machine);
        let view = self.ask.get_optional("read the VM's state", call).await?;
        Ok(match view.as_ref().map(PowerState::of_view) {
            None | Some(PowerState::Deallocated) => Some(ScriptResult::Gone),
            Some(PowerState::Stopped) => Some(ScriptResult::Off),
            Some(_) => None,
        })
    }

    /// Runs a script in a VM to completion, reporting output lines as they appear.
    ///
    /// The Run Command's name includes the VM's name, because a guest booted from a snapshot skips
    /// commands whose names it has already seen. A script with secrets is not retained, because the
    /// VM's disk is snapshotted.
    pub(crate) async fn run_script(
        &self,
        (machine, retained_commands): (&ArmName, &RetainedCommands),
        name: &str,
        text: String,
        limit: Duration,
        secrets: Vec<(String, Secret<String>)>,
        hear: impl Fn(LogStream, &str) + Send + Sync,
    ) -> Result<ScriptResult, AttemptError> {
        let (scope, clock) = (&self.scope, &self.clock);
        let is_secret = !secrets.is_empty();
        let script = RunCommandScript {
            location: self.region.clone(),
            text,
            seconds: u32::try_from(limit.as_secs()).unwrap_or(u32::MAX).max(1),
            detached: true,
            secrets,
        };
        let command = ArmName::new(format!("{name}-{machine}"));
        let command = command.map_err(|problem| attempt_error("name the Run Command", &problem))?;
        self.delete_commands(machine, &retained_commands.add(command.clone()))
            .await;
        let look = || commands::get(scope, machine, &command);
        let call = commands::run(scope, machine, &command, &script);
        let call = call.map(|call| options::with_tags(call, &self.options.vm));
        let call = call.map_err(|problem| attempt_error("run a script", &problem))?;
        // The script can start long before Azure confirms the request.
        let began = clock.monotonic();
        if let Err(error) = self.ask.0.run(&call, SHORT).await {
            // The response may have been lost, so look the script up by name.
            let command_state = self.ask.get_optional("look up the script", look());
            let may_run = command_state.await?.is_some_and(|command_state| {
                let state = ScriptExecution::of(&command_state);
                !matches!(error, OperationError::Failed { .. })
                    || !matches!(
                        state,
                        ScriptExecution::Pending | ScriptExecution::Unknown(_)
                    )
            });
            // Only the VM's state tells an eviction from a rejection.
            if !may_run && self.interruption(machine).await?.is_none() {
                return Err(operation_attempt_error("run a script", &error));
            }
            hear(LogStream::Stderr, &format!("cannot run a script: {error}"));
            if !may_run {
                // Not `Off`, which means that the script has started.
                return Ok(ScriptResult::Gone);
            }
        }
        let mut power_due = clock.monotonic() + POWER_LOOK;
        let end = clock.monotonic() + limit + GRACE;
        let (mut printed, mut complained) = (OutputTail::default(), OutputTail::default());
        let tell = |output: Vec<String>, error: Vec<String>| {
            output.iter().for_each(|line| hear(LogStream::Stdout, line));
            error.iter().for_each(|line| hear(LogStream::Stderr, line));
        };
        loop {
            // Read this first, so that a result which arrived before the power-off is not missed.
            let mut interruption = None;
            if clock.monotonic() >= power_due {
                interruption = self.interruption(machine).await?;
                power_due = clock.monotonic() + POWER_LOOK;
            }
            let command_state = self
                .ask
                .get_optional("check the script's progress", look())
                .await?;
            let Some(command_state) = command_state else {
                return Ok(ScriptResult::Gone);
            };
            match ScriptExecution::of(&command_state) {
                ScriptExecution::Ended {
                    exit,
                    output,
                    error,
                } => {
                    tell(printed.finish(&output), complained.finish(&error));
                    if is_secret {
                        self.delete_commands(machine, std::slice::from_ref(&command))
                            .await;
                    }
                    // Azure reports a script that it killed at its timeout only as failed.
                    if exit < 0 && clock.monotonic().saturating_sub(began) >= limit {
                        return Ok(ScriptResult::Late);
                    }
                    return Ok(ScriptResult::Ran {
                        exit,
                        output,
                        error,
                    });
                }
                ScriptExecution::Stopped(reason) => {
                    hear(LogStream::Stderr, &format!("Azure: {reason}"));
                    return Ok(ScriptResult::Late);
                }
                ScriptExecution::Running { output, error } => {
                    tell(printed.take(&output), complained.take(&error));
                }
                ScriptExecution::Pending | ScriptExecution::Unknown(_) => {}
            }
            if let Some(interruption) = interruption {
                return Ok(interruption);
            }
            if clock.monotonic() >= end {
                return Ok(ScriptResult::Late);
            }
            clock.sleep(LOOK.min(self.pause)).await;
        }
    }
}

/// The build VM of one attempt. It may be replaced, but only one exists at a time.
#[derive(Debug)]
pub(crate) struct BuilderVm<'a> {
    bakes: &'a AzureBaker,
    attempt: &'a TaskAttempt,
    /// The step whose log tells what happens to the VM.
    step: u16,
    builder_spec: BuilderSpec,
    subnet: String,
    /// A disk with the files of the commit.
    files: Option<ArmName>,
    made: u32,
    present: Option<RunningBuilder>,
    /// Dropping this deletes the VM and the files disk in the background.
    _made: BakeResources,
}

impl<'a> BuilderVm<'a> {
    pub(crate) fn new(
        bakes: &'a AzureBaker,
        attempt: &'a TaskAttempt,
        step: u16,
        builder_spec: BuilderSpec,
    ) -> Result<BuilderVm<'a>, AttemptError> {
        let subnet = bakes.settings.subnet.clone().ok_or_else(|| {
            AttemptError::errored(
                "this worker cannot start VMs: set `azure.subnet` in its configuration",
            )
        })?;
        Ok(BuilderVm {
            bakes,
            attempt,
            step,
            builder_spec,
            subnet,
            files: None,
            made: 0,
            present: None,
            _made: bakes.cleanup_guard(attempt),
        })
    }

    fn log_line(&self, text: impl AsRef<str>) {
        self.attempt.log.engine(self.step, text);
    }

    fn run_tag(&self) -> String {
        run_of(self.attempt)
    }

    fn resource_name(&self, what: &str) -> Result<ArmName, AttemptError> {
        let name = format!("{}-{what}", name_prefix(self.attempt));
        ArmName::new(name).map_err(|problem| attempt_error("name the Run Command", &problem))
    }

    /// Records the existing and planned resources in the intent log, and marks them as in use.
    async fn record_intent(&self) -> Result<(), AttemptError> {
        let scope = &self.bakes.scope;
        let calls = || -> Result<(Vec<String>, Vec<String>), AzureError> {
            let (mut tagged, mut parts) = (Vec::new(), Vec::new());
            for number in 1..=self.made {
                let name = |end: &str| {
                    let prefix = name_prefix(self.attempt);
                    ArmName::new(format!("{prefix}-{number}{end}"))
                };
                tagged.push(machines::get(scope, &name("")?)?.target);
                parts.push(interfaces::get(scope, &name("-nic")?).target);
                parts.push(disks::get(scope, &name("-os")?)?.target);
            }
            if let Some(files) = &self.files {
                tagged.push(disks::get(scope, files)?.target);
            }
            Ok((tagged, parts))
        };
        let (resources, parts) =
            calls().map_err(|problem| attempt_error("write the cleanup record", &problem))?;
        let debt = CleanupRecord {
            run: self.run_tag(),
            resources,
            parts,
            ..CleanupRecord::default()
        };
        let write_result = self
            .bakes
            .cleanup_log
            .record_intent(&cleanup_record_name(self.attempt), &debt)
            .await;
        write_result.map_err(|err| {
            AttemptError::errored(format!("cannot write the Azure cleanup record: {err}"))
        })
    }

    /// Uploads the archive of the commit's files to a disk that is attached to each VM of the
    /// attempt.
    pub(super) async fn upload_files(
        &mut self,
        store: &oast_artifacts::ArtifactStore,
        archive: Vec<u8>,
    ) -> Result<(), AttemptError> {
        let name = self.resource_name("files")?;
        self.files = Some(name.clone());
        self.record_intent().await?;
        self.log_line(format!(
            "copying {} KiB of the commit's files",
            archive.len() >> 10
        ));
        let tags = json!({RUN: self.run_tag()});
        self.bakes
            .create_disk_with(store, &name, &archive, &tags)
            .await
    }

    /// Ensures that a VM is running with a disk that matches `from`.
    pub(crate) async fn ensure_running(&mut self, from: &BootSource) -> Result<(), AttemptError> {
        if let Some(present) = self.present.clone() {
            if present.from == *from && !present.stopped {
                return Ok(());
            }
            if present.from == *from {
                self.record_intent().await?;
                let call = machines::start(&self.bakes.scope, &present.name);
                let call = call.map_err(|problem| attempt_error("start the VM", &problem))?;
                match self.bakes.ask.0.run(&call, SHORT).await {
                    Ok(_) => {
                        self.present = Some(RunningBuilder {
                            stopped: false,
                            ..present
                        });
                        return Ok(());
                    }
                    Err(error) => self.log_line(format!(
                        "the VM did not restart; continuing on a new one: {}",
                        error.problem()
                    )),
                }
            }
            self.drop_machine().await?;
        }
        self.create_machine(from).await
    }

    /// Deletes the VM and its disk.
    pub(super) async fn drop_machine(&mut self) -> Result<(), AttemptError> {
        let Some(present) = self.present.take() else {
            return Ok(());
        };
        let call = machines::delete(&self.bakes.scope, &present.name);
        let ask = &self.bakes.ask;
        // Wait, because the files disk must be free for the next VM.
        ask.run_to_completion("delete the VM", call, SHORT)
            .await
            .map(drop)
    }

    async fn create_machine(&mut self, from: &BootSource) -> Result<(), AttemptError> {
        self.made += 1;
        let name = self.resource_name(&self.made.to_string())?;
        self.record_intent().await?;
        // A subscription that defaults to Trusted Launch marks snapshots without being asked to.
        let source = match from {
            BootSource::Image(_) => ImageTraits::default(),
            BootSource::Copy(copy) => ImageTraits::of(&self.bakes.describe_snapshot(copy).await?),
        };
        let bake_options = self.bakes.for_image(&source).options;
        let image = match from {
            BootSource::Image(image) => match image.clone() {
                AzureImageId::Id(id) => VmImage::Id(id),
                AzureImageId::Market {
                    publisher,
                    offer,
                    sku,
                    version,
                } => VmImage::Platform {
                    publisher,
                    offer,
                    sku,
                    version,
                },
            },
            BootSource::Copy(copy) => VmImage::Disk {
                id: self.disk_from(&name, copy, &source).await?,
                os: match copy.os {
                    OsFamily::Linux => "Linux",
                    OsFamily::Windows => "Windows",
                },
            },
        };
        let mut refused = "no VM size is configured".to_owned();
        for (size, spot) in self.builder_spec.candidates() {
            let plan = self.plan(&name, &size, spot, image.clone());
            let call = plan.put(&self.bakes.scope, &name);
            let call = call.map(|call| {
                options::with_vm_options(call, &bake_options.vm, bake_options.plan.as_ref())
            });
            let call = call.map_err(|problem| attempt_error("create a VM", &problem))?;
            self.log_line(format!(
                "creating a VM of size {size}{}",
                if spot { ", spot" } else { "" }
            ));
            match self.bakes.ask.0.run(&call, CREATION).await {
                Ok(_) => {
                    self.present = Some(RunningBuilder {
                        name,
                        from: from.clone(),
                        stopped: false,
                        kept: RetainedCommands::default(),
                        kind: format!("{size}{}", if spot { ", spot" } else { "" }),
                    });
                    return Ok(());
                }
                Err(error)
                    if matches!(
                        error.problem().class,
                        ErrorClass::Capacity | ErrorClass::Quota
                    ) =>
                {
                    refused = error.problem().to_string();
                    self.log_line(format!("this VM size is not available: {refused}"));
                    let left = machines::delete(&self.bakes.scope, &name);
                    self.bakes
                        .ask
                        .run_to_completion("delete the partially created resources", left, SHORT)
                        .await?;
                }
                // Another attempt would wait just as long for the same image.
                Err(error) if error.problem().has_code("OSProvisioningTimedOut") => {
                    self.log_serial_console(&name).await;
                    return Err(AttemptError::failed(format!(
                        "the image did not report ready: {}; check its provisioning agent with `oast image lint --azure`",
                        error.problem()
                    )));
                }
                Err(error) => {
                    if matches!(error, OperationError::Failed { .. }) {
                        self.log_serial_console(&name).await;
                    }
                    return Err(operation_attempt_error("create a VM", &error));
                }
            }
        }
        Err(AttemptError::errored(format!(
            "Azure has no VM available for this bake ({refused}); add other sizes to \
             `bake.machine.sizes`"
        )))
    }

    /// Creates a disk from a snapshot.
    async fn disk_from(
        &self,
        machine: &ArmName,
        copy: &AzureDisk,
        source: &ImageTraits,
    ) -> Result<String, AttemptError> {
        let name = ArmName::new(format!("{machine}-os"))
            .map_err(|problem| attempt_error("name the Run Command", &problem))?;
        let vm = &self.bakes.options.vm;
        let kind = vm.os_disk.storage_account_type.as_deref();
        let mut body = json!({
            "location": copy.region,
            "sku": {"name": kind.unwrap_or(options::DEFAULT_DISK_TYPE)},
            "tags": {RUN: self.run_tag()},
            "properties": {"creationData": {"createOption": "Copy", "sourceResourceId": copy.snapshot}},
        });
        if let Some(disk_gb) = self.builder_spec.disk_gb {
            // A disk cannot be smaller than its source.
            body["properties"]["diskSizeGB"] =
                json!(source.size_gb.unwrap_or(0).max(disk_gb.into()));
        }
        let model = parse_model(body);
        let call = model.and_then(|model| disks::put(&self.bakes.scope, &name, model));
        let call = call.map(|call| options::with_disk_options(call, vm));
        let doing = "create a disk from the previous step's snapshot";
        self.bakes.ask.run_to_completion(doing, call, SHORT).await?;
        Ok(self.bakes.scope.compute("disks", &name))
    }

    fn plan(&self, name: &ArmName, size: &str, spot: bool, image: VmImage) -> VmSpec {
        let scope = &self.bakes.scope;
        let files = self.files.iter().map(|files| scope.compute("disks", files));
        VmSpec {
            location: self.bakes.region.clone(),
            zone: None,
            size: size.to_owned(),
            spot,
            image,
            disk: Some(format!("{name}-os")),
            disk_gb: self.builder_spec.disk_gb,
            data: files.collect(),
            subnet_id: self.subnet.clone(),
            interface: format!("{name}-nic"),
            set_id: None,
            computer_name: "oast-bake".to_owned(),
            user: "oast".to_owned(),
            // Azure requires three character classes. The password is never disclosed.
            login: AdminLogin::Password(Secret::new(format!(
                "{}-aA1",
                random::access_token().expose()
            ))),
            identity: None,
            user_data: None,
            tags: BTreeMap::from([(RUN.to_owned(), self.run_tag())]),
        }
    }

    /// Runs a script in the VM to completion. `name` must be unique to this script.
    pub(super) async fn run(
        &self,
        name: &str,
        text: String,
        limit: Duration,
        secrets: Vec<(String, Secret<String>)>,
        hear: impl Fn(LogStream, &str) + Send + Sync,
    ) -> Result<ScriptResult, AttemptError> {
        let Some(present) = &self.present else {
            return Ok(ScriptResult::Gone);
        };
        self.record_intent().await?;
        let machine = (&present.name, &present.kept);
        let script = self
            .bakes
            .run_script(machine, name, text, limit, secrets, hear);
        let result = script.await;
        // A VM that an earlier step has left unable to boot runs no script.
        if matches!(result, Err(_) | Ok(ScriptResult::Late)) {
            self.log_serial_console(&present.name).await;
        }
        result
    }

    /// Copies the end of a VM's serial log into the attempt's log.
    pub(crate) async fn log_serial_console(&self, machine: &ArmName) {
        let bakes = self.bakes;
        let id = bakes.scope.compute("virtualMachines", machine);
        let reading = read_serial_log(&bakes.ask.0, &bakes.storage, &id).map_ok(Some);
        copy_serial_log(&self.attempt.log, &*bakes.clock, "", reading).await;
    }

    /// Waits until the VM has shut itself down.
    pub(super) async fn wait_for_power_off(
        &self,
        limit: Duration,
    ) -> Result<ScriptResult, AttemptError> {
        let (bakes, clock) = (self.bakes, &self.bakes.clock);
        let Some(present) = &self.present else {
            return Ok(ScriptResult::Gone);
        };
        let end = clock.monotonic() + limit;
        while clock.monotonic() < end {
            let call = machines::get_instance_view(&bakes.scope, &present.name);
            let view = bakes
                .ask
                .get_optional("check whether the VM is stopped", call);
            let Some(view) = view.await? else {
                return Ok(ScriptResult::Gone);
            };
            if matches!(
                PowerState::of_view(&view),
                PowerState::Stopped | PowerState::Deallocated
            ) {
                return Ok(ScriptResult::Ran {
                    exit: 0,
                    output: String::new(),
                    error: String::new(),
                });
            }
            clock.sleep(LOOK.min(bakes.pause)).await;
        }
        Ok(ScriptResult::Late)
    }

    /// Whether the VM agent reports that it is ready.
    pub(super) async fn has_agent(&self) -> Result<bool, AttemptError> {
        let Some(name) = self.machine() else {
            return Ok(false);
        };
        let call = machines::get_instance_view(&self.bakes.scope, name);
        let view = self
            .bakes
            .ask
            .get_optional("read the VM agent's status", call);
        let view = view.await?.unwrap_or_default();
        Ok(view["vmAgent"]["statuses"][0]["displayStatus"] == "Ready")
    }

    /// The current VM, if any.
    pub(crate) fn machine(&self) -> Option<&ArmName> {
        self.present.as_ref().map(|present| &present.name)
    }

    /// The VM's kind and region, for the record.
    pub(super) fn kind(&self) -> Option<String> {
        let kind = &self.present.as_ref()?.kind;
        Some(format!("{kind} in {}", self.bakes.region))
    }

    /// Stops the VM and snapshots its disk. Stopping first makes the snapshot consistent, including
    /// its file systems.
    pub(super) async fn take_snapshot(
        &mut self,
        name: &ArmName,
        tags: &Value,
        kind: snapshots::SnapshotKind,
    ) -> Result<AzureDisk, AttemptError> {
        let Some(present) = &mut self.present else {
            return Err(AttemptError::errored(
                "the VM was evicted before its disk snapshot was taken",
            ));
        };
        let (scope, ask) = (&self.bakes.scope, &self.bakes.ask);
        let call = machines::power_off(scope, &present.name);
        ask.run_to_completion("stop the VM", call, SHORT).await?;
        present.stopped = true;
        let disk = ArmName::new(format!("{}-os", present.name));
        let disk = disk.map_err(|problem| attempt_error("name the Run Command", &problem))?;
        let disk = scope.compute("disks", &disk);
        let call = snapshots::of_disk(scope, name, &self.bakes.region, &disk, tags, kind);
        let bake_options = &self.bakes.options;
        let call = call.map(|call| {
            options::with_disk_options(call, &bake_options.vm).edit_json(|body| {
                if let Some(plan) = &bake_options.plan {
                    body["properties"]["purchasePlan"] = json!(plan);
                }
            })
        });
        ask.run_to_completion("take a snapshot of the VM's disk", call, SHORT)
            .await?;
        let copy = AzureDisk {
            snapshot: scope.compute("snapshots", name),
            region: self.bakes.region.clone(),
            os: self.builder_spec.os,
        };
        present.from = BootSource::Copy(copy.clone());
        Ok(copy)
    }
}
