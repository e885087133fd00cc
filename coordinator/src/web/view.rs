//! Routes URLs to views and loads their data.
//!
//! Each view has a `load` that calls the API services and a pure function that renders the
//! responses, so pages can be tested without a browser or a farm.

use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::extract::{Query, State};
use axum::http::{StatusCode, Uri};
use axum::response::Response;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use tonic::{Code, Status};

use super::farm::{activity, cluster, worker};
use super::filters::mark_revoked;
use super::fleets::{fleet, instance, logs};
use super::images::{compare, image, version};
use super::list::ListQuery;
use super::live::{LiveViews, RenderPace};
use super::page::{self, PageContent};
use super::rollouts::{delivery, rollout};
use super::runs::{pipeline, run, run_list};
use super::teams::team;
use super::teams::visitor::PageVisitor;
use super::{live, overview, search};
use crate::api::ApiService;

/// The query that requests live updates.
const LIVE: &str = "live";

/// The router's page paths, which [`PageView::at`] parses.
pub(crate) const PATHS: [&str; 24] = [
    "/",
    "/pipelines",
    "/pipelines/{team}/{name}",
    "/compare",
    "/search",
    "/delivery",
    "/runs",
    "/runs/{id}",
    "/rollouts",
    "/rollouts/{id}",
    "/fleets",
    "/fleets/{name}",
    "/fleets/{team}/{name}",
    "/fleets/{name}/instances/{instance}",
    "/fleets/{team}/{name}/instances/{instance}",
    "/images",
    "/images/{name}",
    "/images/{name}/{number}",
    "/teams",
    "/teams/{team}",
    "/workers",
    "/usage",
    "/cluster",
    "/activity",
];

/// A page, with the parameters from its URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PageView {
    Overview(ListQuery),
    Pipelines(ListQuery),
    /// `TEAM/NAME`, and the branch.
    Pipeline(String, pipeline::BranchQuery),
    Compare(compare::ReleasePair),
    Search(search::SearchQuery),
    Delivery(delivery::PeriodQuery, ListQuery),
    Runs(run_list::RunQuery),
    Run(String),
    Rollouts(rollout::RolloutQuery),
    Rollout(String),
    Fleets(ListQuery),
    /// The fleet, and the hours of its charts.
    Fleet(String, u32),
    /// The fleet, and the text to search for.
    FleetLogs(String, String),
    /// The fleet and the instance.
    Instance(String, String),
    Images(ListQuery),
    Image(String),
    /// Name, number, and the version that it is compared with.
    Version(String, u32, Option<u32>),
    Teams(ListQuery),
    Team(String),
    Workers(ListQuery),
    Usage(ListQuery),
    Cluster,
    Activity(ListQuery),
}

impl PageView {
    /// Parses a URL into a page; none if there is no such page.
    fn at(uri: &Uri) -> Option<PageView> {
        let words: Vec<&str> = uri.path().split('/').filter(|w| !w.is_empty()).collect();
        Some(match words.as_slice() {
            [] => PageView::Overview(parse_query(uri)?),
            ["pipelines"] => PageView::Pipelines(parse_query(uri)?),
            ["pipelines", team, name] => {
                PageView::Pipeline(format!("{team}/{name}"), parse_query(uri)?)
            }
            ["compare"] => PageView::Compare(parse_query(uri)?),
            ["search"] => PageView::Search(parse_query(uri)?),
            ["delivery"] => PageView::Delivery(parse_query(uri)?, parse_query(uri)?),
            ["runs"] => PageView::Runs(parse_query(uri)?),
            ["runs", id] => PageView::Run((*id).to_owned()),
            ["rollouts"] => PageView::Rollouts(parse_query(uri)?),
            ["rollouts", id] => PageView::Rollout((*id).to_owned()),
            ["fleets"] => PageView::Fleets(parse_query(uri)?),
            ["fleets", fleet @ .., "instances", name] if matches!(fleet.len(), 1 | 2) => {
                PageView::Instance(fleet.join("/"), (*name).to_owned())
            }
            ["images"] => PageView::Images(parse_query(uri)?),
            ["fleets" | "images", rest @ ..] => match (words[0], split_name(rest)?) {
                ("fleets", (name, [])) => match parse_query(uri)? {
                    FleetQuery {
                        logs: Some(text), ..
                    } => PageView::FleetLogs(name, text),
                    FleetQuery { hours, .. } => PageView::Fleet(name, hours.unwrap_or(1)),
                },
                ("images", (name, [])) => PageView::Image(name),
                ("images", (name, [number])) => {
                    let CompareQuery { against } = parse_query(uri)?;
                    PageView::Version(name, number.parse().ok()?, against)
                }
                _ => return None,
            },
            ["teams"] => PageView::Teams(parse_query(uri)?),
            ["teams", name] => PageView::Team((*name).to_owned()),
            ["workers"] => PageView::Workers(parse_query(uri)?),
            ["usage"] => PageView::Usage(parse_query(uri)?),
            ["cluster"] => PageView::Cluster,
            ["activity"] => PageView::Activity(parse_query(uri)?),
            _ => return None,
        })
    }

    /// Loads the page's current content. Static parts are included only if `whole` is set.
    pub(super) async fn load(
        &self,
        api: &ApiService,
        visitor: &PageVisitor,
        whole: bool,
    ) -> Result<PageContent, Status> {
        let mut page = self.render(api, visitor, whole).await?;
        let ledger = api.farm.view();
        for part in &mut page.parts {
            part.html = mark_revoked(&part.html, &ledger);
        }
        Ok(page)
    }

    /// Whether the page's actions can depend on the user. Those of the board depend only on roles.
    pub(super) fn has_actions(&self) -> bool {
        matches!(
            self,
            PageView::Run(_) | PageView::Rollout(_) | PageView::Fleet(..)
        )
    }

    async fn render(
        &self,
        api: &ApiService,
        visitor: &PageVisitor,
        whole: bool,
    ) -> Result<PageContent, Status> {
        match self {
            PageView::Overview(list) => overview::load_page(api, visitor, list).await,
            PageView::Pipelines(list) => pipeline::load_all(api, visitor, list).await,
            PageView::Pipeline(name, branch) => {
                pipeline::load_page(api, visitor, name, branch).await
            }
            PageView::Compare(pair) => compare::load_page(api, visitor, pair, whole).await,
            PageView::Search(query) => search::load_page(api, visitor, query, whole).await,
            PageView::Delivery(period, list) => {
                delivery::load_page(api, visitor, period, list).await
            }
            PageView::Runs(query) => run_list::load_page(api, visitor, query).await,
            PageView::Run(id) => run::load_page(api, visitor, id, whole).await,
            PageView::Rollouts(query) => rollout::load_all(api, visitor, query).await,
            PageView::Rollout(id) => rollout::load_page(api, visitor, id, whole).await,
            PageView::Fleets(list) => fleet::load_all(api, visitor, list).await,
            PageView::Fleet(name, hours) => fleet::load_page(api, visitor, name, *hours).await,
            PageView::FleetLogs(name, text) => {
                logs::load_page(api, visitor, name, text, whole).await
            }
            PageView::Instance(fleet, name) => instance::load_page(api, visitor, fleet, name).await,
            PageView::Images(list) => image::load_all(api, visitor, list).await,
            PageView::Image(name) => image::load_page(api, visitor, name).await,
            PageView::Version(name, number, against) => {
                version::load_page(api, visitor, name, *number, *against).await
            }
            PageView::Teams(list) => team::load_all(api, visitor, list).await,
            PageView::Team(name) => team::load_page(api, visitor, name).await,
            PageView::Workers(list) => worker::load_page(api, visitor, list).await,
            PageView::Usage(list) => super::teams::team_usage::load_page(api, visitor, list).await,
            PageView::Cluster => cluster::load_page(api, visitor).await,
            PageView::Activity(list) => activity::load_page(api, visitor, list).await,
        }
    }

    /// The minimum and maximum refresh intervals while the view has subscribers.
    pub(super) fn pace(&self) -> RenderPace {
        let (least, most) = match self {
            // Instances change up to ten times a second during a watch.
            PageView::Rollout(_) | PageView::Fleet(..) => (75, 75),
            PageView::Run(_) => (250, 1000),
            // Each refresh reads the instance's journal.
            PageView::Instance(..) => (2000, 2000),
            PageView::Overview(_)
            | PageView::Fleets(_)
            | PageView::Workers(_)
            | PageView::Cluster => (1000, 2000),
            // Each refresh reads many finished records.
            PageView::Pipeline(..) => (3000, 30_000),
            PageView::Delivery(..) => (30_000, 60_000),
            _ => (1000, 10_000),
        };
        RenderPace {
            least: Duration::from_millis(least),
            most: Duration::from_millis(most),
        }
    }
}

fn parse_query<T: DeserializeOwned>(uri: &Uri) -> Option<T> {
    Query::try_from_uri(uri).ok().map(|query| query.0)
}

/// Splits `NAME` or `TEAM/NAME` from the start of a path. A version's number follows a name, and no
/// name starts with a digit.
fn split_name<'w>(words: &'w [&'w str]) -> Option<(String, &'w [&'w str])> {
    match words {
        [team, name, rest @ ..] if !name.starts_with(|c: char| c.is_ascii_digit()) => {
            Some((format!("{team}/{name}"), rest))
        }
        [name, rest @ ..] => Some(((*name).to_owned(), rest)),
        [] => None,
    }
}

/// The version to compare with.
#[derive(Deserialize)]
struct CompareQuery {
    against: Option<u32>,
}

/// The parameters of a fleet's page.
#[derive(Deserialize)]
struct FleetQuery {
    hours: Option<u32>,
    logs: Option<String>,
}

/// The image, version number and file name in the URL of a version's document.
fn document_at(uri: &Uri) -> Option<(String, u32, &str)> {
    let (version, file) = uri.path().strip_prefix("/images/")?.rsplit_once('/')?;
    let (name, number) = version.rsplit_once('/')?;
    Some((name.to_owned(), number.parse().ok()?, file))
}

/// Whether a URL requests live updates.
pub(super) fn is_live(uri: &Uri) -> bool {
    let mut words = uri.query().unwrap_or_default().split('&');
    words.any(|word| word == LIVE || word == "live=")
}

/// Serves the page or the document at a URL.
pub(super) async fn serve_view(
    State(api): State<ApiService>,
    Extension(visitor): Extension<PageVisitor>,
    Extension(shows): Extension<Arc<LiveViews>>,
    uri: Uri,
) -> Response {
    if let Some((name, number, file)) = document_at(&uri) {
        return version::serve_document(&api, &visitor, &name, number, file).await;
    }
    let Some(view) = PageView::at(&uri) else {
        let message = format!("there is no page {}", uri.path());
        let status = Status::new(Code::NotFound, message);
        return page::error_page(&api, &visitor, &status);
    };
    if is_live(&uri) {
        return live::stream_view_updates(&api, &shows, view, visitor);
    }
    match view.load(&api, &visitor, true).await {
        Ok(found) => page::page_response(&api, &visitor, StatusCode::OK, &found.at(&uri)),
        Err(status) => page::error_page(&api, &visitor, &status),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn url_paths_map_to_pages() {
        let at = |path: &str| PageView::at(&path.parse().unwrap());
        assert!(matches!(at("/"), Some(PageView::Overview(_))));
        assert!(matches!(at("/runs/"), Some(PageView::Runs(_))));
        assert!(matches!(at("/runs/r-1?live"), Some(PageView::Run(id)) if id == "r-1"));
        let version = at("/images/web/3?against=1");
        assert!(matches!(version, Some(PageView::Version(name, 3, Some(1))) if name == "web"));
        assert_eq!(
            at("/fleets/pay/web"),
            Some(PageView::Fleet("pay/web".into(), 1))
        );
        assert_eq!(
            at("/images/pay/web"),
            Some(PageView::Image("pay/web".into()))
        );
        let instance = PageView::Instance("pay/web".into(), "a-0".into());
        assert_eq!(at("/fleets/pay/web/instances/a-0"), Some(instance));
        let fleet = PageView::Fleet("instances/web".into(), 1);
        assert_eq!(at("/fleets/instances/web"), Some(fleet));
        let version = PageView::Version("pay/web".into(), 3, None);
        assert_eq!(at("/images/pay/web/3"), Some(version));
        for absent in [
            "/run",
            "/runs/r-1/x",
            "/images/pay/web/x",
            "/images/web/3?against=x",
            "/fleets?page=x",
        ] {
            assert!(at(absent).is_none(), "{absent}");
        }
    }
}
