//! Links from the pages of fleets and rollouts to the shipped queries, in the Azure portal.

use std::io::Write as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::Compression;
use flate2::write::GzEncoder;
use maud::{Html, html};
use oast_model::azure::AzureLogOptions;
use oast_model::azure::queries::LogQuery;
use oast_model::azure::rules::PORTALS;
use oast_proto::v1;

use crate::api::ApiService;

/// A link holds its whole query, so a page links to this many instances. The workbook has all.
const LINKED_MAX: usize = 20;
/// How far back the queries of a fleet look.
const HOURS: &str = "24";
const HOUR_MS: u64 = 60 * 60 * 1000;

/// The `azure.logs` of a fleet that the API has already shown to the visitor.
pub(crate) fn azure_log_options(api: &ApiService, fleet: &v1::Fleet) -> Option<AzureLogOptions> {
    let view = api.farm.view();
    let mut specs = view.fleets().iter().map(|(_, record)| &record.spec);
    let spec =
        specs.find(|spec| spec.name.as_str() == fleet.name && spec.team.as_str() == fleet.team);
    spec?.log_options().cloned()
}

/// The links of a fleet, and the instances whose agent has failed.
pub(super) fn of_fleet(options: &AzureLogOptions, fleet: &v1::Fleet) -> Html {
    let failed = || {
        fleet
            .instances
            .iter()
            .filter(|one| !one.log_problem.is_empty())
    };
    let mut linked: Vec<&v1::Instance> = fleet.instances.iter().collect();
    // The instances that have trouble, and then those that a rollout has changed, come first.
    linked.sort_by_key(|one| (one.condition == "serving", one.version != fleet.target));
    linked.truncate(LINKED_MAX);
    let log = |instance: &v1::Instance| {
        let parameters = [
            ("Fleet", &*fleet.name),
            ("Instance", &*instance.name),
            ("Hours", HOURS),
        ];
        portal_link(
            options,
            &instance.name,
            &LogQuery::INSTANCE_LOG.with(&parameters),
        )
    };
    html! {
        h2 { "Log Analytics" }
        @if options.workspace.is_some() {
            p { (errors_by_version(options, &fleet.name, HOURS)) }
            @if !linked.is_empty() {
                p { "Instance logs: " @for instance in linked { (log(instance)) " " } }
            }
        } @else {
            p.quiet { "Set " code { "azure.logs.workspace" } " to show links to Log Analytics." }
        }
        @if failed().next().is_some() {
            p.problem { "No logs from " (failed().count()) " of " (fleet.instances.len()) " instances:" }
            ul.troubled { @for instance in failed().take(LINKED_MAX) {
                li { b { (instance.name) } " " span.quiet { (instance.log_problem) } }
            } }
        }
    }
}

/// The links of a rollout. Their queries look back to an hour before it began.
pub(crate) fn of_rollout(options: &AzureLogOptions, rollout: &v1::Rollout, now_ms: u64) -> Html {
    let hours = (now_ms.saturating_sub(rollout.began_at_ms) / HOUR_MS + 2).to_string();
    let timeline = LogQuery::ROLLOUT_TIMELINE.with(&[("Rollout", &rollout.id), ("Hours", &hours)]);
    html! {
        @if options.workspace.is_some() {
            h2 { "Logs" }
            p { (portal_link(options, "Timeline", &timeline)) " · " (errors_by_version(options, &rollout.fleet, &hours)) }
        }
    }
}

fn errors_by_version(options: &AzureLogOptions, fleet: &str, hours: &str) -> Html {
    let query = LogQuery::ERRORS_BY_VERSION.with(&[("Fleet", fleet), ("Hours", hours)]);
    portal_link(options, "Errors by version", &query)
}

fn portal_link(options: &AzureLogOptions, label: &str, query: &str) -> Html {
    html! { a href=(portal_url(options, query)) rel="noreferrer" { (label) } }
}

/// The address under which the portal shares a query: compressed, in Base64.
fn portal_url(options: &AzureLogOptions, query: &str) -> String {
    let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
    let packed = encoder
        .write_all(query.as_bytes())
        .and_then(|()| encoder.finish());
    let packed = STANDARD.encode(packed.expect("writing to memory cannot fail"));
    let escape =
        |text: &str| -> String { form_urlencoded::byte_serialize(text.as_bytes()).collect() };
    format!(
        "https://{}/#blade/Microsoft_Azure_Monitoring_Logs/LogsBlade/resourceId/{}/source/LogsBlade.AnalyticsShareLinkToQuery/q/{}",
        options.portal.as_deref().unwrap_or(PORTALS[0]),
        escape(options.workspace.as_deref().unwrap_or_default()),
        escape(&packed),
    )
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::GzDecoder;

    use super::*;

    fn logs(workspace: Option<&str>) -> AzureLogOptions {
        AzureLogOptions {
            rule: "/rules/r".to_owned(),
            workspace: workspace.map(str::to_owned),
            portal: None,
        }
    }

    /// The queries behind the links of a page.
    fn queries(page: &str) -> Vec<String> {
        let decode = |link: &str| {
            let escaped = link.split('"').next().unwrap();
            let (text, _) = form_urlencoded::parse(escaped.as_bytes()).next().unwrap();
            let packed = STANDARD.decode(&*text).unwrap();
            let mut query = String::new();
            GzDecoder::new(&packed[..])
                .read_to_string(&mut query)
                .unwrap();
            query
        };
        page.split("ToQuery/q/").skip(1).map(decode).collect()
    }

    #[test]
    fn a_fleet_links_to_its_errors_and_its_troubled_instances_and_shows_failed_agents() {
        let instance = |number: u32| v1::Instance {
            name: format!("a-{number}"),
            condition: if number == 900 {
                "unhealthy"
            } else {
                "serving"
            }
            .to_owned(),
            log_problem: if number == 5 { "<exit 51>" } else { "" }.to_owned(),
            ..v1::Instance::default()
        };
        let fleet = v1::Fleet {
            name: "web".to_owned(),
            instances: (0..1_000).map(instance).collect(),
            ..v1::Fleet::default()
        };
        let page = of_fleet(&logs(Some("/workspaces/w")), &fleet).into_string();
        assert!(page.contains("resourceId/%2Fworkspaces%2Fw/"), "{page}");
        assert!(page.contains("&lt;exit 51&gt;"), "{page}");
        let linked = queries(&page);
        assert_eq!(linked.len(), 1 + LINKED_MAX);
        assert!(linked[0].contains("Fleet == 'web'"));
        assert!(linked[1].contains("Instance == 'a-900'"));
        let plain = of_fleet(&logs(None), &fleet).into_string();
        assert!(plain.contains("azure.logs.workspace") && !plain.contains("href"));
    }

    #[test]
    fn the_timeline_of_an_old_rollout_reaches_back_to_it() {
        let rollout = v1::Rollout {
            id: "ro-7".to_owned(),
            ..v1::Rollout::default()
        };
        let page = of_rollout(&logs(Some("/workspaces/w")), &rollout, 100 * HOUR_MS);
        let timeline = queries(&page.into_string()).remove(0);
        assert!(timeline.contains("Rollout == 'ro-7'") && timeline.contains("'102'"));
    }
}
