//! Runs a user's scanner on an image's contents.
//!
//! The scanner runs in one of the team's images, with its own data or a way to fetch it, and reads
//! the SBOMs that were written during the bake. The farm has no knowledge of vulnerabilities: the
//! scanner's exit status is the verdict, and its output is stored with the version.

use std::path::PathBuf;

use oast_disk::layer::UnpackedLayer;
use oast_model::bake::{BakedImage, ScanResult, StepLabel};
use oast_model::pipeline::{RunStep, ScanTest};
use oast_model::task::NamedImage;
use oast_sandbox::SecretFile;

use super::ImageTester;
use crate::bake::key::StepEnvironment;
use crate::bake::steps::run::{StepCommand, StepMounts};
use crate::runner::{AttemptError, TaskAttempt};

/// Where the scanner finds the SBOMs.
const BILLS: [&str; 2] = ["/run/scan/sbom.cdx.json", "/run/scan/sbom.spdx.json"];
const SBOM_MAX: u64 = 64 << 20;
/// Maximum report size; longer reports are truncated.
const REPORT_MAX: usize = 16 << 20;
/// Maximum report lines in the log. The full report is stored with the version.
const LINES_SHOWN: usize = 200;

/// A scanner's output and verdict.
pub(super) struct ScannerRun {
    scanner: String,
    report: Vec<u8>,
    /// Set if the scanner rejected the image.
    rejection: Option<AttemptError>,
}

impl ScannerRun {
    /// Fails if the scanner rejected the image.
    pub(super) fn passed(self) -> Result<ScannerRun, AttemptError> {
        match self.rejection {
            Some(rejection) => Err(rejection),
            None => Ok(self),
        }
    }

    /// Stores the report.
    pub(super) async fn store(self, tester: &ImageTester) -> Result<ScanResult, AttemptError> {
        let failure = match self.rejection {
            None => None,
            // The last line of errors tells a finding from a scanner that could not get its data.
            Some(AttemptError::Failed { reason, details }) => Some(match details.last() {
                Some(line) => format!("{reason}: {line}"),
                None => reason,
            }),
            Some(other) => return Err(other),
        };
        let (store, report) = (tester.store.clone(), self.report);
        let storing = move || store.put_bytes(&report);
        let stored = tester.tasks.blocking("keep-report", storing).await?;
        Ok(ScanResult {
            scanner: self.scanner,
            report: stored.map_err(|err| AttemptError::error(&err))?.blob,
            at: tester.clock.wall(),
            failure,
        })
    }
}

/// Runs the scanner, whose exit status decides whether the image passes.
pub(super) async fn run(
    tester: &ImageTester,
    attempt: &TaskAttempt,
    number: u16,
    test: &ScanTest,
    image: &BakedImage,
    images: &[NamedImage],
) -> Result<ScannerRun, AttemptError> {
    let named = scanner_image(attempt, test, images)?;
    let bills = image
        .bills
        .ok_or_else(|| AttemptError::errored("the image has no SBOM to scan"))?;
    let store = tester.store.clone();
    let reading = move || {
        let bills = [bills.cyclonedx, bills.spdx].into_iter().zip(BILLS);
        let file = |(blob, path): (_, &str)| {
            let data = store.read_blob(blob, SBOM_MAX)?;
            Ok(SecretFile {
                target: PathBuf::from(path),
                mode: 0o444,
                data,
            })
        };
        bills
            .map(file)
            .collect::<Result<Vec<_>, oast_artifacts::StoreError>>()
    };
    let files = tester.tasks.blocking("read-bills", reading).await?;
    let found = StepMounts {
        files: files.map_err(|err| AttemptError::error(&err))?,
        ..StepMounts::default()
    };
    let mut layers: Vec<UnpackedLayer> = Vec::new();
    for manifest in named.image.all_layers() {
        layers.push(tester.layers.get(*manifest).await?);
    }
    let folder = tester.folder()?.join("scanner");
    let label = StepLabel {
        number: number + 1,
        title: format!("scan with {}", named.version),
        place: None,
    };
    let order = StepCommand {
        label: &label,
        run: &RunStep {
            timeout: test.timeout,
            ..RunStep::new(test.command.clone())
        },
        state: &StepEnvironment::fresh(),
        below: &layers,
        inherited: 0,
        found: &found,
        folder: &folder,
    };
    let finished = tester.step_context.capture(order, REPORT_MAX).await?;
    for line in finished
        .stdout
        .split(|byte| *byte == b'\n')
        .take(LINES_SHOWN)
    {
        attempt
            .log
            .line(number, oast_artifacts::LogStream::Stdout, line);
    }
    let is_rejected = !finished.exit.success();
    let rejection = is_rejected.then(|| tester.step_context.command_failure(order, &finished));
    Ok(ScannerRun {
        scanner: named.version.to_string(),
        report: finished.stdout,
        rejection,
    })
}

fn scanner_image<'a>(
    attempt: &TaskAttempt,
    test: &ScanTest,
    images: &'a [NamedImage],
) -> Result<&'a NamedImage, AttemptError> {
    let ScanTest { image, channel, .. } = test;
    let mut all = images.iter();
    let found = all.find(|named| named.version.image == *image && named.channel == *channel);
    let named = found.ok_or_else(|| {
        let missing = NamedImage::describe_missing(&attempt.team, image, channel);
        AttemptError::failed(format!("the scan names {missing}"))
    })?;
    match &named.revoked {
        None => Ok(named),
        Some(reason) => Err(AttemptError::failed(format!(
            "the scan names {image}@{channel}, whose version {} was revoked: {reason}",
            named.version.number
        ))),
    }
}
