//! Everything that depends on a task's kind: its order, its output, and the rules for its lease,
//! worker, secrets and artifacts.
//!
//! No match here has a wildcard, so a new kind does not compile until each rule is decided for it.
//! CONTRIBUTING.md has the checklist.

#![deny(
    clippy::wildcard_enum_match_arm,
    clippy::match_wildcard_for_single_variants
)]

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{
    BatchAction, BatchOrder, BatchOutput, CommandEnd, CommandOrder, CommandTask, CopyRemoval,
    NamedImage, RunOrigin, SourceOutput,
};
use crate::azure::route::FastCopies;
use crate::bake::{BakedImage, CachedLayer, ScanResult, TrustScope};
use crate::digest::Digest;
use crate::feature::Feature;
use crate::fleet::DeployImage;
use crate::names::{ImageName, RegionName, SecretName, TeamName};
use crate::pipeline::{BakeSpec, BootTest, ImagePins, RolloutGate, StageName, TestSpec};
use crate::release::ReleaseSettings;
use crate::resource;
use crate::units::TimeSpan;
use oast_types::artifact::ArtifactRef;

/// Whether a task affects only its attempt's own resources or shared ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LeaseClass {
    /// Continues until its deadline, even without a quorum.
    Private,
    /// Stops making changes before its lease can expire.
    Shared,
}

/// Which secrets a task may receive, of those that its order names.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretAccess {
    /// None.
    Denied,
    /// The credentials that its repository declares. The task runs no code of the team.
    RepositoryCredentials,
    /// The team's secrets, within their limits to branches and pipelines. The task runs the team's
    /// code, so repository credentials and webhook secrets are withheld.
    TeamSecrets,
    /// The secret versions of the release that it delivers, and none of the team's.
    FleetSecrets,
}

/// Where a task runs best, because its data or its targets are there.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TaskLocality {
    /// On any worker.
    Anywhere,
    /// On the worker that baked the image's newest version.
    PreviousVersion,
    /// On the worker that baked the run's image.
    BakedImage,
    /// In a region of its fleet.
    FleetRegion,
}

/// The rules for all tasks of one kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KindPolicy {
    /// The kind's name, which is also the capability that a worker needs.
    pub capability: &'static str,
    /// The feature that introduced the kind; `None` if every worker knows it.
    pub feature: Option<Feature>,
    /// What the holder of its lease may do without a quorum.
    pub lease: LeaseClass,
    /// The secrets that it may receive.
    pub secrets: SecretAccess,
    /// Whether it may read the layer cache, besides the artifacts of its order.
    pub reads_layer_cache: bool,
    /// Where it runs best.
    pub locality: TaskLocality,
    /// Whether it waits on the worker until an earlier task's threads have left a slot.
    pub waits_for_slot: bool,
    /// Whether its log is divided into steps.
    pub logs_steps: bool,
    /// Whether it needs the artifact store. If not, it also runs when its log cannot be written.
    pub needs_store: bool,
}

/// Defines [`WorkKind`] from a table of kinds and their policies.
macro_rules! work_kinds {
    ($($(#[$doc:meta])* $kind:ident => $policy:expr,)*) => {
        /// A kind of task without its details: a worker's capability, and a dimension of a team's
        /// share.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum WorkKind {
            $($(#[$doc])* $kind,)*
        }

        /// The number of kinds of task.
        pub const KINDS: usize = [$(WorkKind::$kind),*].len();

        impl WorkKind {
            /// Every kind, in the order of [`WorkKind::index`].
            pub const ALL: [WorkKind; KINDS] = [$(WorkKind::$kind),*];
            /// The capability of every kind.
            pub const CAPABILITIES: [&'static str; KINDS] = [$(WorkKind::$kind.as_str()),*];

            /// The rules for tasks of this kind.
            pub const fn policy(self) -> KindPolicy {
                match self {
                    $(WorkKind::$kind => $policy,)*
                }
            }
        }
    };
}

work_kinds! {
    /// Turns a commit into a source tree.
    Source => KindPolicy {
        capability: "source",
        feature: None,
        lease: LeaseClass::Private,
        secrets: SecretAccess::RepositoryCredentials,
        reads_layer_cache: false,
        locality: TaskLocality::Anywhere,
        waits_for_slot: true,
        logs_steps: false,
        needs_store: true,
    },
    /// Builds an image from steps.
    Bake => KindPolicy {
        capability: "bake",
        feature: None,
        lease: LeaseClass::Private,
        secrets: SecretAccess::TeamSecrets,
        reads_layer_cache: true,
        locality: TaskLocality::PreviousVersion,
        waits_for_slot: true,
        logs_steps: true,
        needs_store: true,
    },
    /// Tests the image.
    Test => KindPolicy {
        capability: "test",
        feature: None,
        lease: LeaseClass::Private,
        secrets: SecretAccess::Denied,
        reads_layer_cache: false,
        locality: TaskLocality::BakedImage,
        waits_for_slot: true,
        logs_steps: true,
        needs_store: true,
    },
    /// Copies the image.
    Publish => KindPolicy {
        capability: "publish",
        feature: None,
        lease: LeaseClass::Private,
        secrets: SecretAccess::Denied,
        reads_layer_cache: false,
        locality: TaskLocality::BakedImage,
        waits_for_slot: true,
        logs_steps: false,
        needs_store: true,
    },
    /// Replaces or restarts instances, or runs a command in a temporary one.
    Batch => KindPolicy {
        capability: "batch",
        feature: None,
        lease: LeaseClass::Shared,
        secrets: SecretAccess::FleetSecrets,
        reads_layer_cache: false,
        locality: TaskLocality::FleetRegion,
        // A batch mostly waits, and one that waited behind a bake would keep instances drained.
        waits_for_slot: false,
        logs_steps: false,
        needs_store: false,
    },
}

impl WorkKind {
    /// The kind's name.
    pub const fn as_str(self) -> &'static str {
        self.policy().capability
    }

    /// Its index in [`WorkKind::ALL`].
    pub const fn index(self) -> usize {
        self as usize
    }
}

/// What a task does. Details are taken from its owner when it is assigned.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TaskKind {
    /// Turns a commit into a content-addressed tree and a pipeline revision.
    Source,
    /// Builds layers and an image from steps.
    Bake,
    /// Tests the image.
    Test,
    /// Copies the image to a region.
    Publish(Option<RegionName>),
    /// Replaces or restarts instances.
    Batch(BatchOrder),
    /// Deletes the copies of a deleted version. It needs the capability that made them. Since
    /// cluster version 4.
    Unpublish(Box<CopyRemoval>),
    /// Completes the full replica in a region. Since [`Feature::FastCopies`].
    Replicate(Option<RegionName>),
    /// One stage of a command in a temporary instance. It needs the capability that changes
    /// instances. Since [`Feature::FleetCommands`].
    Command(Box<CommandTask>),
}

impl TaskKind {
    /// The kind without its details.
    pub const fn work(&self) -> WorkKind {
        match self {
            TaskKind::Source => WorkKind::Source,
            TaskKind::Bake => WorkKind::Bake,
            TaskKind::Test => WorkKind::Test,
            TaskKind::Publish(_) | TaskKind::Replicate(_) | TaskKind::Unpublish(_) => {
                WorkKind::Publish
            }
            TaskKind::Batch(_) | TaskKind::Command(_) => WorkKind::Batch,
        }
    }

    /// The rules for tasks of this kind.
    pub const fn policy(&self) -> KindPolicy {
        self.work().policy()
    }

    /// The kind's name.
    pub const fn as_str(&self) -> &'static str {
        self.work().as_str()
    }

    /// What tells this task from others of its kind and owner; empty if there are none.
    pub fn title(&self) -> String {
        match self {
            TaskKind::Source | TaskKind::Bake | TaskKind::Test | TaskKind::Publish(None) => {
                String::new()
            }
            TaskKind::Publish(Some(region)) => region.to_string(),
            TaskKind::Unpublish(removal) => format!("delete the copies of {}", removal.version),
            TaskKind::Command(task) => task.title(),
            TaskKind::Replicate(None) => "full replica".to_owned(),
            TaskKind::Replicate(Some(region)) => format!("{region}, full replica"),
            TaskKind::Batch(order) if order.is_teardown() => {
                format!("delete the scale sets of {}", order.fleet)
            }
            TaskKind::Batch(order) => {
                let action = match &order.action {
                    BatchAction::Deploy(version) => order.revision.of(version).to_string(),
                    BatchAction::Restart => "restart".to_owned(),
                    BatchAction::Hold => "stand by".to_owned(),
                    BatchAction::Remove => "delete".to_owned(),
                };
                format!("{action} on {} of {}", order.instances.len(), order.fleet)
            }
        }
    }

    /// The instances that the task changes. They stay blocked until its worker has let go of them.
    pub const fn batch(&self) -> Option<&BatchOrder> {
        match self {
            TaskKind::Batch(order) => Some(order),
            TaskKind::Source
            | TaskKind::Bake
            | TaskKind::Test
            | TaskKind::Publish(_)
            | TaskKind::Replicate(_)
            | TaskKind::Unpublish(_)
            | TaskKind::Command(_) => None,
        }
    }
}

/// The work that an assignment requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WorkOrder {
    /// Fetch and store the source, and read the pipeline file.
    Source {
        /// The source of the files.
        origin: RunOrigin,
        /// The path of the pipeline file in the source.
        path: String,
        /// The team that the pipeline must name.
        team: TeamName,
        /// Whether to check the pipeline's triggers against this push. False for runs with other
        /// causes.
        check_triggers: bool,
        /// Further commits with which path filters compare a push, because no run has succeeded since.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        compare_with: Vec<String>,
        /// Values given to the run.
        inputs: BTreeMap<String, String>,
        /// The Repository's LFS logins and SSH host keys.
        #[serde(default, skip_serializing_if = "resource::RemoteAccess::is_empty")]
        access: resource::RemoteAccess,
        /// Whether the farm accepts steps that log in as a template's user.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        template_logins: bool,
    },
    /// Build the image.
    Bake {
        /// The recipe, inputs already filled in.
        bake: Box<BakeSpec>,
        /// The source tree.
        tree: Digest,
        /// The trust scope of the resulting layers.
        trust: TrustScope,
        /// Layers of the image's steps that are done.
        done: Vec<CachedLayer>,
        /// Layers of the steps that are done, for each stage that has any.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        done_in_stages: BTreeMap<StageName, Vec<CachedLayer>>,
        /// Name for messages: the image that will be published.
        image: String,
        /// The recipe's images, resolved from their current channels. Missing images are omitted.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        images: Vec<NamedImage>,
        /// Runs every unfinished step without the cache.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        no_cache: bool,
        /// Branch-restricted secrets, with this run's branch. Layers built with one are not shared.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        limited: BTreeMap<SecretName, String>,
        /// Where the image will be published.
        #[serde(default, skip_serializing_if = "crate::azure::is_unset")]
        publish: crate::azure::PublishTargets,
        /// The digests of the registry images that earlier attempts resolved.
        #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
        pins: ImagePins,
    },
    /// Test the image.
    Test {
        /// The tests that it must pass.
        tests: Vec<TestSpec>,
        /// The image.
        image: Box<BakedImage>,
        /// The images that the tests refer to, resolved from their current channels.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        images: Vec<NamedImage>,
        /// The image is already published, so a scanner's rejection is a result and not a failure.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_rescan: bool,
        /// The image goes to Azure, so a test's VM is shaped like Azure's.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        is_for_azure: bool,
    },
    /// Make the image available in a region.
    Publish {
        /// The region; `None` for the worker's own.
        region: Option<RegionName>,
        /// The image.
        image: Box<BakedImage>,
        /// The image name. None from an older leader.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        name: Option<ImageName>,
        /// The tests that the copy must pass on a new VM in its region.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        tests: Vec<BootTest>,
        /// The pipeline's Azure options.
        #[serde(default, skip_serializing_if = "crate::azure::is_unset")]
        azure: Box<crate::azure::AzurePublishOptions>,
    },
    /// Replace or restart instances.
    Batch {
        /// The order.
        order: BatchOrder,
        /// The fleet, with the profile of the release.
        fleet: Box<resource::FleetSpec>,
        /// The version to deploy; none for a restart.
        image: Option<DeployImage>,
        /// Gates that must pass before an instance takes traffic.
        gates: Vec<RolloutGate>,
        /// How long an instance may take to become healthy.
        healthy_deadline: TimeSpan,
        /// The fleet's good version. It is the only one that the provider may use on its own, for
        /// instances that an autoscaler requests.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        good: Option<DeployImage>,
        /// The versions with a guest daemon that the fleet runs or moves between.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        daemons: Vec<crate::fleet::DaemonVersion>,
        /// What the instances receive with `image`, if that version has `app`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        settings: Option<Box<ReleaseSettings>>,
        /// The instances whose evidence the worker stores before it changes them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        failed: Option<Box<super::FailedInstances>>,
        /// The check of each instance, where the provider cannot store it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        checks: Option<Box<crate::fleet::AssignedChecks>>,
    },
    /// Delete a version's copies from the gallery.
    Unpublish {
        /// The copies.
        removal: Box<CopyRemoval>,
        /// The image has no version and no open run, so its empty definitions are deleted too.
        is_image_gone: bool,
    },
    /// Create an instance for a command, run the command, or delete the instance.
    Command(Box<CommandOrder>),
}

impl WorkOrder {
    /// The kind of task that this is the order of.
    pub const fn work(&self) -> WorkKind {
        match self {
            WorkOrder::Source { .. } => WorkKind::Source,
            WorkOrder::Bake { .. } => WorkKind::Bake,
            WorkOrder::Test { .. } => WorkKind::Test,
            WorkOrder::Publish { .. } | WorkOrder::Unpublish { .. } => WorkKind::Publish,
            WorkOrder::Batch { .. } | WorkOrder::Command(_) => WorkKind::Batch,
        }
    }

    /// The secrets that the work names. [`KindPolicy::secrets`] decides which it receives.
    pub fn named_secrets(&self) -> Vec<SecretName> {
        match self {
            WorkOrder::Source { origin, access, .. } => match origin {
                RunOrigin::Git { credentials, .. } => {
                    let logins = access.lfs.iter().map(|login| &login.credentials);
                    let all = credentials.iter().chain(logins);
                    all.map(|used| used.secret.clone()).collect()
                }
                RunOrigin::Upload { .. } => Vec::new(),
            },
            WorkOrder::Bake { bake, .. } => {
                let secrets = bake.all_steps().flat_map(|step| step.action.secrets());
                let names = secrets.map(|secret| secret.name.clone());
                names.chain(bake.registry_secrets()).collect()
            }
            WorkOrder::Test { .. }
            | WorkOrder::Publish { .. }
            | WorkOrder::Batch { .. }
            | WorkOrder::Command(_)
            | WorkOrder::Unpublish { .. } => Vec::new(),
        }
    }

    /// The release that the work delivers to instances. Its secrets come with the lease.
    pub fn settings(&self) -> Option<&ReleaseSettings> {
        match self {
            WorkOrder::Batch { settings, .. } => settings.as_deref(),
            WorkOrder::Command(order) => order.settings.as_ref(),
            WorkOrder::Source { .. }
            | WorkOrder::Bake { .. }
            | WorkOrder::Test { .. }
            | WorkOrder::Publish { .. }
            | WorkOrder::Unpublish { .. } => None,
        }
    }

    /// The published images that the work uses.
    pub fn named_images(&self) -> &[NamedImage] {
        match self {
            WorkOrder::Bake { images, .. } | WorkOrder::Test { images, .. } => images,
            WorkOrder::Source { .. }
            | WorkOrder::Publish { .. }
            | WorkOrder::Batch { .. }
            | WorkOrder::Command(_)
            | WorkOrder::Unpublish { .. } => &[],
        }
    }

    /// The artifacts that the work reads, apart from cached layers.
    pub fn artifacts(&self) -> Vec<ArtifactRef> {
        let mut all: Vec<ArtifactRef> = match self {
            WorkOrder::Source { origin, .. } => match origin {
                RunOrigin::Upload { tree, .. } => vec![ArtifactRef::Tree(*tree)],
                RunOrigin::Git { .. } => Vec::new(),
            },
            WorkOrder::Bake {
                tree,
                done,
                done_in_stages,
                ..
            } => {
                let layers = done.iter().chain(done_in_stages.values().flatten());
                let layers = layers.map(|layer| ArtifactRef::Layer(layer.manifest));
                layers.chain([ArtifactRef::Tree(*tree)]).collect()
            }
            WorkOrder::Test { image, .. } | WorkOrder::Publish { image, .. } => {
                image.artifacts().collect()
            }
            WorkOrder::Unpublish { .. } => Vec::new(),
            WorkOrder::Batch { image, good, .. } => {
                let images = image.iter().chain(good);
                images.flat_map(DeployImage::artifacts).collect()
            }
            WorkOrder::Command(order) => {
                let image = order.image.iter();
                image.flat_map(DeployImage::artifacts).collect()
            }
        };
        let named_image = self.named_images().iter();
        all.extend(named_image.flat_map(|named_image| named_image.image.artifacts()));
        all
    }
}

/// What a task produced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(
    clippy::large_enum_variant,
    reason = "it is always behind the box of `AttemptOutcome::Succeeded`"
)]
pub enum WorkOutput {
    /// The output of a source task.
    Source(Box<SourceOutput>),
    /// The output of a bake.
    Baked(BakedImage),
    /// The output of a test: one line for each check that passed.
    Tested(Vec<String>),
    /// The output of a test with scanners. Their reports are stored with the version.
    Scanned(Vec<ScanResult>),
    /// The output of a publish task, or of one that deletes copies.
    Published,
    /// The output of a batch.
    Batch(BatchOutput),
    /// The output of a publish task that has only started the full replica.
    Replicating(FastCopies),
    /// The output of a command's task. Only the stage that runs the command reports its end.
    Command(Option<CommandEnd>),
}

impl WorkOutput {
    /// The kind of task that produces this output.
    pub const fn work(&self) -> WorkKind {
        match self {
            WorkOutput::Source(_) => WorkKind::Source,
            WorkOutput::Baked(_) => WorkKind::Bake,
            WorkOutput::Tested(_) | WorkOutput::Scanned(_) => WorkKind::Test,
            WorkOutput::Published | WorkOutput::Replicating(_) => WorkKind::Publish,
            WorkOutput::Batch(_) | WorkOutput::Command(_) => WorkKind::Batch,
        }
    }

    /// The artifacts that the output adds to its run.
    pub fn artifacts(&self) -> Vec<ArtifactRef> {
        match self {
            WorkOutput::Source(source) => vec![ArtifactRef::Tree(source.tree)],
            WorkOutput::Baked(image) => image.artifacts().collect(),
            WorkOutput::Scanned(scans) => {
                let reports = scans.iter().map(|scan| scan.report);
                reports.map(ArtifactRef::Blob).collect()
            }
            WorkOutput::Tested(_)
            | WorkOutput::Published
            | WorkOutput::Replicating(_)
            | WorkOutput::Command(_)
            | WorkOutput::Batch(_) => Vec::new(),
        }
    }
}
