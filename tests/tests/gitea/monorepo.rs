//! Several pipelines in one repository: their webhook, their path filters and their statuses.

use anyhow::{Result, ensure};
use oast_tests::documents::TEAM;
use oast_tests::farm::{Farm, Plan, START};
use oast_tests::git::Copy;
use oast_tests::gitea::GiteaServer;
use oast_tests::need;
use oast_tests::small::{self, Small};
use oast_tests::wait::{seen, until};
use serde_json::{Value, json};

const TEST: &str = "the_pipelines_of_a_monorepo_share_a_webhook_and_skip_only_what_has_passed";
const MONO: &str = "/repos/acme/mono";
const PIPELINES: [&str; 3] = ["api", "shop", "site"];

struct Monorepo {
    farm: Farm,
    gitea: GiteaServer,
    copy: Copy,
    owner: String,
    url: String,
}

#[tokio::test(flavor = "multi_thread")]
async fn the_pipelines_of_a_monorepo_share_a_webhook_and_skip_only_what_has_passed() -> Result<()> {
    let (Some(oast), Some(gitea)) = (need::oast(TEST), GiteaServer::start(TEST)?) else {
        return Ok(());
    };
    let plan = Plan::new(&oast).members(1);
    let plan = plan.worker(&["source", "bake", "test", "publish"]);
    let owner = gitea.create_user("acme")?;
    let mono = Monorepo {
        farm: plan.start().await?,
        url: gitea.create_repository(&owner, "mono")?,
        copy: Copy::new()?,
        gitea,
        owner,
    };
    let result = async {
        mono.connect().await?;
        mono.an_unwanted_pull_request_gets_one_status_each().await?;
        mono.a_failure_is_not_hidden_by_the_next_push().await
    };
    mono.farm.explain(result.await)?;
    mono.farm.finish().await
}

/// A pipeline that watches its own folder, and copies one file from it.
fn pipeline(name: &str, file: &str) -> String {
    let step = format!("    - copy: {{ from: {name}/{file}, to: /srv/file }}\n");
    let keys = format!("triggers: [{{ git: {{ branches: [main], paths: [{name}] }} }}]\n");
    small::pipeline("demo", name, &step, &keys)
}

impl Monorepo {
    fn api(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        self.gitea
            .good(&self.owner, method, &format!("{MONO}{path}"), body)
    }

    fn push(&self, branch: &str, files: &[(&str, &str)]) -> Result<String> {
        let commit = self.copy.commit("a change", files)?;
        let remote = GiteaServer::with_token(&self.url, &self.owner);
        let refspec = format!("HEAD:refs/heads/{branch}");
        self.copy.git(&["push", "--quiet", &remote, &refspec])?;
        Ok(commit)
    }

    /// Waits until Gitea shows a state, and returns all that were posted for this context.
    async fn statuses(&self, commit: &str, context: &str, state: &str) -> Result<Vec<Value>> {
        until(&format!("{context} is {state}"), START, async || {
            let all = self.api("GET", &format!("/commits/{commit}/statuses"), &Value::Null)?;
            let own = all.as_array().into_iter().flatten().cloned();
            let own: Vec<Value> = own.filter(|it| it["context"] == context).collect();
            let has_state = own.iter().any(|it| it["status"] == state);
            Ok(seen(has_state.then_some(own), all.to_string()))
        })
        .await
    }

    async fn connect(&self) -> Result<()> {
        Small::make()?.lay_out(self.copy.folder())?;
        for name in PIPELINES {
            let (path, data) = (format!("{name}.yaml"), format!("{name}/data"));
            let files = [
                (&*path, &*pipeline(name, "data")),
                (&data, "1"),
                (small::VERSION, "1"),
            ];
            self.copy.commit(name, &files)?;
        }
        let first = self.push("main", &[])?;
        self.farm.newest_version().await?;
        self.farm.apply(TEAM).await?;
        let farm = format!("http://{}", self.farm.address(1));
        let mut token = self.gitea.token("acme", "write:repository")?;
        for name in PIPELINES {
            let path = format!("{name}.yaml");
            let connect = ["repository", "connect", &self.url, "--kind", "gitea"];
            let flags = [
                "--pull-requests",
                "--farm-url",
                &farm,
                "--name",
                name,
                "--path",
                &path,
            ];
            let cli = self.farm.cli().typed(&std::mem::take(&mut token));
            cli.good(&[&connect[..], &flags].concat())?;
            self.statuses(&first, &format!("oast/{name}"), "success")
                .await?;
        }
        let hooks = self.api("GET", "/hooks", &Value::Null)?;
        ensure!(hooks.as_array().map(Vec::len) == Some(1), "{hooks}");
        Ok(())
    }

    /// The next poll is minutes away, so only the webhook can start these runs.
    async fn an_unwanted_pull_request_gets_one_status_each(&self) -> Result<()> {
        let commit = self.push("notes", &[("README", "text")])?;
        let pull = json!({ "head": "notes", "base": "main", "title": "Explain" });
        self.api("POST", "/pulls", &pull)?;
        for name in PIPELINES {
            let context = format!("oast/{name}/pr");
            let posted = self.statuses(&commit, &context, "success").await?;
            ensure!(posted.len() == 1, "{posted:?}");
        }
        self.copy
            .git(&["reset", "--quiet", "--hard", "HEAD~"])
            .map(drop)
    }

    async fn a_failure_is_not_hidden_by_the_next_push(&self) -> Result<()> {
        // The pipeline's own file is outside its `paths`.
        let broken = self.push("main", &[("api.yaml", &pipeline("api", "missing"))])?;
        self.statuses(&broken, "oast/api", "failure").await?;
        let unrelated = self.push("main", &[("shop/data", "2")])?;
        self.statuses(&unrelated, "oast/api", "failure").await?;
        self.statuses(&unrelated, "oast/shop", "success").await?;
        let skipped = self.farm.cli().run(&["image", "show", "site:2"])?;
        skipped.failed(5, &["site:2"])?;
        self.farm.cli().good(&["image", "show", "shop:2"]).map(drop)
    }
}
