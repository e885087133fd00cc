//! `oast image expiry`: what expires and why the rest stays. Also follows deletions in a gallery.

use std::fmt::Write as _;
use std::time::Duration;

use oast_daemon::clock::{Clock, SystemClock};
use oast_daemon::exit::ProcessExit;
use oast_proto::v1;
use tonic::Code;

use crate::client::FarmClient;
use crate::context::ConnectArgs;
use crate::json;
use crate::output::{
    OutputArgs, format_table, format_time_ago, print_note, strip_control_sequences,
};

/// How long a command waits for gallery copies to be deleted.
const REMOVAL_MAX: Duration = Duration::from_secs(15 * 60);
/// How often it checks whether they are gone.
const REMOVAL_POLL: Duration = Duration::from_millis(500);

/// Arguments of `oast image expiry`.
#[derive(Debug, clap::Args)]
pub struct ExpiryArgs {
    /// Image name [default: list only unfinished gallery deletions]
    #[arg(value_name = "IMAGE")]
    image: Option<String>,
    /// Preview `publish.keep: N`; nothing is deleted
    #[arg(long, value_name = "N", requires = "image", value_parser = clap::value_parser!(u32).range(1..))]
    keep: Option<u32>,
    #[command(flatten)]
    connect: ConnectArgs,
    #[command(flatten)]
    output: OutputArgs,
}

/// Runs `oast image expiry`.
pub async fn run(args: &ExpiryArgs) -> anyhow::Result<ProcessExit> {
    let client = args.connect.client()?;
    let image = args.image.as_deref().unwrap_or_default();
    let expiry = fetch_expiry(&client, image, args.keep.unwrap_or(0)).await?;
    let text = format_expiry(&expiry, args.keep);
    args.output
        .one(image, &json::Expiry::from(expiry), || text)?;
    Ok(ProcessExit::Ok)
}

async fn fetch_expiry(
    client: &FarmClient,
    image: &str,
    keep: u32,
) -> Result<v1::Expiry, tonic::Status> {
    client
        .call(|member| {
            let image = image.to_owned();
            let request = v1::GetExpiryRequest { image, keep };
            async move { member.images().get_expiry(request).await }
        })
        .await
}

fn format_expiry(expiry: &v1::Expiry, preview: Option<u32>) -> String {
    let mut text = String::new();
    if !expiry.image.is_empty() {
        let image = strip_control_sequences(&expiry.image);
        let _ = match (preview, expiry.keep) {
            (Some(keep), _) => writeln!(text, "With `publish.keep: {keep}`, for {image}:"),
            (None, 0) => writeln!(
                text,
                "{image} keeps all versions. Set `publish.keep` to limit them."
            ),
            (None, keep) => writeln!(
                text,
                "{image} has `publish.keep: {keep}`, set by {}.",
                strip_control_sequences(&expiry.set_by)
            ),
        };
        let rows = expiry.versions.iter().map(|one| {
            [
                one.version.clone(),
                format_time_ago(one.published_at_ms),
                if one.expires { "expires" } else { "kept" }.to_owned(),
                one.reason.clone(),
            ]
        });
        text.push_str(&format_table(
            ["VERSION", "PUBLISHED", "STATE", "REASON"],
            rows,
        ));
    }
    if !expiry.removals.is_empty() {
        if !text.is_empty() {
            text.push('\n');
        }
        let rows = expiry.removals.iter().map(|one| {
            [
                one.version.clone(),
                one.team.clone(),
                format_time_ago(one.since_ms),
                one.state.clone(),
                one.reason.clone(),
            ]
        });
        let heads = ["STILL IN THE GALLERY", "TEAM", "DELETED", "STATE", "REASON"];
        text.push_str(&format_table(heads, rows));
    }
    if text.is_empty() {
        text.push_str("No deleted versions remain in a gallery.\n");
    }
    text
}

/// Waits until the gallery copies of one deleted version, or of all of an image's, are gone. Returns
/// false after it has told the user which stay, and why.
pub async fn await_removal(
    client: &FarmClient,
    image: &str,
    version: Option<&str>,
) -> anyhow::Result<bool> {
    let deadline = SystemClock.monotonic() + REMOVAL_MAX;
    let mut is_announced = false;
    loop {
        let mut removals = match fetch_expiry(client, image, 0).await {
            Ok(expiry) => expiry.removals,
            // The image is gone, or the farm is of a version that deletes no copies.
            Err(status) if matches!(status.code(), Code::NotFound | Code::Unimplemented) => {
                Vec::new()
            }
            Err(status) => return Err(status.into()),
        };
        removals.retain(|one| version.is_none_or(|version| one.version == version));
        if removals.is_empty() {
            return Ok(true);
        }
        let is_stuck = |one: &v1::GalleryRemoval| matches!(&*one.state, "failing" | "blocked");
        if removals.iter().any(is_stuck) || SystemClock.monotonic() >= deadline {
            for one in &removals {
                let (version, state) = (
                    strip_control_sequences(&one.version),
                    strip_control_sequences(&one.state),
                );
                let reason = strip_control_sequences(&one.reason);
                print_note(format!(
                    "warning: the gallery still has {version} ({state}) {reason}"
                ));
            }
            print_note("The farm will keep retrying; check progress with `oast image expiry`.");
            return Ok(false);
        }
        if !std::mem::replace(&mut is_announced, true) {
            print_note("Deleting the gallery copies. Deletion continues even if you stop waiting.");
        }
        SystemClock.sleep(REMOVAL_POLL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_version_is_shown_with_its_reason_and_each_failing_deletion_with_its_error() {
        let version = |version: &str, reason: &str| v1::VersionExpiry {
            version: version.to_owned(),
            expires: reason.is_empty(),
            reason: reason.to_owned(),
            published_at_ms: 1,
        };
        let expiry = v1::Expiry {
            image: "web".to_owned(),
            keep: 1,
            set_by: "an upload".to_owned(),
            versions: vec![version("web:3", "it is the newest"), version("web:2", "")],
            removals: vec![v1::GalleryRemoval {
                version: "web:1".to_owned(),
                state: "failing".to_owned(),
                reason: "ScopeLocked".to_owned(),
                ..v1::GalleryRemoval::default()
            }],
        };
        let text = format_expiry(&expiry, None);
        assert!(text.starts_with("web has `publish.keep: 1`, set by an upload."));
        for words in [
            ["web:3", "kept", "it is the newest"],
            ["web:2", "ago", "expires"],
            ["web:1", "failing", "ScopeLocked"],
        ] {
            let has_all = |line: &str| words.iter().all(|word| line.contains(word));
            assert!(text.lines().any(has_all), "{words:?} in {text}");
        }
        assert!(format_expiry(&expiry, Some(7)).starts_with("With `publish.keep: 7`"));
        assert!(format_expiry(&v1::Expiry::default(), None).starts_with("No deleted version"));
    }
}
