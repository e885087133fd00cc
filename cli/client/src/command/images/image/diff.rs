//! `oast image diff`: compares two images.

use std::fmt::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_disk_format::inspect::diff::{
    self, ChangeKind, FileChange, ImageSizes, PackageChange, compare_packages,
};
use oast_proto::v1;
use serde::Serialize;

use super::subject::ImageArgument;
use crate::context::ConnectArgs;
use crate::fail::CliError;
use crate::output::{OutputArgs, format_bytes, strip_control_sequences};

/// Arguments of `oast image diff`.
#[derive(Debug, clap::Args)]
#[command(
    after_help = "Timestamps are not compared. Files in the boot partition are shown by their short names.\nIf an image is a local file, only dpkg packages are compared."
)]
pub struct DiffArgs {
    /// web (the newest), web:3, web@channel, or a raw or VHD file (a path with a dot or slash)
    #[arg(value_name = "FROM")]
    from: String,
    /// Image to compare with, in the same notation
    #[arg(value_name = "TO")]
    to: String,
    /// Compare only the recorded package lists and sizes, without downloading disks
    #[arg(long)]
    packages: bool,
    /// Exit with 2 if there are differences
    #[arg(long)]
    detailed_exitcode: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

impl DiffArgs {
    /// Arguments that compare two of the farm's versions.
    pub fn between(
        from: &str,
        to: &str,
        packages: bool,
        connect: &ConnectArgs,
        output: OutputArgs,
    ) -> DiffArgs {
        DiffArgs {
            from: from.to_owned(),
            to: to.to_owned(),
            packages,
            detailed_exitcode: false,
            connect: connect.clone(),
            output,
        }
    }
}

/// What `-o json` prints.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct DiffOutput {
    from: DiffSide,
    to: DiffSide,
    changes: bool,
    packages: Vec<PackageChange>,
    /// None where no disk was looked into.
    #[serde(skip_serializing_if = "Option::is_none")]
    files: Option<Vec<FileChange>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    boot: Option<Vec<FileChange>>,
}

#[derive(Debug, Serialize)]
struct DiffSide {
    image: String,
    sizes: ImageSizes,
}

/// Runs `oast image diff`.
pub async fn run(args: &DiffArgs) -> anyhow::Result<ProcessExit> {
    let mut client = None;
    let from = ImageArgument::find(&args.from, &args.connect, &mut client).await?;
    let to = ImageArgument::find(&args.to, &args.connect, &mut client).await?;
    let compared = if args.packages {
        compare_records(&from, &to)?
    } else {
        let old = from.open(client.as_ref()).await?;
        let diff = match (&from, &to) {
            // Download the disk only once if both names refer to it.
            (ImageArgument::Version(from), ImageArgument::Version(to))
                if from.digest == to.digest =>
            {
                diff::diff_images(&old.disk, &old.disk)?
            }
            _ => diff::diff_images(&old.disk, &to.open(client.as_ref()).await?.disk)?,
        };
        let disks_differ = diff.has_changes();
        let packages = package_changes(&from, &to, diff.packages);
        DiffOutput {
            changes: disks_differ || !packages.is_empty(),
            from: diff_side(&from, diff.from),
            to: diff_side(&to, diff.to),
            packages,
            files: Some(diff.files),
            boot: Some(diff.boot),
        }
    };
    args.output
        .one(&compared.to.image, &compared, || render_diff(&compared))?;
    Ok(match args.detailed_exitcode && compared.changes {
        true => ProcessExit::Changes,
        false => ProcessExit::Ok,
    })
}

fn diff_side(subject: &ImageArgument, sizes: ImageSizes) -> DiffSide {
    DiffSide {
        image: subject.name().to_owned(),
        sizes,
    }
}

fn compare_records(from: &ImageArgument, to: &ImageArgument) -> anyhow::Result<DiffOutput> {
    let (ImageArgument::Version(old), ImageArgument::Version(new)) = (from, to) else {
        return Err(CliError::usage(
            "--packages compares the farm's recorded package lists, so it cannot be used with a \
             local file",
        )
        .hint("omit --packages to compare the contents")
        .into());
    };
    let packages = compare_recorded_packages(old, new);
    let sizes = |version: &v1::ImageVersion| ImageSizes {
        disk: version.disk_size,
        ..ImageSizes::default()
    };
    Ok(DiffOutput {
        changes: old.digest != new.digest,
        from: diff_side(from, sizes(old)),
        to: diff_side(to, sizes(new)),
        packages,
        files: None,
        boot: None,
    })
}

/// Compares the packages of all ecosystems, as `oast compare` does.
fn compare_recorded_packages(old: &v1::ImageVersion, new: &v1::ImageVersion) -> Vec<PackageChange> {
    let list = |version: &v1::ImageVersion| -> Vec<(String, String, String)> {
        let packages = version.packages.iter();
        packages
            .map(|package| {
                // Equal names of different ecosystems are different packages.
                let name = match package.locations.is_empty() {
                    true => package.name.clone(),
                    false => format!("{}:{}", package.ecosystem, package.name),
                };
                (name, package.arch.clone(), package.version.clone())
            })
            .collect()
    };
    compare_packages(&list(old), &list(new))
}

/// The farm's lists also cover application packages. From disks, only dpkg's database is read.
fn package_changes(
    from: &ImageArgument,
    to: &ImageArgument,
    on_disks: Vec<PackageChange>,
) -> Vec<PackageChange> {
    match (from, to) {
        (ImageArgument::Version(old), ImageArgument::Version(new)) => {
            compare_recorded_packages(old, new)
        }
        _ => on_disks,
    }
}

fn render_diff(compared: &DiffOutput) -> String {
    let mut text = format!("{} -> {}\n", compared.from.image, compared.to.image);
    write_change_heading(
        &mut text,
        "packages",
        compared.packages.iter().map(|package| package.change),
    );
    let width = compared
        .packages
        .iter()
        .map(|package| package.name.len())
        .max()
        .unwrap_or(0);
    for package in &compared.packages {
        let versions = match (package.from.as_str(), package.to.as_str()) {
            ("", version) | (version, "") => version.to_owned(),
            (from, to) => format!("{from} -> {to}"),
        };
        let _ = writeln!(
            text,
            "  {:10}  {:width$}  {}",
            package.change.label(),
            strip_control_sequences(&package.name),
            strip_control_sequences(&versions)
        );
    }
    for (what, files) in [
        ("files", &compared.files),
        ("boot partition", &compared.boot),
    ] {
        let Some(files) = files else { continue };
        write_change_heading(&mut text, what, files.iter().map(|file| file.change));
        for file in files {
            let _ = writeln!(
                text,
                "  {:10}  {}{}",
                file.change.label(),
                strip_control_sequences(&file.path),
                strip_control_sequences(&file_change_detail(file))
            );
        }
    }
    let (from, to) = (compared.from.sizes, compared.to.sizes);
    let _ = writeln!(text, "disk: {}", format_size_change(from.disk, to.disk));
    if compared.files.is_some() {
        let _ = writeln!(
            text,
            "all files: {}",
            format_size_change(from.files, to.files)
        );
    }
    text
}

fn write_change_heading(text: &mut String, what: &str, changes: impl Iterator<Item = ChangeKind>) {
    let changes: Vec<_> = changes.collect();
    let all = [
        ChangeKind::Added,
        ChangeKind::Removed,
        ChangeKind::Upgraded,
        ChangeKind::Downgraded,
        ChangeKind::Changed,
    ];
    let parts = all.into_iter().filter_map(|change| {
        let number = changes.iter().filter(|one| **one == change).count();
        (number > 0).then(|| format!("{number} {}", change.label()))
    });
    let parts: Vec<_> = parts.collect();
    let summary = match parts.is_empty() {
        true => "no changes".to_owned(),
        false => parts.join(", "),
    };
    let _ = writeln!(text, "{what}: {summary}");
}

fn file_change_detail(file: &FileChange) -> String {
    let sizes = match file.change {
        ChangeKind::Added => format_bytes(file.to),
        ChangeKind::Removed => format_bytes(file.from),
        _ if file.from == file.to => String::new(),
        _ => format_size_change(file.from, file.to),
    };
    let what = file.what.join(", ");
    match (what.is_empty(), sizes.is_empty()) {
        (true, true) => String::new(),
        (false, true) => format!("  {what}"),
        (true, false) => format!("  {sizes}"),
        (false, false) => format!("  {what} ({sizes})"),
    }
}

fn format_size_change(from: u64, to: u64) -> String {
    match from == to {
        true => format_bytes(to),
        false => format!(
            "{} -> {} ({}{})",
            format_bytes(from),
            format_bytes(to),
            if to > from { "+" } else { "-" },
            format_bytes(to.abs_diff(from)),
        ),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_diff_lists_package_file_and_size_changes() {
        let package = |name: &str, change, from: &str, to: &str| PackageChange {
            name: name.to_owned(),
            arch: "amd64".to_owned(),
            change,
            from: from.to_owned(),
            to: to.to_owned(),
        };
        let side = |image: &str, files| DiffSide {
            image: image.to_owned(),
            sizes: ImageSizes {
                disk: 2 << 30,
                files,
                paths: 10,
            },
        };
        let compared = DiffOutput {
            from: side("web:1", 1000),
            to: side("web:2", 1002),
            changes: true,
            packages: vec![
                package("curl", ChangeKind::Removed, "7.88", ""),
                package("nginx", ChangeKind::Upgraded, "1.22", "1.24"),
            ],
            files: Some(vec![FileChange {
                path: "/srv/index.html".to_owned(),
                change: ChangeKind::Changed,
                what: vec!["content".to_owned(), "mode 0644 -> 0600".to_owned()],
                from: 4,
                to: 6,
            }]),
            boot: Some(Vec::new()),
        };
        assert_eq!(
            render_diff(&compared),
            "web:1 -> web:2\n\
             packages: 1 removed, 1 upgraded\n  \
             removed     curl   7.88\n  \
             upgraded    nginx  1.22 -> 1.24\n\
             files: 1 changed\n  \
             changed     /srv/index.html  content, mode 0644 -> 0600 (4 B -> 6 B (+2 B))\n\
             boot partition: no changes\n\
             disk: 2.0 GiB\n\
             all files: 1000 B -> 1002 B (+2 B)\n"
        );
    }

    #[test]
    fn a_downgraded_application_package_is_listed_although_dpkg_has_no_change() {
        let with_lodash = |version: &str| {
            let package = v1::Package {
                name: "lodash".into(),
                version: version.into(),
                ecosystem: "npm".into(),
                locations: vec!["/app/node_modules/lodash".into()],
                ..v1::Package::default()
            };
            ImageArgument::Version(Box::new(v1::ImageVersion {
                packages: vec![package],
                ..v1::ImageVersion::default()
            }))
        };
        let (from, to) = (with_lodash("4.18.1"), with_lodash("4.17.21"));
        let expected = PackageChange {
            name: "npm:lodash".into(),
            arch: String::new(),
            change: ChangeKind::Downgraded,
            from: "4.18.1".into(),
            to: "4.17.21".into(),
        };
        assert_eq!(package_changes(&from, &to, Vec::new()), [expected]);
    }
}
