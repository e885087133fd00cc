//! Marketplace images and the terms of their purchase plans.

use http::Method;
use oast_model::azure::PurchasePlan;

use super::machines::VERSION;
use crate::call::{ArmCall, ArmName};
use crate::problem::AzureError;

/// Reads a version of an image, given as publisher, offer and SKU. Without a version it lists
/// them all, as a bare array.
pub fn get_image_versions(
    subscription: &ArmName,
    region: &str,
    image: [&str; 3],
    version: Option<&str>,
) -> Result<ArmCall, AzureError> {
    let [publisher, offer, sku] = image.map(ArmName::new);
    let version = version.map(ArmName::new).transpose()?;
    let target = format!(
        "/subscriptions/{subscription}/providers/Microsoft.Compute/locations/{}/publishers/{}\
         /artifacttypes/vmimage/offers/{}/skus/{}/versions{}?{VERSION}",
        ArmName::new(region)?,
        publisher?,
        offer?,
        sku?,
        version
            .map(|version| format!("/{version}"))
            .unwrap_or_default(),
    );
    Ok(ArmCall::new(Method::GET, target))
}

/// Reads whether the subscription has accepted the terms of a plan: `properties.accepted`.
pub fn get_agreement(subscription: &ArmName, plan: &PurchasePlan) -> Result<ArmCall, AzureError> {
    let [publisher, offer, name] = [&plan.publisher, &plan.product, &plan.name].map(ArmName::new);
    let target = format!(
        "/subscriptions/{subscription}/providers/Microsoft.MarketplaceOrdering/offerTypes\
         /virtualmachine/publishers/{}/offers/{}/plans/{}/agreements/current\
         ?api-version=2021-01-01",
        publisher?, offer?, name?,
    );
    Ok(ArmCall::new(Method::GET, target))
}
