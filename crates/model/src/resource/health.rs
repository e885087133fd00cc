//! The keys `serve` and `health` of a fleet, and the check that follows from them.

use serde::{Deserialize, Serialize};

use crate::format::*;
use crate::pipeline::{RequestOptions, is_default};
use crate::units::TimeSpan;

/// The shortest interval between health checks.
const HEALTH_INTERVAL_MIN: TimeSpan = TimeSpan::from_millis(50);
/// The longest interval between health checks.
const HEALTH_INTERVAL_MAX: TimeSpan = TimeSpan::from_secs(5 * 60);
/// The longest `replaceAfter`.
const REPLACE_AFTER_MAX: TimeSpan = TimeSpan::from_secs(24 * 60 * 60);
const DEFAULT_INTERVAL: TimeSpan = TimeSpan::from_secs(2);
const DEFAULT_HEALTHY_AFTER: u32 = 2;
const DEFAULT_UNHEALTHY_AFTER: u32 = 3;
const HEALTH_THRESHOLD: NumberIn = NumberIn("the number of responses", 1, 100);

/// The service that an instance provides.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`serve`")]
pub struct ServeSpec {
    /// Instance port to which the load balancer forwards traffic.
    #[key(PORT)]
    pub port: u16,
}

/// The health check of a fleet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`health`", check = check_single_probe(http, tcp, command))]
pub struct HealthSpec {
    /// HTTP request to send.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::ServiceHealth, unless = Option::is_some)]
    pub http: Option<HealthHttp>,
    /// Port that must accept a connection. Default: the port of `serve`, if there is no other check.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::ServiceHealth)]
    pub tcp: Option<HealthTcp>,
    /// Shell command that must exit with 0. It runs in the instance, as the services do. Needs `app`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_command))]
    #[since(Feature::ServiceHealth)]
    pub command: Option<String>,
    /// Whether the guest daemon runs the `HEALTHCHECK` of the containers. The ledger sets it in the
    /// copies of a fleet that workers get.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(skip)]
    #[since(Feature::ContainerServices)]
    pub of_containers: bool,
    /// Time between checks.
    #[key(
        DurationIn("the time between two health checks", HEALTH_INTERVAL_MIN, HEALTH_INTERVAL_MAX),
        default = DEFAULT_INTERVAL,
    )]
    pub interval: TimeSpan,
    /// Timeout of one check. It can exceed the interval.
    #[key(
        DurationIn("a health check's timeout", TimeSpan::from_millis(10), HEALTH_INTERVAL_MAX),
        default = ONE_SECOND,
    )]
    pub timeout: TimeSpan,
    /// Consecutive successes after which an instance is healthy.
    #[key(HEALTH_THRESHOLD, default = DEFAULT_HEALTHY_AFTER)]
    pub healthy_after: u32,
    /// Consecutive failures after which an instance is unhealthy. On the local cloud, one refused
    /// connection is enough, and a starting instance that does not answer yet gets more time.
    #[key(HEALTH_THRESHOLD, default = DEFAULT_UNHEALTHY_AFTER)]
    pub unhealthy_after: u32,
    /// Time after which an instance that stays unhealthy is replaced, or `never`. Default: `5m`,
    /// but `never` for adopted scale sets and with `drift: report`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(REPLACE_POLICY)]
    #[since(Feature::InstanceReplacement)]
    pub replace_after: Option<ReplacePolicy>,
}

impl Default for HealthSpec {
    fn default() -> HealthSpec {
        HealthSpec {
            http: None,
            tcp: None,
            command: None,
            of_containers: false,
            interval: DEFAULT_INTERVAL,
            timeout: ONE_SECOND,
            healthy_after: DEFAULT_HEALTHY_AFTER,
            unhealthy_after: DEFAULT_UNHEALTHY_AFTER,
            replace_after: None,
        }
    }
}

impl HealthSpec {
    /// Whether it has one of `http`, `tcp` and `command`.
    pub fn has_check(&self) -> bool {
        self.http.is_some() || self.tcp.is_some() || self.command.is_some()
    }
}

fn read_command(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let command = reader.fixed(node, "a health check's command")?;
    if command.trim().is_empty() || command.contains('\0') {
        let message = "a health check's command is empty or contains a NUL character";
        let hint = "use a shell command, such as `test -e /tmp/ready`";
        reader.error_hint(DiagnosticCode::Text, node.place, message, hint);
        return None;
    }
    Some(command.to_owned())
}

fn check_single_probe(
    reader: &mut DocumentReader,
    node: &YamlNode,
    http: &Option<HealthHttp>,
    tcp: &Option<HealthTcp>,
    command: &Option<String>,
) {
    let second = match (http.is_some(), tcp.is_some(), command.is_some()) {
        (true, true, _) => "tcp",
        (true, _, true) | (_, true, true) => "command",
        _ => return,
    };
    let message = "`health` can have only one of `http`, `tcp` and `command`";
    let hint = "keep only one; to test several things, use `command`";
    let place = node.place_of(second);
    reader.error_hint(DiagnosticCode::Contradiction, place, message, hint);
}

/// When an instance that stays unhealthy is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ReplacePolicy {
    /// Only on request.
    Never,
    /// After it has been unhealthy for this long.
    After(TimeSpan),
}

crate::feature::uses_no_features!(ReplacePolicy);

const REPLACE_POLICY: CustomFormat<ReplacePolicy> = CustomFormat {
    read: |reader, node| match node.scalar() {
        Some("never") => Some(ReplacePolicy::Never),
        _ => {
            let what = "`replaceAfter`, unless it is `never`,";
            let span = reader.span(node, what, ONE_SECOND, REPLACE_AFTER_MAX)?;
            Some(ReplacePolicy::After(span))
        }
    },
    print: |policy| match policy {
        ReplacePolicy::Never => "never".into(),
        ReplacePolicy::After(span) => span.to_string().into(),
    },
    schema: |_| of_type("string"),
};

/// The request of a health check.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "a health check")]
pub struct HealthHttp {
    /// Port to ask. A fleet with `serve` is always asked on that port; another value gives a warning.
    #[key(PORT)]
    pub port: u16,
    /// Request path and query.
    #[key(TextRule::Request, default = "/".to_owned())]
    pub path: String,
    /// Expected status code, or `<500` for any response but a server error.
    ///
    /// Read it with [`HealthHttp::exact_status`].
    #[key(HEALTH_STATUS, default = 200)]
    #[since(Feature::LenientHealth, unless = |status: &u16| *status != BELOW_500)]
    pub status: u16,
    /// How the request is sent.
    #[serde(default, skip_serializing_if = "is_default")]
    #[key(flatten)]
    #[since(Feature::ProbeOptions)]
    pub options: RequestOptions,
}

impl HealthHttp {
    /// The only status that passes; `None` if every status below 500 does.
    pub fn exact_status(&self) -> Option<u16> {
        (self.status != BELOW_500).then_some(self.status)
    }
}

/// How `status: <500` is stored.
const BELOW_500: u16 = 0;

const HEALTH_STATUS: CustomFormat<u16> = CustomFormat {
    read: |reader, node| match node.scalar() {
        Some("<500") => Some(BELOW_500),
        _ => HTTP_STATUS.read(reader, node),
    },
    print: |status| match *status {
        BELOW_500 => "<500".into(),
        status => status.into(),
    },
    schema: |_| {
        let exact = integer_between(HTTP_STATUS.1, HTTP_STATUS.2);
        with_keywords(
            exact,
            json!({ "type": ["integer", "string"], "pattern": "^<500$" }),
        )
    },
};

/// A health check that only opens a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a TCP check",
    if_text(
        DiagnosticCode::WrongType,
        "a TCP check must be a map",
        "use `tcp: { port: $TEXT }`"
    )
)]
pub struct HealthTcp {
    /// Port to connect to.
    #[key(PORT)]
    #[since(Feature::ServiceHealth)]
    pub port: u16,
}

/// The check with which a provider decides whether an instance is healthy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HealthProbe<'a> {
    /// An HTTP request.
    Http(&'a HealthHttp),
    /// A connection to this port.
    Tcp(u16),
    /// The guest daemon's verdict on the services, and on `health.command` or `HEALTHCHECK`.
    Daemon,
}

/// Warns of a port that is never asked. Asking it would fail existing fleets that serve well.
pub(super) fn check_health_port(
    reader: &mut DocumentReader,
    node: &YamlNode,
    serve: &Option<ServeSpec>,
    health: &HealthSpec,
) {
    let (Some(serve), Some(http)) = (serve, &health.http) else {
        return;
    };
    let (health_port, served) = (http.port, serve.port);
    if health_port != served {
        let keys = ["health", "http", "port"].into_iter();
        let place = keys
            .fold(node, |map, key| map.get(key).unwrap_or(map))
            .place;
        let message =
            format!("the health check must use the `serve` port {served}, not {health_port}");
        let hint = format!("set `port: {served}`, and serve the check's path on that port");
        reader.warn(DiagnosticCode::NoEffect, place, message, hint);
    }
}
