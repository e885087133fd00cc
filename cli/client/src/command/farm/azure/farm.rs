//! Brings the farm itself up: addresses, package, members, the first administrator and a worker.

use std::path::Path;
use std::time::Duration;

use anyhow::Context as _;
use oast_daemon::clock::{Clock as _, SystemClock, with_timeout};
use oast_daemon::exit::ProcessExit;
use oast_http::CidrBlock;
use oast_proto::v1;
use serde_json::{Value, json};

use super::UpArgs;
use super::checks::RegionSizes;
use super::deployment::{self, DeploymentRecord, PlannedDeployment};
use super::keys::{FarmKeys, unusable_ssh_key};
use super::layout::{FarmLayout, last_part};
use super::machines::FarmMachine;
use super::package::{PackageContainer, ServerPackage};
use super::requests::{NETWORK, ResourceManager};
use crate::client::{FarmClient, is_retryable};
use crate::command::farm::operator::init::bootstrap_farm;
use crate::command::farm::pki::members::MembersArgs;
use crate::context::{client_of, saved_contexts, set_current_context};
use crate::fail::CliError;
use crate::output::print_note;

pub(super) const DEFAULT_SIZE: &str = "Standard_D2s_v5";
const ACCESS_NAME: &str = "oast-access";
const FARM_NAME: &str = "oast-farm";
/// Longer than a deployment takes to reach the worker.
const JOIN_TOKEN_LIFE_MS: u64 = 3 * 60 * 60 * 1000;
/// A changed security rule takes up to a minute to apply.
const REACH_MAX: Duration = Duration::from_secs(90);
const ANSWER_MAX: Duration = Duration::from_secs(20);

/// The farm as it is, and what has to change.
pub(super) struct FarmPlan {
    pub(super) layout: FarmLayout,
    pub(super) members: usize,
    pub(super) size: String,
    /// The size that the first member has, if that changes.
    pub(super) earlier_size: Option<String>,
    /// No member exists yet.
    pub(super) is_new: bool,
    pub(super) has_administrator: bool,
    /// The range that may reach the API, and the earlier ones if they change.
    pub(super) from: (String, Option<String>),
    /// The package to install. Without one, the farm keeps its own.
    pub(super) package: Option<ServerPackage>,
    keys: FarmKeys,
    zones: Value,
    machines: Vec<FarmMachine>,
    /// The worker's own VM, once a farm of three members has had one.
    worker: Option<FarmMachine>,
    last: DeploymentRecord,
    rule: Option<Value>,
}

/// A farm that answers.
pub(super) struct ReadyFarm {
    pub(super) context: String,
    pub(super) client: FarmClient,
    /// The first member's URL.
    pub(super) url: String,
    pub(super) outbound_address: String,
}

impl ReadyFarm {
    /// A restored farm would accept the push, and not roll it out.
    pub(super) async fn require_no_hold(&self) -> anyhow::Result<()> {
        let listed = self.client.call(|member| async move {
            let request = v1::ListFleetsRequest::default();
            member.fleets().list_fleets(request).await
        });
        if !listed.await?.awaits_decision {
            return Ok(());
        }
        let held = CliError::failed("the farm is restored, and changes no fleet until you decide");
        Err(held
            .hint("run `oast operator reconcile`, and repeat this command")
            .into())
    }
}

pub(super) fn people_rule(layout: &FarmLayout) -> String {
    let group = layout.resource("Microsoft.Network/networkSecurityGroups", "members");
    format!("{group}/securityRules/people?{NETWORK}")
}

/// The members' public names.
pub(super) async fn member_hosts(
    azure: &ResourceManager,
    layout: &FarmLayout,
) -> anyhow::Result<Vec<String>> {
    let access = DeploymentRecord::read(azure, &layout.group(), ACCESS_NAME).await?;
    access.output("hosts")
}

/// The saved context whose members have this farm's names.
pub(super) fn find_context(layout: &FarmLayout) -> anyhow::Result<Option<String>> {
    let start = format!("https://{}-", layout.label());
    let mut all = saved_contexts()?.into_iter();
    let found =
        all.find(|one| one.has_token && one.addresses.iter().any(|url| url.starts_with(&start)));
    Ok(found.map(|one| one.name))
}

/// The ranges that a security rule admits.
fn admitted_ranges(rule: &Value) -> Vec<&str> {
    let properties = &rule["properties"];
    let several = properties["sourceAddressPrefixes"]
        .as_array()
        .into_iter()
        .flatten();
    let all = several.chain([&properties["sourceAddressPrefix"]]);
    all.filter_map(Value::as_str)
        .filter(|range| !range.is_empty())
        .collect()
}

/// The range for the API. An existing one stays as long as it has the caller.
fn choose_range(
    named: Option<&str>,
    current: &[&str],
    caller: Option<std::net::Ipv4Addr>,
) -> Option<String> {
    let has_caller = |range: &&str| {
        let block = range.parse::<CidrBlock>().ok().zip(caller);
        block.is_none_or(|(block, caller)| block.contains(caller.into()))
    };
    let kept = named.or_else(|| current.iter().copied().find(has_caller));
    kept.map(str::to_owned)
        .or_else(|| Some(format!("{}/32", caller?)))
}

fn has_worker(record: &DeploymentRecord) -> bool {
    record
        .parameter("authorityPin")
        .as_str()
        .is_some_and(|pin| !pin.is_empty())
}

impl FarmPlan {
    /// Only reads.
    pub(super) async fn make(
        azure: &ResourceManager,
        layout: FarmLayout,
        sizes: &RegionSizes,
        wanted: &UpArgs,
        server: Option<&Path>,
    ) -> anyhow::Result<FarmPlan> {
        let last = DeploymentRecord::read(azure, &layout.group(), FARM_NAME).await?;
        let access = DeploymentRecord::read(azure, &layout.group(), ACCESS_NAME).await?;
        let keys = FarmKeys::of(&layout.name, &azure.subscription.id, &layout.id)?;
        let has_administrator = keys.exist() && MembersArgs::read(&keys.folder)?.is_bootstrapped();
        let mut machines = vec![FarmMachine::read(azure, &layout, "member-1").await?];
        let is_new = !machines[0].exists() && !has_administrator;
        let had = access
            .parameter("members")
            .as_u64()
            .and_then(|count| count.try_into().ok());
        if !is_new && had.is_none() {
            let message = format!(
                "the deployment {ACCESS_NAME} is missing from the history of the group {}",
                layout.name
            );
            return Err(CliError::failed(message)
                .hint("deploy `access.json` under that name again")
                .into());
        }
        let members = had.or(wanted.members).unwrap_or(1);
        if wanted.members.is_some_and(|count| count != members) {
            let message = format!(
                "the farm {} was begun with --members {members}",
                layout.name
            );
            return Err(CliError::usage(message)
                .hint("leave --members out, or choose another name with --farm")
                .into());
        }
        for number in 2..=members {
            machines.push(FarmMachine::read(azure, &layout, &format!("member-{number}")).await?);
        }
        let is_lost = |one: &&mut FarmMachine| has_administrator && !one.exists();
        for lost in machines.iter_mut().filter(is_lost) {
            lost.find_left_disk(azure, &layout).await?;
            // A member that has forgotten its votes must not return under its ID.
            if lost.attached_disk.is_none() && members > 1 {
                let message = format!("the VM {} is gone, and so is its data disk", lost.name);
                let hint = "follow \"A VM is gone\" in docs/runbooks/restore-azure.md";
                return Err(CliError::failed(message).hint(hint).into());
            }
        }
        let worker = match members > 1 && has_worker(&last) {
            true => Some(FarmMachine::read(azure, &layout, "worker-1").await?),
            false => None,
        };
        let actual = machines.iter().find_map(|one| one.size.clone());
        let actual = actual.as_deref();
        let size = wanted.site.farm_size.as_deref().or(actual);
        let size = size.or_else(|| last.parameter("memberSize").as_str());
        let size = size.unwrap_or(DEFAULT_SIZE).to_owned();
        let earlier_size = actual.filter(|actual| !actual.eq_ignore_ascii_case(&size));
        let zones = match last.parameter("zones") {
            Value::Null if members > 1 && sizes.has_zones(&size) => json!(["1", "2", "3"]),
            Value::Null => json!([]),
            zones => zones.clone(),
        };
        let rule = azure.get(&people_rule(&layout)).await?;
        let current = rule.as_ref().map(admitted_ranges).unwrap_or_default();
        let from = choose_range(
            wanted.site.from.as_deref(),
            &current,
            azure.caller_address(),
        )
        .ok_or_else(|| {
            CliError::usage("your sign-in does not tell your public IPv4 address")
                .hint("pass it as --from")
        })?;
        let is_admitted = wanted.site.from.is_none() && current.contains(&from.as_str());
        let earlier = Some(current.join(", ")).filter(|all| !all.is_empty() && *all != from);
        let installed = last.parameter("packageSha256").as_str();
        let package = match (&wanted.site.package, installed) {
            (None, Some(_)) => None,
            (named, _) => Some(ServerPackage::load(named.as_deref(), server).await?),
        };
        let mut plan = FarmPlan {
            keys,
            earlier_size: earlier_size.map(str::to_owned),
            machines,
            worker,
            has_administrator,
            package: package.filter(|package| Some(package.sha256.as_str()) != installed),
            from: (from, earlier),
            layout,
            members,
            size,
            is_new,
            zones,
            last,
            rule,
        };
        // The template has room for one range.
        if is_admitted && !plan.needs_deployment() {
            plan.from.1 = None;
        }
        if !plan.keys.exist() && (plan.last.exists() || !is_new) {
            let name = &plan.layout.name;
            let message = format!("the farm {name} exists, and its keys are not on this machine");
            let hint = format!(
                "copy its creator's directory to {}, or choose another name with --farm",
                plan.keys.folder.display()
            );
            return Err(CliError::failed(message).hint(hint).into());
        }
        Ok(plan)
    }

    pub(super) fn keys(&self) -> &FarmKeys {
        &self.keys
    }

    /// Whether the farm's template has to be deployed.
    pub(super) fn needs_deployment(&self) -> bool {
        let is_complete = self.last.has_succeeded() && has_worker(&self.last) && !self.is_new;
        let is_changed = self.package.is_some() || self.earlier_size.is_some();
        !is_complete || is_changed || self.lost_machines().next().is_some()
    }

    /// The VMs that the farm has had, and that are gone.
    pub(super) fn lost_machines(&self) -> impl Iterator<Item = &FarmMachine> {
        let all = self.machines.iter().chain(&self.worker);
        all.filter(|one| self.has_administrator && !one.exists())
    }

    /// Whether the only member has lost its state, so that the template restores a backup.
    pub(super) fn restores(&self) -> bool {
        self.members == 1 && self.lost_machines().any(|one| one.attached_disk.is_none())
    }

    /// The members that a deployment gives the first one's size, each with its own.
    pub(super) fn other_sizes(&self) -> impl Iterator<Item = (&str, &str)> {
        let sized =
            (self.machines.iter()).filter_map(|one| Some((&*one.name, one.size.as_deref()?)));
        sized.filter(|(_, size)| {
            self.earlier_size.is_none() && !size.eq_ignore_ascii_case(&self.size)
        })
    }

    fn private_addresses(&self) -> Vec<String> {
        (0..self.members)
            .map(|index| format!("10.20.0.{}", 11 + index))
            .collect()
    }

    fn access(&self) -> PlannedDeployment {
        PlannedDeployment {
            group: self.layout.group(),
            name: ACCESS_NAME.to_owned(),
            template: deployment::ACCESS,
            parameters: json!({"label": self.layout.label(), "members": self.members, "tags": self.layout.tags}),
            subject: "the farm's addresses",
        }
    }

    fn backups(&self) -> PlannedDeployment {
        let zones: Vec<&Value> = self.zones.get(0).into_iter().collect();
        PlannedDeployment {
            group: self.layout.data_group(),
            name: format!("oast-{}", self.layout.backup_disk()),
            template: deployment::BACKUPS,
            parameters: json!({"name": self.layout.backup_disk(), "zones": zones, "tags": self.layout.tags}),
            subject: "the disk for backups",
        }
    }

    /// With placeholders for its secrets. Parameters that the user has changed since the last one stay.
    fn farm(&self) -> PlannedDeployment {
        let layout = &self.layout;
        let address = |number: usize| {
            format!(
                "{}/providers/Microsoft.Network/publicIPAddresses/{}-{number}",
                layout.group(),
                layout.label()
            )
        };
        let mut parameters = json!({
            "farm": layout.name,
            "fleetGroup": last_part(&layout.fleet_group()),
            "store": "account",
            "exportRecords": true,
            "zones": self.zones,
            "memberAddresses": self.private_addresses(),
            "memberPublicAddresses": Vec::from_iter((1..=self.members).map(address)),
            "backupDisk": format!("{}/providers/Microsoft.Compute/disks/{}", layout.data_group(), self.layout.backup_disk()),
            // Only the ports of load balancers' rules are exposed.
            "publicFrom": "AzureFrontDoor.Backend",
            "publicPorts": "1-65535",
            "sshKey": unusable_ssh_key(),
        });
        for (name, value) in self.last.parameters() {
            parameters[name] = value;
        }
        if self.is_new || self.earlier_size.is_some() {
            parameters["workerSize"] = json!(self.size);
        } else if let Some(size) = self.worker.as_ref().and_then(|one| one.size.as_ref()) {
            parameters["workerSize"] = json!(size);
        }
        parameters["memberSize"] = json!(self.size);
        let machines = || self.machines.iter();
        parameters["stateDiskSizes"] = machines().map(|one| one.disk_gib).collect();
        parameters["stateDisks"] = machines()
            .map(|one| one.attached_disk.as_deref().unwrap_or_default())
            .collect();
        if let Some(package) = &self.package {
            parameters["packageSha256"] = json!(package.sha256);
        }
        parameters["tags"] = json!(layout.tags);
        parameters["peopleFrom"] = json!(self.from.0);
        parameters["package"] = json!("https://package.invalid");
        parameters["memberCertificates"] = json!({"members": vec![""; self.members]});
        PlannedDeployment {
            group: layout.group(),
            name: FARM_NAME.to_owned(),
            template: deployment::FARM,
            parameters,
            subject: "the farm",
        }
    }

    /// The deployments that Azure should check first.
    pub(super) fn to_validate(&self) -> Vec<PlannedDeployment> {
        if self.last.exists() {
            return Vec::new();
        }
        let mut farm = self.farm();
        farm.parameters["workerTokens"] = json!({"tokens": [""]});
        vec![self.access(), self.backups(), farm]
    }

    pub(super) async fn carry_out(&mut self, azure: &ResourceManager) -> anyhow::Result<ReadyFarm> {
        self.last = self.farm().settle(azure).await?;
        let access = self.access().ensure(azure).await?;
        let hosts: Vec<String> = access.output("hosts")?;
        let urls: Vec<String> = hosts
            .iter()
            .map(|host| format!("https://{host}:7443"))
            .collect();
        self.admit_caller(azure).await?;
        if !self.keys.exist() {
            let members = self.private_addresses().into_iter().zip(hosts);
            let members: Vec<[String; 2]> = members.map(Into::into).collect();
            let created = self.keys.create(&self.layout.name, &members);
            created.with_context(|| format!("cannot write {}", self.keys.folder.display()))?;
        }
        let mut farm = None;
        if self.needs_deployment() {
            self.backups().ensure(azure).await?;
            let url = access.output("packages")?;
            let layout = &self.layout;
            farm = Some(
                self.farm_with_secrets(&PackageContainer { azure, layout, url })
                    .await?,
            );
        }
        // A worker needs a token, which only a running farm can issue.
        let is_unfinished =
            !has_worker(&self.last) && (!self.last.has_succeeded() || self.package.is_some());
        if let Some(farm) = &mut farm
            && (is_unfinished || !self.machines.iter().all(FarmMachine::exists))
        {
            farm.parameters["authorityPin"] = json!("");
            self.last = farm.deploy(azure).await?;
        }
        if !self.has_administrator {
            let name = &self.layout.name;
            let made =
                bootstrap_farm(&self.keys.folder, name, &urls, Some(super::service::TEAM)).await;
            made.map_err(|error| self.explain_silence(error))?;
        }
        let context = find_context(&self.layout)?.ok_or_else(|| {
            let hint = format!(
                "pipe an administrator's token into `oast context set {} --addr {} --ca {}`",
                self.layout.name,
                urls.join(","),
                self.keys.ca_file().display()
            );
            CliError::failed("you have no context for the farm").hint(hint)
        })?;
        set_current_context(&context)?;
        let client = client_of(&context)?;
        if let Some(mut farm) = farm {
            let (token, pin) = match self.create_join_token(&client).await {
                Ok(issued) => (json!(issued.token), json!(issued.ca_hash)),
                // This deployment may be the repair, and a worker that has joined ignores its token.
                Err(_) if has_worker(&self.last) => {
                    (json!("unused"), self.last.parameter("authorityPin").clone())
                }
                Err(error) => return Err(error),
            };
            if !has_worker(&self.last) {
                farm.subject = "the farm's worker";
            }
            farm.parameters["workerTokens"] = json!({"tokens": [token]});
            farm.parameters["authorityPin"] = pin;
            self.last = farm.deploy(azure).await?;
        }
        self.wait_until_reachable(&client).await?;
        Ok(ReadyFarm {
            context,
            client,
            url: urls.first().context("the farm has no address")?.clone(),
            outbound_address: self.last.output("outboundAddress")?,
        })
    }

    /// Uploads the package if there is a new one.
    async fn farm_with_secrets(
        &self,
        container: &PackageContainer<'_>,
    ) -> anyhow::Result<PlannedDeployment> {
        if let Some(package) = &self.package {
            container.upload(package).await?;
        }
        let mut farm = self.farm();
        let sha256 = farm.parameters["packageSha256"]
            .as_str()
            .context("no package is known")?;
        farm.parameters["package"] = json!(container.signed_url(sha256, "r").await?.expose());
        farm.parameters["sshKey"] = json!(self.keys.ssh_key()?);
        for index in 0..self.members {
            farm.parameters["memberCertificates"]["members"][index] =
                json!(self.keys.archive(index + 1)?.expose());
        }
        Ok(farm)
    }

    /// Changes only the template's rule, so that no member restarts.
    async fn admit_caller(&self, azure: &ResourceManager) -> anyhow::Result<()> {
        let (Some(rule), (from, Some(_))) = (&self.rule, &self.from) else {
            return Ok(());
        };
        print_note(format!("Opening the farm to {from}."));
        let mut body = json!({"properties": rule["properties"]});
        body["properties"]["sourceAddressPrefix"] = json!(from);
        body["properties"]["sourceAddressPrefixes"] = json!([]);
        let doing = "change the farm's security rule";
        azure
            .replace(&people_rule(&self.layout), &body, doing)
            .await
    }

    async fn create_join_token(
        &self,
        client: &FarmClient,
    ) -> anyhow::Result<v1::CreateWorkerTokenResponse> {
        self.wait_until_reachable(client).await?;
        let request = v1::CreateWorkerTokenRequest {
            worker: format!("{}-worker-1", self.layout.name),
            ttl_ms: JOIN_TOKEN_LIFE_MS,
        };
        let created = client.call(|member| {
            let request = request.clone();
            async move { member.worker_tokens().create_worker_token(request).await }
        });
        Ok(created.await?)
    }

    async fn wait_until_reachable(&self, client: &FarmClient) -> anyhow::Result<()> {
        let end = SystemClock.monotonic() + REACH_MAX;
        loop {
            let request = v1::ListResourcesRequest {
                kind: "Team".to_owned(),
            };
            let mut resources = client.member().resources();
            let why =
                match with_timeout(&SystemClock, ANSWER_MAX, resources.list_resources(request))
                    .await
                {
                    Ok(Ok(_)) => return Ok(()),
                    Ok(Err(status)) if !is_retryable(&status) => return Err(status.into()),
                    Ok(Err(status)) => status.message().to_owned(),
                    Err(late) => late.to_string(),
                };
            if SystemClock.monotonic() > end {
                return Err(
                    self.explain_silence(CliError::new(ProcessExit::Unreachable, why).into())
                );
            }
            client.fail_over();
            SystemClock.sleep(Duration::from_secs(1)).await;
        }
    }

    fn explain_silence(&self, error: anyhow::Error) -> anyhow::Error {
        if error
            .downcast_ref::<CliError>()
            .is_none_or(|error| error.exit() != ProcessExit::Unreachable)
        {
            return error;
        }
        let message = format!(
            "the farm, which admits only {} on port 7443, does not answer: {error}",
            self.from.0
        );
        let hint = "if your public address is another one, as behind a VPN, pass it as --from";
        CliError::new(ProcessExit::Unreachable, message)
            .hint(hint)
            .into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_range_follows_the_caller_only_out_of_the_current_one() {
        let (office, caller) = (Some("192.0.2.0/24"), |last: u8| {
            Some([192, 0, last, 9].into())
        });
        for (named, current, caller, expected) in [
            (None, None, caller(2), Some("192.0.2.9/32")),
            (None, None, None, None),
            (None, office, caller(2), office),
            (None, office, None, office),
            (None, office, caller(3), Some("192.0.3.9/32")),
            (office, Some("192.0.3.9/32"), caller(3), office),
        ] {
            let chosen = choose_range(named, current.as_slice(), caller);
            assert_eq!(chosen.as_deref(), expected);
        }
    }
}
