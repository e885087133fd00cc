//! The table `[azure]` of a worker's configuration.

use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::path::{Path, PathBuf};

use oast_azure::attestation::AttestationSettings;
use oast_azure::compute::options::merge_tags;
use oast_azure::transport::TrustStoreError;
use oast_azure::{
    ArmName, AzureCredential, AzureError, CloudConfigError, CloudSettings, GroupScope,
};
use oast_daemon::config::TimeSpan;
use oast_model::azure::rules::tag_problem;
use oast_model::pipeline::AzureImageId;
use serde::Deserialize;
use serde_json::Value;

/// The farm's Azure resources and the worker's credentials.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AzureSettings {
    /// Subscription id.
    pub subscription: String,
    /// Resource group in which the farm creates all its resources.
    pub group: String,
    /// Other resource groups of the subscription that hold adopted scale sets. Default none.
    #[serde(default)]
    pub adopt_groups: Vec<String>,
    /// The existing gallery for image versions: a name in `group`, or the ID of any gallery.
    pub gallery: String,
    /// Tags of every resource that the worker creates. Default none.
    #[serde(default)]
    pub tags: BTreeMap<String, String>,
    /// Region for images whose pipeline does not set one.
    pub region: String,
    /// The Azure cloud to use. Default: the public cloud.
    #[serde(default)]
    pub cloud: CloudSettings,
    /// Azure credentials. Default: the managed identity of the worker's machine.
    #[serde(default = "own_identity")]
    pub credential: AzureCredential,
    /// Public SSH key for instances. Azure requires a login, so without a key instances get an
    /// undisclosed password.
    #[serde(default)]
    pub ssh_key: Option<String>,
    /// Id of the subnet for bake and test VMs. Without it, the worker cannot create these VMs.
    #[serde(default)]
    pub subnet: Option<String>,
    /// Sizes for bake and test VMs; the first available one is used. Default: `Standard_D2s_v5`,
    /// `Standard_D2as_v5`.
    #[serde(default = "default_vm_sizes")]
    pub sizes: Vec<String>,
    /// GUID of the default Log Analytics workspace for gates: the template's output `workspaceId`.
    #[serde(default)]
    pub workspace: Option<String>,
    /// Id prefixes, such as a resource group's id, that pipelines may use as a base. Default:
    /// anything the farm can read outside its own group, which holds other teams' images.
    #[serde(default)]
    pub sources: Option<Vec<String>>,
    /// How long to keep a disk snapshot that no bake has used. Default 30d.
    #[serde(default = "default_keep_time")]
    pub keep: TimeSpan,
    /// Additional CA certificates (PEM) to trust, for a TLS-inspecting proxy.
    #[serde(default)]
    pub authorities: Option<PathBuf>,
    /// The certificates with which instances' attested documents are checked. Default: those of
    /// the cloud.
    #[serde(default)]
    pub attestation: AttestationSettings,
    /// Polling interval for fleets. Default 10s, which is close to Azure's rate limit.
    #[serde(default = "poll_interval", alias = "look_every")]
    pub poll_interval: TimeSpan,
    /// Minimum polling interval for an operation. Default 4s, which Azure's rate limits can
    /// sustain.
    #[serde(default = "operation_poll_interval", alias = "operation_every")]
    pub operation_poll_interval: TimeSpan,
    /// This subscription's rate limits as a multiple of the published ones; Azure raises them on
    /// request. Default and minimum 1. Must match on all workers of a subscription.
    #[serde(default = "as_published")]
    pub limits_factor: NonZeroU32,
}

pub(crate) fn own_identity() -> AzureCredential {
    AzureCredential::ManagedIdentity { identity: None }
}

fn default_vm_sizes() -> Vec<String> {
    ["Standard_D2s_v5", "Standard_D2as_v5"]
        .map(str::to_owned)
        .into()
}

fn default_keep_time() -> TimeSpan {
    TimeSpan::from_secs(30 * 24 * 3600)
}

fn poll_interval() -> TimeSpan {
    TimeSpan::from_secs(10)
}

fn operation_poll_interval() -> TimeSpan {
    TimeSpan::from_secs(4)
}

fn as_published() -> NonZeroU32 {
    NonZeroU32::MIN
}

/// The table cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum SettingsError {
    /// A key is missing, unknown or of another type.
    #[error("cannot read [azure] in the worker's configuration")]
    Read(#[source] serde_json::Error),
    /// The same in the table `azure` of a key vault.
    #[error("cannot read a key vault's `azure` settings")]
    Vault(#[source] serde_json::Error),
    /// The same in `store_azure`.
    #[error("cannot read `store_azure`")]
    Store(#[source] serde_json::Error),
    /// The URL of the artifact store's container.
    #[error(transparent)]
    Container(#[from] oast_azure::container::ContainerUrlError),
    /// The threads that talk to the storage account.
    #[error("cannot start the storage account client's threads")]
    Threads(#[source] std::io::Error),
    /// The same in a member's `[export]`.
    #[error("cannot read `export.azure`")]
    Export(#[source] serde_json::Error),
    /// The data collection rule of a member's `[export]`.
    #[error("cannot use `export.endpoint` and `export.rule`")]
    Rule(#[source] oast_azure::ingest::IngestionError),
    /// An address of the cloud.
    #[error("cannot read azure.cloud")]
    Cloud(#[from] CloudConfigError),
    /// A name.
    #[error("cannot use azure.{field}")]
    Name {
        /// Which.
        field: &'static str,
        /// Why not.
        #[source]
        problem: AzureError,
    },
    /// A tag, with the rule that it breaks.
    #[error("cannot use `{0}` in azure.tags: {1}")]
    Tag(String, &'static str),
    /// The file with certificates.
    #[error("cannot read {path} (azure.authorities)")]
    Authorities {
        /// Which.
        path: PathBuf,
        /// Why not.
        #[source]
        err: std::io::Error,
    },
    /// A file of `attestation`.
    #[error("cannot use azure.attestation")]
    Attestation(#[source] oast_tls::FileError),
    /// TLS.
    #[error("cannot prepare connections to Azure")]
    Pool(#[from] TrustStoreError),
}

impl AzureSettings {
    /// Reads the table.
    ///
    /// # Errors
    /// A key is missing, unknown or has the wrong type.
    pub fn read(table: &Value) -> Result<AzureSettings, SettingsError> {
        let settings = AzureSettings::deserialize(table).map_err(SettingsError::Read)?;
        for (name, value) in &settings.tags {
            if let Some(problem) = tag_problem(name, value) {
                return Err(SettingsError::Tag(name.clone(), problem));
            }
        }
        Ok(settings)
    }

    /// The worker's tags, overridden by those of a pipeline or fleet.
    pub(crate) fn tags_with(&self, own: &BTreeMap<String, String>) -> BTreeMap<String, String> {
        let mut tags = self.tags.clone();
        merge_tags(&mut tags, own);
        tags
    }

    /// The resource group and the name of the gallery.
    pub(crate) fn gallery(&self) -> Result<(GroupScope, ArmName), SettingsError> {
        let invalid = |problem| SettingsError::Name {
            field: "gallery",
            problem,
        };
        let parts: Vec<&str> = self.gallery.split('/').collect();
        if let ["", _, subscription, _, group, _, _, _, name] = parts[..] {
            let scope = GroupScope::new(subscription, group).map_err(invalid)?;
            let name = ArmName::new(name).map_err(invalid)?;
            if scope
                .compute("galleries", &name)
                .eq_ignore_ascii_case(&self.gallery)
            {
                return Ok((scope, name));
            }
        }
        Ok((
            self.scope()?,
            ArmName::new(&*self.gallery).map_err(invalid)?,
        ))
    }

    /// The reason why a pipeline may not use this image as its base, or None if it may.
    pub(crate) fn source_rejection(&self, image: &AzureImageId) -> Option<String> {
        let AzureImageId::Id(id) = image else {
            return None;
        };
        let id = id.to_lowercase();
        let begins = |with: &str| {
            let with = with.trim_end_matches('/').to_lowercase();
            let rest = id.strip_prefix(&with);
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        let own = format!(
            "/subscriptions/{}/resourceGroups/{}",
            self.subscription, self.group
        );
        let mut sources = self.sources.iter().flatten();
        if sources.any(|source| begins(source)) {
            return None;
        }
        let way =
            "ask an operator to add it to `sources` under [azure] in the workers' configuration";
        if begins(&own) || begins(&self.gallery) {
            return Some(format!(
                "it is in the farm's own resource group or gallery, which also contains other \
                 teams' images; either refer to your own image with `from: {{ image: NAME, \
                 channel: \
                 stable }}`, or {way}"
            ));
        }
        self.sources.as_ref().map(|_| way.to_owned())
    }

    /// Subscription and group.
    pub(crate) fn scope(&self) -> Result<GroupScope, SettingsError> {
        GroupScope::new(&self.subscription, &self.group).map_err(|problem| SettingsError::Name {
            field: "subscription or azure.group",
            problem,
        })
    }

    /// The resource groups that can hold scale sets, the farm's own first.
    pub(crate) fn fleet_scopes(&self) -> Result<Vec<GroupScope>, SettingsError> {
        let mut scopes = vec![self.scope()?];
        for group in &self.adopt_groups {
            if !scopes
                .iter()
                .any(|scope| scope.group.as_str().eq_ignore_ascii_case(group))
            {
                let scope = GroupScope::new(&self.subscription, group);
                scopes.push(scope.map_err(|problem| SettingsError::Name {
                    field: "adopt_groups",
                    problem,
                })?);
            }
        }
        Ok(scopes)
    }

    pub(crate) fn authorities(&self) -> Result<Vec<u8>, SettingsError> {
        read_authorities(self.authorities.as_deref())
    }
}

/// Reads the certificates from a file, if one is configured.
pub(crate) fn read_authorities(path: Option<&Path>) -> Result<Vec<u8>, SettingsError> {
    let Some(path) = path else {
        return Ok(Vec::new());
    };
    std::fs::read(path).map_err(|err| SettingsError::Authorities {
        path: path.to_owned(),
        err,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn sources_in_the_farms_own_resource_group_are_refused_unless_listed() {
        let table = |more: Value| {
            let mut table = json!({"subscription": "S1", "group": "farm", "gallery": "oast", "region": "westeurope"});
            if let (Some(table), Value::Object(more)) = (table.as_object_mut(), more) {
                table.extend(more);
            }
            AzureSettings::read(&table).expect("settings")
        };
        let refused = |settings: &AzureSettings, id: &str| {
            settings
                .source_rejection(&AzureImageId::Id(id.to_owned()))
                .is_some()
        };
        let open = table(json!({}));
        let own = "/subscriptions/s1/resourcegroups/FARM/providers/Microsoft.Compute/disks/x";
        let golden = "/subscriptions/s1/resourceGroups/farm-golden/providers/x";
        assert!(refused(&open, own));
        assert!(!refused(&open, golden), "only the beginning is the same");
        let listed = table(json!({"sources": ["/subscriptions/S1/resourceGroups/farm-golden/"]}));
        assert!(!refused(&listed, golden));
        assert!(refused(&listed, own));
        assert!(refused(&listed, "/subscriptions/s1/resourceGroups/other/x"));
        let alone = table(json!({"sources": ["/subscriptions/s1/resourceGroups/farm"]}));
        assert!(!refused(&alone, own), "who has one team may say so");
    }

    #[test]
    fn the_polling_intervals_keep_their_earlier_names() {
        for (fleets, operations) in [
            ("poll_interval", "operation_poll_interval"),
            ("look_every", "operation_every"),
        ] {
            let mut table = json!({"subscription": "s", "group": "g", "gallery": "oast", "region": "westeurope"});
            table[fleets] = json!("20s");
            table[operations] = json!("8s");
            let settings = AzureSettings::read(&table).expect("settings");
            assert_eq!(settings.poll_interval, TimeSpan::from_secs(20));
            assert_eq!(settings.operation_poll_interval, TimeSpan::from_secs(8));
        }
    }

    #[test]
    fn minimal_settings_are_accepted_and_a_misspelled_key_is_named() {
        let mut table =
            json!({"subscription": "s", "group": "g", "gallery": "oast", "region": "westeurope"});
        let settings = AzureSettings::read(&table).expect("settings");
        assert_eq!(settings.poll_interval, TimeSpan::from_secs(10));
        assert!(matches!(
            settings.credential,
            AzureCredential::ManagedIdentity { identity: None }
        ));
        table["galery"] = json!("x");
        let refused = AzureSettings::read(&table).expect_err("an unknown key");
        let why = std::error::Error::source(&refused).expect("a cause");
        assert!(why.to_string().contains("galery"), "{why}");
    }
}
