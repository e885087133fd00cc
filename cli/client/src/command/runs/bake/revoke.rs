//! `oast bake revoke`: bans a cached layer and lists what that affects.

use std::fmt::Write as _;

use oast_daemon::exit::ProcessExit;
use oast_daemon::random;
use oast_proto::v1;
use serde::Serialize;

use crate::command::block_on;
use crate::context::ConnectArgs;
use crate::output::{
    DECLINED, OutputArgs, confirm_action, format_count, inline_text, strip_control_sequences,
};

/// The output of `-o json`.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
struct RevokeOutput {
    /// Number of newly revoked layers.
    layers: u32,
    /// Published versions that contain a revoked layer.
    versions: Vec<String>,
    /// Active runs that restart below the revoked layers, or that ended because their image
    /// contains one.
    runs: Vec<String>,
    /// The step that built the named layer. Like its key and address, empty if it is not known.
    title: String,
    key: String,
    address: String,
}

/// Runs `oast bake revoke`.
pub fn revoke_layer(
    layer: &str,
    reason: &str,
    yes: bool,
    connect: &ConnectArgs,
    output: OutputArgs,
) -> anyhow::Result<ProcessExit> {
    block_on(async {
        let client = connect.client()?;
        let question = format!("Permanently revoke the layer {layer} and all layers built on it?");
        if !confirm_action(&question, yes)? {
            return Ok(DECLINED);
        }
        let request = v1::RevokeLayerRequest {
            request_id: random::request_id(),
            layer: layer.to_owned(),
            reason: reason.to_owned(),
        };
        let answer = client
            .call(|member| {
                let request = request.clone();
                async move { member.images().revoke_layer(request).await }
            })
            .await?;
        let revoked = RevokeOutput {
            layers: answer.layers,
            versions: answer.versions,
            runs: answer.runs,
            title: answer.title,
            key: answer.key,
            address: answer.address,
        };
        output.one(layer, &revoked, || render_revocation(&revoked))?;
        Ok(ProcessExit::Ok)
    })
}

fn render_revocation(revoked: &RevokeOutput) -> String {
    if revoked.layers == 0 {
        return "The layer is already revoked.\n".to_owned();
    }
    let layers = format_count(revoked.layers as usize, "layer");
    let mut text = format!("Revoked {layers}.\n");
    if !revoked.key.is_empty() {
        let (title, key) = (
            inline_text(&revoked.title),
            strip_control_sequences(&revoked.key),
        );
        let address = strip_control_sequences(&revoked.address);
        let _ = writeln!(text, "Step: {title} (key {key:.12}, address {address:.12})");
    }
    let lists = [
        ("Versions with these layers", &revoked.versions),
        ("Affected runs (restarted or ended)", &revoked.runs),
    ];
    for (title, names) in lists {
        if !names.is_empty() {
            let _ = writeln!(
                text,
                "{title}: {}",
                strip_control_sequences(&names.join(" "))
            );
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_revocation_summary_lists_the_step_and_the_affected_versions() {
        let mut revoked = RevokeOutput {
            layers: 2,
            versions: vec!["web:3".to_owned(), "web:4".to_owned()],
            runs: Vec::new(),
            title: "run make".to_owned(),
            key: "a".repeat(64),
            address: "b".repeat(64),
        };
        assert_eq!(
            render_revocation(&revoked),
            "Revoked 2 layers.\nStep: run make (key aaaaaaaaaaaa, address bbbbbbbbbbbb)\n\
             Versions with these layers: web:3 web:4\n"
        );
        revoked.layers = 0;
        assert_eq!(
            render_revocation(&revoked),
            "The layer is already revoked.\n"
        );
    }
}
