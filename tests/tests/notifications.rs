//! A farm of real processes reports to the five strict test hosts and to a real Mailpit, which demands
//! STARTTLS and a login.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use oast_git_host::testing::{RecordedStatus, TestDelivery, TestHost, TestHostEvent};
use oast_git_host::{HostApi, HostPermission};
use oast_http::testing::ScriptedServer;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::{Copy, Remote};
use oast_tests::mailpit::Mailpit;
use oast_tests::small::{self, Small};
use oast_tests::wait::{self, seen};
use oast_tests::{http, need};
use serde_json::Value;

const TEST: &str = "notifications::statuses_and_notifications_arrive_across_outages_and_leaders";
const LIMIT: Duration = Duration::from_secs(120);
const LINKS: &str = "https://oast.example.com";
const HOOK_SECRET: &str = "hook-secret";
const SUBJECT: &str = "Grüße <!channel> \"$(id)\" Bcc: x@example.com";
const TEAM: &str = "apiVersion: oast/v1
kind: Team
name: demo
spec:
  notifications:
    - { name: mail, email: { secret: recipients }, repositories: [github] }
    - { name: hook, webhook: { secret: hook-url }, signingKey: { secret: hook }, events: [approval] }
";
const FAILING: &str = "    - run: write /absent/file text\n";
const ROLLOUT: &str = "triggers: [{ git: {} }]
rollout:
  - fleet: web
    strategy: { soak: 100ms }
    gates: [approval: { people: 1, allowRequester: true }]
";

struct Scene {
    farm: Farm,
    mail: Mailpit,
    sink: ScriptedServer,
    copy: Copy,
    remote: Remote,
    /// GitHub comes first, and signs in as an App.
    hosts: Vec<(HostApi, TestHost)>,
}

#[tokio::test(flavor = "multi_thread")]
async fn statuses_and_notifications_arrive_across_outages_and_leaders() -> Result<()> {
    let (Some(oast), Some(mail)) = (need::oast(TEST), Mailpit::start_secure(TEST)?) else {
        return Ok(());
    };
    let sink = ScriptedServer::start(&[("204 No Content", ""); 4]);
    let settings = format!(
        "public_url = '{LINKS}'\n[notifications]\nallow = ['{}']\n{}",
        sink.address,
        mail.config_toml()
    );
    let farm = Plan::new(&oast)
        .member_extra(&settings)
        .env("SSL_CERT_FILE", &mail.certificate().display().to_string())
        .worker(&["source", "bake", "test", "publish", "batch"])
        .cloud()
        .start()
        .await?;
    let kinds = [
        HostApi::Github,
        HostApi::AzureDevops,
        HostApi::Gitlab,
        HostApi::Bitbucket,
        HostApi::Gitea,
    ];
    let scene = Scene {
        farm,
        mail,
        sink,
        copy: Copy::new()?,
        remote: Remote::start()?,
        hosts: kinds.map(|kind| (kind, TestHost::start(kind))).into(),
    };
    let result = async {
        scene.set_up().await?;
        scene.a_sample_shows_what_is_wrong()?;
        scene.every_host_shows_a_failure().await?;
        scene.a_new_leader_delivers_what_a_host_refused().await?;
        for (kind, host) in &scene.hosts {
            ensure!(
                host.violations().is_empty(),
                "{kind:?}: {:?}",
                host.violations()
            );
        }
        Ok(())
    };
    scene.farm.explain(result.await)?;
    scene.farm.finish().await
}

impl Scene {
    fn set_secret(&self, name: &str, value: &str) -> Result<()> {
        let cli = self.farm.cli().typed(value);
        cli.good(&["secret", "set", name, "--team", "demo"])
            .map(drop)
    }

    async fn set_up(&self) -> Result<()> {
        self.farm.newest_version().await?;
        self.farm.apply(TEAM).await?;
        let fleet = small::fleet("demo", "web", "web", &self.farm.fleet_address(), 2);
        self.farm.apply(&fleet).await?;
        self.set_secret("token", TestHost::TOKEN)?;
        self.set_secret("app", TestHost::app_key())?;
        self.set_secret("hook", HOOK_SECRET)?;
        self.set_secret("hook-url", &self.sink.url("/events"))?;
        for (kind, host) in &self.hosts {
            host.serve_git(&self.remote.folder());
            let (id, api) = (TestHost::APP_ID, host.api());
            let login = match kind {
                HostApi::Github => format!(
                    "host: {{ kind: github, api: '{api}', app: {{ id: {id}, privateKey: {{ secret: app }} }} }}"
                ),
                _ => format!(
                    "credentials: {{ secret: token }}\n  host: {}",
                    host.host_yaml("token")
                ),
            };
            let (name, url) = (host.kind_name(), host.clone_url());
            let repository = format!(
                "apiVersion: oast/v1\nkind: Repository\nname: {name}\nspec:\n  team: demo\n  url: {url}\n  \
                 webhookSecret: {{ secret: hook }}\n  statuses: {{ logLines: true }}\n  {login}\n"
            );
            self.farm.apply(&repository).await?;
        }
        Small::make()?.lay_out(self.copy.folder())
    }

    fn a_sample_shows_what_is_wrong(&self) -> Result<()> {
        let cli = self.farm.cli();
        let failed = cli.run(&["notify", "test", "--team", "demo"])?;
        failed.failed(1, &["1 rule failed"])?;
        ensure!(
            failed.out.contains("oast secret set recipients"),
            "{}",
            failed.out
        );
        let request = self.sink.requests().pop().context("a sample")?;
        ensure!(
            request.contains("webhook-signature: v1,") && request.contains(r#""event":"test""#)
        );
        self.set_secret("recipients", "ann@example.com, bob@example.com\n")?;
        cli.good(&["notify", "test", "mail", "--team", "demo"])?;
        let sample = self.mail.messages()?.pop().context("a sample")?;
        ensure!(
            sample.to == ["ann@example.com", "bob@example.com"],
            "{sample:?}"
        );
        Ok(())
    }

    fn push(&self, steps: &str, version: &str) -> Result<String> {
        let pipeline = small::pipeline("demo", "web", steps, ROLLOUT);
        let files = [("oast.yaml", pipeline.as_str()), (small::VERSION, version)];
        let commit = self.copy.commit(SUBJECT, &files)?;
        let remote = self.remote.folder().display().to_string();
        self.copy.git(&["push", "--quiet", &remote, "HEAD:main"])?;
        Ok(commit)
    }

    fn send_webhook(&self, member: usize, position: usize, commit: &str) -> Result<()> {
        let (kind, host) = &self.hosts[position];
        let (address, name) = (self.farm.address(member), host.kind_name());
        let event = TestHostEvent::Push {
            reference: "refs/heads/main",
            before: &"0".repeat(40),
            after: commit,
        };
        let url = format!("http://{address}/webhook/{name}/{name}");
        let (status, body) = TestDelivery::new(*kind, &event, &url, HOOK_SECRET).send();
        ensure!(status < 300, "{status} {body}");
        Ok(())
    }

    /// Waits until the newest status of a commit has a description that starts with `start`.
    async fn status(&self, position: usize, commit: &str, start: &str) -> Result<RecordedStatus> {
        let (kind, host) = &self.hosts[position];
        wait::until(&format!("{kind:?} shows `{start}`"), LIMIT, async || {
            let newest = host.statuses().into_iter().rfind(|it| it.commit == commit);
            let shown = format!("{newest:?}");
            Ok(seen(
                newest.filter(|it| it.description.starts_with(start)),
                shown,
            ))
        })
        .await
    }

    /// Prints the two latencies of docs/reference/performance.md. The second begins when the step starts.
    async fn every_host_shows_a_failure(&self) -> Result<()> {
        let commit = self.push(FAILING, "1")?;
        let states = ["failure", "failed", "failed", "FAILED", "failure"];
        for (position, state) in states.into_iter().enumerate() {
            let began = Instant::now();
            self.send_webhook(1 + position % 3, position, &commit)?;
            self.status(position, &commit, "").await?;
            let pending = began.elapsed();
            let status = self.status(position, &commit, "Failed in bake: ").await?;
            let seen_ms = u64::try_from(std::time::UNIX_EPOCH.elapsed()?.as_millis())?;
            ensure!(
                status.state == state && status.description.contains("/absent/file"),
                "{status:?}"
            );
            let url = status.url.context("a link")?;
            let run = url
                .strip_prefix(&format!("{LINKS}/runs/"))
                .context("the run's page")?;
            let run = self.farm.cli().good(&["show", "run", run, "-o", "json"])?;
            let run: Value = serde_json::from_str(&run)?;
            let ended_ms = run["endedAtMs"].as_u64().context("the run's end")?;
            let step_ms = run["tasks"][1]["steps"][2]["tookMs"]
                .as_u64()
                .context("the step")?;
            let failed_ms = seen_ms.saturating_sub(ended_ms) + step_ms;
            println!(
                "{}: pending after {pending:?}, failed after {failed_ms} ms",
                status.context
            );
        }
        let broken = self.mail.wait_for("Broken: branch main of github").await?;
        let expected = format!("{} \"{SUBJECT}\" by Ann", &commit[..12]);
        ensure!(
            broken.text.contains(&expected) && broken.to.len() == 2,
            "{broken:?}"
        );
        ensure!(broken.text.matches(LINKS).count() == 1, "{broken:?}");
        Ok(())
    }

    async fn a_new_leader_delivers_what_a_host_refused(&self) -> Result<()> {
        // Their scans would find the next commit too, and publish versions of the same image.
        for (_, host) in &self.hosts[1..] {
            let delete = [
                "resource",
                "delete",
                "repository",
                host.kind_name(),
                "--yes",
            ];
            self.farm.cli().good(&delete)?;
        }
        let github = &self.hosts[0].1;
        github.deny(HostPermission::Statuses);
        let leader = self.farm.leader().await?;
        let commit = self.push("", "2")?;
        self.send_webhook(leader, 0, &commit)?;
        let approval = self
            .mail
            .wait_for("Approval needed: web:1 on fleet web")
            .await?;
        let cli = self.farm.cli();
        let shown = cli
            .run(&["resource", "show", "repository", "github"])?
            .said();
        ensure!(
            shown.contains("statuses have been failing since"),
            "{shown}"
        );
        let metrics = http::get(&self.farm.address(leader), "/metrics")?.body;
        ensure!(metrics.contains(r#"oast_outbox_problems{kind="statuses",team="demo"} 1"#));
        self.farm.kill(&format!("member-{leader}")).await?;
        self.farm.leader_but(leader).await?;
        github.allow(HostPermission::Statuses);
        let rollout = approval.text.trim().rsplit('/').next().context("a link")?;
        cli.good(&["rollout", "approve", rollout])?;
        let status = self.status(0, &commit, "Rolled out web:1").await?;
        ensure!(status.state == "success" && status.context == "oast/github");
        self.mail.wait_for("Fixed: branch main of github").await?;
        wait::until("the check and the deployment succeed", LIMIT, async || {
            let all = [github.checks(), github.deployments()];
            let texts = all.map(|all| all.last().map(Value::to_string).unwrap_or_default());
            let is_done = texts.iter().all(|text| text.contains("\"success\""));
            Ok(seen(is_done.then_some(()), format!("{texts:?}")))
        })
        .await?;
        let requests = self.sink.requests();
        ensure!(
            requests.iter().any(|request| request.contains(&commit)),
            "{requests:?}"
        );
        self.farm.begin(&format!("member-{leader}")).await
    }
}
