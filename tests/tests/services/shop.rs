//! The sample application, its three fleets, and the means to change and question them.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use oast_tests::cli::{Cli, Done};
use oast_tests::database::DatabaseServer;
use oast_tests::farm::Farm;
use oast_tests::git::Copy;
use oast_tests::wait::{Seen, seen, until};
use oast_tests::{debian, http};
use serde_json::{Value, json};

pub const STAGING: &str = "shop-staging";
pub const PRODUCTION: &str = "shop-prod";
/// Runs only the queue worker, without any port.
pub const QUEUE: &str = "shop-queue";
pub const FLEETS: [&str; 3] = [STAGING, PRODUCTION, QUEUE];
/// A bake and three rollouts, on a busy machine.
pub const RUN: Duration = Duration::from_secs(600);

const PROGRAM: &str = include_str!("../../testdata/services/shop.py");
const TABLES: &str = "CREATE TABLE IF NOT EXISTS orders (id serial, state text DEFAULT 'new', seconds int, worker text);
CREATE TABLE IF NOT EXISTS prunes (release text);
";

/// What differs between providers.
#[derive(Default)]
pub struct ShopSite {
    /// The fleets' `provider` with its keys, indented by two spaces after the first line.
    pub provider: String,
    /// Further keys of each set, of `publish`, and further steps.
    pub set_keys: &'static str,
    pub publish_keys: &'static str,
    pub steps: String,
    /// The load balancers of staging and production, if the test can reach them.
    pub listen: Option<[SocketAddr; 2]>,
    /// The fleets' `local`, if the story may change it.
    pub local: Value,
}

pub struct Shop<'a> {
    pub farm: &'a Farm,
    pub database: &'a DatabaseServer,
    pub site: ShopSite,
    pub copy: Copy,
    pub cli: Cli,
    /// The keys of each fleet that the story changes.
    keys: RefCell<BTreeMap<&'static str, Value>>,
}

fn pipeline(site: &ShopSite) -> String {
    let (base, steps, publish) = (debian::base_keys(), &site.steps, site.publish_keys);
    format!(
        "apiVersion: oast/v1
name: shop
team: demo
bake:
{base}
  steps:
    - packages: [python3, python3-psycopg2]
    - run: systemctl disable nginx
{steps}    - copy: {{ from: app, to: /app }}
app:
  workdir: /app
  needs: [DATABASE_URL]
  services:
    web: {{ command: python3 shop.py web }}
    queue: {{ command: python3 shop.py queue, stopTimeout: 1m }}
  commands:
    migrate: {{ command: python3 shop.py migrate }}
    prune: {{ command: python3 shop.py prune }}
publish: {{ image: shop, channel: candidate{publish} }}
rollout: [{{ fleet: {STAGING} }}, {{ fleet: {PRODUCTION} }}, {{ fleet: {QUEUE} }}]
"
    )
}

fn first_keys(fleet: &str, listen: Option<SocketAddr>, local: &Value) -> Value {
    let mut keys = json!({
        "local": local,
        "settings": {"env": {"DATABASE_URL": {"secret": "db"}, "TITLE": fleet}},
        "rollout": {"strategy": {"canary": 1, "batch": "100%", "maxUnavailable": 2, "soak": "1s"}},
        "services": [if fleet == QUEUE { "queue" } else { "web" }],
        "count": if fleet == PRODUCTION { 3 } else { 1 },
    });
    if fleet != QUEUE {
        keys["serve"] = json!({"port": 3000});
        keys["health"] = json!({"http": {"port": 3000, "path": "/healthz"}, "interval": "200ms"});
        keys["hooks"] = json!({"before": ["migrate"]});
    }
    if let Some(listen) = listen {
        keys["listen"] = json!(listen.to_string());
    }
    keys
}

impl<'a> Shop<'a> {
    /// Commits the application's first version. No fleet is declared yet.
    pub fn new(farm: &'a Farm, database: &'a DatabaseServer, site: ShopSite) -> Result<Shop<'a>> {
        let copy = Copy::new()?;
        let files = [
            ("oast.yaml", &*pipeline(&site)),
            ("app/shop.py", PROGRAM),
            ("app/migrations/1.sql", TABLES),
        ];
        copy.commit("the first version", &files)?;
        let listen = |place: usize| site.listen.and_then(|all| all.get(place).copied());
        let fleets = FLEETS.into_iter().enumerate();
        let keys =
            fleets.map(|(place, fleet)| (fleet, first_keys(fleet, listen(place), &site.local)));
        Ok(Shop {
            farm,
            database,
            cli: farm.cli().limit(RUN).at(copy.folder()),
            keys: RefCell::new(keys.collect()),
            copy,
            site,
        })
    }

    /// Runs a command line whose words contain no space.
    pub fn attempt(&self, line: &str) -> Result<Done> {
        self.cli.run(&line.split(' ').collect::<Vec<_>>())
    }

    /// [`Shop::attempt`], which must succeed. Returns its output.
    pub fn oast(&self, line: &str) -> Result<String> {
        self.cli.good(&line.split(' ').collect::<Vec<_>>())
    }

    /// Changes a fleet's keys and applies its file. `count` and `maxCount` are those of its set.
    pub fn change(&self, fleet: &'static str, edit: impl FnOnce(&mut Value)) -> Result<Done> {
        let mut all = self.keys.borrow_mut();
        let keys = all.get_mut(fleet).context("a fleet")?;
        edit(keys);
        let (mut set, mut spec) = (format!("name: a{}", self.site.set_keys), String::new());
        for (key, value) in keys.as_object().context("a map")? {
            match key.as_str() {
                _ if value.is_null() => {}
                "count" | "maxCount" => set.extend([format!(", {key}: {value}")]),
                _ => spec.extend([format!("  {key}: {value}\n")]),
            }
        }
        let text = format!(
            "apiVersion: oast/v1\nkind: Fleet\nname: {fleet}\nspec:\n  team: demo\n  {}\n  sets: [{{ {set} }}]\n  \
             channel: {{ image: shop, channel: candidate }}\n{spec}",
            self.site.provider
        );
        let file = self.farm.folder().join("fleet.yaml");
        fs::write(&file, text)?;
        self.attempt(&format!("apply -f {} --yes", file.display()))
    }

    /// [`Shop::change`], then waits for the rollout that it starts. Returns how that ended, and what
    /// `oast rollout show` prints.
    pub async fn roll_out(
        &self,
        fleet: &'static str,
        edit: impl FnOnce(&mut Value),
    ) -> Result<(String, String)> {
        let before = self.farm.fleet(fleet).await?.last_rollout;
        let applied = self.change(fleet, edit)?;
        let ended = until("the end of the rollout", RUN, async || {
            let now = self.farm.fleet(fleet).await?;
            let is_new = now.last_rollout != before;
            if !is_new && applied.code != 0 {
                return Ok(Seen::Never(applied.said()));
            }
            Ok(seen(
                (is_new && now.active_rollout.is_empty()).then_some(now),
                applied.said(),
            ))
        })
        .await?;
        let shown = self.attempt(&format!("rollout show {}", ended.last_rollout))?;
        Ok((ended.last_phase, shown.said()))
    }

    /// Sets a fleet's database URL. Each fleet has a role of its own.
    pub fn set_password(&self, fleet: &str, password: &str) -> Result<Done> {
        self.database
            .sql(&format!("ALTER ROLE \"{fleet}\" PASSWORD '{password}'"))?;
        let url = format!("postgres://{fleet}:{password}@127.0.0.1:5432/postgres");
        let done = self
            .cli
            .clone()
            .typed(&url)
            .run(&["secret", "set", "db", "--team", "demo", "--fleet", fleet])?;
        ensure!(done.code == 0, "{}", done.said());
        Ok(done)
    }

    /// Waits until a fleet has this many instances, all of which serve, and returns their addresses.
    pub async fn serving(&self, fleet: &str, count: usize) -> Result<Vec<String>> {
        until("serving instances", RUN, async || {
            let all = self.farm.fleet(fleet).await?.instances;
            let is_whole =
                all.len() == count && all.iter().all(|one| one.healthy && one.in_rotation);
            let addresses = all.iter().map(|one| one.direct.clone()).collect();
            Ok(seen(is_whole.then_some(addresses), format!("{all:?}")))
        })
        .await
    }

    /// Requires each of production's three instances to answer with its title.
    pub async fn expect_title(&self, path: &str, title: &str) -> Result<()> {
        for address in self.serving(PRODUCTION, 3).await? {
            let answer = http::get(&address, path)?;
            ensure!(
                answer.status == 200 && answer.body == title,
                "{path}: {answer:?}"
            );
        }
        Ok(())
    }

    /// Waits until a query returns these rows.
    pub async fn until_rows(&self, query: &str, rows: &str) -> Result<()> {
        until(query, RUN, async || {
            let found = self.database.sql(query)?;
            Ok(seen((found == rows).then_some(()), found))
        })
        .await
    }
}

/// Fails unless a text contains all parts.
pub fn expect(text: &str, parts: &[&str]) -> Result<()> {
    let missing = parts.iter().find(|part| !text.contains(**part));
    ensure!(missing.is_none(), "{missing:?} is missing in:\n{text}");
    Ok(())
}
