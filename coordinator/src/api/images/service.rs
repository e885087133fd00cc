//! The API for reading images and downloading their disks.

use std::sync::Arc;

use oast_artifacts::Digest;
use oast_attest::dsse;
use oast_attest::key::VerifyingKey;
use oast_ledger::state::{ImageRecord, ImageVersion, Ledger, ScopedKind};
use oast_model::fleet::VersionRef;
use oast_model::names::{ChannelName, ImageName, TeamName};
use oast_model::principal::AccessVerb;
use oast_model::vhd;
use oast_proto::v1;
use oast_proto::v1::export_chunk::Content;
use oast_proto::v1::images_client::ImagesClient;
use oast_proto::v1::images_server::Images;
use tonic::{Code, Response, Status};

use super::sharing;
use crate::api::auth::{ApiCaller, request_caller};
use crate::api::page::{self, PageRequest};
use crate::api::runs::service::{optional_name, parse_required_field};
use crate::api::{ImagesApi, ResponseStream, status};
use crate::provenance::SBOM_MAX;

/// Bytes of a document in one message.
const PART: usize = 1 << 20;

/// Default number of versions per image in a list.
const VERSIONS: usize = 20;

impl Images for ImagesApi {
    async fn list_images(
        &self,
        request: tonic::Request<v1::ListImagesRequest>,
    ) -> Result<Response<v1::ListImagesResponse>, Status> {
        let caller = request_caller(&request)?;
        let mut params = request.into_inner();
        self.follow_rename(&caller, &mut params.team);
        // Another team's image is always `OWNER/NAME`.
        let may_be_shared = params.name.is_empty() || params.name.contains('/');
        caller.resolve_filter(
            &self.farm.view(),
            ScopedKind::Image,
            &params.team,
            &mut params.name,
        )?;
        let team = optional_name::<TeamName>("team", &params.team)?;
        let name = optional_name::<ImageName>("name", &params.name)?;
        if let Some(team) = &team {
            let view = self.farm.view();
            let mut images = view.images().iter().map(|(_, image)| image);
            if !images.any(|image| image.team == *team && caller.is_guest_of(image)) {
                caller.may(AccessVerb::View, Some(team))?;
            }
        }
        let size = page::effective_page_size(params.page_size, page::PAGE, page::PAGE_MAX);
        let of = ("images", &params.team, &params.name);
        let page: PageRequest<ImageName> = PageRequest::read(&of, &params.page_token, size)?;
        let most = page::effective_page_size(params.versions, VERSIONS, page::PAGE_MAX);
        let look = self.read_ledger(&caller).await?;
        let view = &look.view;
        let is_match = |image: &ImageRecord| {
            let is_named = |name: &ImageName| match caller.can_view(&image.team) {
                true => *name == image.name,
                false => *name == image.shared_name(),
            };
            // Only a team's own viewers may learn what is shared with it.
            let is_for = |team: &TeamName| {
                *team == image.team
                    || (may_be_shared && caller.can_view(team) && image.is_usable_by(team))
            };
            team.as_ref().is_none_or(is_for)
                && name.as_ref().is_none_or(is_named)
                && image.is_readable_by(&caller.principal)
        };
        let mut images: Vec<&ImageRecord> = view
            .images()
            .iter()
            .filter(|(name, image)| {
                page.last.as_ref().is_none_or(|last| *name > last) && is_match(image)
            })
            .map(|(_, image)| image)
            .take(size + 1)
            .collect();
        let more = images.len() > size;
        images.truncate(size);
        let last = images.last().filter(|_| more);
        let next_page_token = page.next(last.map(|last| last.name.clone()));
        let images = images.into_iter().map(|image| {
            let before = params.before_version;
            let versions = view.versions_of(image);
            let versions = versions.filter(|one| before == 0 || one.version.number < before);
            sharing::visible_image(view, &caller, image, versions.take(most))
        });
        let images = images.collect();
        Ok(Response::new(v1::ListImagesResponse {
            images,
            next_page_token,
            seq: view.seq().as_u64(),
        }))
    }

    async fn get_image_version(
        &self,
        request: tonic::Request<v1::GetImageVersionRequest>,
    ) -> Result<Response<v1::ImageVersion>, Status> {
        let caller = request_caller(&request)?;
        let view = self.read_ledger(&caller).await?.view;
        let version = sharing::find_readable(&view, &request.get_ref().version, &caller)?;
        let mut message = sharing::visible_version(&view, &caller, version);
        if request.get_ref().without_packages {
            return Ok(Response::new(message));
        }
        let list = self.package_list(version.image.packages).await?;
        message.packages = list
            .into_iter()
            .map(super::packages::package_to_proto)
            .collect();
        Ok(Response::new(message))
    }

    async fn revoke_layer(
        &self,
        request: tonic::Request<v1::RevokeLayerRequest>,
    ) -> Result<Response<v1::RevokeLayerResponse>, Status> {
        let caller = request_caller(&request)?;
        let revoked = self.revoke(&caller, request.into_inner()).await?;
        Ok(Response::new(revoked))
    }

    async fn move_channel(
        &self,
        request: tonic::Request<v1::MoveChannelRequest>,
    ) -> Result<Response<v1::MoveChannelResponse>, Status> {
        let caller = request_caller(&request)?;
        let moved = self.point_channel(&caller, request.into_inner()).await?;
        Ok(Response::new(moved))
    }

    async fn revoke_version(
        &self,
        request: tonic::Request<v1::RevokeVersionRequest>,
    ) -> Result<Response<v1::RevokeVersionResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        // Only the leader knows which instances run it.
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = ImagesClient::new(leader);
            return leader
                .revoke_version(self.forwarded_request(params, &caller)?)
                .await;
        }
        Ok(Response::new(self.revoke_image(&caller, params).await?))
    }

    async fn find_instances(
        &self,
        request: tonic::Request<v1::FindInstancesRequest>,
    ) -> Result<Response<v1::FindInstancesResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = ImagesClient::new(leader);
            return leader
                .find_instances(self.forwarded_request(params, &caller)?)
                .await;
        }
        Ok(Response::new(match params.package.is_empty() {
            true => self.find_instances_on_leader(&caller, &params).await?,
            false => self.find_package_on_leader(&caller, &params).await?,
        }))
    }

    async fn rescan_version(
        &self,
        request: tonic::Request<v1::RescanVersionRequest>,
    ) -> Result<Response<v1::RescanVersionResponse>, Status> {
        let caller = request_caller(&request)?;
        let started = self.start_rescan(&caller, request.into_inner()).await?;
        Ok(Response::new(started))
    }

    async fn delete_version(
        &self,
        request: tonic::Request<v1::DeleteVersionRequest>,
    ) -> Result<Response<v1::DeleteVersionResponse>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = ImagesClient::new(leader);
            return leader
                .delete_version(self.forwarded_request(params, &caller)?)
                .await;
        }
        Ok(Response::new(self.delete_image(&caller, params).await?))
    }

    async fn get_expiry(
        &self,
        request: tonic::Request<v1::GetExpiryRequest>,
    ) -> Result<Response<v1::Expiry>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = ImagesClient::new(leader);
            return leader
                .get_expiry(self.forwarded_request(params, &caller)?)
                .await;
        }
        Ok(Response::new(
            self.expiry_on_leader(&caller, &params).await?,
        ))
    }

    type SignChecksumStream = ResponseStream<v1::SignedChecksum>;

    async fn sign_checksum(
        &self,
        request: tonic::Request<v1::SignChecksumRequest>,
    ) -> Result<Response<ResponseStream<v1::SignedChecksum>>, Status> {
        let caller = request_caller(&request)?;
        let signed = self.signed_checksum(&caller, request.into_inner()).await?;
        Ok(Response::new(signed))
    }

    async fn delete_channel(
        &self,
        request: tonic::Request<v1::DeleteChannelRequest>,
    ) -> Result<Response<v1::DeleteChannelResponse>, Status> {
        let caller = request_caller(&request)?;
        let deleted = self.remove_channel(&caller, request.into_inner()).await?;
        Ok(Response::new(deleted))
    }

    async fn share_image(
        &self,
        request: tonic::Request<v1::ShareImageRequest>,
    ) -> Result<Response<v1::ImageSharing>, Status> {
        let caller = request_caller(&request)?;
        let sharing = self.change_audience(&caller, request.get_ref()).await?;
        Ok(Response::new(sharing))
    }

    async fn get_image_usage(
        &self,
        request: tonic::Request<v1::GetImageUsageRequest>,
    ) -> Result<Response<v1::ImageUsage>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        if let Some(leader) = self.leader_channel(&caller)? {
            let mut leader = ImagesClient::new(leader);
            return leader
                .get_image_usage(self.forwarded_request(params, &caller)?)
                .await;
        }
        Ok(Response::new(self.usage_on_leader(&caller, &params).await?))
    }

    type ReadDocumentStream = ResponseStream<v1::ExportChunk>;

    async fn read_document(
        &self,
        request: tonic::Request<v1::ReadDocumentRequest>,
    ) -> Result<Response<ResponseStream<v1::ExportChunk>>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let view = self.farm.read().await?;
        // The other documents name the owner's repositories, users and images.
        let image_version = match params.document.as_str() {
            "cyclonedx" | "spdx" | "key" => {
                sharing::find_readable(&view, &params.version, &caller)?
            }
            _ => resolve_image_version(&view, &params.version, &caller)?,
        };
        let image = image_version.image.clone();
        let blob = match params.document.as_str() {
            "cyclonedx" => image.bills.map(|bills| bills.cyclonedx),
            "spdx" => image.bills.map(|bills| bills.spdx),
            "provenance" => image.provenance,
            "scan" => image.decisive_scan().map(|scan| scan.report),
            "key" => {
                let key = self.key_of_image(image.provenance).await?.to_pem();
                return Ok(Response::new(self.document(key.into_bytes())));
            }
            _ => {
                let expected_values =
                    "the document must be cyclonedx, spdx, provenance, scan or key";
                return Err(status::invalid_field("document", expected_values));
            }
        };
        let Some(blob) = blob else {
            let message = match params.document.as_str() {
                "scan" => format!(
                    "{} has not been scanned: its pipeline has no `scan` test",
                    params.version
                ),
                document => format!(
                    "{} was baked before Oast started recording the `{document}` document; bake \
                     it again",
                    params.version
                ),
            };
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "NO_DOCUMENT",
                message,
            ));
        };
        let store = self.artifacts.clone();
        let bytes = self
            .on_store("read-document", move || store.read_blob(blob, SBOM_MAX))
            .await?
            .map_err(|err| status::internal_error(&err))?;
        Ok(Response::new(self.document(bytes)))
    }

    type ExportImageStream = ResponseStream<v1::ExportChunk>;

    async fn export_image(
        &self,
        request: tonic::Request<v1::ExportImageRequest>,
    ) -> Result<Response<ResponseStream<v1::ExportChunk>>, Status> {
        let caller = request_caller(&request)?;
        let params = request.into_inner();
        let view = self.farm.read().await?;
        let image_version = sharing::find_readable(&view, &params.version, &caller)?;
        let visible_version = sharing::visible_version(&view, &caller, image_version);
        if let Some(revoked) = visible_version
            .revoked
            .as_ref()
            .filter(|_| !params.allow_revoked)
        {
            let (version, by, reason) = (&visible_version.version, &revoked.by, &revoked.reason);
            let message = format!("{version} was revoked by {by}: {reason}");
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "REVOKED",
                message,
            ));
        }
        let image = image_version.image.clone();
        if let Some(azure) = &image.azure {
            let mut message = format!(
                "{} was baked on Azure, so its disk is stored there",
                params.version
            );
            if !visible_version.read_only {
                message = format!("{message}: {}", azure.snapshot);
            }
            return Err(status::with_reason(
                Code::FailedPrecondition,
                "ELSEWHERE",
                message,
            ));
        }
        let store = self.artifacts.clone();
        let manifest = self
            .on_store("read-manifest", move || store.manifest(image.disk))
            .await?
            .map_err(|err| status::internal_error(&err))?;
        let (raw, manifest) = (manifest.len(), Arc::new(manifest));
        let (header, footer) = match params.format.as_str() {
            "raw" => {
                let digest = image.disk_digest.to_string();
                (v1::ExportHeader { size: raw, digest }, None)
            }
            "vhd" if raw == 0 || raw % vhd::ALIGNMENT != 0 => {
                let message = format!(
                    "the size of a VHD must be a whole number of MiB, but the disk has {raw} bytes"
                );
                return Err(status::with_reason(
                    Code::FailedPrecondition,
                    "NOT_ALIGNED",
                    message,
                ));
            }
            "vhd" => {
                let footer = vhd::fixed_disk_footer(raw, image.disk_digest);
                let size = raw + footer.len() as u64;
                let digest = String::new();
                (v1::ExportHeader { size, digest }, Some(footer))
            }
            _ => {
                return Err(status::invalid_field(
                    "format",
                    "the format must be raw or vhd",
                ));
            }
        };
        let api = self.clone();
        Ok(Response::new(self.stream_to(
            &caller,
            "export-image",
            move |sender| async move {
                let send = |content| {
                    let sender = sender.clone();
                    let chunk = v1::ExportChunk {
                        content: Some(content),
                    };
                    async move { sender.send(Ok(chunk)).await.is_ok() }
                };
                if !send(Content::Header(header)).await {
                    return Ok(());
                }
                let mut zeros = 0_u64;
                for (place, chunk) in manifest.chunks().iter().enumerate() {
                    let Some(digest) = *chunk else {
                        zeros += manifest.chunk_len(place) as u64;
                        continue;
                    };
                    if zeros > 0 && !send(Content::ZeroBytes(std::mem::take(&mut zeros))).await {
                        return Ok(());
                    }
                    let (store, disk) = (api.artifacts.clone(), Arc::clone(&manifest));
                    let read = move || store.chunk_in_sequence(digest, &disk.chunks()[place + 1..]);
                    let bytes = api
                        .on_store("read-chunk", read)
                        .await?
                        .map_err(|err| status::internal_error(&err))?;
                    if !send(Content::Data(bytes.into())).await {
                        return Ok(());
                    }
                }
                if zeros > 0 && !send(Content::ZeroBytes(zeros)).await {
                    return Ok(());
                }
                if let Some(footer) = footer {
                    send(Content::Data(footer.to_vec().into())).await;
                }
                Ok(())
            },
        )))
    }
}

impl ImagesApi {
    /// The one of the farm's keys that signed a provenance, or else the current key.
    async fn key_of_image(&self, provenance: Option<Digest>) -> Result<VerifyingKey, Status> {
        let keys = self.secrets.public_keys().await?;
        let Some(blob) = provenance.filter(|_| keys.len() > 1) else {
            return Ok(keys[0]);
        };
        let store = self.artifacts.clone();
        let envelope = self
            .on_store("read-document", move || store.read_blob(blob, SBOM_MAX))
            .await?
            .map_err(|err| status::internal_error(&err))?;
        Ok(dsse::find_signer(&envelope, &keys).unwrap_or(keys[0]))
    }

    fn document(&self, bytes: Vec<u8>) -> ResponseStream<v1::ExportChunk> {
        self.stream("read-document", move |sender| async move {
            let header = Content::Header(v1::ExportHeader {
                size: bytes.len() as u64,
                digest: blake3::hash(&bytes).to_string(),
            });
            let bytes = bytes::Bytes::from(bytes);
            let parts = (0..bytes.len())
                .step_by(PART)
                .map(|at| Content::Data(bytes.slice(at..bytes.len().min(at + PART))));
            for content in std::iter::once(header).chain(parts) {
                let chunk = v1::ExportChunk {
                    content: Some(content),
                };
                if sender.send(Ok(chunk)).await.is_err() {
                    break;
                }
            }
            Ok(())
        })
    }
}

/// Resolves `name`, `name:number`, `name:tag` or `name@channel` among the images of the caller's own teams.
pub(super) fn resolve_image_version<'l>(
    ledger: &'l Ledger,
    text: &str,
    caller: &ApiCaller,
) -> Result<&'l ImageVersion, Status> {
    find_in(ledger, None, text, caller)
}

/// Like [`resolve_image_version`], where a bare name means the image of `team` if it has one.
pub(crate) fn find_in<'l>(
    ledger: &'l Ledger,
    team: Option<&TeamName>,
    text: &str,
    caller: &ApiCaller,
) -> Result<&'l ImageVersion, Status> {
    sharing::refuse_guest(ledger, text, caller)?;
    let key_of = |name: ImageName| caller.key_of(ledger, ScopedKind::Image, team, &name);
    let (name, number) = if let Some((name, channel)) = text.split_once('@') {
        let name = key_of(parse_required_field("version", name)?)?;
        let channel: ChannelName = parse_required_field("version", channel)?;
        let image = ledger.images().get(&name);
        let number = image.and_then(|image| image.channels.get(&channel));
        (name, number.copied())
    } else if let Some((name, tag)) = text.split_once(':') {
        match parse_required_field::<VersionRef>("version", text) {
            Ok(VersionRef { image, number }) => (key_of(image)?, Some(number)),
            Err(invalid) => {
                let name = name.parse().ok().and_then(|name| key_of(name).ok());
                let tagged = name.and_then(|name| ledger.version_of_tag(&name, tag));
                let tagged = tagged.filter(|version| caller.can_view(&version.team));
                return tagged.ok_or(invalid);
            }
        }
    } else {
        let name = key_of(parse_required_field("version", text)?)?;
        let newest = ledger.images().get(&name).map(|image| image.newest);
        (name, newest)
    };
    let missing = || {
        let image = ledger.images().get(&name);
        if image.is_some_and(|image| caller.finds("image", text, &image.team)) {
            return status::not_found("image version", text);
        }
        let visible_images = ledger.images().iter();
        let visible_images = visible_images.filter(|(_, image)| caller.can_view(&image.team));
        let names = visible_images.map(|(name, _)| name.to_string());
        status::not_found_near("image", name.as_ref(), names)
    };
    let number = number.ok_or_else(missing)?;
    let version = VersionRef {
        image: name.clone(),
        number,
    };
    let version = ledger.versions().get(&version);
    let version = version.filter(|version| caller.finds("image", text, &version.team));
    version.ok_or_else(missing)
}
