//! Runs the tutorial for Azure against the simulator. Its last section lists the stand-ins.

use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use oast_azure_sim::wire::http::Method;
use oast_tests::azure::machines::{METADATA_PORT, MachineHost, MachineSetup};
use oast_tests::database::have_postgres;
use oast_tests::need;
use oast_tests::ports::Ports;
use serde_json::{Value, json};

use crate::install::page::sections;
use crate::install::{InstallMedia, fails};
use site::{AzureSite, SUBSCRIPTION};

mod by_hand;
mod doctor;
mod hosted;
mod mistakes;
mod published;
mod restore;
mod site;

const PAGE: &str = "docs/tutorial/azure.md";
const UP: &str = "oast azure up --yes --postgres";
const WITHOUT_APP: &str = "sed -i '/^app:/,/^[a-z]/{/^app:/d;/^ /d}' oast.yaml";
const STARTED: &str = "systemctl show -P InvocationID oast-coordinator";
const PEOPLE: &str =
    "oast/providers/Microsoft.Network/networkSecurityGroups/oast-members/securityRules/people";

fn commands(title: &str) -> Result<Vec<String>> {
    commands_of(PAGE, title)
}

/// The commands under a heading of a page.
fn commands_of(page: &str, title: &str) -> Result<Vec<String>> {
    let all = sections(&fs::read_to_string(need::workspace().join(page))?);
    let found = all
        .into_iter()
        .find(|(own, lines)| own == title && !lines.is_empty());
    Ok(found
        .with_context(|| format!("{page} has no commands under `{title}`"))?
        .1)
}

/// Types a command on a terminal, and answers its question.
fn confirmed(command: &str) -> String {
    format!("echo y | script -qec '{command}' /dev/null")
}

/// A site with hosts for this many VMs, and the program. `None` if this machine cannot run the test.
async fn provide_site(
    test: &str,
    machines: usize,
    ports: &Ports,
) -> Result<Option<(AzureSite, PathBuf)>> {
    let media = InstallMedia::provide(test)
        .await?
        .filter(|_| have_postgres(test));
    let Some((media, oast)) = media.zip(need::oast(test)) else {
        return Ok(None);
    };
    let site = AzureSite::new(&media, machines, ports.at(0)).await?;
    site.cloud.sim.world().settings.network = ports.loopback_network();
    site.hosts.connect_archive(&["m1"]).await?;
    Ok(Some((site, oast)))
}

fn as_someone_else(site: &AzureSite, method: Method, path: &str, body: &Value) -> Result<Value> {
    let mut world = site.cloud.sim.world();
    world.settings.anonymous = true;
    let mut request = oast_azure_sim::wire::http::Request::at(method, path);
    request.body = body.to_string().into();
    let answer = world.handle(site.cloud.sim.now(), &request);
    world.settings.anonymous = false;
    match answer {
        oast_azure_sim::wire::http::Answer::Reply(reply) if reply.status < 300 => {
            Ok(reply.body().clone())
        }
        refused => anyhow::bail!("{path}: {refused:?}"),
    }
}

fn of_type(site: &AzureSite, kind: &str) -> Result<Vec<Value>> {
    Ok(site
        .inventory()?
        .into_iter()
        .filter(|one| one["type"] == kind)
        .collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_commands_lead_from_a_repository_to_a_service_and_one_leads_back() -> Result<()> {
    let test = "three_commands_lead_from_a_repository_to_a_service_and_one_leads_back";
    let ports = Ports::block()?;
    let Some((site, oast)) = provide_site(test, 1, &ports).await? else {
        return Ok(());
    };
    site.create_repository("shop")?;
    mistakes::each_is_explained_and_leaves_nothing(&site)?;
    let unregistered = json!({"unregistered": ["Microsoft.Compute", "Microsoft.Cdn"]});
    site.cloud
        .tell(Method::Post, "/__sim/subscription", &unregistered)?;

    let [login, up, push] = &commands("Deploy")?[..] else {
        anyhow::bail!("{PAGE} does not deploy with three commands");
    };
    let said =
        site.with_machines(|| site.run_in("shop", &format!("{login}\n{}", confirmed(up))))?;
    println!("{said}");
    let host = said.split("https://").find_map(|rest| {
        rest.split('/')
            .next()
            .filter(|host| host.ends_with(".azurefd.net"))
    });
    let host = host.context("no address was printed")?;
    let folder = tempfile::tempdir()?;
    let port = site
        .run_in("shop", "grep -oP 'serve: { port: \\K[0-9]+' farm.yaml")?
        .trim()
        .parse()?;
    let machines = boot_instances(&site, &oast, folder.path(), port, "oast image list -o json")?;
    let served = site.with_machines(|| {
        site.run_in(
            "shop",
            &format!("{push}\n{}", commands("Watch it arrive")?.join("\n")),
        )?;
        the_address_leads_to_the_service(&site, host)?;
        a_second_run_changes_nothing(&site)?;
        a_version_that_fails_its_check_gets_no_request(&site, host)?;
        the_farm_follows_its_user_and_serves_a_second_repository(&site)?;
        let before = site.hosts.on("m1", STARTED)?;
        site.run_in(
            "shop",
            "oast azure up --yes --package /root/oast_*.deb
            for _ in $(seq 40); do oast status shop-prod >> /root/seen || true; sleep 0.1; done",
        )?;
        let seen = site.hosts.on("op", "cat /root/seen")?;
        ensure!(
            seen.contains("2 of 2") && !seen.contains("0 of 2"),
            "{seen}"
        );
        ensure!(
            site.hosts
                .on("m1", &format!("dpkg -s oast > /dev/null; {STARTED}"))?
                != before
        );
        site.hosts.eventually(
            "m1",
            "oast operator backup list /var/backups/oast -o name | grep .",
        )?;
        the_address_leads_to_the_service(&site, host)
    });
    machines.stop().await.and(served)?;
    let calls = site
        .cloud
        .tell(Method::Get, "/__sim/violations", &Value::Null)?;
    ensure!(calls["value"] == json!([]), "{calls}");
    only_its_own_is_removed(&site)
}

/// Boots the fleet's VMs where the farm's worker reaches them.
fn boot_instances(
    site: &AzureSite,
    oast: &Path,
    folder: &Path,
    service_port: u16,
    list_images: &'static str,
) -> Result<MachineHost> {
    // Instead of Azure's metadata address, the daemon then asks the simulator.
    let layer = folder.join("layer");
    fs::create_dir_all(layer.join("etc/oast/instance"))?;
    fs::write(
        layer.join("etc/oast/instance/metadata"),
        format!("127.0.0.1:{METADATA_PORT}"),
    )?;
    let hosts = site.hosts.clone();
    MachineHost::start(
        oast,
        site.cloud.sim.clone(),
        MachineSetup {
            folder: folder.to_owned(),
            store: site.hosts.path("m1", "/var/lib/oast/shared/store")?,
            list_images: Box::new(move || hosts.on("op", list_images)),
            network: Some(site.hosts.network("m1")),
            service_port,
            database: Some(site.hosted.database_address),
            extra_layer: Some(layer),
        },
    )
}

/// The service answers with the URL of the database that was created.
fn the_address_leads_to_the_service(site: &AzureSite, host: &str) -> Result<()> {
    let url = site.hosts.on("op", &format!("curl -fsS https://{host}/"))?;
    let server = &of_type(site, "Microsoft.DBforPostgreSQL/flexibleServers")?[0]["properties"];
    let [password, name] = ["administratorLoginPassword", "fullyQualifiedDomainName"]
        .map(|key| server[key].as_str().unwrap_or_default());
    ensure!(
        url == format!("postgres://app:{password}@{name}:5432/app?sslmode=require"),
        "{url}"
    );
    let origin = &of_type(site, "Microsoft.Cdn/profiles/originGroups/origins")?[0];
    let request = json!({"address": origin["properties"]["hostName"]});
    let direct = site.cloud.tell(Method::Post, "/__sim/request", &request)?;
    ensure!(
        direct["reached"] == false,
        "the load balancer is open to all: {direct}"
    );
    Ok(())
}

fn a_version_that_fails_its_check_gets_no_request(site: &AzureSite, host: &str) -> Result<()> {
    let script = format!(
        "sed -i 's/send_response(200)/send_response(500)/' server.py; git commit -qam Broken; git push -q
        timeout 600 sh -c 'until oast fleet logs shop-prod --release shop:2 | grep -q \" 500 \"; do sleep 1; done'
        for _ in $(seq 12); do curl -fsS https://{host}/; done"
    );
    site.run_in("shop", &script)?;
    // During a rollout, it is not known that every instance has the daemon.
    let again = format!("{WITHOUT_APP}; {UP}; git checkout oast.yaml; {UP}");
    let said = site.run_in("shop", &again)?;
    ensure!(said.contains("repeat this command once all"), "{said}");
    ensure!(by_hand::read_probe(site)?[0] == "Tcp");
    let script = format!(
        "oast rollout abort shop-prod --yes
        timeout 600 sh -c 'until oast status shop-prod | grep -q \"was rolled back\"; do sleep 1; done'
        timeout 600 sh -c 'while {UP} 2>&1 | grep \"repeat this command\"; do sleep 1; done'"
    );
    site.run_in("shop", &script)?;
    ensure!(by_hand::read_probe(site)?[0] == "Http");
    Ok(())
}

fn a_second_run_changes_nothing(site: &AzureSite) -> Result<()> {
    let state = || -> Result<[String; 2]> {
        let copy = site.run_in(
            "shop",
            "git rev-parse HEAD; git status --short; oast secret list --fleet shop-prod -o json",
        )?;
        Ok([copy, site.hosts.on("m1", STARTED)?])
    };
    let before = state()?;
    let said = site.run_in("shop", "GIT_SSL_CAINFO=/other.pem oast azure up --postgres")?;
    ensure!(!said.contains("Deploying") && state()? == before, "{said}");
    ensure!(said.contains("warning: GIT_SSL_CAINFO hides"), "{said}");
    site.run_in(
        "shop",
        "! grep -F \"$(grep -oP 'token = \"\\K[^\"]+' ~/.config/oast/config.toml)\" -r .git",
    )
    .map(drop)
}

fn the_farm_follows_its_user_and_serves_a_second_repository(site: &AzureSite) -> Result<()> {
    let started = site.hosts.on("m1", STARTED)?;
    site.cloud.sim.world().identity.caller_address = Some("192.0.2.44".to_owned());
    let closed =
        "oast status --addr $(git -C /root/shop remote get-url oast | sed 's|:7443/.*|:9|')";
    fails(&site.hosts, "op", closed, &["if your address has changed"])?;
    site.offer_subscriptions(&["other", SUBSCRIPTION])?;
    site.create_repository("blog")?;
    fails(
        &site.hosts,
        "op",
        "cd /root/blog; oast azure up --yes --name shop",
        &["already has a service", "--name"],
    )?;
    fails(
        &site.hosts,
        "op",
        "cd /root/blog; oast azure up --yes --members 3",
        &["--members 1"],
    )?;
    let said = site.run_in(
        "blog",
        "git remote add origin /nowhere; oast azure up --yes; oast fleet show blog-prod",
    )?;
    ensure!(
        said.contains("git push oast") && !said.contains("Front Door"),
        "{said}"
    );
    let rule = site.resource(PEOPLE).context("the rule")?;
    ensure!(
        rule["properties"]["sourceAddressPrefix"] == "192.0.2.44/32",
        "{rule}"
    );
    ensure!(
        site.hosts.on("m1", STARTED)? == started,
        "the farm was restarted"
    );
    ensure!(of_type(site, "Microsoft.Cdn/profiles/afdEndpoints")?.len() == 2);
    Ok(())
}

fn only_its_own_is_removed(site: &AzureSite) -> Result<()> {
    let group = format!("/subscriptions/{SUBSCRIPTION}/resourceGroups/oast-fleets");
    let foreign =
        format!("{group}/providers/Microsoft.Compute/disks/theirs?api-version=2024-03-02");
    let disk = json!({"location": "eastus", "properties": {"creationData": {"createOption": "Empty"}, "diskSizeGB": 4}});
    as_someone_else(site, Method::Put, &foreign, &disk)?;
    let refusal = "did not create: /subscriptions/11111111-2222-3333-4444-555555555555/resourceGroups/oast-fleets/providers/Microsoft.Compute/disks/theirs\n";
    fails(&site.hosts, "op", "oast azure down --yes", &[refusal])?;
    site.run_in("shop", "oast fleet show shop-prod")?;
    as_someone_else(site, Method::Delete, &foreign, &Value::Null)?;

    let said = site.run_in("shop", &confirmed(&commands("Remove it")?.join("\n")))?;
    println!("{said}");
    let mut kept: Vec<String> = site
        .inventory()?
        .iter()
        .filter_map(|one| Some(one["type"].as_str()?.to_owned()))
        .collect();
    kept.retain(|kind| !kind.starts_with("Microsoft.Resources/"));
    kept.sort();
    let server = "Microsoft.DBforPostgreSQL/flexibleServers";
    ensure!(
        kept == [
            "Microsoft.Compute/disks",
            server,
            &format!("{server}/databases")
        ],
        "{kept:?}"
    );
    let local = site.run_in(
        "shop",
        "git remote; oast context list -o name; ls ~/.config/oast/azure | wc -l",
    )?;
    ensure!(local == "1\n", "{local}");
    site.run_in(
        "shop",
        "oast azure down --yes --delete-data; rmdir ~/.config/oast/azure",
    )?;
    let left = site.inventory()?;
    ensure!(left.is_empty(), "{left:#?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn three_members_come_and_go_although_the_commands_are_killed_after_each_request()
-> Result<()> {
    let test = "three_members_come_and_go_although_the_commands_are_killed_after_each_request";
    let ports = Ports::block()?;
    let Some((site, _)) = provide_site(test, 4, &ports).await? else {
        return Ok(());
    };
    site.create_repository("shop")?;
    site.run_in("shop", "az login")?;
    site.cloud.tell(
        Method::Post,
        "/__sim/subscription",
        &json!({"requiredTags": ["owner"]}),
    )?;
    let up =
        format!("{UP} --members 3 --region westeurope --tag owner=shop --package /root/oast_*.deb");
    site.with_machines(|| {
        // The script of the second member fails once.
        site.hosts.on("m2", "printf 'echo no space left >&2; exit 1' > /usr/local/bin/sha256sum; chmod +x /usr/local/bin/sha256sum")?;
        let failure = site.repeat_with_kills("shop", &up).err().context("it should have failed")?;
        ensure!(format!("{failure:#}").contains("no space left"), "{failure:#}");
        site.hosts.on("m2", "rm /usr/local/bin/sha256sum")?;
        let kills = site.repeat_with_kills("shop", &up)?;
        // The farm without and with its worker, the service and the database.
        let deployments = kills.iter().filter(|one| one.starts_with("put ") && one.contains("/deployments/"));
        ensure!(deployments.count() == 4, "{kills:#?}");
        let said = site.run_in("shop", "oast operator raft list-peers; oast worker list; oast secret list --fleet shop-prod; git ls-remote oast")?;
        ensure!(said.matches("voter").count() == 3 && said.contains("oast-worker-1") && said.contains("db"), "{said}");
        let local = site.run_in("shop", "git rev-list --count HEAD; oast context list -o name; ls ~/.config/oast/azure | wc -l")?;
        ensure!(local == "2\noast\n1\n", "{local}");
        ensure!(of_type(&site, "Microsoft.Compute/virtualMachines")?.len() == 4);
        restore::three_members_outlast_each_loss(&site)?;
        site.repeat_with_kills("shop", "oast azure down --yes --delete-data")?;
        site.run_in("shop", "rmdir ~/.config/oast/azure").map(drop)
    })?;
    let left = site.inventory()?;
    ensure!(left.is_empty(), "{left:#?}");
    Ok(())
}
