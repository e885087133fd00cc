//! The keys that HTTP checks, health checks and HTTP gates share.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::is_default;
use crate::document::YamlKey;
use crate::document::rules::looks_secret;
use crate::format::*;

/// Headers that the probe sets itself, or that describe a request body.
const RESERVED_HEADERS: [&str; 3] = ["connection", "content-length", "transfer-encoding"];

/// How the request of a check is sent.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
pub struct RequestOptions {
    /// `Host` header, such as `shop.example.com`. The request still goes to the instance. Default:
    /// `localhost`, before which gates and health checks on Azure try the instance's name. A gate
    /// uses the host of the fleet's health check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(TextRule::Host)]
    #[since(Feature::ProbeOptions)]
    pub host: Option<String>,
    /// Further request headers. Messages show only their names, but the file is not secret.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[key(TableOf("`headers`", TextRule::Header, check_header_name))]
    #[since(Feature::ProbeOptions)]
    pub headers: BTreeMap<String, String>,
    /// Whether the port serves HTTPS. The certificate is not verified.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(omit)]
    #[since(Feature::ProbeOptions)]
    pub https: bool,
    /// Whether up to ten redirects on the same host are followed.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(omit)]
    #[since(Feature::ProbeOptions)]
    pub follow_redirects: bool,
}

impl RequestOptions {
    /// A gate's options, completed by those of the health check, which asks the same port.
    #[must_use]
    pub fn or(&self, health: &RequestOptions) -> RequestOptions {
        let mut headers = health.headers.clone();
        headers.retain(|name, _| {
            !self
                .headers
                .keys()
                .any(|own| own.eq_ignore_ascii_case(name))
        });
        headers.extend(self.headers.clone());
        RequestOptions {
            host: self.host.clone().or_else(|| health.host.clone()),
            headers,
            https: self.https || health.https,
            follow_redirects: self.follow_redirects,
        }
    }
}

fn check_header_name(reader: &mut DocumentReader, key: &YamlKey, _: &YamlNode) {
    let (name, short_name) = (
        key.text.to_ascii_lowercase(),
        shorten_for_message(&key.text),
    );
    let is_token = |b: u8| b.is_ascii_alphanumeric() || b"!#$%&'*+-.^_`|~".contains(&b);
    let (problem, hint) = if name.is_empty() || !name.bytes().all(is_token) {
        (
            "is not a valid header name",
            "use a name such as `X-Forwarded-Proto`",
        )
    } else if name == "host" {
        (
            "must be set with its own key",
            "set `host` next to `headers`",
        )
    } else if RESERVED_HEADERS.contains(&name.as_str()) {
        ("is set by the probe", "remove it")
    } else {
        let is_login = name.ends_with("authorization") || name == "cookie";
        if is_login || looks_secret(&name.replace('-', "_")) {
            let message =
                format!("everyone who can read this file can see the value of `{short_name}`");
            let hint = "use a credential that grants access only to this path";
            reader.warn(DiagnosticCode::Secret, key.place, message, hint);
        }
        return;
    };
    let message = format!("`{short_name}` {problem}");
    reader.error_hint(DiagnosticCode::Text, key.place, message, hint);
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pipeline::{self, Pipeline, RolloutGate};

    fn gate(keys: &str) -> (Option<Pipeline>, Vec<String>) {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: shop\nbake: {{ from: debian-12 }}\n\
             publish: {{ image: web, channel: stable }}\nrollout: [{{ fleet: f, gates: [{keys}] }}]\n"
        );
        let parsed = pipeline::parse_pipeline("oast.yaml", &text);
        let problems = parsed.problems.iter().map(ToString::to_string).collect();
        (parsed.value, problems)
    }

    fn options(keys: &str) -> RequestOptions {
        let (pipeline, problems) = gate(&format!("{{ http: {{ {keys} }} }}"));
        match pipeline.expect("valid").rollout[0].gates.as_slice() {
            [RolloutGate::Http(check)] if problems.is_empty() => check.options.clone(),
            other => panic!("{other:?}: {problems:?}"),
        }
    }

    #[test]
    fn a_gate_inherits_what_it_does_not_set() {
        let health =
            options("host: a.test, https: true, followRedirects: true, headers: { A: b, C: d }");
        let own = options("headers: { a: own }");
        let both = options("host: a.test, https: true, headers: { a: own, C: d }");
        assert_eq!(own.or(&health), both);
    }

    #[test]
    fn only_the_new_keys_and_placeholder_need_a_current_worker() {
        for (keys, is_new) in [
            ("{ http: { path: /up, https: false } }", false),
            ("{ http: { host: 'shop.test:8443' } }", true),
            (
                "{ prometheus: { query: 'up{a=~\"$instances\"}', min: 1 } }",
                false,
            ),
            (
                "{ prometheus: { query: 'up{a=~\"$instanceNames\"}', min: 1 } }",
                true,
            ),
            (
                "{ compare: { errors: $instanceNames, requests: $instances } }",
                true,
            ),
        ] {
            let features = gate(keys).0.expect(keys).features();
            assert_eq!(features.contains(Feature::ProbeOptions), is_new, "{keys}");
        }
    }

    #[test]
    fn a_request_that_cannot_be_sent_is_rejected_with_its_fix() {
        for (keys, wanted) in [
            ("host: 'https://shop.test/'", "is not a valid host name"),
            ("host: 'shop.test:http'", "is not a valid host name"),
            ("headers: { 'A B': c }", "is not a valid header name"),
            ("headers: { Host: shop.test }", "its own key"),
            ("headers: { Connection: upgrade }", "is set by the probe"),
            ("headers: { A: \"b\\r\\nC: d\" }", "control character"),
        ] {
            let (pipeline, problems) = gate(&format!("{{ http: {{ {keys} }} }}"));
            assert!(
                pipeline.is_none() && problems[0].contains(wanted),
                "{problems:?}"
            );
        }
        let (pipeline, problems) = gate("{ http: { headers: { X-Api-Key: opensesame } } }");
        assert!(pipeline.is_some() && problems[0].contains("warning"));
        assert!(!problems[0].contains("opensesame"));
    }
}
