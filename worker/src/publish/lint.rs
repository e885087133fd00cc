//! Lints an image before its upload to Azure.
//!
//! A finding that prevents provisioning fails the run, and all others are logged. An image that was
//! published before this check existed gets only warnings, because it may have an undeclared agent.

use std::sync::Arc;

use camino::Utf8Path;
use oast_artifacts::{ArtifactStore, Digest};
use oast_daemon::task::TaskRegistry;
use oast_disk_format::inspect::disk::{DiskReader, DiskSource};
use oast_disk_format::inspect::lint::{self, LintFinding, LintReport, UploadMethod};
use oast_model::azure::guest::GuestNeeds;

use super::ImageCopy;
use super::stored_disk::ChunkedDisk;
use crate::runner::{AttemptError, TaskAttempt};

/// The tag of a copy in which waagent does not run. Fleets with extensions refuse such a copy.
pub const NO_VM_AGENT_TAG: &str = "oast-no-vm-agent";
/// The tag of a copy that is not known to boot from an NVMe disk. Its definition claims only SCSI.
pub const NO_NVME_TAG: &str = "oast-no-nvme";

/// Lints the disk of a local bake, and tags the copy with what it lacks.
///
/// # Errors
/// The image cannot be provisioned, lacks what its tests or fleets need, or cannot be read.
pub async fn check_copy(
    attempt: &TaskAttempt,
    store: &ArtifactStore,
    tasks: &TaskRegistry,
    copy: &mut ImageCopy,
) -> Result<(), AttemptError> {
    // The disk of a VM bake is on Azure, and its bake has checked it.
    if copy.image.azure.is_some() {
        return Ok(());
    }
    let (store, disk) = (store.clone(), copy.image.disk);
    let agent = copy.azure.gallery.agent.clone();
    let has_own_agent = agent.is_some();
    let linting = move || lint_stored(store, disk, agent.as_deref());
    let report = tasks.blocking("lint", linting).await??;
    enforce_findings(attempt, 0, &report.findings, has_own_agent)?;
    check_needs(attempt, &report, &copy.azure.needs)?;
    for (is_lacking, tag) in [
        (report.lacks(lint::EXTENSIONS).is_some(), NO_VM_AGENT_TAG),
        (!report.boots_from_nvme(), NO_NVME_TAG),
    ] {
        if is_lacking {
            let tags = &mut copy.azure.bake.vm.tags;
            tags.insert(tag.to_owned(), "true".to_owned());
        }
    }
    Ok(())
}

fn lint_stored(
    store: ArtifactStore,
    disk: Digest,
    agent: Option<&str>,
) -> Result<LintReport, AttemptError> {
    let manifest = store.manifest(disk);
    let manifest = manifest.map_err(|err| AttemptError::error(&err))?;
    let len = manifest.len();
    let chunks = Arc::new(ChunkedDisk::new(store, manifest));
    let source: DiskSource = chunks.clone();
    let reader = DiskReader::of_source(Utf8Path::new("the disk"), &source, len);
    let report = lint::lint_for_azure(&reader, UploadMethod::Exported, agent);
    match chunks.store_error.get() {
        None => Ok(report),
        Some(err) => Err(AttemptError::errored(format!(
            "cannot lint the disk: {err}"
        ))),
    }
}

/// Logs findings for `step`, and fails for those that prevent provisioning.
///
/// # Errors
/// There is such a finding, and the image is strict.
pub fn enforce_findings(
    attempt: &TaskAttempt,
    step: u16,
    findings: &[LintFinding],
    has_own_agent: bool,
) -> Result<(), AttemptError> {
    let mut problems = Vec::new();
    for finding in findings {
        let text = format!(
            "{}: {}: {} (fix: {})",
            finding.rule, finding.place, finding.reason, finding.fix
        );
        if finding.prevents_provisioning(has_own_agent) {
            problems.push(text);
        } else {
            attempt.log.engine(step, format!("warning: {text}"));
        }
    }
    let reason = "Azure could not provision a VM from this image";
    reject_if_strict(attempt, step, reason, problems)
}

fn check_needs(
    attempt: &TaskAttempt,
    report: &LintReport,
    needs: &GuestNeeds,
) -> Result<(), AttemptError> {
    if let Some(why) = report.lacks(lint::SYSLOG) {
        for setting in &needs.syslog {
            let text = format!(
                "warning: {setting} reads the system log, but {why}: install rsyslog in a step"
            );
            attempt.log.engine(0, text);
        }
    }
    let Some(why) = report.lacks(lint::EXTENSIONS) else {
        return Ok(());
    };
    let problems = needs.vm_agent.iter().map(|setting| {
        format!(
            "waagent must be running for {setting}, but {why} (fix: install and enable it, or \
            remove the setting)"
        )
    });
    let reason = "the image has no working VM agent";
    reject_if_strict(attempt, 0, reason, problems.collect())
}

/// Fails a strict image that has problems, and logs them for any other image.
fn reject_if_strict(
    attempt: &TaskAttempt,
    step: u16,
    reason: &str,
    details: Vec<String>,
) -> Result<(), AttemptError> {
    if attempt.is_strict && !details.is_empty() {
        return Err(AttemptError::Failed {
            reason: format!("{reason}, so it was not published: {}", details[0]),
            details: details[1..].to_vec(),
        });
    }
    for detail in details {
        let text = format!("warning: {reason}: {detail}");
        attempt.log.engine(step, text);
    }
    Ok(())
}
