//! Disk snapshots, which are the layers of VM bakes.

use serde_json::json;

use super::models;
use crate::call::{ArmCall, ArmName, GroupScope};
use crate::problem::AzureError;
use crate::sdk::capture_call;

/// How a snapshot is stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SnapshotKind {
    /// As changes only, for the layer of a step.
    Incremental,
    /// In full, for a gallery: Azure does not document incremental snapshots as sources.
    Full,
}

/// Snapshots a disk's current state.
pub fn of_disk(
    scope: &GroupScope,
    name: &ArmName,
    location: &str,
    disk_id: &str,
    tags: &serde_json::Value,
    kind: SnapshotKind,
) -> Result<ArmCall, AzureError> {
    let body = json!({
        "location": location,
        "tags": tags,
        "properties": {
            "creationData": {"createOption": "Copy", "sourceResourceId": disk_id},
            "incremental": kind == SnapshotKind::Incremental,
        },
    });
    put(scope, name, super::parse_model(body)?)
}

/// Creates or updates a snapshot.
pub fn put(
    scope: &GroupScope,
    name: &ArmName,
    snapshot: models::Snapshot,
) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let snapshots = client.snapshots_client();
        snapshots
            .create_or_update(&scope.subscription, &scope.group, name, snapshot)
            .send()
    })
}

/// Reads a snapshot.
pub fn get(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let snapshots = client.snapshots_client();
        snapshots
            .get(&scope.subscription, &scope.group, name)
            .send()
    })
}

/// Requests a read-only SAS URL for a snapshot. [`super::disks::granted_sas_url`] extracts it from the result.
pub fn grant_access(
    scope: &GroupScope,
    name: &ArmName,
    seconds: i32,
) -> Result<ArmCall, AzureError> {
    let grant_request =
        models::GrantAccessData::new(models::grant_access_data::Access::Read, seconds);
    let call = capture_call(|client| {
        let snapshots = client.snapshots_client();
        snapshots
            .grant_access(&scope.subscription, &scope.group, name, grant_request)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Revokes a snapshot's SAS URLs.
pub fn revoke_access(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    let call = capture_call(|client| {
        let snapshots = client.snapshots_client();
        snapshots
            .revoke_access(&scope.subscription, &scope.group, name)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Deletes a snapshot.
pub fn delete(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let snapshots = client.snapshots_client();
        snapshots
            .delete(&scope.subscription, &scope.group, name)
            .send()
    })
}

/// Lists the snapshots of a group.
pub fn list(scope: &GroupScope) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let snapshots = client.snapshots_client();
        let mut pages = snapshots
            .list_by_resource_group(&scope.subscription, &scope.group)
            .into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}
