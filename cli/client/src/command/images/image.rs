//! `oast image`: lists, inspects and exports images.

use std::fmt::Write as _;
use std::path::PathBuf;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use crate::browser::show_page;
use crate::client::FarmClient;
use crate::command::block_on;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::json;
use crate::output::{
    ColumnRules, OutputArgs, format_bytes, format_count, format_facts, format_table,
    format_time_ago, short_commit, strip_control_sequences, table_with,
};

mod channel;
mod checksum;
pub mod diff;
mod expiry;
mod export;
mod lint;
mod package;
mod proof;
mod rescan;
mod share;
mod subject;

pub use expiry::await_removal;
pub use proof::signed_provenance;

/// Inspect, promote and export images
#[derive(Debug, clap::Args)]
pub struct Args {
    #[command(subcommand)]
    command: ImageCommand,
}

#[derive(Debug, clap::Subcommand)]
enum ImageCommand {
    /// List images with their newest versions
    List {
        /// List all versions of this image only
        #[arg(value_name = "IMAGE", default_value = "")]
        name: String,
        /// List all versions, not only the newest
        #[arg(long)]
        all: bool,
        /// Open the page in a browser
        #[arg(long, conflicts_with_all = ["name", "all"])]
        web: bool,
        #[command(flatten)]
        connect: ConnectArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Show a version of an image
    Show {
        /// web (the newest), web:3 or web@channel
        #[arg(value_name = "NAME[:V|@CHANNEL]")]
        version: String,
        /// Also list the installed packages
        #[arg(long)]
        packages: bool,
        /// Open the page in a browser
        #[arg(long)]
        web: bool,
        #[command(flatten)]
        connect: ConnectArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Compare the packages, files and sizes of two images
    Diff(diff::DiffArgs),
    /// Point a channel to a version and request a rollout on the fleets that follow it
    Promote(channel::PromoteImageArgs),
    /// Point a channel to its previous version
    Revert(channel::RevertArgs),
    /// Print a version's software bill of materials (SBOM)
    Sbom {
        /// web (the newest), web:3 or web@channel
        #[arg(value_name = "NAME[:V|@CHANNEL]")]
        version: String,
        /// SBOM format
        #[arg(long, value_enum, default_value_t = proof::SbomFormat::Cyclonedx)]
        format: proof::SbomFormat,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Print the report of a version's latest scan
    Scan {
        /// web (the newest), web:3 or web@channel
        #[arg(value_name = "NAME[:V|@CHANNEL]")]
        version: String,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Scan a published version again, with the current scanners
    Rescan(rescan::RescanArgs),
    /// Print a version's signed provenance (in-toto, SLSA v1)
    Provenance {
        /// web (the newest), web:3 or web@channel
        #[arg(value_name = "NAME[:V|@CHANNEL]")]
        version: String,
        /// Print the farm's public key instead of the provenance
        #[arg(long)]
        key: bool,
        #[command(flatten)]
        connect: ConnectArgs,
    },
    /// Verify a version's disk, SBOMs and provenance against the farm's signature
    Verify(proof::VerifyArgs),
    /// Revoke a version: block new builds and rollouts from it, and list where it runs
    Revoke(channel::RevokeImageArgs),
    /// Restore a revoked version
    Restore(channel::VersionArgs),
    /// List the instances that run a version or one derived from it, or that have a package
    Instances(package::InstancesArgs),
    /// Delete an unused version or channel; an image is removed with its last version
    Delete(channel::DeleteImageArgs),
    /// Show which versions expire and why the others are kept
    Expiry(expiry::ExpiryArgs),
    /// Let other teams build on an image, read-only
    Share(share::ShareImageArgs),
    /// Stop sharing an image; versions already built on it are kept
    Unshare(share::UnshareImageArgs),
    /// List the fleets that run an image or build on it, and whether their version is current
    Usage(share::ImageUsageArgs),
    /// Check an image against a cloud's requirements
    Lint(lint::LintArgs),
    /// Write a version's disk to a file
    Export {
        /// web (the newest), web:3 or web@channel
        #[arg(value_name = "NAME[:V|@CHANNEL]")]
        version: String,
        /// Output format
        #[arg(long, value_enum, default_value_t = export::ExportFormat::Raw)]
        format: export::ExportFormat,
        /// Output file
        #[arg(short = 'f', long = "file", short_alias = 'o', alias = "output", value_name = "FILE", value_parser = export::file_argument())]
        output: PathBuf,
        /// Overwrite an existing file
        #[arg(long)]
        force: bool,
        /// Export even if the version is revoked
        #[arg(long)]
        revoked: bool,
        #[command(flatten)]
        checksum: checksum::ChecksumArgs,
        #[command(flatten)]
        connect: ConnectArgs,
    },
}

/// Runs an `oast image` subcommand.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    block_on(async {
        match &args.command {
            ImageCommand::List {
                web: true,
                connect,
                output,
                ..
            } => show_page(connect, *output, "/images"),
            ImageCommand::Show {
                web: true,
                version,
                connect,
                output,
                ..
            } => {
                let version = fetch_version_summary(&connect.client()?, version)
                    .await?
                    .version;
                show_page(
                    connect,
                    *output,
                    &format!("/images/{}", version.replace(':', "/")),
                )
            }
            ImageCommand::List {
                name,
                all,
                web: false,
                connect,
                output,
            } => list_images(connect, *output, name, *all).await,
            ImageCommand::Show {
                version,
                packages,
                web: false,
                connect,
                output,
            } => show_version(connect, *output, version, *packages).await,
            ImageCommand::Sbom {
                version,
                format,
                connect,
            } => {
                let document = match format {
                    proof::SbomFormat::Cyclonedx => "cyclonedx",
                    proof::SbomFormat::Spdx => "spdx",
                };
                proof::print_document(connect, version, document).await
            }
            ImageCommand::Provenance {
                version,
                key,
                connect,
            } => {
                let document = if *key { "key" } else { "provenance" };
                proof::print_document(connect, version, document).await
            }
            ImageCommand::Scan { version, connect } => {
                proof::print_document(connect, version, "scan").await
            }
            ImageCommand::Verify(args) => proof::verify_image(args).await,
            ImageCommand::Promote(args) => channel::promote_version(args).await,
            ImageCommand::Revert(args) => channel::revert_channel(args).await,
            ImageCommand::Revoke(args) => channel::revoke_version(args).await,
            ImageCommand::Restore(args) => channel::restore_version(args).await,
            ImageCommand::Instances(args) => package::find_instances(args).await,
            ImageCommand::Rescan(args) => rescan::run(args).await,
            ImageCommand::Delete(args) => channel::delete_version_or_channel(args).await,
            ImageCommand::Expiry(args) => expiry::run(args).await,
            ImageCommand::Share(args) => share::share_image(args).await,
            ImageCommand::Unshare(args) => share::unshare_image(args).await,
            ImageCommand::Usage(args) => share::show_image_usage(args).await,
            ImageCommand::Diff(args) => diff::run(args).await,
            ImageCommand::Lint(args) => lint::run(args).await,
            ImageCommand::Export {
                version,
                format,
                output,
                force,
                revoked,
                checksum,
                connect,
            } => {
                let client = connect.client()?;
                // Report a mistyped name before writing anything.
                let image_version = fetch_version_summary(&client, version).await?;
                if !revoked && let Some(why) = export::revocation_message(&image_version) {
                    let hint = "add --revoked to export it anyway; to see the other versions, run \
                        `oast image list`";
                    return Err(CliError::failed(why).hint(hint).into());
                }
                let planned =
                    checksum.plan(&client, &image_version.version, *format, output, *force);
                let planned = planned.await?;
                let exit = match format {
                    export::ExportFormat::TfvarsJson => {
                        export::write_terraform_variables(&image_version, output, *force)?
                    }
                    _ => {
                        export::export_disk(
                            &client,
                            &image_version.version,
                            *format,
                            output,
                            *force,
                        )
                        .await?
                    }
                };
                if let Some(checksum) = planned.filter(|_| exit == ProcessExit::Ok) {
                    checksum.write()?;
                }
                Ok(exit)
            }
        }
    })
}

/// Versions of one image in the short list.
const NEWEST: u32 = 5;
/// Maximum number of versions in one response.
const VERSIONS_MAX: u32 = 500;

async fn list_page(
    client: &FarmClient,
    request: v1::ListImagesRequest,
) -> Result<v1::ListImagesResponse, tonic::Status> {
    client
        .call(|member| {
            let request = request.clone();
            async move { member.images().list_images(request).await }
        })
        .await
}

/// Fetches the versions that did not fit into the first response.
async fn fetch_remaining_versions(
    client: &FarmClient,
    image: &mut v1::Image,
) -> Result<(), tonic::Status> {
    while let Some(oldest) = image.versions.last() {
        let number = oldest.version.rsplit(':').next();
        let before = number.and_then(|number| number.parse().ok()).unwrap_or(1);
        if before <= 1 || image.versions.len() >= image.version_count as usize {
            return Ok(());
        }
        let request = v1::ListImagesRequest {
            name: image.name.clone(),
            versions: VERSIONS_MAX,
            before_version: before,
            ..v1::ListImagesRequest::default()
        };
        let page = list_page(client, request).await?;
        let more = page.images.into_iter().flat_map(|image| image.versions);
        let had = image.versions.len();
        image.versions.extend(more);
        if image.versions.len() == had {
            return Ok(());
        }
    }
    Ok(())
}

/// Lists images.
pub async fn list_images(
    connect: &ConnectArgs,
    output: OutputArgs,
    name: &str,
    all: bool,
) -> anyhow::Result<ProcessExit> {
    let all = all || !name.is_empty();
    let client = connect.client()?;
    let team = connect.explicit_team().unwrap_or_default();
    let versions = match output.is_text() && !all {
        true => NEWEST,
        false => VERSIONS_MAX,
    };
    let mut images = Vec::new();
    let mut page_token = String::new();
    loop {
        let request = v1::ListImagesRequest {
            team: team.clone(),
            name: name.to_owned(),
            versions,
            page_token,
            ..v1::ListImagesRequest::default()
        };
        let page = list_page(&client, request).await?;
        for mut image in page.images {
            if all {
                fetch_remaining_versions(&client, &mut image).await?;
            }
            images.push(json::Image::from(image));
        }
        page_token = page.next_page_token;
        if page_token.is_empty() {
            break;
        }
    }
    if images.is_empty() && !name.is_empty() {
        let fail = CliError::new(ProcessExit::NotFound, format!("there is no image `{name}`"));
        return Err(fail.hint("run `oast image list` to see the images").into());
    }
    let empty = "There are no images yet. Bake one with `oast run`.";
    output.list(
        &images,
        |image| &image.name,
        empty,
        |images| {
            let rows = images
                .iter()
                .flat_map(|image| image.versions.iter())
                .map(|version| {
                    [
                        version.version.clone(),
                        match &version.revoked {
                            Some(_) => format!("{} (revoked)", version.channels.join(" ")),
                            None => version.channels.join(" "),
                        },
                        version.team.clone(),
                        version.base.clone(),
                        version.arch.clone(),
                        format_bytes(version.disk_size),
                        version.package_count.to_string(),
                        version.run.clone(),
                        short_commit(&version.commit).to_owned(),
                        format_time_ago(version.published_at_ms),
                    ]
                });
            let mut text = table_with(
                ColumnRules {
                    optional: &["ARCH", "TEAM", "BASE", "PACKAGES", "DISK"],
                    truncated: &[],
                },
                [
                    "VERSION",
                    "CHANNELS",
                    "TEAM",
                    "BASE",
                    "ARCH",
                    "DISK",
                    "PACKAGES",
                    "RUN",
                    "COMMIT",
                    "PUBLISHED",
                ],
                rows,
            );
            let hidden: usize = images
                .iter()
                .map(|image| (image.version_count as usize).saturating_sub(image.versions.len()))
                .sum();
            if hidden > 0 {
                let _ = writeln!(
                    text,
                    "and {}; add --all to show them",
                    format_count(hidden, "older version")
                );
            }
            for image in images {
                let (all, teams) = (image.shared_with_all, &image.shared_with);
                if all || !teams.is_empty() {
                    text.push_str(&share::describe_grants(&image.name, all, teams));
                }
            }
            text
        },
    )?;
    Ok(ProcessExit::Ok)
}

/// Shows a version.
pub async fn show_version(
    connect: &ConnectArgs,
    output: OutputArgs,
    version: &str,
    packages: bool,
) -> anyhow::Result<ProcessExit> {
    let client = connect.client()?;
    let without_packages = output.is_text() && !packages;
    let version =
        json::ImageVersion::from(fetch_version(&client, version, without_packages).await?);
    output.one(&version.version, &version, || {
        format_version_details(&version, packages)
    })?;
    Ok(ProcessExit::Ok)
}

/// A version without its packages, which the farm can provide even if its store is unavailable.
pub async fn fetch_version_summary(
    client: &FarmClient,
    version: &str,
) -> Result<v1::ImageVersion, tonic::Status> {
    fetch_version(client, version, true).await
}

async fn fetch_version(
    client: &FarmClient,
    version: &str,
    without_packages: bool,
) -> Result<v1::ImageVersion, tonic::Status> {
    client
        .call(|member| {
            let version = version.to_owned();
            async move {
                member
                    .images()
                    .get_image_version(v1::GetImageVersionRequest {
                        version,
                        without_packages,
                    })
                    .await
            }
        })
        .await
}

fn render_revoked(version: &json::ImageVersion) -> String {
    let Some(revoked) = &version.revoked else {
        return String::new();
    };
    format!(
        "{}, by {}, {}",
        revoked.reason,
        revoked.by,
        format_time_ago(revoked.at_ms)
    )
}

fn sbom_formats(is: bool) -> String {
    if is { "CycloneDX, SPDX" } else { "none" }.to_owned()
}

fn format_version_details(version: &json::ImageVersion, packages: bool) -> String {
    let mut text = format_facts(&[
        ("Version", version.version.clone()),
        ("Team", version.team.clone()),
        ("Channels", version.channels.join(", ")),
        ("Azure", version.missing_replica.clone()),
        ("Base", version.base.clone()),
        ("Built from", version.parents.join(", ")),
        ("Arch", version.arch.clone()),
        ("Disk", format_bytes(version.disk_size)),
        ("blake3", version.digest.clone()),
        ("Layers", version.layers.len().to_string()),
        ("Packages", version.package_count.to_string()),
        ("SBOM", sbom_formats(version.bills)),
        ("Scan", rescan::scan_summary(version)),
        (
            "Provenance",
            if version.provenance {
                "signed".to_owned()
            } else if version.read_only {
                "visible only to its team".to_owned()
            } else {
                "none".to_owned()
            },
        ),
        ("Regions", version.regions.join(", ")),
        ("Revoked", render_revoked(version)),
        ("Run", version.run.clone()),
        ("Source", version.source.clone()),
        ("Tag", version.tag.clone()),
        ("Commit", version.commit.clone()),
        ("Published", format_time_ago(version.published_at_ms)),
    ]);
    if packages {
        text.push('\n');
        let rows = version.packages.iter().map(|package| {
            [
                package.name.clone(),
                package.version.clone(),
                package.arch.clone(),
                package.ecosystem.clone(),
                package.locations.join(", "),
            ]
        });
        text.push_str(&format_table(
            ["PACKAGE", "VERSION", "ARCH", "TYPE", "FOUND IN"],
            rows,
        ));
    }
    for layer in version
        .layers
        .iter()
        .take(if packages { usize::MAX } else { 0 })
    {
        let _ = writeln!(text, "layer {}", strip_control_sequences(layer));
    }
    text
}
