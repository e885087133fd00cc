//! `oast image lint`: checks an image's cloud compatibility before it is uploaded.

use std::fmt::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_disk_format::inspect::lint::{
    FeatureFit, LintReport, LintSeverity, UploadMethod, lint_for_azure,
};
use serde::Serialize;

use super::subject::ImageArgument;
use crate::context::ConnectArgs;
use crate::output::{OutputArgs, format_count, format_facts, strip_control_sequences};

/// Arguments of `oast image lint`.
#[derive(Debug, clap::Args)]
#[command(after_help = "Exits with code 1 if there are errors, or 0 if there are only warnings.")]
pub struct LintArgs {
    /// web (the newest), web:3, web@channel, or a raw or VHD file (a path with a dot or slash)
    #[arg(value_name = "IMAGE|FILE")]
    image: String,
    /// Check Azure's requirements for custom Linux images
    #[arg(long, required = true)]
    azure: bool,
    /// The unit of the image's own provisioning agent [default: `publish.azure.agent` of the
    /// version's pipeline]
    #[arg(long, value_name = "UNIT")]
    agent: Option<String>,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// What `-o json` prints.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct LintOutput {
    image: String,
    cloud: &'static str,
    errors: usize,
    warnings: usize,
    #[serde(flatten)]
    report: LintReport,
}

/// Runs `oast image lint`.
pub async fn run(args: &LintArgs) -> anyhow::Result<ProcessExit> {
    let mut client = None;
    let subject = ImageArgument::find(&args.image, &args.connect, &mut client).await?;
    let opened = subject.open(client.as_ref()).await?;
    let (way, declared) = match &subject {
        ImageArgument::Version(version) => (UploadMethod::Exported, version.agent.as_str()),
        ImageArgument::File(_) => (UploadMethod::AsIs, ""),
    };
    let declared = Some(declared).filter(|unit| !unit.is_empty());
    let mut report = lint_for_azure(&opened.disk, way, args.agent.as_deref().or(declared));
    if let ImageArgument::Version(version) = &subject {
        // The file no longer exists by the time the user reads the report.
        for finding in &mut report.findings {
            finding.place = finding
                .place
                .replace(opened.disk.path.as_str(), &version.version);
        }
    }
    let number = |severity| {
        report
            .findings
            .iter()
            .filter(|finding| finding.severity == severity)
            .count()
    };
    let lint_output = LintOutput {
        image: subject.name().to_owned(),
        cloud: "azure",
        errors: number(LintSeverity::Error),
        warnings: number(LintSeverity::Warning),
        report,
    };
    args.output.one(&lint_output.image, &lint_output, || {
        render_report(&lint_output)
    })?;
    Ok(match lint_output.report.has_errors() {
        true => ProcessExit::Failed,
        false => ProcessExit::Ok,
    })
}

fn render_report(report: &LintOutput) -> String {
    let mut text = String::new();
    for finding in &report.report.findings {
        let word = match finding.severity {
            LintSeverity::Error => "error",
            LintSeverity::Warning => "warning",
        };
        let _ = writeln!(
            text,
            "{word}[{}]: {}: {}",
            finding.rule,
            strip_control_sequences(&finding.place),
            strip_control_sequences(&finding.reason)
        );
        let _ = writeln!(text, "  fix: {}", strip_control_sequences(&finding.fix));
    }
    if !report.report.findings.is_empty() {
        text.push('\n');
    }
    text += &format_facts(&[
        ("Image", report.image.clone()),
        (
            "Found",
            format!(
                "{}, {}",
                format_count(report.errors, "error"),
                format_count(report.warnings, "warning")
            ),
        ),
        ("Generation", render_fits(&report.report.generations)),
        ("Security type", render_fits(&report.report.security_types)),
        ("OS state", render_fits(&report.report.os_states)),
        ("Disk controller", render_fits(&report.report.controllers)),
        ("Guest features", render_fits(&report.report.guest_features)),
    ]);
    for fit in [
        &report.report.generations,
        &report.report.security_types,
        &report.report.os_states,
        &report.report.controllers,
        &report.report.guest_features,
    ]
    .into_iter()
    .flatten()
    .filter(|fit| !fit.fits)
    {
        let _ = writeln!(
            text,
            "not {}: {}",
            fit.name,
            strip_control_sequences(&fit.why)
        );
    }
    text
}

fn render_fits(all: &[FeatureFit]) -> String {
    let fits = all
        .iter()
        .filter(|fit| fit.fits)
        .map(|fit| match fit.why.as_str() {
            "" => fit.name.to_owned(),
            why => format!("{} ({why})", fit.name),
        });
    let fits: Vec<_> = fits.collect();
    match fits.is_empty() {
        true => "none".to_owned(),
        false => fits.join(", "),
    }
}
