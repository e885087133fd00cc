//! A world, a clock, a client.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue};
use oast_azure::compute::groups;
use oast_azure::{
    AzureClient, AzureCredential, AzureError, CallAttempt, CallMeter, ClientOptions, CloudSettings,
    ErrorClass, GroupScope, HttpReply, HttpRequest, HttpTransport, OpenGate, PollingPolicy,
    TransportError,
};
use oast_azure_sim::time::{BEGINNING, Pace};
use oast_azure_sim::wire::http::{Answer, Content, Method, Request as Asked};
use oast_azure_sim::world::{Settings, World};
use oast_daemon::clock::{Clock, SleepFuture};
use oast_daemon::retry::SeededJitter;
use oast_model::time::Timestamp;
use serde_json::{Value, json};

/// Time for anything that is expected to end.
pub const LONG: Duration = Duration::from_secs(6 * 3600);

/// Where everything is made.
pub const REGION: &str = "westeurope";

/// A clock that stands at a sleeper's end as soon as somebody waits for it.
#[derive(Clone, Debug, Default)]
pub struct Hands(Arc<Mutex<Duration>>);

impl Clock for Hands {
    fn wall(&self) -> Timestamp {
        let since = u64::try_from(self.monotonic().as_millis()).expect("a short test");
        Timestamp(BEGINNING.0 + since)
    }

    fn monotonic(&self) -> Duration {
        *self.0.lock().expect("hands")
    }

    fn sleep(&self, d: Duration) -> SleepFuture {
        let (hands, end) = (self.0.clone(), self.monotonic() + d);
        Box::pin(async move {
            let mut now = hands.lock().expect("hands");
            *now = end.max(*now);
        })
    }
}

/// The world as a wire: no sockets.
pub struct InProcess {
    world: Mutex<World>,
    clock: Hands,
}

impl InProcess {
    /// Asks at another time than that of the hands, which must not be earlier than any before.
    pub fn ask_at(
        &self,
        now: Duration,
        request: &HttpRequest,
    ) -> Result<HttpReply, TransportError> {
        let method = Method::parse(request.method.as_str()).expect("a method");
        let target = &request.url[url::Position::BeforePath..];
        let mut asked = Asked::at(method, target);
        asked.base = request.url.origin().ascii_serialization();
        for (name, value) in &request.headers {
            let value = value.to_str().expect("text").to_owned();
            asked.headers.push((name.as_str().to_owned(), value));
        }
        asked.body = request.body.clone();
        let answer = self.world().handle(now, &asked);
        let Answer::Reply(answer) = answer else {
            return Err(TransportError::Unanswered {
                host: "sim".to_owned(),
                error: "the connection was cut".into(),
            });
        };
        let mut headers = HeaderMap::new();
        for (name, value) in &answer.headers {
            let name = HeaderName::from_static(name);
            headers.append(name, HeaderValue::from_str(value).expect("a header"));
        }
        Ok(HttpReply {
            status: answer.status,
            headers,
            body: match answer.content {
                Content::Empty => Bytes::new(),
                Content::Json(body) => Bytes::from(body.to_string()),
                Content::Text(_, text) => Bytes::from(text),
                Content::Bytes(bytes) => bytes,
            },
        })
    }
}

impl fmt::Debug for InProcess {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("InProcess")
    }
}

#[async_trait]
impl HttpTransport for InProcess {
    async fn ask(&self, request: &HttpRequest) -> Result<HttpReply, TransportError> {
        self.ask_at(self.clock.monotonic(), request)
    }
}

impl InProcess {
    pub fn world(&self) -> MutexGuard<'_, World> {
        self.world.lock().expect("the world")
    }
}

/// Holds every attempt against the table of limits, and counts.
#[derive(Debug, Default)]
pub struct Counts {
    pub attempts: Mutex<BTreeMap<(String, Option<u16>), u64>>,
    wrong: Mutex<Vec<String>>,
}

impl CallMeter for Counts {
    fn attempted(&self, attempt: &CallAttempt<'_>) {
        let key = (attempt.method.to_string(), attempt.status);
        *self
            .attempts
            .lock()
            .expect("counts")
            .entry(key)
            .or_default() += 1;
        for said in &attempt.account.remaining {
            let known = attempt
                .touched
                .iter()
                .any(|one| one.limit.name == said.name);
            if !known {
                let line = format!("{} {}: {}", attempt.method, attempt.path, said.name);
                self.wrong.lock().expect("wrong").push(line);
            }
        }
    }
}

/// All of it, with a resource group.
pub struct Bench {
    pub azure: AzureClient,
    pub wire: Arc<InProcess>,
    pub clock: Hands,
    pub counts: Arc<Counts>,
    pub scope: GroupScope,
    /// 429s that a test provokes; any other fails it.
    pub expected_refusals: u64,
}

impl Bench {
    /// A world with these settings, whose time is the clock's.
    pub async fn new(settings: Settings) -> Bench {
        let clock = Hands::default();
        let world = World::new(Settings {
            pace: Pace::Scaled(1),
            virtual_retry_after: true,
            ..settings
        });
        let wire = Arc::new(InProcess {
            world: Mutex::new(world),
            clock: clock.clone(),
        });
        let counts = Arc::new(Counts::default());
        let bench = Bench {
            azure: client(&wire, &clock, &counts),
            wire,
            clock,
            counts,
            scope: GroupScope::new("11111111-2222-3333-4444-555555555555", "farm")
                .expect("a scope"),
            expected_refusals: 0,
        };
        let group = groups::put(&bench.scope, REGION, &BTreeMap::new());
        bench.azure.run(&group, LONG).await.expect("a group");
        bench
    }

    /// Another process with the same rights: no token, no connection, no memory.
    pub fn another(&self) -> AzureClient {
        client(&self.wire, &self.clock, &self.counts)
    }

    /// Tells the world something behind the client's back.
    pub fn tell(&self, what: &str, body: &Value) -> Value {
        self.control(Method::Post, what, body)
    }

    /// Asks the world something behind the client's back.
    pub fn look(&self, what: &str) -> Value {
        self.control(Method::Get, what, &Value::Null)
    }

    fn control(&self, method: Method, what: &str, body: &Value) -> Value {
        let mut request = Asked::at(method, &format!("/__sim/{what}"));
        if !body.is_null() {
            request.body = Bytes::from(body.to_string());
        }
        let answer = self.wire.world().handle(self.clock.monotonic(), &request);
        let Answer::Reply(answer) = answer else {
            panic!("cut")
        };
        let said = answer.body().clone();
        assert_eq!(answer.status, 200, "{said}");
        said
    }

    /// The next call that matches meets this.
    pub fn fault(&self, method: &str, path: &str, effect: Value) {
        let mut rule = json!({"method": method, "path": path});
        let rule_members = rule.as_object_mut().expect("an object");
        rule_members.extend(effect.as_object().expect("an object").clone());
        self.tell("faults", &rule);
    }

    /// Takes every fault back.
    pub fn forget_faults(&self) {
        self.control(Method::Delete, "faults", &Value::Null);
    }

    /// Ids of what exists.
    pub fn resources(&self) -> Vec<String> {
        let all = self.look("resources");
        let all = all["value"].as_array().expect("a list").iter();
        all.filter_map(|one| one["id"].as_str().map(str::to_owned))
            .collect()
    }

    /// How many attempts were made.
    pub fn attempts(&self) -> u64 {
        self.counts.attempts.lock().expect("counts").values().sum()
    }
}

impl Drop for Bench {
    fn drop(&mut self) {
        if std::thread::panicking() {
            return;
        }
        assert_eq!(self.wire.world().violations(), Vec::<String>::new());
        let wrong = self.counts.wrong.lock().expect("wrong");
        assert_eq!(
            *wrong,
            Vec::<String>::new(),
            "buckets that limits.rs does not know"
        );
        let refused = self.look("calls")["refused"].as_u64().expect("a number");
        assert_eq!(refused, self.expected_refusals, "429s of our own making");
    }
}

fn client(wire: &Arc<InProcess>, clock: &Hands, counts: &Arc<Counts>) -> AzureClient {
    AzureClient::new(ClientOptions {
        cloud: CloudSettings::default().resolve().expect("a cloud"),
        credential: AzureCredential::ManagedIdentity { identity: None },
        wire: wire.clone(),
        clock: Arc::new(clock.clone()),
        jitter: Arc::new(SeededJitter::new(7)),
        polling: PollingPolicy::default(),
        gate: Arc::new(OpenGate),
        meter: counts.clone(),
    })
}

/// The class of a problem, without how long to wait.
pub fn class(problem: &AzureError) -> &'static str {
    match problem.class {
        ErrorClass::Throttled { .. } => "throttled",
        class => class.name(),
    }
}
