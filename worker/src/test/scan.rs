//! Runs a user's scanner on an image's contents.
//!
//! The scanner runs in one of the team's images, with its own data or a way to fetch it, and reads
//! the SBOMs that were written during the bake. The farm has no knowledge of vulnerabilities: the
//! scanner's exit status is the verdict, and its output is stored with the version.

use std::path::PathBuf;

use oast_disk::layer::UnpackedLayer;
use oast_model::bake::{BakedImage, ScanResult};
use oast_model::pipeline::{RunStep, ScanTest};
use oast_model::task::NamedImage;
use oast_sandbox::SecretFile;

use super::ImageTester;
use crate::bake::key::StepEnvironment;
use crate::bake::steps::run::{StepCommand, StepLabel, StepMounts};
use crate::runner::{AttemptError, TaskAttempt};

/// Where the scanner finds the SBOMs.
const BILLS: [&str; 2] = ["/run/scan/sbom.cdx.json", "/run/scan/sbom.spdx.json"];
const SBOM_MAX: u64 = 64 << 20;
/// Maximum report size; longer reports are truncated.
const REPORT_MAX: usize = 16 << 20;
/// Maximum report lines in the log. The full report is stored with the version.
const LINES_SHOWN: usize = 200;

/// Runs the scanner, whose exit status decides whether the image passes.
pub(super) async fn run(
    tester: &ImageTester,
    attempt: &TaskAttempt,
    number: u16,
    test: &ScanTest,
    image: &BakedImage,
    images: &[NamedImage],
) -> Result<ScanResult, AttemptError> {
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
        title: format!("scan by {}", named.version),
        place: None,
    };
    let order = StepCommand {
        label: &label,
        run: &RunStep {
            timeout: test.timeout,
            ..RunStep::new(test.command.clone())
        },
        state: &StepEnvironment::fresh(),
        owner: "",
        below: &layers,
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
    if !finished.exit.success() {
        return Err(tester.step_context.command_failure(order, &finished));
    }
    let store = tester.store.clone();
    let keeping = move || store.put_bytes(&finished.stdout);
    let report = tester.tasks.blocking("keep-report", keeping).await?;
    Ok(ScanResult {
        scanner: named.version.to_string(),
        report: report.map_err(|err| AttemptError::error(&err))?.blob,
        at: tester.clock.wall(),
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
