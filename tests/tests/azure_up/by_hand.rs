//! What `up` and `down` do with a farm that somebody has changed in the portal.

use anyhow::{Context as _, Result, ensure};
use oast_azure_sim::wire::http::Method;
use oast_tests::ports::Ports;
use serde_json::{Value, json};

use super::site::{AzureSite, CALLER, SUBSCRIPTION};
use super::{PEOPLE, UP, WITHOUT_APP, as_someone_else, of_type, provide_site, published, restore};
use crate::install::fails;

const NETWORK: &str = "2023-09-01";
const FRONT_DOOR: &str = "2024-02-01";
const SERVER: &str = "Microsoft.DBforPostgreSQL/flexibleServers";
const ROUTE: &str = "Microsoft.Cdn/profiles/afdEndpoints/routes";
const PROFILE: &str = "Microsoft.Cdn/profiles";
const BALANCER: &str = "Microsoft.Network/loadBalancers";
const MEMBER: &str = "oast/providers/Microsoft.Compute/virtualMachines/oast-member-1";
const KEYS: &str = "ls /root/.config/oast/azure";

pub(super) fn in_groups(path: &str) -> String {
    format!("/subscriptions/{SUBSCRIPTION}/resourceGroups/{path}")
}

/// Sends a request, and waits for its operation.
pub(super) fn ask(
    site: &AzureSite,
    method: Method,
    id: &str,
    version: &str,
    body: &Value,
) -> Result<Value> {
    let answer = as_someone_else(site, method, &format!("{id}?api-version={version}"), body)?;
    let later = json!({"stepMs": 600_000});
    site.cloud.tell(Method::Post, "/__sim/clock", &later)?;
    Ok(answer)
}

fn first_id(site: &AzureSite, kind: &str) -> Result<String> {
    let all = of_type(site, kind)?;
    let id = all.first().and_then(|one| one["id"].as_str());
    Ok(id.with_context(|| format!("no {kind}"))?.to_owned())
}

pub(super) fn refuses(
    site: &AzureSite,
    repository: &str,
    command: &str,
    expected: &[&str],
) -> Result<()> {
    let script = format!("cd /root/{repository}; {command}");
    fails(&site.hosts, "op", &script, expected)
}

fn set_lock(site: &AzureSite, method: Method, scope: &str) -> Result<()> {
    let id = format!("{scope}/providers/Microsoft.Authorization/locks/keep");
    let body = json!({"properties": {"level": "CanNotDelete"}});
    ask(site, method, &id, "2016-09-01", &body).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_was_changed_by_hand_is_kept_or_named() -> Result<()> {
    let test = "what_was_changed_by_hand_is_kept_or_named";
    let ports = Ports::block()?;
    let Some((site, _)) = provide_site(test, 1, &ports).await? else {
        return Ok(());
    };
    site.create_repository("shop")?;
    site.cloud.sim.world().transcript = Some(Vec::new());
    site.with_machines(|| {
        site.run_in("shop", &format!("az login; {UP}"))?;
        let parts: [fn(&AzureSite) -> Result<()>; 10] = [
            additions_outlast_tags_ports_and_services,
            another_repository_cannot_take_the_fleet,
            an_upgrade_fits_the_machine_and_names_what_it_replaces,
            a_push_that_is_refused_halfway_tells_why,
            the_probe_follows_the_pipeline,
            a_renamed_fleet_keeps_its_address_and_database,
            restore::one_machine_outlasts_each_loss,
            a_removal_begins_only_if_it_can_end,
            a_kept_database_stays_as_it_is,
            only_the_keys_of_deleted_backups_go,
        ];
        parts.iter().try_for_each(|part| part(&site))
    })?;
    published::check_requests(&site, test)
}

fn additions_outlast_tags_ports_and_services(site: &AzureSite) -> Result<()> {
    let (route, profile) = (first_id(site, ROUTE)?, first_id(site, PROFILE)?);
    let domains = json!({"properties": {"customDomains": [{"id": "www"}]}});
    ask(site, Method::Patch, &route, FRONT_DOOR, &domains)?;
    let patience = json!({"properties": {"originResponseTimeoutSeconds": 240}});
    ask(site, Method::Patch, &profile, FRONT_DOOR, &patience)?;
    let balancer = first_id(site, BALANCER)?;
    let read_balancer = || ask(site, Method::Get, &balancer, NETWORK, &Value::Null);
    let mut body = read_balancer()?;
    let probes = body["properties"]["probes"].as_array_mut();
    let probe = json!({"name": "theirs", "properties": {"protocol": "Tcp", "port": 25}});
    probes.context("probes")?.push(probe);
    ask(site, Method::Put, &balancer, NETWORK, &body)?;
    let mut group = site.resource("oast").context("the group")?;
    group["tags"]["reviewed"] = json!("yes");
    ask(
        site,
        Method::Patch,
        &in_groups("oast"),
        "2021-04-01",
        &json!({"tags": group["tags"]}),
    )?;
    let said = site.run_in("shop", UP)?;
    ensure!(!said.contains("Deploying"), "{said}");

    let ports = || -> Result<Value> {
        let all = &read_balancer()?["properties"];
        Ok(json!([
            all["loadBalancingRules"][0]["properties"]["backendPort"],
            all["probes"][0]["properties"]["port"],
            all["probes"][1]["properties"]["port"],
        ]))
    };
    site.run_in("shop", "sed -i 's/port: [0-9]*/port: 9000/' farm.yaml")?;
    refuses(site, "shop", "oast azure up", &["port 9000", "add --yes"])?;
    let said = site.run_in("shop", &format!("{UP}; oast apply -f farm.yaml --yes"))?;
    ensure!(said.contains("does not serve port 9000"), "{said}");
    ensure!(ports()? == json!([9000, 918, 25]), "{}", ports()?);

    ask(site, Method::Delete, &balancer, NETWORK, &Value::Null)?;
    site.run_in("shop", UP)?;
    ensure!(ports()? == json!([9000, 918, null]), "{}", ports()?);
    site.create_repository("blog")?;
    site.run_in("blog", "oast azure up --yes")?;
    let read = |id: &str| ask(site, Method::Get, id, FRONT_DOOR, &Value::Null);
    ensure!(read(&route)?["properties"]["customDomains"][0]["id"] == "www");
    ensure!(read(&profile)?["properties"]["originResponseTimeoutSeconds"] == 240);
    Ok(())
}

fn another_repository_cannot_take_the_fleet(site: &AzureSite) -> Result<()> {
    site.create_repository("other")?;
    // The first has the fleet of `shop`, and the second its hosted repository.
    for change in ["s/^name: shop/name: other/", "s/shop-prod/other-prod/"] {
        site.run_in(
            "other",
            &format!("sed '{change}' ../shop/oast.yaml > oast.yaml"),
        )?;
        refuses(site, "other", "oast azure up --yes", &["already has"])?;
        site.run_in("other", "test ! -e farm.yaml; test -z \"$(git remote)\"")?;
    }
    let renamed = format!("sed -i s/shop-prod$/store-prod/ *.yaml; {UP}");
    refuses(site, "shop", &renamed, &["shop-prod has the load balancer"])?;
    site.run_in("shop", "sed -i s/store-prod$/shop-prod/ *.yaml")?;
    ensure!(of_type(site, BALANCER)?.len() == 2 && of_type(site, SERVER)?.len() == 1);
    Ok(())
}

fn an_upgrade_fits_the_machine_and_names_what_it_replaces(site: &AzureSite) -> Result<()> {
    let size = json!({"properties": {"hardwareProfile": {"vmSize": "Standard_D4s_v5"}}});
    let member = ask(site, Method::Patch, &in_groups(MEMBER), "2024-07-01", &size)?;
    for disk in [0, 1] {
        let id = &member["properties"]["storageProfile"]["dataDisks"][disk]["managedDisk"]["id"];
        let larger = json!({"properties": {"diskSizeGB": 256}});
        let id = id.as_str().context("a disk")?;
        ask(site, Method::Patch, id, "2024-03-02", &larger)?;
    }
    let mut rule = site.resource(PEOPLE).context("the rule")?;
    let ranges = [format!("{CALLER}/32"), "203.0.113.0/24".to_owned()];
    rule["properties"]["sourceAddressPrefixes"] = json!(ranges);
    rule["properties"]["sourceAddressPrefix"] = Value::Null;
    let share = || ask(site, Method::Put, &in_groups(PEOPLE), NETWORK, &rule);
    let admitted = || -> Result<Value> {
        let all = &site.resource(PEOPLE).context("the rule")?["properties"];
        Ok(json!([
            all["sourceAddressPrefix"],
            all["sourceAddressPrefixes"][1]
        ]))
    };
    share()?;
    site.run_in("shop", "oast azure up")?;
    ensure!(admitted()? == json!([null, ranges[1]]), "{}", admitted()?);
    let replaced = format!("instead of {}", ranges.join(", "));
    let said = site.run_in("shop", "oast azure up --yes --from 198.51.100.0/24")?;
    ensure!(said.contains(&replaced), "{said}");
    ensure!(
        admitted()? == json!(["198.51.100.0/24", null]),
        "{}",
        admitted()?
    );

    share()?;
    let said = site.run_in("shop", "oast azure up --yes --package /root/oast_*.deb")?;
    ensure!(said.contains(&replaced), "{said}");
    let member = site.resource(MEMBER).context("the member")?;
    ensure!(member["properties"]["hardwareProfile"]["vmSize"] == "Standard_D4s_v5");
    let smaller = "oast azure up --farm-size Standard_D2s_v5";
    refuses(
        site,
        "shop",
        smaller,
        &["70 instead of 140 USD", "add --yes"],
    )
}

/// Git uses HTTP/2 only with TLS, which this farm has.
fn a_push_that_is_refused_halfway_tells_why(site: &AzureSite) -> Result<()> {
    site.run_in("blog", "git ls-remote oast")?;
    let limit = "printf '[receive]\\nmaxInputSize = 1000\\n' >> /var/lib/oast/shared/private/git/blog.git/config";
    site.hosts.on("m1", limit)?;
    let push = "head -c 20M /dev/urandom > large; git add large; git commit -qm Large; git push";
    refuses(site, "blog", push, &["exceeds maximum allowed size"])
}

/// The protocol, port and path of the probe of `shop`.
pub(super) fn read_probe(site: &AzureSite) -> Result<Value> {
    let all = of_type(site, BALANCER)?;
    let mut ids = all.iter().filter_map(|one| one["id"].as_str());
    let id = ids
        .find(|id| id.contains("/shop-"))
        .context("the load balancer")?;
    let path = format!("{id}?api-version={NETWORK}");
    let body = as_someone_else(site, Method::Get, &path, &Value::Null)?;
    let probe = &body["properties"]["probes"][0]["properties"];
    Ok(json!([
        probe["protocol"],
        probe["port"],
        probe["requestPath"]
    ]))
}

fn the_probe_follows_the_pipeline(site: &AzureSite) -> Result<()> {
    let probe = || read_probe(site);
    site.run_in(
        "shop",
        &format!("cp oast.yaml /root/whole.yaml; {WITHOUT_APP}"),
    )?;
    refuses(
        site,
        "shop",
        "oast azure up",
        &["only connect", "add --yes"],
    )?;
    site.run_in("shop", UP)?;
    ensure!(probe()? == json!(["Tcp", 9000, null]), "{}", probe()?);
    site.run_in("shop", &format!("cp /root/whole.yaml oast.yaml; {UP}"))?;
    ensure!(probe()? == json!(["Http", 918, "/ready"]), "{}", probe()?);
    Ok(())
}

fn a_renamed_fleet_keeps_its_address_and_database(site: &AzureSite) -> Result<()> {
    let address = site.run_in("shop", "oast azure up -o name")?;
    let address = address.lines().find(|line| line.starts_with("https://"));
    for (old, new) in [("shop-prod", "store-prod"), ("store-prod", "shop-prod")] {
        let (rename, plan) = (format!("s/{old}$/{new}/"), "oast apply -f - --dry-run");
        let said = site.run_in("shop", &format!("sed {rename} farm.yaml | {plan}"))?;
        ensure!(
            said.contains(&format!("{old} has the same `azure.pool`")),
            "{said}"
        );
        let script = format!(
            "sed 's/count: 2/count: 0/' farm.yaml | oast apply -f - --yes; oast resource delete fleet {old} --yes
            sed -i {rename} *.yaml; {UP}; oast secret list --fleet {new} -o name | grep db"
        );
        let said = site.run_in("shop", &script)?;
        ensure!(said.contains(address.context("the address")?), "{said}");
    }
    ensure!(of_type(site, BALANCER)?.len() == 2 && of_type(site, SERVER)?.len() == 1);
    Ok(())
}

fn a_removal_begins_only_if_it_can_end(site: &AzureSite) -> Result<()> {
    let down = "oast azure down --yes";
    let profile = first_id(site, PROFILE)?;
    set_lock(site, Method::Put, &profile)?;
    let before = site.inventory()?;
    refuses(site, "shop", down, &["front-door", "az lock delete"])?;
    ensure!(site.inventory()? == before);
    set_lock(site, Method::Delete, &profile)?;

    let answer = json!({"status": 400, "code": "Planted", "message": "No."});
    let fault =
        json!({"method": "DELETE", "path": "/roleDefinitions/", "times": 1, "answer": answer});
    site.cloud.tell(Method::Post, "/__sim/faults", &fault)?;
    set_lock(site, Method::Put, &in_groups("oast-data"))?;
    refuses(site, "shop", down, &["Planted"])?;
    refuses(site, "shop", UP, &["is being removed"])?;
    let said = site.run_in("shop", down)?;
    ensure!(
        said.contains("firewall-rule delete") && site.resource("oast").is_none(),
        "{said}"
    );
    set_lock(site, Method::Delete, &in_groups("oast-data"))
}

fn a_kept_database_stays_as_it_is(site: &AzureSite) -> Result<()> {
    let server = first_id(site, SERVER)?;
    let grown = json!({"sku": {"name": "Standard_B2s", "tier": "Burstable"}, "properties": {
        "storage": {"storageSizeGB": 64}, "backup": {"backupRetentionDays": 35},
    }});
    ask(site, Method::Patch, &server, "2024-08-01", &grown)?;
    let read = || -> Result<(Value, Value)> {
        let mut body = ask(site, Method::Get, &server, "2024-08-01", &Value::Null)?;
        Ok((
            body["properties"]["administratorLoginPassword"].take(),
            body,
        ))
    };
    let (old_password, before) = read()?;
    site.replace_machine("m1")?;
    let said = site.run_in("shop", "oast azure up --yes")?;
    ensure!(
        said.contains("warning") && said.contains("--postgres"),
        "{said}"
    );
    refuses(
        site,
        "shop",
        "oast azure up --postgres",
        &["locks out", "add --yes"],
    )?;
    let said = site.run_in("shop", &format!("{UP}; oast secret list --fleet shop-prod"))?;
    ensure!(
        said.contains("new password") && said.contains("until you push a new commit"),
        "{said}"
    );
    let (password, after) = read()?;
    ensure!(after == before && password != old_password, "{after}");
    let address = &of_type(site, &format!("{SERVER}/firewallRules"))?[0]["properties"];
    let outbound = site
        .inventory()?
        .into_iter()
        .find(|one| one["name"] == "oast-farm");
    let outputs = &outbound.context("the deployment")?["properties"]["outputs"];
    ensure!(address["startIpAddress"] == outputs["outboundAddress"]["value"]);
    Ok(())
}

fn only_the_keys_of_deleted_backups_go(site: &AzureSite) -> Result<()> {
    let archived = format!("oast.{SUBSCRIPTION}.00a1b2c3d4");
    let all = site.run_in("shop", KEYS)?;
    ensure!(all.lines().count() == 2, "{all}");
    let script =
        format!("mkdir /root/.config/oast/azure/{archived}; oast azure down --yes --delete-data");
    let said = site.run_in("shop", &script)?;
    ensure!(
        all.lines()
            .chain([&*archived])
            .all(|one| said.contains(one)),
        "{said}"
    );
    ensure!(site.run_in("shop", KEYS)?.trim() == archived);
    let left = site.inventory()?;
    ensure!(left.is_empty(), "{left:#?}");
    Ok(())
}
