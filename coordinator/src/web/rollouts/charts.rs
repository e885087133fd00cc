//! A gate as small bar charts: the old release against the new one, with the gate's limits.

use maud::{Html, html};
use oast_proto::fleet_overview::format_quantity;
use oast_proto::v1;

use crate::web::words;

/// The scale ends this far beyond the highest value, so that a limit is never at its edge.
const HEADROOM: f64 = 1.1;

pub(super) fn gate_chart(chart: &v1::GateChart) -> Html {
    html! {
        div.gate {
            div.title {
                h3 { (chart.gate + 1) ". " (chart.kind) }
                @if chart.measured.is_empty() { span.quiet { "not measured" } }
                @else { (words::phase_label(&chart.outcome)) }
            }
            @if !chart.figures.is_empty() {
                div.figures { @for figure in &chart.figures { (bar_chart(figure)) } }
            }
            @if !chart.measured.is_empty() { p.reason { (chart.measured) } }
        }
    }
}

fn bar_chart(figure: &v1::GateFigure) -> Html {
    let new = figure.new_value;
    let values = [figure.old_value, Some(new), figure.min, figure.max];
    let low = values.into_iter().flatten().fold(0.0, f64::min);
    let high = values.into_iter().flatten().fold(0.0, f64::max);
    let position = |value: f64| match high > low {
        true => 100.0 * (value - low) / ((high - low) * HEADROOM),
        false => 0.0,
    };
    let percent = |share: f64| format!("{share:.1}%");
    let is_outside =
        figure.min.is_some_and(|min| new < min) || figure.max.is_some_and(|max| new > max);
    let bars = [
        ("old", figure.old_value, "old"),
        ("new", Some(new), if is_outside { "bad" } else { "busy" }),
    ];
    let limits = [("min", figure.min), ("max", figure.max)];
    html! {
        figure.chart {
            figcaption {
                (figure.name)
                @for (name, limit) in limits { @if let Some(limit) = limit {
                    " " span.quiet { (name) " " (format_quantity(limit, &figure.unit)) }
                } }
            }
            @for (name, value, class) in bars { @if let Some(value) = value {
                span.quiet { (name) }
                svg width="100%" height="14" aria-hidden="true" {
                    rect.scale width="100%" y="3" height="8" rx="2" {}
                    @let start = position(value.min(0.0));
                    rect.(class) x=(percent(start)) width=(percent(position(value.max(0.0)) - start)) y="3" height="8" rx="2" {}
                    @for (_, limit) in limits { @if let Some(limit) = limit {
                        @let x = percent(position(limit));
                        line x1=(x) x2=(x) y1="0" y2="14" {}
                    } }
                }
                span.number { (format_quantity(value, &figure.unit)) }
            } }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_beyond_its_limit_is_red_and_zeros_draw_nothing() {
        let figure = |old: f64, new_value: f64, max: Option<f64>| v1::GateFigure {
            old_value: Some(old),
            new_value,
            max,
            ..v1::GateFigure::default()
        };
        let text = bar_chart(&figure(1.0, 10.0, Some(5.5))).into_string();
        for part in [
            "class=\"bad\" x=\"0.0%\" width=\"90.9%\"",
            "x1=\"50.0%\"",
            "max 5.5",
        ] {
            assert!(text.contains(part), "{part} in {text}");
        }
        let text = bar_chart(&figure(0.0, 0.0, None)).into_string();
        assert!(!text.contains("NaN") && !text.contains("bad"), "{text}");
    }
}
