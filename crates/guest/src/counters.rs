//! Sums a service's own request and error counters, from Prometheus's text format.

mod durations;

use std::collections::BTreeMap;
use std::io::{self, BufRead, Read};

use oast_guest_protocol::{GuestCounters, GuestMetricsEndpoint};

use durations::{DurationSums, duration_metric};

const MAX_LINE: u64 = 64 << 10;
const MAX_NAMES: usize = 64;
/// Endings of the names under which common libraries count requests, the most specific first.
const REQUEST_NAMES: [&str; 8] = [
    "http_requests_total",
    "http_server_requests_seconds_count",
    "http_server_request_duration_seconds_count",
    "http_request_duration_seconds_count",
    "http_responses_total_by_status_total",
    "http_request_total",
    "requests_total",
    "request_duration_seconds_count",
];
const STATUS_LABELS: [&str; 5] = [
    "code",
    "status",
    "status_code",
    "http_status",
    "http_response_status_code",
];
const PATH_LABELS: [&str; 6] = ["path", "handler", "uri", "route", "endpoint", "http_route"];

/// A name with its labels, as a sample or a selector writes them.
#[derive(Debug)]
struct LabelledName<'a> {
    name: &'a str,
    /// Name, operator and value.
    labels: Vec<(&'a str, &'a str, String)>,
}

impl<'a> LabelledName<'a> {
    /// Also returns the text after the labels.
    fn parse(text: &'a str) -> Option<(Self, &'a str)> {
        let (name, mut rest) = split_name(text.trim_start())?;
        let mut labels = Vec::new();
        if let Some(inside) = rest.trim_start().strip_prefix('{') {
            rest = inside;
            loop {
                rest = rest.trim_start_matches([',', ' ']);
                if let Some(after) = rest.strip_prefix('}') {
                    rest = after;
                    break;
                }
                let (label, after) = split_name(rest)?;
                let (operator, after) = after.split_once('"')?;
                let (value, after) = split_quoted(after)?;
                let operator = operator.trim();
                ["=", "!=", "=~", "!~"].contains(&operator).then_some(())?;
                labels.push((label, operator, value));
                rest = after;
            }
        }
        Some((Self { name, labels }, rest))
    }

    fn selector(text: Option<&'a str>) -> io::Result<Option<Self>> {
        let parse = |text| match Self::parse(text) {
            Some((selector, rest)) if rest.trim().is_empty() => Ok(selector),
            _ => Err(io::Error::other(format!(
                "`{text}` is not a valid selector; use a form such as `name{{code=~\"5..\"}}`"
            ))),
        };
        text.map(parse).transpose()
    }

    fn label(&self, names: &[&str]) -> Option<&str> {
        let entry = self.labels.iter().find(|(name, ..)| names.contains(name));
        entry.map(|(_, _, value)| value.as_str())
    }

    fn selects(&self, sample: &LabelledName<'_>) -> bool {
        let holds = |(label, operator, expected): &(&str, &str, String)| {
            let value = sample.label(&[label]).unwrap_or_default();
            let is_equal = if operator.ends_with('~') {
                matches_regex(expected, value)
            } else {
                expected == value
            };
            is_equal != operator.starts_with('!')
        };
        self.name == sample.name && self.labels.iter().all(holds)
    }
}

fn split_name(text: &str) -> Option<(&str, &str)> {
    let end = text.find(|c: char| !c.is_ascii_alphanumeric() && c != '_' && c != ':');
    Some(text.split_at(end.unwrap_or(text.len()))).filter(|(name, _)| !name.is_empty())
}

/// Reads up to the closing quote.
fn split_quoted(text: &str) -> Option<(String, &str)> {
    let (mut value, mut chars) = (String::new(), text.chars());
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => match chars.next()? {
                c @ ('"' | '\\') => value.push(c),
                c => value.extend(['\\', c]),
            },
            c => value.push(c),
        }
    }
}

/// Matches a whole value against a regular expression of literals, `.`, `\d`, `[...]`, `*`, `+`,
/// `?`, and `|` with parentheses.
fn matches_regex(pattern: &str, value: &str) -> bool {
    let value: Vec<char> = value.chars().collect();
    let mut starts = vec![false; value.len() + 1];
    starts[0] = true;
    match_alternatives(&mut pattern.chars().peekable(), &value, &starts)[value.len()]
}

type PatternChars<'a> = std::iter::Peekable<std::str::Chars<'a>>;

/// Consumes alternatives up to a closing parenthesis. Returns the positions in `value` at which a
/// match can end, if it begins at one of `starts`.
fn match_alternatives(
    pattern: &mut PatternChars<'_>,
    value: &[char],
    starts: &[bool],
) -> Vec<bool> {
    let join = |all: &mut Vec<bool>, more: &[bool]| {
        all.iter_mut()
            .zip(more)
            .for_each(|(all, more)| *all |= more);
    };
    let (mut ends, mut current) = (vec![false; starts.len()], starts.to_vec());
    while let Some(c) = pattern.next().filter(|c| *c != ')') {
        if c == '|' {
            join(&mut ends, &std::mem::replace(&mut current, starts.to_vec()));
            continue;
        }
        let atom = pattern.clone();
        let mut next = advance_atom(c, pattern, value, &current);
        let quantifier = pattern.next_if(|c| "*+?".contains(*c));
        let mut can_repeat = matches!(quantifier, Some('*' | '+'));
        while can_repeat {
            let before = next.clone();
            join(
                &mut next,
                &advance_atom(c, &mut atom.clone(), value, &before),
            );
            can_repeat = next != before;
        }
        if matches!(quantifier, Some('*' | '?')) {
            join(&mut next, &current);
        }
        current = next;
    }
    join(&mut ends, &current);
    ends
}

fn advance_atom(
    first: char,
    pattern: &mut PatternChars<'_>,
    value: &[char],
    starts: &[bool],
) -> Vec<bool> {
    let mut is_negated = false;
    let mut ranges = Vec::new();
    match first {
        '(' => return match_alternatives(pattern, value, starts),
        '^' | '$' => return starts.to_vec(),
        '.' => is_negated = true,
        '\\' => ranges.extend(
            pattern
                .next()
                .map(|c| if c == 'd' { '0'..='9' } else { c..=c }),
        ),
        '[' => {
            is_negated = pattern.next_if_eq(&'^').is_some();
            while let Some(low) = pattern.next().filter(|c| *c != ']') {
                let high = pattern.next_if_eq(&'-').and_then(|_| pattern.next());
                ranges.push(low..=high.unwrap_or(low));
            }
        }
        c => ranges.push(c..=c),
    }
    let accepts = |c: &char| ranges.iter().any(|range| range.contains(c)) != is_negated;
    let ends = value
        .iter()
        .zip(starts)
        .map(|(c, start)| *start && accepts(c));
    [false].into_iter().chain(ends).collect()
}

/// Returns the sums, or `None` if the text has no counter of requests. Most libraries create one
/// only at the first request.
pub(crate) fn sum_counters(
    endpoint: &GuestMetricsEndpoint,
    mut text: impl BufRead,
) -> io::Result<Option<GuestCounters>> {
    let requests = LabelledName::selector(endpoint.requests.as_deref())?;
    let errors = LabelledName::selector(endpoint.errors.as_deref())?;
    // Several names may count the same requests, so each is summed separately.
    let mut candidates: BTreeMap<(bool, usize, String), (f64, f64)> = BTreeMap::new();
    let (mut selected_errors, mut durations) = (0.0, DurationSums::default());
    let mut line = Vec::new();
    loop {
        line.clear();
        if (&mut text).take(MAX_LINE).read_until(b'\n', &mut line)? == 0 {
            break;
        }
        let line = String::from_utf8_lossy(&line);
        let Some((name, _)) = split_name(&line) else {
            continue;
        };
        // Prometheus's Go library counts its own scrapes, and others count outgoing requests.
        let is_served = !name.starts_with("promhttp_") && !name.contains("client");
        let is_duration = is_served && duration_metric(name).is_some();
        let rank = match &requests {
            Some(selector) => (selector.name == name).then_some(0),
            None if !is_served => None,
            None => REQUEST_NAMES.iter().position(|it| name.ends_with(it)),
        };
        if rank.is_none() && !is_duration && errors.as_ref().is_none_or(|it| it.name != name) {
            continue;
        }
        let Some((sample, value)) = parse_sample(&line) else {
            continue;
        };
        let is_scrape = sample.label(&PATH_LABELS) == Some(&endpoint.path);
        if is_duration && !is_scrape {
            durations.add(name, sample.label(&["le"]), value);
        }
        if errors.as_ref().is_some_and(|it| it.selects(&sample)) {
            selected_errors += value;
        }
        if let Some(rank) = rank.filter(|_| candidates.len() < MAX_NAMES) {
            let status = sample.label(&STATUS_LABELS);
            let lacks_status = requests.is_none() && status.is_none();
            let sums = candidates.entry((lacks_status, rank, name.to_owned()));
            let (all, failed) = sums.or_default();
            let is_counted = match &requests {
                Some(selector) => selector.selects(&sample),
                None => !is_scrape,
            };
            if is_counted {
                *all += value;
                *failed += status
                    .filter(|it| it.starts_with('5'))
                    .map_or(0.0, |_| value);
            }
        }
    }
    Ok(candidates
        .into_values()
        .next()
        .map(|(all, failed)| GuestCounters {
            requests: all as u64,
            errors: errors.map_or(failed, |_| selected_errors) as u64,
            durations: durations.into_durations(),
        }))
}

fn parse_sample(line: &str) -> Option<(LabelledName<'_>, f64)> {
    let (sample, rest) = LabelledName::parse(line)?;
    let value: f64 = rest.split_whitespace().next()?.parse().ok()?;
    (value.is_finite() && value >= 0.0).then_some((sample, value))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = r#"# TYPE shop_http_requests_total counter
promhttp_metric_handler_requests_total{code="500"} 77
http_client_requests_total{code="500"} 66
shop_http_requests_total{path="/a\"},",code="200"} 9e1 1700000000
shop_http_requests_total{path="/b",code="503",} 7.0
shop_http_requests_total{path="/b",code="404"} 3
shop_http_requests_total{path="/metrics",code="200"} 1000
shop_http_requests_total{path="/c",code="200"} NaN
http_request_duration_seconds_count{code="200"} 100
jobs_total 40
jobs_failed_total 4
"#;

    fn sums(text: &str, requests: Option<&str>, errors: Option<&str>) -> Option<(u64, u64)> {
        let endpoint = GuestMetricsEndpoint {
            path: "/metrics".to_owned(),
            requests: requests.map(str::to_owned),
            errors: errors.map(str::to_owned),
            ..GuestMetricsEndpoint::default()
        };
        let counters = sum_counters(&endpoint, text.as_bytes()).unwrap();
        counters.map(|it| (it.requests, it.errors))
    }

    #[test]
    fn common_names_are_found_and_each_request_counts_once() {
        assert_eq!(sums(TEXT, None, None), Some((100, 7)));
        let spring = "http_server_requests_seconds_count{status=\"500\",uri=\"/\"} 2";
        assert_eq!(sums(spring, None, None), Some((2, 2)));
        assert_eq!(sums("up 1\n", None, None), None);
    }

    #[test]
    fn selectors_choose_other_counters() {
        let jobs = sums(TEXT, Some("jobs_total"), Some("jobs_failed_total"));
        assert_eq!(jobs, Some((40, 4)));
        let requests = Some(r#"shop_http_requests_total{path = "/b"}"#);
        let errors = Some(r#"shop_http_requests_total{code!~"2\\d\d", path!="/c"}"#);
        assert_eq!(sums(TEXT, requests, errors), Some((10, 10)));
        let error = LabelledName::selector(Some("rate(x[5m])")).unwrap_err();
        assert!(error.to_string().contains("not a valid selector"));
    }

    #[test]
    fn patterns_match_whole_values() {
        for (pattern, matching, other) in [
            ("5..", "502", "5021"),
            ("5..|429", "429", "42"),
            ("(4|5)[0-9]+", "404", "4"),
            ("/api/.*", "/api/", "/api"),
            ("^[^23]x?x$", "5xx", "2xx"),
            ("(a*)*b", "aaab", "aaaaaaaaaaaaaaaaaaaaaaaaaaaaaaaa"),
        ] {
            assert!(matches_regex(pattern, matching), "{pattern}");
            assert!(!matches_regex(pattern, other), "{pattern}");
        }
    }
}
