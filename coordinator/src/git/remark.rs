//! Adds the started runs, their URLs and their obstacles to the output of `git push`.

use oast_model::ids::RunId;

use crate::ports;

/// Maximum text per packet, well below the side-band-64k limit.
const TEXT_MAX: usize = 900;
/// Maximum number of runs listed.
const RUNS_MAX: usize = 10;

/// Adds a line for each run to the report, which git prints after `remote:`. A client that did not
/// request a side band gets the report unchanged.
pub(super) fn with_run_links(report: Vec<u8>, runs: &[RunId], farm: &str) -> Vec<u8> {
    let runs = runs.iter().take(RUNS_MAX);
    with_lines(
        report,
        runs.map(|run| format!("Run {run}: {farm}/runs/{run}")),
    )
}

/// Adds the runs' obstacles, in the same way. Git passes control characters on to the terminal.
pub(super) fn with_warnings(report: Vec<u8>, warnings: &[String]) -> Vec<u8> {
    let line = |text: &String| format!("warning: {}", text.replace(char::is_control, " "));
    with_lines(report, warnings.iter().map(line))
}

/// Adds why the member has stopped reading the push, in the same way.
pub(super) fn with_error(report: Vec<u8>, error: Option<&str>) -> Vec<u8> {
    with_lines(report, error.into_iter().map(|why| format!("error: {why}")))
}

fn with_lines(report: Vec<u8>, lines: impl Iterator<Item = String>) -> Vec<u8> {
    // A packet starts with its length in four digits, followed by its channel number.
    if !matches!(report.get(4), Some(1..=3)) {
        return report;
    }
    let mut output = Vec::with_capacity(report.len() + 256);
    for mut text in lines {
        text.truncate(text.floor_char_boundary(TEXT_MAX));
        text.push('\n');
        output.extend_from_slice(format!("{:04x}\u{2}{text}", text.len() + 5).as_bytes());
    }
    output.extend_from_slice(&report);
    output
}

/// The base URL of the farm's pages, as seen by this request's client.
pub(super) fn farm_base_url(headers: &http::HeaderMap, uri: &http::Uri, own: &str) -> String {
    // HTTP/2 has no `Host` header.
    let authority = uri.authority().map(ToString::to_string);
    let reached = ports::reached_at(own, headers, authority);
    let is_plain = |url: &String| !url.ends_with('/') && url.chars().all(|c| c.is_ascii_graphic());
    reached.filter(is_plain).unwrap_or_else(|| own.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn run_links_are_added_to_the_push_response_only_with_a_side_band() {
        let runs: [RunId; 1] = ["r-42".parse().expect("an id")];
        let report = b"0013\x01000eunpack ok\n0000".to_vec();
        let told = with_run_links(report.clone(), &runs, "http://farm:7443");
        let line = "Run r-42: http://farm:7443/runs/r-42\n";
        let wanted = format!("{:04x}\u{2}{line}", line.len() + 5);
        assert_eq!(told, [wanted.as_bytes(), &report].concat());
        assert_eq!(with_run_links(report.clone(), &[], "http://farm"), report);
        let told = with_error(report.clone(), Some("full"));
        assert_eq!(told, [b"0011\x02error: full\n", &report[..]].concat());
        let told = with_warnings(report.clone(), &["a\u{1b}\nb".to_owned()]);
        assert_eq!(told, [b"0013\x02warning: a  b\n", &report[..]].concat());
        let plain = b"000eunpack ok\n0000".to_vec();
        assert_eq!(with_run_links(plain.clone(), &runs, "http://farm"), plain);
    }

    #[test]
    fn the_address_is_the_one_that_was_pushed_to() {
        let mut headers = http::HeaderMap::new();
        let http2 = http::Uri::from_static("https://farm.example:7443/git/web.git");
        assert_eq!(
            farm_base_url(&headers, &http2, "https://0.0.0.0:7443"),
            "https://farm.example:7443"
        );
        let path = http::Uri::from_static("/git/web.git");
        assert_eq!(
            farm_base_url(&headers, &path, "https://m1:7443"),
            "https://m1:7443"
        );
        headers.insert("host", "farm.example".parse().expect("a value"));
        assert_eq!(
            farm_base_url(&headers, &path, "http://m1:7443"),
            "http://farm.example"
        );
        headers.insert("x-forwarded-proto", "https".parse().expect("a value"));
        assert_eq!(
            farm_base_url(&headers, &path, "http://m1:7443"),
            "https://farm.example"
        );
    }
}
