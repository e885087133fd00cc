//! Managed disks and their SAS URLs. A disk is created empty, from a snapshot or image version, or
//! for an upload.

use serde_json::Value;

use super::models;
use crate::call::{ArmCall, ArmName, GroupScope};
use crate::problem::{AzureError, ErrorClass, ours};
use crate::sdk::capture_call;
use oast_daemon::secret::Secret;

/// Creates or updates a disk.
pub fn put(scope: &GroupScope, name: &ArmName, disk: models::Disk) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let disks = client.disks_client();
        disks
            .create_or_update(&scope.subscription, &scope.group, name, disk)
            .send()
    })
}

/// Updates the given properties of a disk.
pub fn patch(
    scope: &GroupScope,
    name: &ArmName,
    change: models::DiskUpdate,
) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let disks = client.disks_client();
        disks
            .update(&scope.subscription, &scope.group, name, change)
            .send()
    })
}

/// Reads a disk.
pub fn get(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        client
            .disks_client()
            .get(&scope.subscription, &scope.group, name)
            .send()
    })
}

/// Deletes a disk.
pub fn delete(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        client
            .disks_client()
            .delete(&scope.subscription, &scope.group, name)
            .send()
    })
}

/// Lists the disks of a group.
pub fn list(scope: &GroupScope) -> Result<ArmCall, AzureError> {
    capture_call(|client| {
        let disks = client.disks_client();
        let mut pages = disks
            .list_by_resource_group(&scope.subscription, &scope.group)
            .into_stream();
        async move { futures_util::StreamExt::next(&mut pages).await }
    })
}

/// The access that a disk's SAS URL grants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskAccess {
    /// Reading.
    Read,
    /// Writing, to a disk that was created for an upload.
    Write,
}

/// Requests a SAS URL for a disk. A repeated request returns the same URL.
pub fn grant_access(
    scope: &GroupScope,
    name: &ArmName,
    access: DiskAccess,
    seconds: i32,
) -> Result<ArmCall, AzureError> {
    let access = match access {
        DiskAccess::Read => models::grant_access_data::Access::Read,
        DiskAccess::Write => models::grant_access_data::Access::Write,
    };
    let grant_request = models::GrantAccessData::new(access, seconds);
    let call = capture_call(|client| {
        let disks = client.disks_client();
        disks
            .grant_access(&scope.subscription, &scope.group, name, grant_request)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Revokes a disk's SAS URLs, which also completes its upload.
pub fn revoke_access(scope: &GroupScope, name: &ArmName) -> Result<ArmCall, AzureError> {
    let call = capture_call(|client| {
        let disks = client.disks_client();
        disks
            .revoke_access(&scope.subscription, &scope.group, name)
            .send()
    })?;
    Ok(call.idempotent())
}

/// Extracts the SAS URL from the result of [`grant_access`].
///
/// # Errors
/// The result contains no URL.
pub fn granted_sas_url(granted: Option<&Value>) -> Result<Secret<String>, AzureError> {
    let link = granted.and_then(|body| {
        // Recordings of old API versions capitalize this field differently.
        let link = body.get("accessSAS").or_else(|| body.get("accessSas"))?;
        link.as_str()
    });
    link.map(|link| Secret::new(link.to_owned()))
        .ok_or_else(|| {
            AzureError::ours(
                ErrorClass::Permanent,
                ours::UNREADABLE,
                "access was granted without a SAS URL",
            )
        })
}
