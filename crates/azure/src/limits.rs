//! The table of Azure rate limits that each call counts against, and the response headers that
//! correct it.
//!
//! Azure uses token buckets: a call takes a token from every bucket that applies, or is rejected
//! with 429 without taking any. A bucket belongs to a resource, to a subscription in one region, or
//! (for Resource Manager) to a principal in a subscription. This module provides what a farm-wide
//! budget needs to know before a call is sent.
//!
//! The figures are from Microsoft Learn: "Compute throttling limits" (token buckets of May 2024:
//! refill per minute, burst) and "Understand how Azure Resource Manager throttles requests" (reads
//! 25/s, 250; writes and deletes 10/s, 200). The limits named `…3Min` are windows seen in
//! `x-ms-ratelimit-remaining-resource` in recorded traffic, modelled here as a refill over three
//! minutes. The names of the other buckets are not published; the headers correct a bucket only if
//! the names match.

use http::HeaderMap;

/// The scope of a bucket.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketOwner {
    /// One resource or operation.
    Resource,
    /// A subscription in one region.
    Region,
    /// One principal in a subscription.
    Principal,
}

/// A published limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PublishedLimit {
    /// The name used in the headers, where known.
    pub name: &'static str,
    /// The bucket's scope.
    pub owner: BucketOwner,
    /// Tokens refilled per minute.
    pub per_minute: u32,
    /// The bucket's capacity.
    pub burst: u32,
}

const fn per_resource_limit(name: &'static str, per_minute: u32, burst: u32) -> PublishedLimit {
    let owner = BucketOwner::Resource;
    PublishedLimit {
        name,
        owner,
        per_minute,
        burst,
    }
}

const fn per_region_limit(name: &'static str, per_minute: u32, burst: u32) -> PublishedLimit {
    let owner = BucketOwner::Region;
    PublishedLimit {
        name,
        owner,
        per_minute,
        burst,
    }
}

const fn per_principal_limit(name: &'static str, per_minute: u32, burst: u32) -> PublishedLimit {
    let owner = BucketOwner::Principal;
    PublishedLimit {
        name,
        owner,
        per_minute,
        burst,
    }
}

/// The categories of calls that rate limits distinguish.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallCategory {
    /// A machine is read.
    MachineGet,
    /// Machines are listed.
    MachineList,
    /// A PUT of a machine, which creates or updates it.
    MachinePut,
    /// A machine is written or acted on.
    MachineUpdate,
    /// A machine is deleted.
    MachineDelete,
    /// A scale set is read.
    SetGet,
    /// Instances are listed, or the instance view of a set is read.
    SetView,
    /// Scale sets are listed.
    SetList,
    /// A PUT of a scale set, which creates or updates it.
    SetPut,
    /// A scale set is written or acted on.
    SetUpdate,
    /// A scale set is deleted.
    SetDelete,
    /// An instance is read.
    InstanceGet,
    /// An instance is written or acted on.
    InstanceUpdate,
    /// An instance is deleted.
    InstanceDelete,
    /// An operation is polled.
    OperationGet,
    /// A disk or snapshot is written.
    DiskWrite,
    /// A gallery version is written.
    VersionWrite,
    /// Any other call: only the Resource Manager counts it.
    Other,
}

impl CallCategory {
    fn name(self) -> &'static str {
        match self {
            CallCategory::MachineGet => "machine_get",
            CallCategory::MachineList => "machine_list",
            CallCategory::MachinePut | CallCategory::MachineUpdate => "machine_update",
            CallCategory::MachineDelete => "machine_delete",
            CallCategory::SetGet => "scale_set_get",
            CallCategory::SetView | CallCategory::SetList => "scale_set_view",
            CallCategory::SetPut | CallCategory::SetUpdate => "scale_set_update",
            CallCategory::SetDelete => "scale_set_delete",
            CallCategory::InstanceGet => "instance_get",
            CallCategory::InstanceUpdate => "instance_update",
            CallCategory::InstanceDelete => "instance_delete",
            CallCategory::OperationGet => "operation_get",
            CallCategory::DiskWrite => "disk_write",
            CallCategory::VersionWrite => "image_version_write",
            CallCategory::Other => "other",
        }
    }
}

/// All categories.
#[cfg(test)]
const DOINGS: [CallCategory; 18] = [
    CallCategory::MachinePut,
    CallCategory::SetList,
    CallCategory::SetPut,
    CallCategory::MachineGet,
    CallCategory::MachineList,
    CallCategory::MachineUpdate,
    CallCategory::MachineDelete,
    CallCategory::SetGet,
    CallCategory::SetView,
    CallCategory::SetUpdate,
    CallCategory::SetDelete,
    CallCategory::InstanceGet,
    CallCategory::InstanceUpdate,
    CallCategory::InstanceDelete,
    CallCategory::OperationGet,
    CallCategory::DiskWrite,
    CallCategory::VersionWrite,
    CallCategory::Other,
];

/// Refill in the recorded windows of three minutes.
const THREE_MINUTES: u32 = 3;

/// The Compute limits that a category counts against.
fn compute_limits(doing: CallCategory) -> &'static [PublishedLimit] {
    const VM_UPDATE: &[PublishedLimit] = &[
        per_region_limit("UpdateVMSubscriptionMaximum", 500, 1500),
        per_resource_limit("UpdateVMResource", 4, 12),
    ];
    const VM_DELETE: &[PublishedLimit] = &[
        per_region_limit("DeleteVMSubscriptionMaximum", 500, 1500),
        per_resource_limit("DeleteVMResource", 4, 12),
    ];
    const VM_CREATE: &[PublishedLimit] = &[
        per_region_limit("PutVMSubscriptionMaximum", 500, 1500),
        per_resource_limit("PutVMResource", 4, 12),
    ];
    const VM_GET: &[PublishedLimit] = &[
        per_region_limit("LowCostGetSubscriptionMaximum", 8000, 24000),
        per_resource_limit("LowCostGetResource", 12, 36),
    ];
    const VM_LIST: &[PublishedLimit] =
        &[per_region_limit("HighCostGetSubscriptionMaximum", 300, 900)];
    const SET_CREATE: &[PublishedLimit] = &[
        per_region_limit("PutVMScaleSetSubscriptionMaximum", 125, 375),
        per_resource_limit("PutVMScaleSetResource", 4, 12),
    ];
    const SET_UPDATE: &[PublishedLimit] = &[
        per_region_limit("UpdateVMScaleSetSubscriptionMaximum", 500, 1500),
        per_resource_limit("UpdateVMScaleSetResource", 4, 12),
    ];
    const SET_DELETE: &[PublishedLimit] = &[
        per_region_limit("DeleteVMScaleSetSubscriptionMaximum", 175, 525),
        per_resource_limit("DeleteVMScaleSetResource", 4, 12),
    ];
    const SET_GET: &[PublishedLimit] = &[
        per_region_limit("GetVMScaleSetSubscriptionMaximum", 800, 2400),
        per_resource_limit("GetVMScaleSetResource", 12, 36),
    ];
    const SET_VIEW: &[PublishedLimit] = &[
        per_region_limit("HighCostGetVMScaleSetSubscriptionMaximum", 360, 1080),
        per_resource_limit("HighCostGetVMScaleSetResource", 10, 30),
    ];
    const INSTANCE_UPDATE: &[PublishedLimit] = &[
        per_region_limit("UpdateVMScaleSetVMSubscriptionMaximum", 500, 1500),
        per_resource_limit("UpdateVMScaleSetVMResource", 4, 12),
    ];
    const INSTANCE_DELETE: &[PublishedLimit] = &[
        per_region_limit("DeleteVMScaleSetVMSubscriptionMaximum", 500, 1500),
        per_resource_limit("DeleteVMScaleSetVMResource", 4, 12),
    ];
    const INSTANCE_GET: &[PublishedLimit] = &[
        per_region_limit("GetVMScaleSetVMSubscriptionMaximum", 2000, 6000),
        per_resource_limit("GetVMScaleSetVMResource", 12, 36),
    ];
    const OPERATION_GET: &[PublishedLimit] = &[
        per_region_limit("GetOperationSubscriptionMaximum", 5000, 15000),
        per_resource_limit("GetOperationResource", 15, 45),
    ];
    // Only Azure knows whether a PUT creates or updates, so it is charged to both policies.
    const VM_PUT: &[PublishedLimit] = &[VM_CREATE[0], VM_UPDATE[0], VM_UPDATE[1], VM_CREATE[1]];
    const SET_PUT: &[PublishedLimit] =
        &[SET_CREATE[0], SET_UPDATE[0], SET_UPDATE[1], SET_CREATE[1]];
    const DISK_WRITE: &[PublishedLimit] = &[per_region_limit(
        "CreateUpdateDisks3Min",
        1000 / THREE_MINUTES,
        1000,
    )];
    const VERSION_WRITE: &[PublishedLimit] = &[per_region_limit(
        "CreateUpdateGalleryImageVersion3Min",
        375 / THREE_MINUTES,
        375,
    )];
    match doing {
        CallCategory::MachineGet => VM_GET,
        CallCategory::MachineList => VM_LIST,
        CallCategory::MachinePut => VM_PUT,
        CallCategory::SetPut => SET_PUT,
        CallCategory::SetList => &SET_VIEW[..1],
        CallCategory::MachineUpdate => VM_UPDATE,
        CallCategory::MachineDelete => VM_DELETE,
        CallCategory::SetGet => SET_GET,
        CallCategory::SetView => SET_VIEW,
        CallCategory::SetUpdate => SET_UPDATE,
        CallCategory::SetDelete => SET_DELETE,
        CallCategory::InstanceGet => INSTANCE_GET,
        CallCategory::InstanceUpdate => INSTANCE_UPDATE,
        CallCategory::InstanceDelete => INSTANCE_DELETE,
        CallCategory::OperationGet => OPERATION_GET,
        CallCategory::DiskWrite => DISK_WRITE,
        CallCategory::VersionWrite => VERSION_WRITE,
        CallCategory::Other => &[],
    }
}

/// The Resource Manager limit that every call with this method counts against.
fn manager_limit(method: &http::Method) -> PublishedLimit {
    match *method {
        http::Method::GET | http::Method::HEAD => {
            per_principal_limit("subscription-reads", 25 * 60, 250)
        }
        http::Method::DELETE => per_principal_limit("subscription-deletes", 10 * 60, 200),
        _ => per_principal_limit("subscription-writes", 10 * 60, 200),
    }
}

/// A bucket that a call takes one token from.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChargedBucket {
    /// The limit.
    pub limit: PublishedLimit,
    /// The owner: a resource path or subscription id, in lower case.
    pub of: String,
}

/// The buckets that a call is charged to, given its method and target (a path with its query, or a
/// link from a response). An unknown call is charged only to Resource Manager's bucket.
///
/// Azure counts each region separately, but a request's URL does not name the region. All regions
/// therefore share one budget, which is slower than necessary and never causes a 429.
#[must_use]
pub fn charged_buckets(method: &http::Method, target: &str) -> Vec<ChargedBucket> {
    let about = CallTarget::of(method, target);
    let manager = manager_limit(method);
    std::iter::once(&manager)
        .chain(compute_limits(about.doing))
        .map(|limit| ChargedBucket {
            limit: *limit,
            of: match limit.owner {
                BucketOwner::Resource => about.resource.clone(),
                BucketOwner::Region | BucketOwner::Principal => about.subscription.clone(),
            },
        })
        .collect()
}

/// A low-cardinality name for a call's operation, used as a metrics label.
#[must_use]
pub fn operation_label(method: &http::Method, target: &str) -> &'static str {
    CallTarget::of(method, target).doing.name()
}

/// A call's category and target, in lower case.
struct CallTarget {
    doing: CallCategory,
    subscription: String,
    resource: String,
}

impl CallTarget {
    fn of(method: &http::Method, target: &str) -> CallTarget {
        let target = target.to_ascii_lowercase();
        let (path, _) = target.split_once('?').unwrap_or((&target, ""));
        // A link has a scheme and a host before its path.
        let path = match path.split_once("://") {
            Some((_, rest)) => rest.find('/').map_or("", |at| &rest[at..]),
            None => path,
        };
        let mut parts = path.split('/').filter(|part| !part.is_empty());
        let subscription = match parts.next() {
            Some("subscriptions") => parts.next().unwrap_or_default(),
            _ => "",
        };
        let compute = "/providers/microsoft.compute/";
        let Some((scope, inside)) = path.split_once(compute) else {
            return CallTarget {
                doing: CallCategory::Other,
                subscription: subscription.to_owned(),
                resource: path.to_owned(),
            };
        };
        let inside: Vec<&str> = inside.split('/').filter(|part| !part.is_empty()).collect();
        let (doing, depth) = categorize_call(method, &inside);
        let depth = depth.min(inside.len());
        CallTarget {
            doing,
            subscription: subscription.to_owned(),
            resource: format!("{scope}{compute}{}", inside[..depth].join("/")),
        }
    }
}

/// Categorizes a call to `path`, which alternates between types and names. Also returns how much of
/// the path identifies the owner.
fn categorize_call(method: &http::Method, path: &[&str]) -> (CallCategory, usize) {
    let read = matches!(*method, http::Method::GET | http::Method::HEAD);
    let delete = *method == http::Method::DELETE;
    let pick = |on_read, on_delete, on_update| match (read, delete) {
        (true, _) => on_read,
        (_, true) => on_delete,
        _ => on_update,
    };
    match path {
        [
            "locations",
            _,
            "operations" | "diskoperations" | "capsoperations",
            ..,
        ] => (CallCategory::OperationGet, path.len()),
        ["virtualmachines"] => (CallCategory::MachineList, 1),
        ["virtualmachines", _] if *method == http::Method::PUT => (CallCategory::MachinePut, 2),
        ["virtualmachines", _, "deallocate" | "simulateeviction"] => {
            (CallCategory::MachineDelete, 2)
        }
        ["virtualmachines", _] => {
            let doing = pick(
                CallCategory::MachineGet,
                CallCategory::MachineDelete,
                CallCategory::MachineUpdate,
            );
            (doing, 2)
        }
        // Another provider's resource on a VM or set, such as a rule association, is not Compute's.
        [_, _, "providers", ..] => (CallCategory::Other, path.len()),
        // Actions, Run Commands and extensions are updates of the machine.
        ["virtualmachines", _, ..] => {
            let doing = pick(
                CallCategory::MachineGet,
                CallCategory::MachineUpdate,
                CallCategory::MachineUpdate,
            );
            (doing, 2)
        }
        ["virtualmachinescalesets"] => (CallCategory::SetList, 1),
        ["virtualmachinescalesets", _] if *method == http::Method::PUT => (CallCategory::SetPut, 2),
        [
            "virtualmachinescalesets",
            _,
            "instanceview" | "virtualmachines",
        ] => (CallCategory::SetView, 2),
        ["virtualmachinescalesets", _, "deallocate" | "poweroff"] => (CallCategory::SetDelete, 2),
        [
            "virtualmachinescalesets",
            _,
            "virtualmachines",
            _,
            "deallocate" | "poweroff",
        ] => (CallCategory::InstanceDelete, 4),
        ["virtualmachinescalesets", _, "virtualmachines", ..] => {
            let delete = match path.len() {
                4 => CallCategory::InstanceDelete,
                _ => CallCategory::InstanceUpdate,
            };
            (
                pick(
                    CallCategory::InstanceGet,
                    delete,
                    CallCategory::InstanceUpdate,
                ),
                4,
            )
        }
        ["virtualmachinescalesets", _] => (
            pick(
                CallCategory::SetGet,
                CallCategory::SetDelete,
                CallCategory::SetUpdate,
            ),
            2,
        ),
        ["virtualmachinescalesets", _, ..] => (
            pick(
                CallCategory::SetGet,
                CallCategory::SetUpdate,
                CallCategory::SetUpdate,
            ),
            2,
        ),
        ["disks" | "snapshots", _] if !read && !delete => (CallCategory::DiskWrite, 2),
        ["galleries", _, "images", _, "versions", _] if !read && !delete => {
            (CallCategory::VersionWrite, 6)
        }
        _ => (CallCategory::Other, path.len()),
    }
}

/// The remaining tokens of a bucket, as reported in a response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemainingCalls {
    /// The bucket's name, without the provider.
    pub name: String,
    /// The number of tokens remaining.
    pub left: u64,
}

/// The rate-limit headers of a response.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThrottleHeaders {
    /// Remaining tokens in the buckets that the call was charged to.
    pub remaining: Vec<RemainingCalls>,
    /// How many calls this one counted as; 1 if absent.
    pub charge: Option<u64>,
}

/// Parses a response's rate-limit headers. The buckets may be listed in one header or in several.
#[must_use]
pub fn parse_throttle_headers(headers: &HeaderMap) -> ThrottleHeaders {
    let mut account = ThrottleHeaders::default();
    let texts = |name: &'static str| {
        let values = headers.get_all(name).into_iter();
        values.filter_map(|value| value.to_str().ok())
    };
    for part in texts("x-ms-ratelimit-remaining-resource").flat_map(|text| text.split(',')) {
        let Some((policy, left)) = part.rsplit_once(';') else {
            continue;
        };
        let Ok(left) = left.trim().parse() else {
            continue;
        };
        let name = policy.rsplit('/').next().unwrap_or(policy);
        let name = name.trim().to_owned();
        account.remaining.push(RemainingCalls { name, left });
    }
    for (header, name) in [
        (
            "x-ms-ratelimit-remaining-subscription-reads",
            "subscription-reads",
        ),
        (
            "x-ms-ratelimit-remaining-subscription-writes",
            "subscription-writes",
        ),
        (
            "x-ms-ratelimit-remaining-subscription-deletes",
            "subscription-deletes",
        ),
    ] {
        if let Some(left) = texts(header).find_map(|text| text.trim().parse().ok()) {
            let name = name.to_owned();
            account.remaining.push(RemainingCalls { name, left });
        }
    }
    account.charge = texts("x-ms-request-charge").find_map(|text| text.trim().parse().ok());
    account
}

#[cfg(test)]
mod tests {
    use http::{HeaderValue, Method};

    use super::*;

    #[test]
    fn joined_and_repeated_rate_limit_headers_are_parsed() {
        let mut headers = HeaderMap::new();
        let joined =
            "Microsoft.Compute/PutVMScaleSet3Min;119,Microsoft.Compute/PutVMScaleSet30Min;598";
        for value in [
            joined,
            "Microsoft.Compute/VMScaleSetBatchedVMRequests5Min;1198",
        ] {
            headers.append(
                "x-ms-ratelimit-remaining-resource",
                HeaderValue::from_static(value),
            );
        }
        headers.insert(
            "x-ms-ratelimit-remaining-subscription-writes",
            HeaderValue::from_static("197"),
        );
        headers.insert("x-ms-request-charge", HeaderValue::from_static("4"));
        let account = parse_throttle_headers(&headers);
        let said: Vec<(&str, u64)> = account
            .remaining
            .iter()
            .map(|one| (one.name.as_str(), one.left))
            .collect();
        let expected = [
            ("PutVMScaleSet3Min", 119),
            ("PutVMScaleSet30Min", 598),
            ("VMScaleSetBatchedVMRequests5Min", 1198),
            ("subscription-writes", 197),
        ];
        assert_eq!(said, expected);
        assert_eq!(account.charge, Some(4));
    }

    fn named(method: &Method, target: &str) -> Vec<(&'static str, String)> {
        let touched = charged_buckets(method, target).into_iter();
        touched.map(|one| (one.limit.name, one.of)).collect()
    }

    #[test]
    fn every_call_is_charged_to_the_subscription_and_its_resource_buckets() {
        let set = "/subscriptions/S/resourceGroups/G/providers/Microsoft.Compute/virtualMachineScaleSets/Web";
        let owner = set.to_ascii_lowercase();
        let update = [
            ("subscription-writes", "s".to_owned()),
            ("UpdateVMScaleSetSubscriptionMaximum", "s".to_owned()),
            ("UpdateVMScaleSetResource", owner.clone()),
        ];
        assert_eq!(
            named(&Method::PATCH, &format!("{set}?api-version=1")),
            update
        );
        assert_eq!(
            named(&Method::POST, &format!("{set}/manualupgrade?a=1")),
            update
        );
        let view = [
            ("subscription-reads", "s".to_owned()),
            ("HighCostGetVMScaleSetSubscriptionMaximum", "s".to_owned()),
            ("HighCostGetVMScaleSetResource", owner),
        ];
        let next = format!("https://management.azure.com{set}/virtualMachines?%24skiptoken=2");
        assert_eq!(named(&Method::GET, &next), view);
        let poll = "https://h/subscriptions/S/providers/Microsoft.Compute/locations/l/DiskOperations/1?t=2";
        let last = named(&Method::GET, poll).pop().expect("a bucket");
        assert_eq!(last.0, "GetOperationResource");
        assert!(last.1.ends_with("/diskoperations/1"), "{last:?}");
    }

    /// The rates are those of `compute-throttling-limits.md` in MicrosoftDocs/azure-compute-docs.
    #[test]
    fn calls_are_charged_to_the_published_policies() {
        let table: [(&str, &str, &[u32]); 13] = [
            ("GET virtualMachines", "HighCostGet", &[300]),
            (
                "GET virtualMachines/a/instanceView",
                "LowCostGet",
                &[8000, 12],
            ),
            (
                "GET virtualMachines/a/runCommands/b",
                "LowCostGet",
                &[8000, 12],
            ),
            ("PUT virtualMachines/a", "PutVM", &[500, 500, 4, 4]),
            (
                "DELETE virtualMachines/a/runCommands/b",
                "UpdateVM",
                &[500, 4],
            ),
            ("POST virtualMachines/a/deallocate", "DeleteVM", &[500, 4]),
            ("GET SETS", "HighCostGetVMScaleSet", &[360]),
            ("PUT SETS/a", "PutVMScaleSet", &[125, 500, 4, 4]),
            ("PATCH SETS/a", "UpdateVMScaleSet", &[500, 4]),
            ("DELETE SETS/a", "DeleteVMScaleSet", &[175, 4]),
            (
                "GET SETS/a/virtualMachines/7/instanceView",
                "GetVMScaleSetVM",
                &[2000, 12],
            ),
            (
                "POST SETS/a/virtualMachines/7/reimage",
                "UpdateVMScaleSetVM",
                &[500, 4],
            ),
            (
                "DELETE SETS/a/virtualMachines/7",
                "DeleteVMScaleSetVM",
                &[500, 4],
            ),
        ];
        let compute = "/subscriptions/s/resourceGroups/g/providers/Microsoft.Compute";
        for (call, policy, rates) in table {
            let call = call.replace("SETS", "virtualMachineScaleSets");
            let (method, path) = call.split_once(' ').expect("two words");
            let buckets = charged_buckets(
                &method.parse().expect("a method"),
                &format!("{compute}/{path}"),
            );
            let found: Vec<u32> = buckets[1..]
                .iter()
                .map(|one| one.limit.per_minute)
                .collect();
            assert_eq!(found, rates, "{call}");
            assert_eq!(
                buckets[1].limit.name,
                format!("{policy}SubscriptionMaximum"),
                "{call}"
            );
        }
        let skus = "/subscriptions/s/providers/Microsoft.Compute/skus";
        assert_eq!(charged_buckets(&Method::GET, skus).len(), 1);
    }

    #[test]
    fn no_provider_limit_refills_more_per_minute_than_its_burst() {
        for limit in DOINGS.iter().flat_map(|doing| compute_limits(*doing)) {
            assert!(
                limit.per_minute > 0 && limit.per_minute <= limit.burst,
                "{limit:?}"
            );
        }
    }
}
