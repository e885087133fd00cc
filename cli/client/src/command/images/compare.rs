//! `oast compare`: the commits, settings, packages and files that differ between two releases.

use std::fmt::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_proto::v1;

use crate::browser::{path_with_query, show_page};
use crate::command::block_on;
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    OutputArgs, format_bytes, format_count, short_commit, strip_control_sequences,
};

/// Compare two releases: commits, settings, packages and files
#[derive(Debug, clap::Args)]
pub struct Args {
    /// A version (web:3), a release (web:3+2, with --fleet), or a fleet name (its stable release)
    #[arg(value_name = "FROM")]
    from: String,
    /// The release to compare it with, in the same notation
    #[arg(value_name = "TO")]
    to: String,
    /// Fleet that the releases belong to
    #[arg(long, value_name = "FLEET")]
    fleet: Option<String>,
    /// Open the page in a browser
    #[arg(long)]
    web: bool,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast compare`.
pub fn run(args: &Args) -> anyhow::Result<ProcessExit> {
    let request = v1::CompareReleasesRequest {
        from: args.from.clone(),
        to: args.to.clone(),
        fleet: args.fleet.clone().unwrap_or_default(),
    };
    if args.web {
        let query = [
            ("from", &request.from),
            ("to", &request.to),
            ("fleet", &request.fleet),
        ];
        return show_page(
            &args.connect,
            args.output,
            &path_with_query("/compare", &query),
        );
    }
    block_on(async {
        let client = args.connect.client()?;
        let comparison = client
            .call(|member| {
                let request = request.clone();
                async move { member.insights().compare_releases(request).await }
            })
            .await?;
        let name = comparison
            .to
            .as_ref()
            .map(v1::ComparedRelease::release_name);
        let value = json::ReleaseComparison::from(comparison.clone());
        let text = || render_comparison(&comparison);
        args.output.one(&name.unwrap_or_default(), &value, text)?;
        Ok(ProcessExit::Ok)
    })
}

fn render_comparison(comparison: &v1::ReleaseComparison) -> String {
    let [from, to] = [&comparison.from, &comparison.to].map(|side| match side {
        Some(side) if !side.fleet.is_empty() => {
            format!("{} in {}", side.release_name(), side.fleet)
        }
        Some(side) => side.release_name(),
        None => String::new(),
    });
    let mut text = format!(
        "{} -> {}\n",
        strip_control_sequences(&from),
        strip_control_sequences(&to)
    );
    match &comparison.commits {
        Some(range) => text.push_str(&format_commit_range(range)),
        None => add_part(&mut text, "Commits", &[], 0, &comparison.commits_note),
    }
    // Older members send no values.
    let settings = match comparison.setting_values.is_empty() {
        true => &comparison.settings,
        false => &comparison.setting_values,
    };
    let packages: Vec<String> = comparison.packages.iter().map(package_line).collect();
    let files: Vec<String> = comparison.files.iter().map(file_line).collect();
    let (package_count, file_count) = (comparison.package_count, comparison.file_count);
    for (title, lines, total, note) in [
        (
            "Settings",
            settings,
            settings.len(),
            &comparison.settings_note,
        ),
        (
            "Packages",
            &packages,
            package_count as usize,
            &comparison.packages_note,
        ),
        ("Files", &files, file_count as usize, &comparison.files_note),
    ] {
        add_part(&mut text, title, lines, total, note);
    }
    text
}

fn add_part(text: &mut String, title: &str, lines: &[String], total: usize, note: &str) {
    text.push('\n');
    if total > 0 {
        let _ = writeln!(text, "{title}: {}", format_count(total, "change"));
    } else if note.is_empty() {
        let _ = writeln!(text, "{title}: no changes");
    }
    for line in lines {
        let _ = writeln!(text, "  {}", strip_control_sequences(line));
    }
    if total > lines.len() {
        let _ = writeln!(text, "  and {} more", total - lines.len());
    }
    if !note.is_empty() {
        let _ = writeln!(text, "{}", strip_control_sequences(note));
    }
}

/// A section with the added and the removed commits, after an empty line.
pub(crate) fn format_commit_range(range: &v1::CommitRange) -> String {
    let mut text = format!("\nCommits: {}\n", range.heading_counts());
    for (sign, commits) in [('+', &range.added), ('-', &range.removed)] {
        for commit in commits {
            let line = strip_control_sequences(&commit_line(commit));
            let _ = writeln!(text, "  {sign} {line}");
        }
    }
    text
}

pub(crate) fn commit_line(commit: &v1::Commit) -> String {
    let line = format!("{} {}", short_commit(&commit.id), commit.subject);
    match commit.author_name() {
        "" => line,
        author => format!("{line} ({author})"),
    }
}

fn package_line(package: &v1::PackageDifference) -> String {
    let versions = match (package.from.as_str(), package.to.as_str()) {
        ("", version) | (version, "") => version.to_owned(),
        (from, to) => format!("{from} -> {to}"),
    };
    format!("{:10}  {} {versions}", package.change, package.name)
}

fn file_line(file: &v1::FileDifference) -> String {
    let mut details = file.details.clone();
    if file.change == "changed" && file.from_size != file.to_size {
        let (from, to) = (format_bytes(file.from_size), format_bytes(file.to_size));
        details.push(format!("{from} -> {to}"));
    }
    let line = format!("{:10}  {}  {}", file.change, file.path, details.join(", "));
    line.trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_part_lists_its_changes_or_says_why_it_cannot() {
        let side = |version: &str| v1::ComparedRelease {
            version: version.into(),
            ..v1::ComparedRelease::default()
        };
        let comparison = v1::ReleaseComparison {
            from: Some(side("web:1")),
            to: Some(side("web:2")),
            commits: Some(v1::CommitRange {
                added: vec![v1::Commit {
                    id: "0123456789ab".into(),
                    subject: "Fix it".into(),
                    ..v1::Commit::default()
                }],
                added_count: 1,
                complete: true,
                ..v1::CommitRange::default()
            }),
            settings_note: "Settings were not compared.".into(),
            files: vec![v1::FileDifference {
                path: "/srv/a".into(),
                change: "changed".into(),
                details: vec!["content".into()],
                from_size: 4,
                to_size: 6,
            }],
            file_count: 3,
            ..v1::ReleaseComparison::default()
        };
        assert_eq!(
            render_comparison(&comparison),
            "web:1 -> web:2\n\n\
             Commits: 1 added\n  + 0123456789 Fix it\n\n\
             Settings were not compared.\n\n\
             Packages: no changes\n\n\
             Files: 3 changes\n  changed     /srv/a  content, 4 B -> 6 B\n  and 2 more\n"
        );
    }
}
