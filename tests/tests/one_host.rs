//! Executes the page for one host, with Debian's Caddy, Pebble as the ACME server, and PostgreSQL.
//!
//! The hosts have no route out and no DNS server, and Caddy knows no other issuer than Pebble.

use std::collections::BTreeMap;
use std::fs;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use oast_tests::hosts::Hosts;
use oast_tests::need;

use crate::install::page::sections;
use crate::install::{InstallMedia, fails};

const PAGE: &str = "docs/operations/one-host.md";
const INSTALL: &str = "oast operator install --host farm.example.com";
const PEBBLE: &str = "https://localhost:14000/dir";
const SHOP: &str = "curl -fsS https://shop.example.com";
/// `s1` is the farm, and `op` a visitor's and a developer's machine.
const NAMES: &str = "10.77.0.11 farm.example.com shop.example.com feeds.example.com
10.77.0.12 elsewhere.example.com";

/// The scripts of the page, by heading.
struct ManualPage(BTreeMap<String, Vec<String>>);

impl ManualPage {
    fn read() -> Result<ManualPage> {
        let mut all = sections(&fs::read_to_string(need::workspace().join(PAGE))?);
        all.retain(|(_, lines)| !lines.is_empty());
        Ok(ManualPage(all.into_iter().collect()))
    }

    fn take(&mut self, title: &str) -> Result<Vec<String>> {
        let lines = self.0.remove(title);
        lines.with_context(|| format!("{PAGE} has no commands under `{title}`"))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn one_host_serves_https_through_a_change_a_reboot_and_a_restore() -> Result<()> {
    let test = "one_host_serves_https_through_a_change_a_reboot_and_a_restore";
    let Some(media) = InstallMedia::provide(test).await? else {
        return Ok(());
    };
    let (names, members) = (["s1", "op", "m2", "m3"], ["s1", "m2", "m3"]);
    let mut hosts = Hosts::boot_lasting(&media.image, &names, &members, &["s1"])?;
    for name in names {
        hosts.give(name, &media.package)?;
        let script = format!("echo '{NAMES}' >> /etc/hosts; apt-get install -y /root/oast_*.deb");
        hosts.on(name, &script)?;
    }
    hosts.connect_archive(&["s1"]).await?;
    let result = follow_page(&mut hosts);
    result.with_context(|| {
        let logs = hosts.on(
            "s1",
            "journalctl --no-pager -n 40 -u 'oast-*' -u caddy | cut -c -300",
        );
        logs.unwrap_or_default()
    })
}

fn follow_page(hosts: &mut Hosts) -> Result<()> {
    let (mut page, began) = (ManualPage::read()?, Instant::now());
    let reached = |what: &str| println!("{:.0?}: {what}", began.elapsed());
    start_pebble(hosts)?;
    refusals_change_nothing(hosts)?;
    let (set_up, deploy) = (
        page.take("Set up the farm")?,
        page.take("Deploy your application")?,
    );
    ensure!(set_up.len() + deploy.len() <= 5, "too many commands");
    let install = format!("{} --acme-ca {PEBBLE}", set_up.join("\n"));
    link_signs_in(hosts, &hosts.on("s1", &install)?)?;
    a_second_run_changes_nothing(hosts, &install)?;
    reached("the farm runs");

    hosts.write(
        "s1",
        "/root/shop/server.py",
        include_str!("one_host/server.py"),
    )?;
    let checkout = "cd /root/shop; git init -qb main; touch requirements.txt
        echo 'web: python3 server.py' > Procfile";
    hosts.on("s1", &format!("{checkout}\n{}", deploy.join("\n")))?;
    requests_reach_the_application(hosts)?;
    reached("the application answers");
    hosts.on(
        "s1",
        &page.take("Add a service with a database")?.join("\n"),
    )?;
    miniflux_fetches_a_feed(hosts)?;
    reached("Miniflux has its feed");

    hosts.on("s1", "oast operator backup create /var/backups/oast")?;
    under_load(hosts, || push_a_change(hosts))?;
    reached("a change is live");
    fleets_return_alone(hosts)?;
    reached("the fleets are back after a reboot");
    let restore = page.take("Restore a backup")?.join("\n");
    under_load(hosts, || restore_keeps_what_runs(hosts, &restore))?;
    reached("the backup is restored");
    caddys_faults_are_reported(hosts)?;
    domains_are_explained(hosts)?;
    a_full_instance_is_restarted(hosts)?;

    let grow = page.take("Grow to three members")?;
    let (promotions, additions): (Vec<_>, Vec<_>) = grow
        .into_iter()
        .partition(|line| line.contains("raft promote"));
    hosts.on("s1", &additions.join("\n"))?;
    for promotion in promotions {
        hosts.eventually("s1", &promotion)?;
    }
    hosts.eventually(
        "s1",
        "test $(oast operator raft list-peers | grep -c voter) = 3",
    )?;
    hosts.on("s1", "oast fleet restart feeds --yes")?;
    reached("the farm has three members");
    ensure!(page.0.is_empty(), "not executed: {:?}", page.0.keys());
    Ok(())
}

/// Starts Pebble on the farm's loopback address, and makes both hosts trust what it issues.
fn start_pebble(hosts: &Hosts) -> Result<()> {
    let config = r#"{ "pebble": { "listenAddress": "127.0.0.1:14000", "httpPort": 80, "tlsPort": 443,
        "managementListenAddress": "127.0.0.1:15000", "certificate": "api.crt", "privateKey": "api.key" } }"#;
    hosts.write("s1", "/root/pebble/config.json", config)?;
    let start = "apt-get update; apt-get install -y pebble; cd /root/pebble
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pebble -keyout api.key -out api.crt \
            -addext subjectAltName=DNS:localhost
        systemd-run --same-dir -E PEBBLE_VA_NOSLEEP=1 -E PEBBLE_WFE_NONCEREJECT=0 pebble -config config.json";
    hosts.on("s1", start)?;
    let trust = "cd /root/pebble; store=/usr/local/share/ca-certificates
        curl -fsS --cacert api.crt https://localhost:15000/roots/0 > root.crt
        cp api.crt root.crt $store; update-ca-certificates
        scp root.crt op.example:$store; ssh op.example update-ca-certificates";
    hosts.eventually("s1", trust).map(drop)
}

fn refusals_change_nothing(hosts: &Hosts) -> Result<()> {
    let refuses =
        |script: &str, why: &str| fails(hosts, "s1", script, &[why, "nothing was changed"]);
    refuses(
        "oast operator install --host typo.example.com",
        "has no address",
    )?;
    hosts.on(
        "s1",
        "systemd-run -u other --same-dir openssl s_server -www -nocert -accept 443",
    )?;
    hosts.eventually("s1", "ss -ltn | grep :443")?;
    refuses(INSTALL, "port 443 is in use by openssl")?;
    hosts.write("s1", "/etc/caddy/Caddyfile", "wiki.example.com\n")?;
    refuses(INSTALL, "import /etc/caddy/oast.caddy")?;
    let untouched = "systemctl stop other; grep -x wiki.example.com /etc/caddy/Caddyfile
        rm -r /etc/caddy; test -z \"$(ls /etc/oast)$(command -v caddy)\"";
    hosts.on("s1", untouched).map(drop)
}

fn link_signs_in(hosts: &Hosts, output: &str) -> Result<()> {
    let link = output.split_once("https://farm.example.com/sign-in#");
    let token = link.and_then(|(_, rest)| rest.split_whitespace().next());
    let script = format!(
        "echo {} > /root/token; cd /root
        curl -fsS -c jar -d token=$(cat token) https://farm.example.com/sign-in
        curl -fsS -b jar https://farm.example.com/ | grep -c 'Deployment board'
        oast context set farm --addr https://farm.example.com:443 --team demo < token
        oast worker list | grep w1",
        token.with_context(|| format!("no link in: {output}"))?
    );
    hosts.on("op", &script).map(drop)
}

fn a_second_run_changes_nothing(hosts: &Hosts, install: &str) -> Result<()> {
    let state = "find /etc/oast /etc/caddy -type f | sort | xargs sha256sum
        systemctl show -P MainPID caddy oast-coordinator oast-worker oast-local-cloud";
    hosts.on(
        "s1",
        "echo '# an edit' | tee -a /etc/oast/*.toml /etc/caddy/Caddyfile",
    )?;
    let before = hosts.on("s1", state)?;
    hosts.on("s1", install)?;
    let other_name = "oast operator install --host shop.example.com";
    fails(hosts, "s1", other_name, &["already has a member"])?;
    fails(
        hosts,
        "s1",
        &format!("{INSTALL} --permit db:1"),
        &["does not permit db:1"],
    )?;
    ensure!(hosts.on("s1", state)? == before, "something changed");
    let backups = "oast operator backup list /var/backups/oast -o name | grep .";
    hosts.eventually("s1", backups)?;
    let admin =
        "runuser -u nobody -- curl -s --unix-socket /run/oast-caddy/admin.sock http://a/config/";
    fails(hosts, "s1", admin, &[])
}

fn requests_reach_the_application(hosts: &Hosts) -> Result<()> {
    let forged = format!("{SHOP} -H 'X-Forwarded-For: 192.0.2.1' | grep -x 'one 10.77.0.12 https'");
    hosts.eventually("op", &forged)?;
    let websocket = r"{ printf 'GET / HTTP/1.1\r\nHost: shop.example.com\r\nConnection: Upgrade\r\n'
        printf 'Upgrade: websocket\r\n\r\n'; sleep 2; echo ping; } |
        timeout 30 openssl s_client -quiet -connect shop.example.com:443 > /tmp/frames || true
        grep 'echo ping' /tmp/frames";
    hosts.on("op", websocket)?;
    for (target, expected) in [
        ("op.example:22", "ConnectionRefusedError"),
        ("10.77.0.11:443", "ConnectionRefusedError"),
        ("farm.example.com:443", "gaierror"),
    ] {
        let answer = hosts.on("op", &format!("{SHOP}/dial/{target}"))?;
        ensure!(
            answer.trim() == format!("one {expected}"),
            "{target}: {answer}"
        );
    }
    hosts.on(
        "s1",
        "journalctl -u oast-local-cloud | grep destination=op.example:22",
    )?;
    let is_quiet =
        "oast fleet show shop-prod > /tmp/shown; grep https://shop.example.com /tmp/shown
        ! grep certificate /tmp/shown";
    hosts.eventually("s1", is_quiet).map(drop)
}

fn miniflux(path: &str, options: &str) -> String {
    format!(
        "curl -sS --fail-with-body -u admin:$(cat /root/feeds-password) {options} \
         https://feeds.example.com/v1/{path}"
    )
}

fn miniflux_fetches_a_feed(hosts: &Hosts) -> Result<()> {
    let feed = "<rss version=\"2.0\"><channel><title>News</title>\
        <item><title>First story</title><link>https://op.example/1</link></item></channel></rss>";
    hosts.write("op", "/root/news/feed.xml", feed)?;
    let serve = "cd /root/news
        openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=op.example -keyout key -out crt
        systemd-run --same-dir openssl s_server -WWW -accept 443 -cert crt -key key";
    hosts.on("op", serve)?;
    let body = r#"-d '{"feed_url": "https://op.example/feed.xml", "allow_self_signed_certificates": true}'"#;
    hosts.eventually("s1", &miniflux("feeds", body))?;
    let entries = format!("{} | grep 'First story'", miniflux("entries", ""));
    hosts.eventually("s1", &entries).map(drop)
}

/// Visitors keep their connections to Caddy open, and some of their requests are slow.
fn under_load(hosts: &Hosts, work: impl FnOnce() -> Result<()>) -> Result<()> {
    // curl writes a status byte by byte, so each visitor needs its own file.
    let visitor = "while [ ! -e /tmp/stop ]; do
        curl -s -w '%{stderr}%{http_code}\\n' https://shop.example.com/$1{a,b,c} > /dev/null; sleep 0.1
        done 2>> /tmp/statuses.$$";
    hosts.write("op", "/root/visitor", visitor)?;
    let start = "rm -f /tmp/stop /tmp/statuses.*
        systemd-run -u quick bash /root/visitor ''; systemd-run -u slow bash /root/visitor slow/";
    hosts.on("op", start)?;
    work()?;
    hosts.eventually("op", "touch /tmp/stop; ! systemctl is-active quick slow")?;
    let counts = hosts.on("op", "sort /tmp/statuses.* | uniq -c")?;
    println!("requests by status: {}", counts.trim());
    ensure!(
        counts.lines().count() == 1 && counts.trim().ends_with(" 200"),
        "{counts}"
    );
    Ok(())
}

fn push_a_change(hosts: &Hosts) -> Result<()> {
    hosts.on("s1", "scp -r /root/shop op.example:")?;
    let push = "cd /root/shop; sed -i 's/\"one\"/\"two\"/' server.py
        git -c user.name=Test -c user.email=test@example.com commit -qam two
        git push https://you:$(cat /root/token)@farm.example.com/git/demo/shop.git HEAD:main
        oast run watch --exit-status";
    hosts.on("op", push)?;
    hosts.on("op", &format!("{SHOP} | grep ^two")).map(drop)
}

/// The host loses power, and comes back without its member, its worker and the store.
fn fleets_return_alone(hosts: &mut Hosts) -> Result<()> {
    let all_synced = "cd /var/lib/oast/local-cloud/layers/records
        test $(ls *.index | wc -l) = $(ls *.synced | wc -l)";
    hosts.eventually("s1", all_synced)?;
    let units = "oast-coordinator oast-worker";
    let (store, aside) = ("/var/lib/oast/shared/store", "/var/lib/oast/shared/aside");
    hosts.on(
        "s1",
        &format!("systemctl disable --now {units}; mv {store} {aside}"),
    )?;
    hosts.reboot("s1")?;
    hosts.eventually("op", &format!("{SHOP} | grep ^two"))?;
    hosts.eventually(
        "s1",
        &format!("{} | grep 'First story'", miniflux("entries", "")),
    )?;
    hosts.on(
        "s1",
        &format!("mv {aside} {store}; systemctl enable --now {units}"),
    )?;
    hosts
        .eventually("s1", "oast fleet show shop-prod | grep -w healthy")
        .map(drop)
}

fn restore_keeps_what_runs(hosts: &Hosts, restore: &str) -> Result<()> {
    let instances = "cat /var/lib/oast/local-cloud/sets/*/instances/*.json";
    let before = hosts.on("s1", instances)?;
    hosts.on("s1", restore)?;
    hosts.eventually("s1", "oast operator reconcile --dry-run | grep 'on shop:2'")?;
    hosts.on("s1", "oast operator reconcile --yes")?;
    ensure!(hosts.on("s1", instances)? == before, "an instance changed");
    hosts.on("op", &format!("{SHOP} | grep ^two")).map(drop)
}

fn domains_are_explained(hosts: &Hosts) -> Result<()> {
    let declare = |domain: &str| {
        format!(
            "sed 's/feeds.example.com/&, {domain}/' /root/feeds/farm.yaml | oast apply -f - --yes"
        )
    };
    let shows =
        |text: &str| hosts.eventually("s1", &format!("oast fleet show feeds | grep '{text}'"));
    fails(
        hosts,
        "s1",
        &declare("shop.example.com"),
        &["has the domain shop.example.com"],
    )?;
    hosts.on("s1", &declare("farm.example.com"))?;
    shows("belongs to one of the operator")?;
    hosts.on("s1", &declare("typo.example.com"))?;
    shows("typo.example.com has no address")?;
    hosts.on("s1", &declare("elsewhere.example.com"))?;
    shows("elsewhere.example.com is not served yet")?;
    hosts.on("s1", "oast fleet restart feeds --yes")?;
    shows("it points at 10.77.0.12").map(drop)
}

/// Healthy instances behind a Caddy that is down do not count as a healthy fleet.
fn caddys_faults_are_reported(hosts: &Hosts) -> Result<()> {
    let lists = |text: &str| {
        let script = format!("oast fleet list | grep '^feeds .*{text}'");
        hosts.eventually("s1", &script)
    };
    hosts.on("s1", "systemctl stop caddy")?;
    lists("degraded.*Caddy does not listen")?;
    let doctor = "oast doctor >&2";
    fails(
        hosts,
        "s1",
        doctor,
        &["https://farm.example.com does not answer"],
    )?;
    hosts.on("s1", "systemctl start caddy")?;
    lists("healthy")?;
    let site = r"printf '\nfeeds.example.com {\n\trespond mine\n}\n' >> /etc/caddy/Caddyfile";
    hosts.on(
        "s1",
        &format!(
            "cp /etc/caddy/Caddyfile /root/Caddyfile; {site}; systemctl restart caddy || true"
        ),
    )?;
    lists("misconfigured")?;
    hosts.eventually("op", SHOP)?;
    hosts.on("s1", "cp /root/Caddyfile /etc/caddy/Caddyfile")?;
    lists("healthy").map(drop)
}

/// Its log outlasts that restart, and one of the local cloud.
fn a_full_instance_is_restarted(hosts: &Hosts) -> Result<()> {
    let live = r#"oast fleet logs feeds -n 10000 -o jsonl | grep '"stored":false'"#;
    hosts.on("s1", &format!("{live} | tail -n 1 | grep . > /root/line"))?;
    let limit =
        "sed -i s/4GiB/100MiB/ /etc/oast/local-cloud.toml; systemctl restart oast-local-cloud";
    hosts.on("s1", limit)?;
    hosts.eventually("s1", "oast fleet show feeds | grep -w healthy")?;
    let run = |command: &str| format!("oast fleet exec feeds -- sh -c '{command}'");
    let journal = run("cat /etc/systemd/journald.conf.d/00-oast.conf");
    hosts.eventually("s1", &format!("{journal} | grep SystemMaxUse=10485760"))?;
    hosts.on(
        "s1",
        &run("head -c 120M /dev/zero > /var/tmp/filler || true"),
    )?;
    hosts.eventually(
        "s1",
        "journalctl -u oast-local-cloud | grep 'wrote more than 100MiB'",
    )?;
    hosts.eventually("s1", &run("test ! -e /var/tmp/filler"))?;
    hosts
        .eventually("s1", &format!("{live} | grep -F -f /root/line"))
        .map(drop)
}
