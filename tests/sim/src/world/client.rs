//! Simulated clients of the farm: users, scripts and hosted repositories.
//!
//! A client sends one request at a time, to any member. Without a response, it soon retries on
//! another member with the same request id. Responses are passed to the checkers.

mod odd;
mod promotion;
mod reorganizing;
mod settings;
mod store;
mod user;

use oast_ledger::state::{
    Command, CommandRejection, CommandReply, CommandRequest, FleetRecord, Ledger, RestoreDecision,
    RolloutControl, RolloutPhase, SubmitRun,
};
use oast_model::ids::RunId;
use oast_model::principal::{Principal, TeamRole};
use oast_model::priority::Priority;
use oast_model::resource::{
    AzureInstances, ChannelRef, DrainSpec, FleetSpec, HealthHttp, HealthSpec, ProviderKind,
    ReplacePolicy, RepositorySpec, Resource, ScaleSet, ServeSpec, TeamQuota, TeamSpec,
};
use oast_model::task::RunOrigin;
use oast_model::units::TimeSpan;

use crate::checks::registers::{Outcome, Write};
use crate::checks::replicas::HOME_REGION;
use crate::event::Event;
use crate::network::{Fate, Place};
use crate::plan::Plan;
use crate::queue::{MS, Micros, SECOND};
use crate::recipe::{INPUT, Recipe, name};
use crate::request::{Ask, Question, Reply};
use crate::rng::Rng;
use crate::world::World;

/// Teams that have runs and a fleet each.
pub const TEAMS: u64 = 2;
/// Teams that only serve as registers.
pub const REGISTERS: u64 = 3;
/// Time after which a client gives up, while faults happen.
const GIVE_UP: Micros = 15 * SECOND;
/// Slots of the first team while the farm heals: more than the workers have.
const GENEROUS: u32 = 16;

/// The purpose of a request, for the checkers.
#[derive(Clone, Debug)]
enum Purpose {
    Setup,
    Submit { label: String },
    Write { register: u64, op: usize },
    Read { register: u64, op: usize },
    Store,
    Other,
}

#[derive(Debug)]
struct Task {
    question: Question,
    purpose: Purpose,
    call: u64,
    give_up: Micros,
}

/// One client.
#[derive(Debug)]
pub struct Client {
    pub(crate) rng: Rng,
    task: Option<Task>,
    /// Setup commands to send first.
    setup: Vec<Command>,
    count: u64,
    /// The latest known revision of each register.
    known: Vec<u64>,
    /// Runs that were acknowledged to it.
    runs: Vec<RunId>,
    wake: u64,
}

impl Client {
    /// A client; the first one sets the farm up.
    pub fn new(rng: Rng, plan: &Plan, first: bool) -> Client {
        Client {
            rng,
            task: None,
            setup: match first {
                true => setup(plan),
                false => Vec::new(),
            },
            count: 0,
            known: vec![1; REGISTERS as usize],
            runs: Vec::new(),
            wake: 0,
        }
    }

    /// Whether it has no pending request.
    pub fn idle(&self) -> bool {
        self.task.is_none()
    }
}

fn init() -> Command {
    Command::InitFarm {
        name: "sim".to_owned(),
        admin: "admin-hash".to_owned(),
        worker: "worker-hash".to_owned(),
    }
}

/// The commands that set up the farm, in reverse order.
fn setup(plan: &Plan) -> Vec<Command> {
    let apply = |resource: Resource| Command::ApplyResource {
        resource: Box::new(resource),
        expected: None,
    };
    let mut commands = vec![init()];
    if plan.shares_names || plan.promotes {
        commands.push(Command::RaiseVersion { to: plan.supports });
    }
    for number in 0..REGISTERS {
        commands.push(apply(register(number, "begun")));
    }
    for number in 0..TEAMS {
        commands.push(apply(match number {
            0 => limited(2, 1),
            _ => Resource::Team(TeamSpec {
                notifications: super::outbox::rules(plan),
                ..team(&format!("team-{number}"), None)
            }),
        }));
        commands.push(apply(fleet(plan, number, 2 + number as u32, 1_000)));
        if plan.promotes {
            let mut rng = Rng::new(plan.seed ^ number).fork("policy");
            commands.push(promotion::declare_production(&mut rng, plan, number));
            commands.push(apply(promotion::fork(plan, number)));
        }
        commands.extend(settings::first_secrets(plan, number));
        commands.extend(reorganizing::heir(plan, number));
        commands.push(apply(repository(plan, number, "main")));
        commands.push(Command::SetSecret {
            team: name(&format!("team-{number}")),
            name: name("key"),
            branches: None,
            pipelines: None,
        });
    }
    if plan.migrates() {
        commands.extend(store::setup(plan));
    }
    commands.reverse();
    commands
}

fn team(text: &str, description: Option<&str>) -> TeamSpec {
    TeamSpec {
        description: description.map(str::to_owned),
        ..TeamSpec::new(name(text))
    }
}

/// The first team, whose quota stops it from using all workers.
fn limited(slots: u32, borrow: u32) -> Resource {
    Resource::Team(TeamSpec {
        quota: Some(TeamQuota::of_slots(slots, borrow)),
        ..team("team-0", None)
    })
}

fn register(number: u64, value: &str) -> Resource {
    Resource::Team(team(&format!("register-{number}"), Some(value)))
}

fn fleet(plan: &Plan, number: u64, count: u32, drain_ms: u64) -> Resource {
    let mut fleet = FleetSpec {
        name: name(&plan.name_of("fleet", number)),
        team: name(&format!("team-{number}")),
        provider: match plan.is_on_azure() {
            true => ProviderKind::Azure,
            false => ProviderKind::Local,
        },
        sets: [("a", count.div_ceil(2)), ("b", count / 2)]
            .map(|(set, count)| ScaleSet {
                name: name(set),
                region: plan.is_on_azure().then(|| name(HOME_REGION)),
                count,
                reach: None,
            })
            .into(),
        listen: Some(([127, 0, 0, 1], 8000 + number as u16).into()),
        serve: Some(ServeSpec { port: 80 }),
        health: HealthSpec {
            http: Some(HealthHttp {
                port: 80,
                path: "/".to_owned(),
                status: 200,
                options: Default::default(),
            }),
            tcp: None,
            command: None,
            of_containers: false,
            interval: TimeSpan::from_millis(100),
            timeout: TimeSpan::from_secs(1),
            healthy_after: 1,
            unhealthy_after: 2,
            replace_after: plan
                .starts_current()
                .then_some(ReplacePolicy::After(TimeSpan::from_secs(2))),
        },
        drain: DrainSpec {
            timeout: TimeSpan::from_millis(drain_ms),
        },
        channel: ChannelRef {
            image: name(&plan.name_of("image", number)),
            channel: name("candidate"),
        },
        drift: Default::default(),
        settings: settings::declared(plan, "info"),
        services: Vec::new(),
        azure: plan.is_on_azure().then(|| {
            Box::new(AzureInstances {
                // Odd teams need a shallow version.
                size: format!("Standard_D2s_v{}", 5 + number % 2),
                subnet: "/subscriptions/s/subnets/fleets".to_owned(),
                pool: None,
                zones: Vec::new(),
                spot: false,
                identity: None,
                orchestration: Default::default(),
                adopt: false,
                options: Default::default(),
            })
        }),
        workers: None,
        scale: None,
        metrics: None,
        local: None,
        domains: Vec::new(),
        rollout: None,
        hooks: super::commands::hooks(plan),
        jobs: super::commands::jobs(plan),
    };
    if plan.scales() {
        crate::load::make_scalable(&mut fleet);
    }
    Resource::Fleet(fleet)
}

fn repository(plan: &Plan, number: u64, branch: &str) -> Resource {
    Resource::Repository(RepositorySpec {
        name: name(&plan.name_of("repository", number)),
        team: name(&format!("team-{number}")),
        url: "http://127.0.0.1/git/web.git".to_owned(),
        branches: vec![branch.to_owned()],
        path: "oast.yaml".to_owned(),
        poll: None,
        webhook_secret: None,
        default_branch: None,
        tags: Vec::new(),
        pull_requests: plan.has_pull_requests(),
        host: super::outbox::host(plan),
        statuses: super::outbox::statuses(plan),
        lfs: Vec::new(),
        host_keys: Vec::new(),
        credentials: None,
    })
}

fn user(client: usize, role: TeamRole) -> Principal {
    Principal::user(format!("client-{client}"), role, None)
}

/// The principal for a command. Approvals use a different user, because users cannot approve their
/// own rollouts.
fn principal_for(client: usize, role: TeamRole, command: &Command) -> Principal {
    match command {
        Command::SteerRollout {
            what: RolloutControl::Approve,
            ..
        } => Principal::user(format!("boss-of-{client}"), role, None),
        _ => user(client, role),
    }
}

impl World {
    /// Schedules a client's wake-up.
    pub fn wake_client_at(&mut self, client: usize, at: Micros) {
        self.clients[client].wake += 1;
        let wake = self.clients[client].wake;
        self.queue.put(at, Event::Client { client, wake });
    }

    /// Wakes a client, which retries its request or sends a new one.
    pub fn on_client(&mut self, client: usize, wake: u64) {
        if self.clients[client].wake != wake {
            return;
        }
        let now = self.now;
        if let Some(task) = &self.clients[client].task {
            let safe = match &task.question {
                Question::Write(request) => request.request_id.is_some(),
                Question::Read(_) => true,
            };
            if safe && now < task.give_up {
                self.coverage.fault("request repeated");
                self.send_client_request(client);
            } else {
                self.finish_client_task(client, None);
            }
            return;
        }
        if let Some(task) = self.next_client_task(client) {
            self.clients[client].task = Some(task);
            self.send_client_request(client);
        } else {
            self.wake_client_at(client, now + 300 * MS);
        }
    }

    fn send_client_request(&mut self, client: usize) {
        let now = self.now;
        let call = self.number();
        let members = self.members.len() as u64;
        let c = &mut self.clients[client];
        let member = c.rng.range(1, members);
        let patience = c.rng.range(150, 900) * MS;
        let Some(task) = &mut c.task else { return };
        task.call = call;
        let ask = Ask {
            client,
            call,
            question: task.question.clone(),
            via: None,
        };
        self.wake_client_at(client, now + patience);
        self.transmit_request(Place::Client, member, ask);
    }

    fn transmit_request(&mut self, from: Place, member: u64, ask: Ask) {
        let now = self.now;
        let (first, second) = match self.net.fate(from, Place::Member(member)) {
            Fate::Lost => return,
            Fate::Once(first) => (first, None),
            // Only requests with an id may be duplicated; a call over a connection never is.
            Fate::Twice(first, second) => match &ask.question {
                Question::Write(request) if request.request_id.is_none() => (first, None),
                _ => (first, Some(second)),
            },
        };
        for delay in std::iter::once(first).chain(second) {
            let ask = Box::new(ask.clone());
            self.queue.put(now + delay, Event::Ask { member, ask });
        }
    }

    /// A member forwards a request to the leader.
    pub fn forward(&mut self, from: u64, leader: u64, ask: Ask) {
        self.transmit_request(Place::Member(from), leader, ask);
    }

    /// A member responds, through the forwarding member if there was one.
    pub fn reply(&mut self, from: u64, ask: &Ask, reply: Reply) {
        let (to, via) = match ask.via {
            Some(via) => (Place::Member(via), true),
            None => (Place::Client, false),
        };
        let mut delay = match self.net.fate(Place::Member(from), to) {
            Fate::Lost => return,
            Fate::Once(delay) | Fate::Twice(delay, _) => delay,
        };
        if via {
            delay += match self.net.fate(to, Place::Client) {
                Fate::Lost => return,
                Fate::Once(delay) | Fate::Twice(delay, _) => delay,
            };
        }
        let event = Event::Reply {
            client: ask.client,
            call: ask.call,
            reply: Box::new(reply),
        };
        self.queue.put(self.now + delay, event);
    }

    /// Handles a response that reached a client. A response to an earlier attempt is equally valid.
    pub fn on_reply(&mut self, client: usize, call: u64, reply: Reply) {
        let now = self.now;
        let Some(task) = &self.clients[client].task else {
            return;
        };
        let current = task.call == call;
        let safe = !matches!(&task.question, Question::Write(r) if r.request_id.is_none());
        match reply {
            Reply::NotTaken if current => {
                let pause = self.clients[client].rng.range(30, 120) * MS;
                match safe {
                    true => self.wake_client_at(client, now + pause),
                    // The request was certainly not applied.
                    false => self.finish_client_task(client, None),
                }
            }
            Reply::Unknown if current => self.wake_client_at(client, now),
            Reply::NotTaken | Reply::Unknown => {}
            Reply::Applied(_) | Reply::Read(_) if current => {
                self.finish_client_task(client, Some(reply))
            }
            // An old response belongs to this task only if the client has not moved to another task
            // since.
            Reply::Applied(_) | Reply::Read(_) => {}
        }
    }

    fn finish_client_task(&mut self, client: usize, reply: Option<Reply>) {
        let now = self.now;
        let Some(task) = self.clients[client].task.take() else {
            return;
        };
        if reply.is_none() {
            self.coverage.fault("request outcome unknown");
        }
        match task.purpose {
            Purpose::Setup => {
                if reply.is_none() {
                    // Later commands depend on this one, so retry it with the same id.
                    self.clients[client].task = Some(Task {
                        give_up: now + GIVE_UP,
                        ..task
                    });
                    self.send_client_request(client);
                    return;
                }
                if let Some(Reply::Applied(Err(rejected))) = reply {
                    self.violate(format!("the farm was not set up: {rejected}"));
                }
                self.clients[client].setup.pop();
                self.ready = self.clients[client].setup.is_empty();
            }
            Purpose::Submit { label } => {
                if let Some(Reply::Applied(Ok(CommandReply::Run(run)))) = reply {
                    let wrong = self.checks.submissions.acknowledged(&label, run);
                    self.record_violation(wrong);
                    self.clients[client].runs.push(run);
                }
            }
            Purpose::Write { register, op } => {
                let outcome = match reply {
                    Some(Reply::Applied(Ok(CommandReply::Revision(revision)))) => {
                        self.clients[client].known[register as usize] = revision;
                        Outcome::Written(revision)
                    }
                    Some(Reply::Applied(Err(CommandRejection::Moved { actual, .. }))) => {
                        self.clients[client].known[register as usize] = actual;
                        Outcome::Moved(actual)
                    }
                    _ => Outcome::Unknown,
                };
                self.checks.registers.ended(register, op, now, outcome);
            }
            Purpose::Read { register, op } => {
                let outcome = match reply {
                    Some(Reply::Read(Some((revision, value)))) => {
                        self.clients[client].known[register as usize] = revision;
                        Outcome::Seen(revision, value)
                    }
                    _ => Outcome::Unknown,
                };
                self.checks.registers.ended(register, op, now, outcome);
            }
            Purpose::Store => {
                if let (Question::Write(request), Some(Reply::Applied(Ok(_)))) =
                    (&task.question, reply)
                {
                    let wrong = self.checks.pushes.acknowledged(request);
                    self.record_violation(wrong);
                }
            }
            Purpose::Other => {}
        }
        let pause = self.clients[client].rng.skewed(20 * MS, 1_200 * MS);
        self.wake_client_at(client, now + pause);
    }

    /// The client's next task, if any.
    fn next_client_task(&mut self, client: usize) -> Option<Task> {
        let now = self.now;
        if let Some(command) = self.clients[client].setup.last().cloned() {
            let left = self.clients[client].setup.len();
            let id = Some(format!("setup-{left}"));
            let mut task = self.task(client, id, TeamRole::Admin, command, Purpose::Setup);
            if let Question::Write(request) = &mut task.question {
                // Only the farm itself may initialize a farm.
                request.principal = Principal::farm();
            }
            return Some(task);
        }
        if !self.ready {
            return None;
        }
        if self.healing {
            return self.unblocking_task(client);
        }
        let dice = self.clients[client].rng.below(100);
        self.clients[client].count += 1;
        let id = format!("{client}-{}", self.clients[client].count);
        match dice {
            _ if self.plan.has_user() => {
                let (principal, command) = self.user_action(client)?;
                let mut task =
                    self.task(client, Some(id), TeamRole::Admin, command, Purpose::Other);
                if let Question::Write(request) = &mut task.question {
                    request.principal = principal;
                }
                Some(task)
            }
            _ if client >= self.plan.clients => Some(self.store_task(client, id)),
            _ if self.plan.reorganizes() && (self.is_quiet() || dice < 5) => {
                let command = self.reorganizing_command(client);
                Some(self.task(client, Some(id), TeamRole::Admin, command, Purpose::Other))
            }
            35..45 if self.plan.promotes => {
                let (role, command) = self.promotion_command(client);
                Some(self.task(client, Some(id), role, command, Purpose::Other))
            }
            22..35 if self.plan.has_releases() => {
                let command = self.settings_command(client, &id);
                Some(self.task(client, Some(id), TeamRole::Admin, command, Purpose::Other))
            }
            48..62 if self.plan.has_pull_requests() => {
                let command = self.pull_request_command(client)?;
                let is_scan = matches!(command, Command::ObserveOtherRefs(_));
                let mut task = self.task(client, None, TeamRole::Admin, command, Purpose::Other);
                if is_scan && let Question::Write(request) = &mut task.question {
                    request.principal = Principal::farm();
                }
                Some(task)
            }
            0..40 => Some(self.submit(client, &id)),
            40..56 => Some(self.write_register(client, &id)),
            56..70 => {
                let register = self.clients[client].rng.below(REGISTERS);
                let op = self.checks.registers.read(register, now);
                Some(Task {
                    question: Question::Read(name(&format!("register-{register}"))),
                    purpose: Purpose::Read { register, op },
                    call: 0,
                    give_up: now + GIVE_UP,
                })
            }
            70..78 => {
                let command = self.deliver_webhook(client);
                let mut task = self.task(client, None, TeamRole::Admin, command, Purpose::Other);
                if let Question::Write(request) = &mut task.question {
                    request.principal = Principal::farm();
                }
                Some(task)
            }
            _ => {
                let (role, command) = self.rare_command(client);
                let id = self.clients[client].rng.chance(800).then_some(id);
                // Commands that only the farm itself proposes; users are refused.
                let ours = matches!(
                    command,
                    Command::InitFarm { .. }
                        | Command::RaiseVersion { .. }
                        | Command::PruneHistory { .. }
                        | Command::ForgetLayers { .. }
                        | Command::JoinWorker(_)
                );
                let mut task = self.task(client, id, role, command, Purpose::Other);
                if let Question::Write(request) = &mut task.question
                    && ours
                    && role == TeamRole::Admin
                {
                    request.principal = Principal::farm();
                }
                Some(task)
            }
        }
    }

    fn task(
        &mut self,
        client: usize,
        id: Option<String>,
        role: TeamRole,
        mut command: Command,
        purpose: Purpose,
    ) -> Task {
        if self.plan.reorganizes() {
            self.adapt_to_reorganizing(&mut command);
        }
        let request = CommandRequest {
            principal: principal_for(client, role, &command),
            request_id: id,
            command,
        };
        Task {
            question: Question::Write(Box::new(request)),
            purpose,
            call: 0,
            give_up: self.now + GIVE_UP,
        }
    }

    fn store_task(&mut self, client: usize, id: String) -> Task {
        let number = self.number();
        let rng = &mut self.clients[client].rng;
        let command = store::command(rng, &self.plan, self.oracle.ledger(), number);
        let mut task = self.task(client, Some(id), TeamRole::Admin, command, Purpose::Store);
        if let Question::Write(request) = &mut task.question {
            request.principal = Principal::farm();
        }
        task
    }

    fn submit(&mut self, client: usize, id: &str) -> Task {
        let label = format!("run {id}");
        let rng = &mut self.clients[client].rng;
        let recipe = Recipe::random(rng, self.plan.rollouts);
        let number = (!rng.chance(20)).then(|| rng.below(TEAMS));
        let team = number.map_or_else(|| "nobody".to_owned(), |number| format!("team-{number}"));
        let role = match rng.chance(20) {
            true => TeamRole::Viewer,
            false => TeamRole::Operator,
        };
        let priority = rng.chance(400).then(|| *rng.pick(&Priority::ALL));
        let mut submit = SubmitRun {
            team: name(&team),
            repository: None,
            origin: RunOrigin::Upload {
                tree: oast_model::digest::Digest::of(id.as_bytes()),
                commit: None,
                dirty: false,
            },
            path: "oast.yaml".to_owned(),
            cause: label.clone(),
            priority,
            no_cache: false,
            trace: None,
            inputs: [(INPUT.to_owned(), recipe.text())].into(),
        };
        if let Some(number) = number.filter(|_| self.plan.promotes && rng.chance(150)) {
            promotion::submit_from_fork(&mut submit, number, recipe);
        }
        let command = Command::SubmitRun(submit);
        let id = Some(id.to_owned());
        self.task(client, id, role, command, Purpose::Submit { label })
    }

    fn write_register(&mut self, client: usize, id: &str) -> Task {
        let now = self.now;
        let register = self.clients[client].rng.below(REGISTERS);
        let expected = self.clients[client].known[register as usize];
        let value = format!("value {id}");
        let op = self.checks.registers.write(
            register,
            now,
            Write {
                expected,
                value: value.clone(),
            },
        );
        let command = Command::ApplyResource {
            resource: Box::new(self::register(register, &value)),
            expected: Some(expected),
        };
        let purpose = Purpose::Write { register, op };
        self.task(
            client,
            Some(id.to_owned()),
            TeamRole::Admin,
            command,
            purpose,
        )
    }

    /// While the farm heals, acts as the operator for anything that needs a manual decision.
    fn unblocking_task(&mut self, client: usize) -> Option<Task> {
        if client != 0 {
            return None;
        }
        let ledger = self.oracle.ledger();
        // With its current quota, the team's work might outlast the healing period.
        let team = ledger.teams().get(ledger.current_team(&name("team-0")));
        let quota = team.and_then(|team| team.spec.slot_quota());
        if quota.is_some_and(|quota| quota.slots < GENEROUS) {
            self.clients[client].count += 1;
            let id = Some(format!("help {}", self.clients[client].count));
            let command = Command::ApplyResource {
                resource: Box::new(limited(GENEROUS, 0)),
                expected: None,
            };
            return Some(self.task(client, id, TeamRole::Admin, command, Purpose::Other));
        }
        let command =
            manual_decision(ledger).or_else(|| super::pull_requests::permission(ledger))?;
        self.clients[client].count += 1;
        let id = Some(format!("help {}", self.clients[client].count));
        Some(self.task(client, id, TeamRole::Admin, command, Purpose::Other))
    }
}

/// The next manual decision that is needed for progress.
fn manual_decision(ledger: &Ledger) -> Option<Command> {
    let frozen = ledger.fleets().iter();
    let mut frozen = frozen.filter(|(_, fleet)| fleet.frozen.is_some());
    let thaw = |fleet| Command::Freeze {
        fleet,
        reason: None,
    };
    if ledger.farm().frozen.is_some() {
        return Some(thaw(None));
    }
    if let Some((fleet, _)) = frozen.next() {
        return Some(thaw(Some(fleet.clone())));
    }
    let is_kept = |fleet: &FleetRecord| {
        fleet.restore.is_some() && fleet.active.is_none() && fleet.can_be_enforced()
    };
    if let Some((fleet, _)) = ledger.fleets().iter().find(|(_, fleet)| is_kept(fleet)) {
        return Some(Command::DecideRestore(RestoreDecision {
            fleet: Some(fleet.clone()),
            enforces: true,
            matching: [].into(),
            lost: Default::default(),
            unlisted: Vec::new(),
        }));
    }
    ledger.rollouts().iter().find_map(|(id, open)| {
        if open.phase == RolloutPhase::Paused {
            return Some(Command::AbortRollout {
                errored: false,
                rollout: *id,
                reason: "a person decided".into(),
            });
        }
        let what = match (open.paused_by().is_some(), open.awaits_approval()) {
            (true, _) => RolloutControl::Resume,
            (_, true) => RolloutControl::Approve,
            _ => return None,
        };
        Some(Command::SteerRollout {
            rollout: *id,
            what,
            reason: "a person decided".to_owned(),
        })
    })
}
