//! A team's administrator, who opens the team's pages and lists one after the other.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use oast_proto::v1;
use oast_tests::api::{Api, call};
use oast_tests::farm::Farm;

use super::documents::{INSTANCES_PER_FLEET, PIPELINES};
use crate::pages::send;

/// The time between two requests.
const PAUSE: Duration = Duration::from_millis(50);

/// The response times of each page and list.
pub type ResponseTimes = BTreeMap<String, Vec<Duration>>;

/// A signed-in browser and CLI.
#[derive(Debug)]
pub struct TeamReader {
    team: String,
    address: String,
    cookie: String,
    api: Api,
}

impl TeamReader {
    pub async fn sign_in(farm: &Farm, member: usize, team: String) -> Result<TeamReader> {
        let request = v1::CreateTokenRequest {
            name: format!("reader-{team}"),
            role: "admin".into(),
            team: team.clone(),
            ..v1::CreateTokenRequest::default()
        };
        let created = farm
            .api(member)?
            .operator()
            .create_token(call(request))
            .await;
        let (token, address) = (created?.into_inner().token, farm.address(member));
        let response = send(&address, "POST /sign-in", "", &format!("token={token}")).await?;
        let cookie = response.split_once("set-cookie: ").context("a cookie")?.1;
        Ok(TeamReader {
            team,
            cookie: cookie.split(';').next().unwrap_or_default().to_owned(),
            api: farm.api_as(member, Some(&token))?,
            address,
        })
    }

    /// Reads everything again and again for this long.
    pub async fn read(&self, time: Duration) -> Result<ResponseTimes> {
        let (began, mut times) = (Instant::now(), ResponseTimes::new());
        let fleet = format!("/fleets/{}-p0", self.team);
        let team = format!("/teams/{}", self.team);
        let pages = [
            "/",
            "/runs",
            "/runs?phase=skipped",
            "/rollouts",
            "/fleets",
            &fleet,
            "/images",
            "/workers",
            &team,
            "/usage",
            "/activity",
        ];
        let lists = [
            "runs",
            "pipelines",
            "rollouts",
            "fleets",
            "images",
            "resources",
        ];
        while began.elapsed() < time {
            for what in pages.into_iter().chain(lists) {
                tokio::time::sleep(PAUSE).await;
                let asked = Instant::now();
                match what.starts_with('/') {
                    true => drop(self.page(what).await?),
                    false => self.list(what).await?,
                }
                times
                    .entry(what.to_owned())
                    .or_default()
                    .push(asked.elapsed());
            }
        }
        Ok(times)
    }

    pub async fn page(&self, path: &str) -> Result<String> {
        let page = send(&self.address, &format!("GET {path}"), &self.cookie, "").await?;
        let status = page.lines().next().unwrap_or_default();
        ensure!(status.contains(" 200 "), "{path}: {status}");
        Ok(page)
    }

    /// Fails unless the list has exactly the team's objects, or a page of its runs.
    async fn list(&self, what: &str) -> Result<()> {
        let api = &self.api;
        let (found, wanted) = match what {
            "runs" => {
                let request = v1::ListRunsRequest {
                    page_size: 50,
                    ..v1::ListRunsRequest::default()
                };
                let listed = api.runs().list_runs(call(request)).await?;
                (listed.get_ref().runs.len(), 50)
            }
            "pipelines" => {
                let listed = api.runs().list_pipelines(call(Default::default())).await?;
                let named = listed.get_ref().pipelines.iter();
                let named = named.filter(|one| one.name.starts_with(&self.team));
                (named.count(), PIPELINES)
            }
            "rollouts" => {
                let listed = api.fleets().list_rollouts(call(Default::default())).await?;
                (listed.get_ref().rollouts.len(), PIPELINES)
            }
            "fleets" => {
                let listed = api.fleets().list_fleets(call(Default::default())).await?;
                let instances = listed.get_ref().fleets.iter().map(|it| it.instances.len());
                (instances.sum(), PIPELINES * INSTANCES_PER_FLEET)
            }
            "images" => {
                let listed = api.images().list_images(call(Default::default())).await?;
                (listed.get_ref().images.len(), PIPELINES)
            }
            _ => {
                let listed = api
                    .resources()
                    .list_resources(call(Default::default()))
                    .await?;
                (listed.get_ref().resources.len(), PIPELINES + 1)
            }
        };
        ensure!(
            found == wanted,
            "the list of {what} has {found}, not {wanted}"
        );
        Ok(())
    }
}
