//! Revoking a layer.

use std::collections::BTreeSet;

use oast_daemon::clock::with_timeout;
use oast_ledger::state::{Command, CommandReply, Ledger};
use oast_model::bake::CachedLayer;
use oast_model::digest::Digest;
use oast_model::principal::AccessVerb;
use oast_proto::v1;
use tonic::Status;

use super::service::{request_id, request_id_reused, validate_reason};
use crate::api::auth::ApiCaller;
use crate::api::{ImagesApi, status};
use crate::store::revoked;

/// Minimum length of a digest prefix. Shorter ones are too ambiguous.
const PREFIX_MIN: usize = 8;
/// How long a revocation waits for the store.
const MARK_WITHIN: std::time::Duration = std::time::Duration::from_secs(2);

impl ImagesApi {
    /// Revokes a layer and marks it in the store. Once this returns, the ledger rejects every bake
    /// that uses it. If the store is unavailable, the marker that lets a bake stop earlier follows.
    pub(crate) async fn revoke(
        &self,
        caller: &ApiCaller,
        request: v1::RevokeLayerRequest,
    ) -> Result<v1::RevokeLayerResponse, Status> {
        caller.may(AccessVerb::Manage, None)?;
        let id = request_id(&request.request_id)?;
        let reason = validate_reason(request.reason)?;
        if reason.trim().is_empty() {
            let why = "specify a reason for the revocation";
            return Err(status::invalid_field("reason", why));
        }
        let view = self.farm.read().await?;
        let layer = resolve_layer_digest(&view, &request.layer)?;
        let description = describe_layer(view.layers().iter().map(|(_, known)| known), layer);
        let command = Command::RevokeLayer { layer, reason };
        let answer = match self.write(caller, id, command).await?.answer {
            CommandReply::Revoked {
                layers,
                versions,
                runs,
            } => v1::RevokeLayerResponse {
                layers,
                versions: versions.iter().map(ToString::to_string).collect(),
                runs: runs.iter().map(ToString::to_string).collect(),
                ..description
            },
            CommandReply::Unchanged => v1::RevokeLayerResponse::default(),
            _ => return Err(request_id_reused()),
        };
        let (view, store) = (self.farm.read().await?, self.artifacts.clone());
        let marking = self.on_store("mark-revoked", move || {
            revoked::write_revocation_markers(&store, &view)
        });
        // The revocation is in force without its markers, and `revoked::run` keeps trying.
        let marked = with_timeout(&**self.farm.clock(), MARK_WITHIN, marking).await;
        if !matches!(marked, Ok(Ok(Ok(())))) {
            tracing::warn!(%layer, "A revoked layer has not been marked in the store yet.");
        }
        Ok(answer)
    }
}

/// The step and both names of the layer with this key or address.
fn describe_layer<'a>(
    mut layers: impl Iterator<Item = &'a CachedLayer>,
    digest: Digest,
) -> v1::RevokeLayerResponse {
    let layer_record = layers.find(|layer| layer.key == digest || layer.manifest == digest);
    layer_record.map_or_else(v1::RevokeLayerResponse::default, |layer| {
        v1::RevokeLayerResponse {
            title: layer.title.clone(),
            key: layer.key.to_string(),
            address: layer.manifest.to_string(),
            ..v1::RevokeLayerResponse::default()
        }
    })
}

/// Resolves a key, an address, or a prefix of a known one.
fn resolve_layer_digest(ledger: &Ledger, text: &str) -> Result<Digest, Status> {
    if let Ok(layer) = text.parse() {
        return Ok(layer);
    }
    if text.len() < PREFIX_MIN || !text.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let why = format!(
            "specify a layer's key or address, or at least its first {PREFIX_MIN} characters"
        );
        return Err(status::invalid_field("layer", why));
    }
    let layer_digests = ledger.layers().iter();
    let layer_digests = layer_digests.flat_map(|(_, layer)| [layer.key, layer.manifest]);
    let versions = ledger.versions().iter();
    let published = versions.flat_map(|(_, version)| version.image.source_layers().copied());
    let matches: BTreeSet<Digest> = layer_digests
        .chain(published)
        .chain(ledger.revoked().keys().copied())
        .filter(|digest| digest.to_string().starts_with(text))
        .collect();
    match (matches.len(), matches.first()) {
        (1, Some(layer)) => Ok(*layer),
        (0, _) => Err(status::not_found("layer", text)),
        (count, _) => {
            let message = format!("{count} layers match the prefix {text}: enter more characters");
            Err(status::ambiguous_name(message))
        }
    }
}

#[cfg(test)]
mod tests {
    use oast_model::time::Timestamp;

    use super::*;

    #[test]
    fn either_name_of_a_layer_gives_its_step_and_both_names() {
        let layer = CachedLayer {
            key: Digest::of(b"key"),
            parent: None,
            below: None,
            manifest: Digest::of(b"content"),
            size: 1,
            title: "run make".to_owned(),
            worker: "w1".parse().unwrap(),
            made_at: Timestamp::from_millis(1),
        };
        for name in [layer.key, layer.manifest] {
            let found = describe_layer(std::iter::once(&layer), name);
            assert_eq!(found.title, "run make");
            assert_eq!(found.key, layer.key.to_string());
            assert_eq!(found.address, layer.manifest.to_string());
        }
        let unknown = describe_layer(std::iter::once(&layer), Digest::of(b"other"));
        assert_eq!(unknown.title, "");
    }
}
