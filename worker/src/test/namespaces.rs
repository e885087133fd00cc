//! Runs an image's own init over its layers in namespaces, as the local cloud runs its instances.
//!
//! The image's own kernel and firmware are not used, so this tests what the image does once it
//! runs, not that it boots. `static` and VM tests cover booting. If the host gives the worker no
//! cgroups, the image's enabled units are run instead of its init.

use std::time::Duration;

use camino::Utf8PathBuf;
use futures_util::future::BoxFuture;
use oast_artifacts::Digest;
use oast_disk::layer::UnpackedLayer;
use oast_local_cloud::runtime::{
    BootError, BootMode, BootOptions, BootSpec, InstanceRuntime, RunningBoot,
};
use oast_local_cloud::spec::InstanceImage;
use oast_model::bake::BakedImage;
use oast_model::pipeline::BootTest;
use oast_sandbox::SandboxLauncher;

use super::ImageTester;
use crate::bake::engine::ScratchSteps;
use crate::check::{CheckTarget, GuestOutput, GuestShell};
use crate::runner::{AttemptError, TaskAttempt};

/// The set that test instances belong to.
pub(super) const SET: &str = "test";
/// Timeout for the init to start, after which the checks run regardless.
const BEGINS: Duration = Duration::from_secs(20);
/// Polling interval until it has started.
const PAUSE: Duration = Duration::from_millis(20);
/// Maximum bytes kept of a command's output.
const OUTPUT_MAX: usize = 16 << 10;

/// A running image. Dropping it kills it, as for a VM: no check concerns the shutdown.
pub(super) struct NamespaceGuest {
    /// The target for checks.
    pub machine: CheckTarget,
    running: Box<dyn RunningBoot>,
    _layers: Vec<UnpackedLayer>,
}

async fn unpack(
    tester: &ImageTester,
    image: &BakedImage,
) -> Result<Vec<UnpackedLayer>, AttemptError> {
    let mut layers = Vec::new();
    for manifest in image.all_layers() {
        layers.push(tester.layers.get(*manifest).await?);
    }
    Ok(layers)
}

/// Runs a test's own steps over the image, and returns the directories with their changes.
pub(super) async fn run_steps(
    tester: &ImageTester,
    attempt: &TaskAttempt,
    number: u16,
    test: &BootTest,
    image: &BakedImage,
) -> Result<Vec<Utf8PathBuf>, AttemptError> {
    if test.setup.steps.is_empty() {
        return Ok(Vec::new());
    }
    let (layers, folder) = (unpack(tester, image).await?, tester.folder()?);
    let order = ScratchSteps {
        steps: &test.setup.steps,
        image: &layers,
        arch: image.arch,
        number,
        folder: &folder,
    };
    let (engine, context) = (&tester.engine, &tester.bake_context);
    engine.run_scratch_steps(attempt, context, order).await
}

/// Starts an image, with the changes of a test's steps on top.
pub(super) async fn start(
    tester: &ImageTester,
    attempt: &TaskAttempt,
    id: String,
    image: &BakedImage,
    extra_layers: Vec<Utf8PathBuf>,
) -> Result<NamespaceGuest, AttemptError> {
    let layers = unpack(tester, image).await?;
    let spec = BootSpec {
        set: SET.to_owned(),
        id,
        number: 0,
        boot: u64::from(attempt.number),
        image: InstanceImage {
            name: "tried".to_owned(),
            version: image.disk.short().to_string(),
            layers: image.all_layers().map(Digest::to_string).collect(),
            base_layers: 1,
        },
        options: BootOptions {
            extra_layers,
            ..BootOptions::default()
        },
    };
    let prepared = tester
        .instances
        .prepare(spec)
        .await
        .map_err(attempt_error)?;
    let running = prepared.start().await.map_err(attempt_error)?;
    let init_pid = running
        .init_pid()
        .ok_or_else(|| AttemptError::errored("an instance in namespaces has a process 1"))?;
    let machine = CheckTarget {
        dial: running.dial(),
        shell: std::sync::Arc::new(SandboxShell {
            launcher: tester.launcher.clone(),
            init_pid,
        }),
    };
    if running.mode() == BootMode::Init {
        wait_for_systemd(tester, &machine).await;
    }
    Ok(NamespaceGuest {
        machine,
        running,
        _layers: layers,
    })
}

/// Waits for systemd to start, if it is the init. Before that, the image is indistinguishable from
/// one that has finished booting with all its ports closed.
async fn wait_for_systemd(tester: &ImageTester, machine: &CheckTarget) {
    const ASK: &str = "[ -d /run/systemd/system ] || ! readlink -f /sbin/init | grep -q systemd";
    let end = tester.clock.monotonic() + BEGINS;
    while tester.clock.monotonic() < end {
        if matches!(machine.shell.run(ASK).await, Ok(ran) if ran.status == 0) {
            return;
        }
        tester.clock.sleep(PAUSE).await;
    }
}

fn attempt_error(err: BootError) -> AttemptError {
    match err {
        // This occurs only if the image's init cannot run.
        BootError::Refused(why) => AttemptError::failed(format!(
            "this worker cannot give the image's init a control group, and its units cannot be run without it: {why}; use `in: vm`"
        )),
        err => AttemptError::error(&err),
    }
}

impl NamespaceGuest {
    /// A description of how it was started.
    pub fn boot_description(&self) -> &'static str {
        match self.running.mode() {
            BootMode::Init => "the image's own init runs in namespaces",
            BootMode::Units => {
                "the image's enabled units run in namespaces: this worker cannot give its init a control group"
            }
        }
    }

    /// Completes with the reason if the image exits on its own.
    pub async fn ended(&mut self) -> String {
        self.running.ended().await
    }
}

/// Runs commands in a sandbox.
#[derive(Debug)]
struct SandboxShell {
    launcher: SandboxLauncher,
    init_pid: i32,
}

impl GuestShell for SandboxShell {
    fn run<'a>(&'a self, command: &'a str) -> BoxFuture<'a, Result<GuestOutput, String>> {
        Box::pin(async move {
            let visit = self.launcher.exec_in(self.init_pid, command, OUTPUT_MAX);
            let finished = visit
                .await
                .map_err(|err| oast_daemon::telemetry::error_chain(&err).to_string())?;
            let output = [finished.stdout, finished.stderr].concat();
            Ok(GuestOutput {
                status: finished.exit.code(),
                output: String::from_utf8_lossy(&output).into_owned(),
            })
        })
    }
}
