//! Tokens as providers and CI systems make them, and as somebody might who would like to be let in.

#![expect(
    clippy::unwrap_used,
    reason = "a test's own helpers panic as the test does"
)]

use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use oast_daemon::secret::Secret;
use oast_identity::config::{OidcConfig, WorkloadConfig};
use oast_identity::{AdmittedIdentity, IdentityError, SignIn};
use oast_ledger::state::{Command, CommandRequest, Ledger};
use oast_model::principal::{Principal, TeamRole};
use oast_model::resource::{Resource, ResourceKind, TeamSpec};
use oast_model::time::Timestamp;
use oast_oidc::loopback::challenge_of;
use ring::rand::SystemRandom;
use ring::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _};
use serde_json::{Value, json};

/// A provider's keys, each with its name, and a door to ask for them.
struct Provider {
    address: SocketAddr,
    state: Arc<State>,
}

#[derive(Default)]
struct State {
    keys: Mutex<Vec<(String, EcdsaKeyPair)>>,
    asked: AtomicUsize,
    closed: AtomicBool,
    /// The next responses of the token and UserInfo endpoints. Status 0 closes the connection.
    script: Mutex<Vec<(u16, String)>>,
    /// The requests that those answered.
    requests: Mutex<Vec<String>>,
}

fn key() -> EcdsaKeyPair {
    let random = SystemRandom::new();
    let pkcs8 = EcdsaKeyPair::generate_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, &random).unwrap();
    EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_FIXED_SIGNING, pkcs8.as_ref(), &random).unwrap()
}

fn public(name: &str, key: &EcdsaKeyPair) -> Value {
    let point = &key.public_key().as_ref()[1..];
    let (x, y) = point.split_at(32);
    json!({ "kty": "EC", "crv": "P-256", "use": "sig", "alg": "ES256", "kid": name,
        "x": URL_SAFE_NO_PAD.encode(x), "y": URL_SAFE_NO_PAD.encode(y) })
}

impl Provider {
    fn start() -> Provider {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State::default());
        state.keys.lock().unwrap().push(("one".into(), key()));
        let serving = Arc::clone(&state);
        #[expect(clippy::disallowed_methods, reason = "it ends with the test")]
        let _server = std::thread::spawn(move || {
            for stream in listener.incoming() {
                let stream = stream.unwrap();
                if !serving.closed.load(Ordering::Relaxed) {
                    answer(stream, address, &serving);
                }
            }
        });
        Provider { address, state }
    }

    fn issuer(&self) -> String {
        format!("http://{}", self.address)
    }

    /// A token with these claims, signed with the key of that name.
    fn token(&self, key: &str, claims: &Value) -> String {
        let keys = self.state.keys.lock().unwrap();
        let (_, found) = keys.iter().find(|(name, _)| name == key).unwrap();
        signed(found, &json!({ "alg": "ES256", "kid": key }), claims)
    }

    /// Scripts the next responses, and forgets earlier requests.
    fn script(&self, responses: &[(u16, &str)]) {
        let responses = responses
            .iter()
            .map(|(status, body)| (*status, (*body).to_owned()));
        *self.state.script.lock().unwrap() = responses.collect();
        self.state.requests.lock().unwrap().clear();
    }

    fn requests(&self) -> Vec<String> {
        self.state.requests.lock().unwrap().clone()
    }

    /// The token endpoint's response for a user with these claims.
    fn grant(&self, claims: Value) -> String {
        let token = self.token("one", &self.claims(claims));
        json!({ "id_token": token, "access_token": "access" }).to_string()
    }

    /// Claims that are good for an hour, with more of them.
    fn claims(&self, more: Value) -> Value {
        let mut claims =
            json!({ "iss": self.issuer(), "aud": "farm", "sub": "17", "exp": now() + 3600 });
        let Value::Object(more) = more else {
            panic!("claims are an object")
        };
        claims.as_object_mut().unwrap().extend(more);
        claims
    }
}

fn now() -> u64 {
    jsonwebtoken::get_current_timestamp()
}

fn signed(key: &EcdsaKeyPair, header: &Value, claims: &Value) -> String {
    let part = |value: &Value| URL_SAFE_NO_PAD.encode(value.to_string());
    let message = format!("{}.{}", part(header), part(claims));
    let signature = key.sign(&SystemRandom::new(), message.as_bytes()).unwrap();
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(signature))
}

fn answer(stream: TcpStream, address: SocketAddr, state: &State) {
    let (mut reader, mut request) = (BufReader::new(&stream), String::new());
    while reader.read_line(&mut request).unwrap() > 2 {}
    let length = request
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let length = length.map_or(0, |length| length.parse().unwrap());
    reader.take(length).read_to_string(&mut request).unwrap();
    let body = match request.split(' ').nth(1).unwrap() {
        "/token" | "/user" => {
            state.requests.lock().unwrap().push(request.clone());
            let (status, body) = state.script.lock().unwrap().remove(0);
            if status != 0 {
                respond(&stream, status, &body);
            }
            return;
        }
        "/keys" => {
            state.asked.fetch_add(1, Ordering::Relaxed);
            let keys = state.keys.lock().unwrap();
            let keys = keys.iter().map(|(name, key)| public(name, key));
            // One of a kind that nobody knows, as providers have them.
            let keys = keys.chain([json!({ "kty": "AKP", "kid": "new" })]);
            json!({ "keys": keys.collect::<Vec<_>>() })
        }
        _ => {
            json!({ "issuer": format!("http://{address}"), "jwks_uri": format!("http://{address}/keys"),
                "token_endpoint": format!("http://{address}/token"),
                "userinfo_endpoint": format!("http://{address}/user") })
        }
    };
    respond(&stream, 200, &body.to_string());
}

fn respond(mut stream: &TcpStream, status: u16, body: &str) {
    let head = format!(
        "HTTP/1.1 {status} Status\r\ncontent-length: {}\r\nconnection: close\r\n\r\n",
        body.len()
    );
    stream.write_all((head + body).as_bytes()).unwrap();
}

fn people(issuer: &str) -> OidcConfig {
    let people = json!({ "issuer": issuer, "client_id": "farm", "admins": ["platform"] });
    serde_json::from_value(people).unwrap()
}

fn workload(issuer: &str, claims: Value) -> WorkloadConfig {
    let workload = json!({ "issuer": issuer, "claims": claims, "team": "shop" });
    serde_json::from_value(workload).unwrap()
}

fn refusal(answer: Result<AdmittedIdentity, IdentityError>) -> String {
    match answer {
        Err(IdentityError::Refused(why)) => why,
        other => panic!("{other:?}"),
    }
}

const START: Duration = Duration::from_secs(1000);

#[test]
fn a_person_is_admitted_with_a_good_token_only() {
    let provider = Provider::start();
    let sign_in = SignIn::new(Some(people(&provider.issuer())), None, Vec::new());
    let ask = |token: &str| sign_in.exchange(token, START);
    let ann = json!({ "email": "ann@example.com", "groups": ["platform", "web"] });
    let admitted = ask(&provider.token("one", &provider.claims(ann.clone()))).unwrap();
    assert_eq!(admitted.person.name, "ann@example.com");
    assert_eq!(admitted.person.groups, ["platform", "web"]);
    assert_eq!(admitted.person.farm, Some(TeamRole::Admin));

    let changed = |name: &str, value: Value| {
        let mut claims = provider.claims(ann.clone());
        claims[name] = value;
        refusal(ask(&provider.token("one", &claims)))
    };
    assert!(changed("exp", json!(now() - 3600)).contains("has expired"));
    assert!(changed("nbf", json!(now() + 3600)).contains("not valid yet"));
    assert!(changed("aud", json!("shop")).contains("audience must be `farm`"));
    assert!(changed("exp", Value::Null).contains("`exp`"));
    assert!(changed("iss", json!("https://elsewhere.example")).contains("does not accept tokens"));

    let claims = provider.claims(ann);
    let forged = signed(&key(), &json!({ "alg": "ES256", "kid": "one" }), &claims);
    assert!(refusal(ask(&forged)).contains("did not sign"));
    for algorithm in ["HS256", "none"] {
        let weak = signed(&key(), &json!({ "alg": algorithm, "kid": "one" }), &claims);
        refusal(ask(&weak));
    }
    refusal(ask("oast_0123"));
}

fn apply(ledger: &mut Ledger, command: Command) {
    let request = CommandRequest {
        principal: Principal::farm(),
        request_id: None,
        command,
    };
    ledger.apply(Timestamp::default(), request).result.unwrap();
}

/// A farm that has gone through these cluster versions.
fn farm_of_versions(versions: &[u32]) -> Ledger {
    let mut ledger = Ledger::new();
    let init = Command::InitFarm {
        name: "test".into(),
        admin: "a".into(),
        worker: "w".into(),
    };
    apply(&mut ledger, init);
    for to in versions {
        apply(&mut ledger, Command::RaiseVersion { to: *to });
    }
    ledger
}

/// Signs in as a member does, and stores the session.
fn enter(
    (provider, sign_in): (&Provider, &SignIn),
    ledger: &mut Ledger,
    claims: Value,
) -> Result<AdmittedIdentity, IdentityError> {
    let token = provider.token("one", &provider.claims(claims));
    let mut admitted = sign_in.exchange(&token, START)?;
    sign_in.recognize(ledger, &mut admitted)?;
    let name = format!("session {}", ledger.seq());
    let command = Command::CreateToken {
        hash: name.clone(),
        name,
        role: admitted.role,
        team: None,
        ttl_ms: Some(60_000),
        person: Some(admitted.person.clone()),
    };
    assert!(command.since() <= ledger.farm().version);
    apply(ledger, command);
    Ok(admitted)
}

#[test]
fn a_role_follows_the_account_and_not_the_name_in_its_token() {
    let provider = Provider::start();
    let config = OidcConfig {
        admins: ["user:ann@example.com", "user:cy@example.com", "platform"]
            .map(String::from)
            .to_vec(),
        ..people(&provider.issuer())
    };
    let sign_in = SignIn::new(Some(config), None, Vec::new());
    let farm = (&provider, &sign_in);
    let mut ledger = farm_of_versions(&[]);
    let user = |subject: &str, address: &str| json!({ "sub": subject, "email": address });
    for to in [3, 4] {
        apply(&mut ledger, Command::RaiseVersion { to });
        let mut ann = user("1", "ann@example.com");
        ann["groups"] = json!(["platform"]);
        let ann = enter(farm, &mut ledger, ann).unwrap();
        assert_eq!(ann.person.farm, Some(TeamRole::Admin), "version {to}");
        let named = json!({ "sub": "2", "preferred_username": "Platform" });
        assert_eq!(enter(farm, &mut ledger, named).unwrap().person.farm, None);
    }
    let why = refusal(enter(farm, &mut ledger, user("3", "Ann@example.com")));
    assert!(why.contains("oast operator user release"), "{why}");

    // A known account gains nothing by taking a listed name that is not bound yet.
    let renamed = enter(farm, &mut ledger, user("2", "cy@example.com")).unwrap();
    assert_eq!(
        (&*renamed.person.name, renamed.person.farm),
        ("Platform", None)
    );
    // Nor does it lose anything when its address changes.
    let married = enter(farm, &mut ledger, user("1", "new@example.com")).unwrap();
    assert_eq!(married.person.farm, Some(TeamRole::Admin));
    assert!(married.warnings[0].contains("it remains `ann@example.com`"));
}

#[test]
fn on_an_upgraded_farm_the_first_sign_in_settles_an_entry_without_a_prefix() {
    let provider = Provider::start();
    let login = |name: &str| json!({ "sub": "1", "preferred_username": name });
    let member = |group: &str| json!({ "sub": "2", "email": "b@example.com", "groups": [group] });
    for entry in ["dana", "ops@example.com"] {
        let config = OidcConfig {
            admins: vec![entry.to_owned()],
            ..people(&provider.issuer())
        };
        let sign_in = SignIn::new(Some(config), None, Vec::new());
        let is_admin = |ledger: &mut Ledger, claims: &Value| {
            let admitted = enter((&provider, &sign_in), ledger, claims.clone()).unwrap();
            admitted.person.farm == Some(TeamRole::Admin)
        };
        let (user, group) = (login(entry), member(entry));
        for (first, second) in [(&user, &group), (&group, &user)] {
            assert!(is_admin(&mut farm_of_versions(&[3]), first), "{first}");
            let mut ledger = farm_of_versions(&[3, 4]);
            for _ in 0..2 {
                assert!(is_admin(&mut ledger, first), "{first}");
                assert!(!is_admin(&mut ledger, second), "{second} after {first}");
            }
        }
        // On a new farm, only the entry's form counts.
        let mut ledger = farm_of_versions(&[4]);
        let found = [&user, &group].map(|claims| is_admin(&mut ledger, claims));
        assert_eq!(found, [entry.contains('@'), !entry.contains('@')]);
    }
}

#[test]
fn of_two_concurrent_sign_ins_only_one_settles_an_entry() {
    let provider = Provider::start();
    let sign_in = SignIn::new(Some(people(&provider.issuer())), None, Vec::new());
    let mut ledger = farm_of_versions(&[3, 4]);
    let named = provider.claims(json!({ "sub": "1", "preferred_username": "platform" }));
    let token = provider.token("one", &named);
    let mut late = sign_in.exchange(&token, START).unwrap();
    sign_in.recognize(&ledger, &mut late).unwrap();
    let member = json!({ "sub": "2", "email": "b@example.com", "groups": ["platform"] });
    enter((&provider, &sign_in), &mut ledger, member).unwrap();
    let command = Command::CreateToken {
        hash: "late".into(),
        name: "late".into(),
        role: late.role,
        team: None,
        ttl_ms: Some(60_000),
        person: Some(late.person),
    };
    let answer = ledger.dry_run(Timestamp::default(), &Principal::farm(), command);
    assert!(answer.unwrap_err().to_string().contains("is a group"));
}

#[test]
fn a_user_neither_takes_the_name_of_a_job_nor_locks_it_out() {
    let provider = Provider::start();
    let jobs = [json!({ "sub": "deploy-*" }), json!({ "project_id": "7" })];
    let jobs = jobs.map(|claims| workload(&provider.issuer(), claims));
    let sign_in = SignIn::new(Some(people(&provider.issuer())), None, jobs.to_vec());
    let (farm, mut ledger) = ((&provider, &sign_in), farm_of_versions(&[4]));
    let login = |name: &str| json!({ "sub": "1", "preferred_username": name });
    for name in ["Repo:acme/web:ref:main", "deploy-web", "job:nightly"] {
        let why = refusal(enter(farm, &mut ledger, login(name)));
        assert!(why.contains("reserved for CI jobs"), "{why}");
    }
    let job = || json!({ "sub": "nightly", "aud": "oast", "project_id": "7" });
    assert_eq!(
        enter(farm, &mut ledger, job()).unwrap().person.name,
        "nightly"
    );
    enter(farm, &mut ledger, login("Nightly")).unwrap();
    let renamed = enter(farm, &mut ledger, job()).unwrap();
    assert_eq!(renamed.person.name, "job:nightly");
}

#[test]
fn a_job_acts_for_a_recreated_team_only_with_its_id() {
    let provider = Provider::start();
    let mut ledger = farm_of_versions(&[4]);
    let sign_in = |ledger: &mut Ledger, team_id: Option<u64>| {
        let job = WorkloadConfig {
            team_id,
            ..workload(&provider.issuer(), json!({ "project_id": "7" }))
        };
        let claims = json!({ "sub": "nightly", "aud": "oast", "project_id": "7" });
        let sign_in = SignIn::new(None, None, vec![job]);
        enter((&provider, &sign_in), ledger, claims)
    };
    let mut earlier = None;
    for is_recreated in [false, true, true] {
        let resource = Box::new(Resource::Team(TeamSpec::new("shop".parse().unwrap())));
        let expected = None;
        apply(&mut ledger, Command::ApplyResource { resource, expected });
        if is_recreated {
            let id = ledger.seq().as_u64();
            let why = refusal(sign_in(&mut ledger, earlier));
            assert!(why.contains(&format!("`team_id = {id}`")), "{why}");
            earlier = Some(id);
        }
        sign_in(&mut ledger, earlier).unwrap();
        let (kind, name) = (ResourceKind::Team, "shop".to_owned());
        apply(&mut ledger, Command::DeleteResource { kind, name });
    }
}

#[test]
fn new_keys_are_found_and_old_ones_outlive_their_provider() {
    let provider = Provider::start();
    let sign_in = SignIn::new(Some(people(&provider.issuer())), None, Vec::new());
    let claims = provider.claims(json!({ "email": "ann@example.com" }));
    sign_in
        .exchange(&provider.token("one", &claims), START)
        .unwrap();
    provider
        .state
        .keys
        .lock()
        .unwrap()
        .push(("two".into(), key()));
    let second = provider.token("two", &claims);
    for _ in 0..20 {
        refusal(sign_in.exchange(&second, START));
    }
    let asked = provider.state.asked.load(Ordering::Relaxed);
    assert_eq!(asked, 1, "an unknown key is no way to flood the provider");
    let later = START + Duration::from_secs(11);
    sign_in.exchange(&second, later).unwrap();

    provider.state.closed.store(true, Ordering::Relaxed);
    let much_later = START + Duration::from_secs(7200);
    sign_in.exchange(&second, much_later).unwrap();
    let fresh = SignIn::new(Some(people(&provider.issuer())), None, Vec::new());
    let unreachable = fresh.exchange(&second, START);
    assert!(matches!(
        unreachable,
        Err(IdentityError::Unreachable { .. })
    ));
}

/// The claims are those that each vendor documents.
#[test]
fn jobs_come_in_by_the_claims_of_their_ci_system() {
    let provider = Provider::start();
    let issuer = provider.issuer();
    let sign_in = SignIn::new(
        None,
        None,
        vec![
            workload(
                &issuer,
                json!({ "repository": "acme/web", "ref": "refs/heads/main" }),
            ),
            workload(
                &issuer,
                json!({ "project_path": "acme/*", "ref_protected": "true" }),
            ),
            workload(&issuer, json!({ "sub": "sc://acme/shop/oast" })),
        ],
    );
    let ask = |claims: Value| {
        let mut claims = provider.claims(claims);
        claims["aud"] = json!("oast");
        sign_in.exchange(&provider.token("one", &claims), START)
    };
    let github = |branch: &str| {
        json!({ "sub": format!("repo:acme/web:ref:{branch}"), "repository": "acme/web",
            "repository_owner": "acme", "ref": branch, "ref_type": "branch", "event_name": "push" })
    };
    let admitted = ask(github("refs/heads/main")).unwrap();
    assert_eq!(admitted.person.name, "repo:acme/web:ref:refs/heads/main");
    assert_eq!(
        admitted.team.as_ref().map(|team| team.as_str()),
        Some("shop")
    );
    assert_eq!(admitted.role, TeamRole::Operator);
    let why = refusal(ask(github("refs/heads/try")));
    assert!(why.contains("refs/heads/try"), "{why}");
    assert!(
        !why.contains("refs/heads/main"),
        "whom else it lets in is nobody's business: {why}"
    );

    let gitlab = |protected: &str| {
        json!({ "sub": "project_path:acme/web:ref_type:branch:ref:main", "project_path": "acme/web",
            "namespace_path": "acme", "ref": "main", "ref_protected": protected })
    };
    ask(gitlab("true")).unwrap();
    refusal(ask(gitlab("false")));
    ask(json!({ "sub": "sc://acme/shop/oast" })).unwrap();
    refusal(ask(json!({ "sub": "sc://acme/shop/other" })));
}

#[test]
fn a_failed_user_info_call_rejects_only_a_token_without_the_users_name() {
    let provider = Provider::start();
    let sign_in = SignIn::new(Some(people(&provider.issuer())), None, Vec::new());
    let enter = |claims: Value, user_info: (u16, &str)| {
        provider.script(&[(200, &provider.grant(claims)), user_info]);
        sign_in.finish_device("ticket", START)
    };
    let email = "ann@example.com";
    for failure in [(0, ""), (401, ""), (401, "{}"), (200, "a.b.c")] {
        let ann = enter(json!({ "email": email, "groups": ["web"] }), failure).unwrap();
        assert_eq!((&*ann.person.name, ann.warnings.len()), (email, 0));
        let ann = enter(json!({ "email": email }), failure).unwrap();
        assert!(ann.warnings[0].contains("no groups, and the UserInfo request failed"));
        let why = refusal(enter(json!({ "preferred_username": "ann" }), failure));
        assert!(why.contains("no `email` claim"), "{why}");
    }
    let whole = json!({ "email": email, "email_verified": true, "groups": [], "roles": [] });
    enter(whole, (0, "")).unwrap();
    assert_eq!(provider.requests().len(), 1, "nothing was missing");
    let unverified = (200, r#"{"sub":"17","email_verified":false}"#);
    let thin = json!({ "email": email, "groups": [], "roles": [] });
    assert_eq!(enter(thin, unverified).unwrap().person.name, "17");
}

#[test]
fn a_device_code_is_redeemed_with_one_credential_and_if_need_be_without_the_secret() {
    let provider = Provider::start();
    let secret = Some(Secret::new("s3cret".to_owned()));
    let sign_in = SignIn::new(Some(people(&provider.issuer())), secret, Vec::new());
    let bad_client = (401, r#"{"error":"invalid_client"}"#);
    provider.script(&[bad_client, (400, r#"{"error":"slow_down"}"#)]);
    let answer = sign_in.finish_device("ticket", START);
    assert!(matches!(
        answer,
        Err(IdentityError::Pending { slow_down: true })
    ));
    let requests = provider.requests();
    // Okta refuses the field beside a header (ueberauth/oauth2, issue 175).
    let has_field = [0, 1].map(|place| requests[place].contains("client_id=farm"));
    assert_eq!(has_field, [false, true]);
    let has_secret = [0, 1].map(|place| requests[place].contains("Basic "));
    assert_eq!(has_secret, [true, false]);
    provider.script(&[bad_client, bad_client]);
    assert!(refusal(sign_in.finish_device("ticket", START)).contains("invalid_client"));
}

#[test]
fn a_provider_that_misses_the_client_id_gets_it_beside_the_header() {
    let provider = Provider::start();
    let secret = Some(Secret::new("s3cret".to_owned()));
    let sign_in = SignIn::new(Some(people(&provider.issuer())), secret, Vec::new());
    let incomplete = (400, r#"{"error":"invalid_request"}"#);
    provider.script(&[incomplete, (400, r#"{"error":"authorization_pending"}"#)]);
    let answer = sign_in.finish_device("ticket", START);
    assert!(matches!(answer, Err(IdentityError::Pending { .. })));
    let repeated = &provider.requests()[1];
    assert!(repeated.contains("client_id=farm") && repeated.contains("Basic "));
}

/// This provider ignores PKCE.
#[test]
fn the_code_of_a_browser_sign_in_is_useless_without_its_verifier() {
    let provider = Provider::start();
    let sign_in = SignIn::new(Some(people(&provider.issuer())), None, Vec::new());
    let redeem = |verifier: &str| {
        let claims = json!({ "email": "ann@example.com", "nonce": challenge_of("ours") });
        provider.script(&[(200, &provider.grant(claims)), (200, "{}")]);
        sign_in.finish_loopback("code", "back", &verifier.to_owned().into(), START)
    };
    redeem("ours").unwrap();
    assert!(refusal(redeem("guessed")).contains("another browser"));
}

#[test]
fn a_service_connection_signs_in_through_the_issuer_of_the_users() {
    const AUDIENCE: &str = "api://AzureADTokenExchange";
    const SUBJECT: &str = "/eid1/c/pub/t/tenant/a/devops/sc/organization/connection";
    let provider = Provider::start();
    let issuer = provider.issuer();
    let rule = |audience: &str| WorkloadConfig {
        audience: audience.to_owned(),
        ..workload(&issuer, json!({ "sub": SUBJECT }))
    };
    for audience in [AUDIENCE, "fb60f99c-7a34-4190-8149-302f77469936"] {
        let ask = |rules: Vec<WorkloadConfig>, subject: &str| {
            let claims = provider.claims(json!({ "aud": audience, "sub": subject }));
            let sign_in = SignIn::new(Some(people(&issuer)), None, rules);
            sign_in.exchange(&provider.token("one", &claims), START)
        };
        let job = ask(vec![rule(AUDIENCE)], SUBJECT).unwrap();
        assert_eq!((&*job.person.name, job.role), (SUBJECT, TeamRole::Operator));
        refusal(ask(vec![rule(AUDIENCE)], "/eid1/another"));
        for rules in [Vec::new(), vec![rule("oast")]] {
            let why = refusal(ask(rules, SUBJECT));
            for part in ["[[workloads]]", SUBJECT, AUDIENCE, &issuer] {
                assert!(why.contains(part), "{why}");
            }
        }
    }
}
