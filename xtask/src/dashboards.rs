//! `cargo xtask dashboards`: generates Grafana dashboards from code and checks them against the
//! metrics catalogue.
//!
//! A dashboard is a list of rows, and a row is a list of panels. A panel answers one question and
//! has a unit and an explanation ([`pages`]). The rest of what Grafana needs (ids, grid positions,
//! variables) is the same for all and is generated here. The files in `deploy/grafana/dashboards`
//! are committed, so that users can import them without building anything. `tidy` rejects files
//! that differ from the generated ones, and expressions over a metric or label that no process
//! exports ([`expressions`]).

use std::path::PathBuf;

use anyhow::{Context, Result};
use serde_json::{Value, json};

use crate::problem::TidyProblem;
use crate::workspace::CargoWorkspace;

mod expressions;
mod pages;

pub use expressions::MetricCatalogue;

/// Where the files are, relative to the root.
const FOLDER: &str = "deploy/grafana/dashboards";
/// Grafana's columns.
const COLUMNS: u32 = 24;
/// Rows of the grid that a panel takes.
const HEIGHT: u32 = 8;
/// The format that Grafana 10 and later read without migrating it.
const SCHEMA: u32 = 39;

/// A panel's unit, as Grafana names it.
#[derive(Clone, Copy, Debug)]
enum PanelUnit {
    Seconds,
    Bytes,
    PerSecond,
    BytesPerSecond,
    Ratio,
    Count,
    Time,
}

impl PanelUnit {
    fn name(self) -> &'static str {
        match self {
            PanelUnit::Seconds => "s",
            PanelUnit::Bytes => "bytes",
            PanelUnit::PerSecond => "ops",
            PanelUnit::BytesPerSecond => "Bps",
            PanelUnit::Ratio => "percentunit",
            PanelUnit::Count => "short",
            PanelUnit::Time => "dateTimeFromNow",
        }
    }
}

/// How a panel shows its numbers.
#[derive(Clone, Copy, Debug)]
enum PanelShape {
    /// Lines over time.
    Lines,
    /// One number, the newest.
    Number,
    /// A histogram's buckets over time.
    Heat,
}

/// One panel.
#[derive(Clone, Debug)]
struct DashboardPanel {
    title: &'static str,
    help: &'static str,
    shape: PanelShape,
    unit: PanelUnit,
    width: u32,
    /// Expression and legend.
    queries: Vec<(String, &'static str)>,
}

/// Panels under a heading.
#[derive(Clone, Debug)]
struct PanelRow {
    title: &'static str,
    panels: Vec<DashboardPanel>,
}

/// The variables by which dashboards filter: the label, its title, and the series that list its values.
const FILTERS: [(&str, &str, &str); 3] = [
    ("team", "Team", "oast_runs_total"),
    (
        "pipeline",
        "Pipeline",
        "oast_pipeline_runs_total{team=~\"$team\"}",
    ),
    ("fleet", "Fleet", "oast_fleet_status{team=~\"$team\"}"),
];

/// One page.
#[derive(Clone, Debug)]
struct Dashboard {
    /// Part of its URL in Grafana, and its file name.
    uid: &'static str,
    title: &'static str,
    help: &'static str,
    /// Whether it can be filtered by team, and by the other [`FILTERS`] that its queries use.
    by_team: bool,
    rows: Vec<PanelRow>,
}

fn panel_row(title: &'static str, panels: Vec<DashboardPanel>) -> PanelRow {
    PanelRow { title, panels }
}

impl DashboardPanel {
    fn new(
        title: &'static str,
        shape: PanelShape,
        unit: PanelUnit,
        help: &'static str,
    ) -> DashboardPanel {
        let width = match shape {
            PanelShape::Number => 4,
            PanelShape::Lines | PanelShape::Heat => 12,
        };
        DashboardPanel {
            title,
            help,
            shape,
            unit,
            width,
            queries: Vec::new(),
        }
    }

    fn lines(title: &'static str, unit: PanelUnit, help: &'static str) -> DashboardPanel {
        DashboardPanel::new(title, PanelShape::Lines, unit, help)
    }

    fn number(title: &'static str, unit: PanelUnit, help: &'static str) -> DashboardPanel {
        DashboardPanel::new(title, PanelShape::Number, unit, help)
    }

    fn heat(title: &'static str, help: &'static str) -> DashboardPanel {
        DashboardPanel::new(title, PanelShape::Heat, PanelUnit::Seconds, help)
    }

    /// Adds a query to the panel.
    fn with_query(mut self, expr: impl Into<String>, legend: &'static str) -> DashboardPanel {
        self.queries.push((expr.into(), legend));
        self
    }

    /// Adds lines for a histogram's median and 99th percentile.
    fn quantiles(self, metric: &str, selector: &str) -> DashboardPanel {
        let of = |share: &str| {
            format!(
                "histogram_quantile({share}, sum by (le) (rate({metric}_bucket{selector}[$__rate_interval])))"
            )
        };
        let (half, most) = (of("0.5"), of("0.99"));
        self.with_query(half, "p50").with_query(most, "p99")
    }

    fn json(&self, id: u32, (x, y): (u32, u32)) -> Value {
        let kind = match self.shape {
            PanelShape::Lines => "timeseries",
            PanelShape::Number => "stat",
            PanelShape::Heat => "heatmap",
        };
        let source = json!({"type": "prometheus", "uid": "${datasource}"});
        let targets: Vec<Value> = ('A'..)
            .zip(&self.queries)
            .map(|(letter, (expr, legend))| {
                let format = match self.shape {
                    PanelShape::Heat => "heatmap",
                    PanelShape::Lines | PanelShape::Number => "time_series",
                };
                json!({
                    "refId": letter.to_string(),
                    "datasource": source,
                    "expr": expr,
                    "legendFormat": legend,
                    "format": format,
                    "instant": matches!(self.shape, PanelShape::Number),
                })
            })
            .collect();
        let options = match self.shape {
            PanelShape::Lines => json!({
                "legend": {"displayMode": "list", "placement": "bottom", "showLegend": true},
                "tooltip": {"mode": "multi", "sort": "desc"},
            }),
            PanelShape::Number => json!({
                "reduceOptions": {"calcs": ["lastNotNull"], "values": false},
                "colorMode": "value",
                "graphMode": "area",
            }),
            PanelShape::Heat => json!({"calculate": false, "yAxis": {"unit": self.unit.name()}}),
        };
        json!({
            "id": id,
            "type": kind,
            "title": self.title,
            "description": self.help,
            "datasource": source,
            "gridPos": {"x": x, "y": y, "w": self.width, "h": HEIGHT},
            "fieldConfig": {"defaults": {"unit": self.unit.name(), "min": 0}, "overrides": []},
            "options": options,
            "targets": targets,
        })
    }
}

impl Dashboard {
    fn json(&self) -> Value {
        let mut panels = Vec::new();
        let mut y = 0;
        let mut ids = 1..;
        let mut id = || ids.next().unwrap_or_default();
        for row in &self.rows {
            panels.push(json!({
                "id": id(),
                "type": "row",
                "title": row.title,
                "collapsed": false,
                "gridPos": {"x": 0, "y": y, "w": COLUMNS, "h": 1},
                "panels": [],
            }));
            y += 1;
            let mut x = 0;
            for panel in &row.panels {
                if x + panel.width > COLUMNS {
                    x = 0;
                    y += HEIGHT;
                }
                panels.push(panel.json(id(), (x, y)));
                x += panel.width;
            }
            y += HEIGHT;
        }
        let mut variables = vec![json!({
            "name": "datasource",
            "label": "Prometheus",
            "type": "datasource",
            "query": "prometheus",
        })];
        let queries = json!(panels).to_string();
        for (name, label, metric) in FILTERS {
            if !self.by_team || (name != "team" && !queries.contains(&format!("${name}"))) {
                continue;
            }
            variables.push(json!({
                "name": name,
                "label": label,
                "type": "query",
                "datasource": {"type": "prometheus", "uid": "${datasource}"},
                "query": format!("label_values({metric}, {name})"),
                "multi": true,
                "includeAll": true,
                "allValue": ".*",
                "current": {"text": "All", "value": "$__all"},
                "refresh": 2,
                "sort": 1,
            }));
        }
        json!({
            "uid": self.uid,
            "title": self.title,
            "description": self.help,
            "tags": ["oast"],
            "schemaVersion": SCHEMA,
            "editable": true,
            "refresh": "30s",
            "time": {"from": "now-6h", "to": "now"},
            "timezone": "browser",
            "templating": {"list": variables},
            "links": [{
                "type": "dashboards", "tags": ["oast"], "title": "Oast", "asDropdown": true,
                "includeVars": true, "keepTime": true,
            }],
            "annotations": {"list": [{
                "name": "Rollbacks",
                "datasource": {"type": "prometheus", "uid": "${datasource}"},
                "enable": true,
                "iconColor": "orange",
                "expr": "sum by (team) (increase(oast_rollouts_total{outcome!=\"succeeded\"}[1m])) > 0",
                "titleFormat": "{{team}}",
            }]},
            "panels": panels,
        })
    }

    fn file(&self) -> PathBuf {
        PathBuf::from(FOLDER).join(format!("{}.json", self.uid))
    }

    fn text(&self) -> Result<String> {
        let text = serde_json::to_string_pretty(&self.json()).context("a dashboard as JSON")?;
        Ok(text + "\n")
    }
}

/// Writes the files.
pub fn write_dashboards(workspace: &CargoWorkspace) -> Result<bool> {
    for dashboard in pages::all_dashboards() {
        let path = workspace.root.join(dashboard.file());
        std::fs::write(&path, dashboard.text()?)
            .with_context(|| format!("cannot write {}", path.display()))?;
        println!("dashboards: {}", path.display());
    }
    Ok(true)
}

/// Finds problems in the dashboards and the accompanying rules.
pub fn find_problems(workspace: &CargoWorkspace) -> Result<Vec<TidyProblem>> {
    let catalogue = MetricCatalogue::read(&workspace.root)?;
    let mut problems = expressions::check_rules(&workspace.root, &catalogue)?;
    let mut known_files = Vec::new();
    for dashboard in pages::all_dashboards() {
        let file = dashboard.file();
        let place = file.display().to_string();
        let committed = std::fs::read_to_string(workspace.root.join(&file)).unwrap_or_default();
        if committed != dashboard.text()? {
            let what = "is not what the code makes: run `cargo xtask dashboards`";
            problems.push(TidyProblem::new(&place, what));
        }
        for panel in dashboard.rows.iter().flat_map(|row| &row.panels) {
            for (expr, _) in &panel.queries {
                let wrong = catalogue.check(expr);
                let at = |what| TidyProblem::new(format!("{place} \"{}\"", panel.title), what);
                problems.extend(wrong.into_iter().map(at));
            }
        }
        known_files.push(file);
    }
    for file in workspace.files()? {
        if file.starts_with(FOLDER) && !known_files.contains(&file) {
            let what = "no code makes this dashboard: remove it, or add it to the pages";
            problems.push(TidyProblem::new(file.display().to_string(), what));
        }
    }
    Ok(problems)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn panels_have_their_own_place_a_unit_and_an_explanation() {
        for dashboard in pages::all_dashboards() {
            let page = dashboard.json();
            let panels = page["panels"].as_array().unwrap();
            let ids: BTreeSet<u64> = panels.iter().map(|p| p["id"].as_u64().unwrap()).collect();
            assert_eq!(ids.len(), panels.len(), "{}", dashboard.uid);
            let mut taken = BTreeSet::new();
            for panel in panels {
                let at = |key: &str| panel["gridPos"][key].as_u64().unwrap();
                assert!(at("x") + at("w") <= u64::from(COLUMNS), "{panel}");
                for x in at("x")..at("x") + at("w") {
                    for y in at("y")..at("y") + at("h") {
                        assert!(taken.insert((x, y)), "two panels at {x}, {y}: {panel}");
                    }
                }
                if panel["type"] != "row" {
                    assert!(
                        panel["description"].as_str().unwrap().ends_with('.'),
                        "{panel}"
                    );
                    assert!(panel["fieldConfig"]["defaults"]["unit"].is_string());
                    assert!(!panel["targets"].as_array().unwrap().is_empty(), "{panel}");
                    assert_eq!(panel["datasource"]["uid"], "${datasource}");
                }
            }
        }
    }

    #[test]
    fn each_page_has_an_address_of_its_own() {
        let pages = pages::all_dashboards();
        let uids: BTreeSet<&str> = pages.iter().map(|page| page.uid).collect();
        assert_eq!(uids.len(), pages.len());
    }
}
