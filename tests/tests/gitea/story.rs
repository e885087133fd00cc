//! A team's day, judged by a real Gitea and a real Mailpit: connect, push, pull request, required
//! status, merge, a fork, a tag, and the mails for an approval and a rollback.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use oast_proto::v1::{ListRunsRequest, Run};
use oast_tests::api::call;
use oast_tests::farm::{Farm, Plan};
use oast_tests::git::Copy;
use oast_tests::gitea::GiteaServer;
use oast_tests::mailpit::Mailpit;
use oast_tests::need;
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};
use serde_json::{Value, json};

const TEST: &str = "a_change_goes_from_its_pull_request_to_a_tagged_release";
const LIMIT: Duration = Duration::from_secs(120);
const WEB: &str = "/repos/acme/web";
const REQUIRED: &str = "oast/web/pr";
const TEAM: &str = "apiVersion: oast/v1
kind: Team
name: demo
spec:
  notifications: [{ name: mail, email: { secret: recipients } }]
";
const KEYS: &str = "triggers: [{ git: { branches: [main], excludePaths: [docs], skipCi: true } }]
rollout:
  - fleet: web
    strategy: { soak: 100ms }
    gates: [approval: { people: 1, allowRequester: true }]
";
/// A step that reads the submodule.
const THEME: &str = "    - copy: { from: theme/style, to: /srv/style }\n";
/// A plain step, and one that needs the secret `npm`.
const WITH_SECRET: &str = "    - run: write /srv/plain yes\n    - { run: write /srv/built yes, secrets: [{ name: npm, env: NPM }] }\n";

struct Story {
    farm: Farm,
    gitea: GiteaServer,
    mail: Mailpit,
    copy: Copy,
    /// The owner's token.
    owner: String,
    url: String,
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_goes_from_its_pull_request_to_a_tagged_release() -> Result<()> {
    let (Some(oast), Some(gitea), Some(mail)) = (
        need::oast(TEST),
        GiteaServer::start(TEST)?,
        Mailpit::start(TEST)?,
    ) else {
        return Ok(());
    };
    let settings = format!(
        "public_url = 'https://oast.example.com'\n{}",
        mail.config_toml()
    );
    let plan = Plan::new(&oast).members(1).member_extra(&settings).cloud();
    let plan = plan.worker(&["source", "bake", "test", "publish", "batch"]);
    let owner = gitea.create_user("acme")?;
    let story = Story {
        farm: plan.start().await?,
        url: gitea.create_repository(&owner, "web")?,
        copy: Copy::new()?,
        gitea,
        mail,
        owner,
    };
    let result = async {
        story.connect().await?;
        story.pushes_that_change_nothing_are_skipped().await?;
        story.a_required_status_guards_the_merge().await?;
        story
            .a_fork_waits_for_permission_and_gets_no_secret()
            .await?;
        story.a_tag_names_a_version_that_is_rolled_back().await
    };
    story.farm.explain(result.await)?;
    story.farm.finish().await
}

impl Story {
    fn api(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        self.gitea
            .good(&self.owner, method, &format!("{WEB}{path}"), body)
    }

    fn push(&self, refspec: &str) -> Result<()> {
        let remote = GiteaServer::with_token(&self.url, &self.owner);
        self.copy
            .git(&["push", "--quiet", &remote, refspec])
            .map(drop)
    }

    fn commit(&self, steps: &str, version: &str) -> Result<String> {
        let pipeline = small::pipeline("demo", "web", &format!("{THEME}{steps}"), KEYS);
        let files = [("oast.yaml", pipeline.as_str()), (small::VERSION, version)];
        self.copy.commit(&format!("version {version}"), &files)
    }

    fn set_secret(&self, words: &[&str], value: &str) -> Result<()> {
        let words = [&["secret", "set", "--team", "demo"][..], words].concat();
        self.farm.cli().typed(value).good(&words).map(drop)
    }

    /// Waits until the newest run of a branch or label has this commit and state.
    async fn run(&self, branch: &str, commit: &str, state: &str) -> Result<Run> {
        until(&format!("{branch} is {state}"), LIMIT, async || {
            let request = call(ListRunsRequest {
                branch: branch.to_owned(),
                ..ListRunsRequest::default()
            });
            let all = self.farm.api(1)?.runs().list_runs(request).await?;
            let newest = all.into_inner().runs.into_iter().next();
            let shown = format!("{newest:?}");
            let has_state = |run: &Run| run.status.iter().any(|it| it.state == state);
            Ok(seen(
                newest.filter(|run| run.commit == commit && has_state(run)),
                shown,
            ))
        })
        .await
    }

    /// Waits until Gitea shows a status at a commit, and returns its description.
    async fn status(&self, commit: &str, context: &str, state: &str) -> Result<String> {
        until(&format!("{context} is {state}"), LIMIT, async || {
            let shown = self.api("GET", &format!("/commits/{commit}/status"), &Value::Null)?;
            let mut all = shown["statuses"].as_array().into_iter().flatten();
            let found = all.find(|it| it["context"] == context && it["status"] == state);
            let text = found.map(|it| it["description"].to_string());
            Ok(seen(text, shown.to_string()))
        })
        .await
    }

    /// Waits for the mail that asks to approve a version, and returns its rollout.
    async fn rollout_to_approve(&self, version: &str, commit: &str) -> Result<String> {
        let mail = self
            .mail
            .wait_for(&format!("Approval needed: {version}"))
            .await?;
        ensure!(mail.text.contains(&commit[..12]), "{mail:?}");
        let rollout = mail.text.trim().rsplit('/').next().context("a link")?;
        Ok(rollout.to_owned())
    }

    async fn approve(&self, version: &str, commit: &str) -> Result<()> {
        let rollout = self.rollout_to_approve(version, commit).await?;
        self.farm.cli().good(&["rollout", "approve", &rollout])?;
        self.status(commit, "oast/web", "success").await?;
        self.farm.all_run("web", version).await
    }

    /// The first commit has a private submodule on the same host.
    async fn connect(&self) -> Result<()> {
        let theme = Copy::new()?;
        let pinned = theme.commit("style", &[("style", "plain")])?;
        theme.git(&["rm", "--quiet", "style"])?;
        theme.commit("not pinned", &[("other", "")])?;
        let url = self.gitea.create_repository(&self.owner, "theme")?;
        theme.git(&[
            "push",
            "--quiet",
            &GiteaServer::with_token(&url, &self.owner),
            "main",
        ])?;
        let folder = theme.folder().display().to_string();
        self.copy.git(&["clone", "--quiet", &folder, "theme"])?;
        self.copy
            .git(&["-C", "theme", "checkout", "--quiet", &pinned])?;
        let modules = "[submodule \"theme\"]\n\tpath = theme\n\turl = ../theme.git\n";
        std::fs::write(self.copy.folder().join(".gitmodules"), modules)?;
        Small::make()?.lay_out(self.copy.folder())?;
        let first = self.commit("", "1")?;
        self.push("HEAD:main")?;
        self.copy.git(&["tag", "v0.9"])?;
        self.push("v0.9")?;

        self.farm.newest_version().await?;
        self.farm.apply(TEAM).await?;
        let fleet = small::fleet("demo", "web", "web", &self.farm.fleet_address(), 2);
        self.farm.apply(&fleet).await?;
        self.set_secret(&["recipients"], "ann@example.com")?;
        self.set_secret(&["npm"], "a private value")?;
        let secrets = self
            .farm
            .cli()
            .good(&["secret", "list", "--team", "demo"])?;
        ensure!(secrets.contains("rule mail, no step"), "{secrets}");
        let farm = format!("http://{}", self.farm.address(1));
        let connect = ["repository", "connect", &self.url, "--kind", "gitea"];
        let flags = ["--pull-requests", "--tag", "v*", "--farm-url", &farm];
        let cli = self
            .farm
            .cli()
            .typed(&self.gitea.token("acme", "write:repository")?);
        cli.good(&[&connect[..], &flags].concat())?;
        let run = self.farm.cli().good(&["run", "list", "-o", "name"])?;
        let needless = self.farm.cli().run(&["run", "permit", run.trim()])?.said();
        ensure!(needless.contains("is not from a fork"), "{needless}");
        self.approve("web:1", &first).await
    }

    async fn pushes_that_change_nothing_are_skipped(&self) -> Result<()> {
        for (message, path, reason) in [
            ("explain", "docs/a.md", "the changed files"),
            ("tidy\n\n[skip ci]", "notes", "skip directive"),
        ] {
            let commit = self.copy.commit(message, &[(path, "text")])?;
            self.push("HEAD:main")?;
            let run = self.run("main", &commit, "skipped").await?;
            ensure!(run.reason.contains(reason), "{run:?}");
        }
        Ok(())
    }

    async fn a_required_status_guards_the_merge(&self) -> Result<()> {
        let rule = json!({
            "rule_name": "main", "enable_status_check": true, "status_check_contexts": [REQUIRED],
        });
        self.api("POST", "/branch_protections", &rule)?;
        let refused = self.commit(WITH_SECRET, "2")?;
        self.push("HEAD:refs/heads/topic")?;
        let pull = json!({ "head": "topic", "base": "main", "title": "Use <npm> & more" });
        self.api("POST", "/pulls", &pull)?;
        self.status(&refused, REQUIRED, "failure").await?;
        let run = self.run("pull:1", &refused, "failed").await?;
        ensure!(run.reason.contains("needs the secret npm"), "{run:?}");
        let (merge, how) = (format!("{WEB}/pulls/1/merge"), json!({ "Do": "merge" }));
        until("Gitea refuses the merge", LIMIT, async || {
            let (code, body) = self.gitea.api(&self.owner, "POST", &merge, &how)?;
            let is_refused = code == 405 && body.to_string().contains("status checks");
            Ok(seen(is_refused.then_some(()), format!("{code} {body}")))
        })
        .await?;

        self.set_secret(&["npm", "--pull-requests"], "a private value")?;
        let fixed = self.commit(WITH_SECRET, "3")?;
        self.push("HEAD:refs/heads/topic")?;
        self.status(&fixed, REQUIRED, "success").await?;
        let passed = self.run("pull:1", &fixed, "succeeded").await?;
        ensure!(passed.version.is_empty() && passed.rollouts.is_empty());
        // Three layers come from the branch, and one from the pull request's first commit.
        ensure!(self.cached_steps(&passed)? == [true, true, true, true, false]);
        until("Gitea merges", LIMIT, async || {
            let (code, body) = self.gitea.api(&self.owner, "POST", &merge, &how)?;
            Ok(seen((code == 200).then_some(()), format!("{code} {body}")))
        })
        .await?;

        let remote = GiteaServer::with_token(&self.url, &self.owner);
        self.copy.git(&[
            "pull",
            "--quiet",
            "--no-recurse-submodules",
            &remote,
            "main",
        ])?;
        let merged = self.copy.git(&["rev-parse", "HEAD"])?.trim().to_owned();
        self.approve("web:2", &merged).await?;
        // The branch uses nothing that the pull request built.
        let run = self.run("main", &merged, "succeeded").await?;
        ensure!(self.cached_steps(&run)? == [true, true, true, false, false]);
        Ok(())
    }

    fn cached_steps(&self, run: &Run) -> Result<Vec<bool>> {
        let shown = self
            .farm
            .cli()
            .good(&["run", "show", &run.id, "-o", "json"])?;
        let shown: Value = serde_json::from_str(&shown)?;
        let steps = shown["tasks"][1]["steps"].as_array().context("steps")?;
        Ok(steps
            .iter()
            .take(5)
            .map(|step| step["cached"] == true)
            .collect())
    }

    async fn a_fork_waits_for_permission_and_gets_no_secret(&self) -> Result<()> {
        let guest = self.gitea.create_user("guest")?;
        self.api(
            "PUT",
            "/collaborators/guest",
            &json!({ "permission": "read" }),
        )?;
        let fork = self
            .gitea
            .good(&guest, "POST", &format!("{WEB}/forks"), &json!({}))?;
        let fork = GiteaServer::with_token(fork["clone_url"].as_str().context("a URL")?, &guest);
        self.copy.git(&["checkout", "--quiet", "-b", "guest"])?;
        let push = || self.copy.git(&["push", "--quiet", &fork, "guest"]);
        let first = self.commit(WITH_SECRET, "4")?;
        push()?;
        let pull = json!({ "head": "guest:guest", "base": "main", "title": "From outside" });
        self.gitea
            .good(&guest, "POST", &format!("{WEB}/pulls"), &pull)?;
        let replaced = self.run("pull:2", &first, "awaiting_permission").await?;
        let text = self.status(&first, REQUIRED, "pending").await?;
        ensure!(
            text.contains("permi") && replaced.tasks.is_empty(),
            "{text}"
        );

        let cli = self.farm.cli();
        let without_theme = small::pipeline("demo", "web", WITH_SECRET, KEYS);
        for (files, reason) in [
            (("notes", "more"), "no credentials were sent"),
            (
                ("oast.yaml", without_theme.as_str()),
                "needs the secret npm: forks never get secrets",
            ),
        ] {
            let commit = self.copy.commit("next", &[files])?;
            push()?;
            let waiting = self.run("pull:2", &commit, "awaiting_permission").await?;
            cli.good(&["run", "permit", &waiting.id])?;
            let run = self.run("pull:2", &commit, "failed").await?;
            ensure!(run.reason.contains(reason), "{run:?}");
        }
        let late = cli.run(&["run", "permit", &replaced.id])?.said();
        ensure!(late.contains("the pull request changed"), "{late}");

        let last = self.copy.commit("last", &[])?;
        push()?;
        self.run("pull:2", &last, "awaiting_permission").await?;
        self.api("PATCH", "/pulls/2", &json!({ "state": "closed" }))?;
        self.run("pull:2", &last, "cancelled").await?;
        self.copy.git(&["checkout", "--quiet", "main"]).map(drop)
    }

    async fn a_tag_names_a_version_that_is_rolled_back(&self) -> Result<()> {
        let commit = self.commit("", "5")?;
        self.copy
            .git(&["tag", "--annotate", "--message", "release", "v1.0"])?;
        self.push("v1.0")?;
        let rollout = self.rollout_to_approve("web:3", &commit).await?;
        let cli = self.farm.cli();
        let shown = cli.good(&["image", "show", "web:v1.0", "-o", "json"])?;
        ensure!(
            shown.contains("\"web:3\"") && shown.contains("tag v1.0"),
            "{shown}"
        );
        cli.good(&["rollout", "abort", &rollout, "--yes"])?;
        let mail = self.mail.wait_for("Rolled back").await?;
        ensure!(mail.text.contains(&commit[..12]), "{mail:?}");
        self.status(&commit, "oast/web/tag", "failure").await?;

        let old = ["run", "list", "--branch", "tag:v0.9", "-o", "name"];
        ensure!(cli.good(&old)?.trim().is_empty(), "an old tag ran");
        let start = ["run", "--repository", "web", "--detach"];
        let missing = cli.run(&[&start[..], &["--tag", "v7"]].concat())?.said();
        ensure!(missing.contains("no tag `v7`"), "{missing}");
        let first = self.copy.git(&["rev-parse", "v0.9"])?.trim().to_owned();
        for (flag, value, label) in [
            ("--tag", "v0.9", "tag:v0.9".to_owned()),
            ("--commit", first.as_str(), format!("commit:{first:.12}")),
        ] {
            cli.good(&[&start[..], &[flag, value]].concat())?;
            let run = until("the version is published", LIMIT, async || {
                let listed = cli.good(&["run", "list", "--branch", &label, "-o", "json"])?;
                Ok(seen(
                    listed.contains("\"web:").then(|| listed.clone()),
                    listed,
                ))
            });
            ensure!(run.await?.contains(&first));
        }
        Ok(())
    }
}
