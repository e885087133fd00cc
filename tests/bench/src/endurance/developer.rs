//! A person who changes one application at random, and compares each outcome with what really runs.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use oast_tests::dice::Dice;
use oast_tests::traffic::Traffic;
use oast_tests::wait::{seen, until_blocking};
use serde_json::Value;

use super::applications::{CommitFault, PackagedApplication};
use super::messages::{MessageExpectations, MessageKey};
use super::site::{CLOUD_HOST, InstalledFarm, MEMBERS};

const REQUESTS_PER_SECOND: u32 = 8;
/// The size of a fleet at the start, and whenever resources are read.
const USUAL_COUNT: usize = 3;
const LONGEST_PAUSE_SECONDS: u64 = 40;
const COMMAND_LIMIT: Duration = Duration::from_mins(20);
/// For temporary instances to go, and for a new leader to observe the fleet.
const SETTLE_LIMIT: Duration = Duration::from_secs(90);

/// Prints each process of a service with the instance, version, label and edition that it really has.
const LIST_PROCESSES: &str = r#"for environment in $(grep -lsxz "OAST_FLEET=$FLEET" /proc/[0-9]*/environ); do
  value() { grep -sz "^$1=" $environment | cut -zd= -f2 | tr -d '\0'; }
  echo $(value OAST_INSTANCE) $(value OAST_VERSION) $(value LABEL) $(cat ${environment%environ}root/srv/edition 2>&-)
done"#;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum DeveloperAction {
    Push(Option<CommitFault>),
    ChangeSetting,
    Resize,
    RollBack,
}

/// An action is as likely as it is frequent here.
const ACTIONS: [DeveloperAction; 11] = [
    DeveloperAction::Push(None),
    DeveloperAction::Push(None),
    DeveloperAction::Push(None),
    DeveloperAction::Push(Some(CommitFault::Build)),
    DeveloperAction::Push(Some(CommitFault::Crash)),
    DeveloperAction::Push(Some(CommitFault::Page)),
    DeveloperAction::ChangeSetting,
    DeveloperAction::ChangeSetting,
    DeveloperAction::Resize,
    DeveloperAction::RollBack,
    DeveloperAction::RollBack,
];

/// What a fleet's instances must run.
#[derive(Clone, Debug, Default)]
struct IntendedRelease {
    commit: String,
    edition: u32,
    label: u32,
}

#[derive(Debug)]
pub struct Developer<'a> {
    farm: &'a InstalledFarm,
    application: &'static PackagedApplication,
    dice: Dice,
    /// From the first deployment on.
    visitors: Option<Traffic>,
    live: IntendedRelease,
    /// What a rollback must restore. There is none after a rollback.
    previous: Option<IntendedRelease>,
    count: usize,
    is_branch_broken: bool,
    pushes: u32,
    labels: u32,
    expected: MessageExpectations,
    actions: BTreeMap<String, u32>,
    failed_at_canaries: usize,
    faults: Vec<String>,
}

impl<'a> Developer<'a> {
    /// Deploys the application, and sends visitors to it.
    pub fn deploy(
        farm: &'a InstalledFarm,
        application: &'static PackagedApplication,
        dice: Dice,
    ) -> Result<Developer<'a>> {
        let mut developer = Developer {
            farm,
            application,
            dice,
            visitors: None,
            live: IntendedRelease::default(),
            previous: None,
            count: USUAL_COUNT,
            is_branch_broken: false,
            pushes: 0,
            labels: 0,
            expected: MessageExpectations::default(),
            actions: BTreeMap::new(),
            failed_at_canaries: 0,
            faults: Vec::new(),
        };
        let name = application.name;
        farm.hosts.on("op", &format!("git init -b main ~/{name}"))?;
        developer.apply("")?;
        if application.has_database {
            let password = oast_daemon::random::request_id();
            let create = format!(
                "echo \"CREATE USER {name} PASSWORD '{password}'; CREATE DATABASE {name} OWNER {name};\" | runuser -u postgres psql"
            );
            farm.hosts.on(CLOUD_HOST, &create)?;
            let url = format!("postgres://{name}:{password}@localhost/{name}?sslmode=disable");
            developer.shell(&format!("echo '{url}' | oast secret set db --fleet {name}"))?;
        }
        developer.act(DeveloperAction::Push(None))?;
        developer.previous = None;
        let visit = match application.keeps_alive {
            true => Traffic::keep_alive,
            false => Traffic::begin,
        };
        let address = application.address();
        developer.visitors = Some(visit(&address, application.page, REQUESTS_PER_SECOND));
        Ok(developer)
    }

    pub fn pushes(&self) -> u32 {
        self.pushes
    }

    pub fn expected_messages(&self) -> &MessageExpectations {
        &self.expected
    }

    /// Acts until `end`, and leaves the fleet at its usual size.
    pub fn work_until(&mut self, end: Instant) -> Result<()> {
        loop {
            let pause = Duration::from_secs(self.dice.below(LONGEST_PAUSE_SECONDS));
            if !self.farm.rest(pause, end) {
                break;
            }
            let action = loop {
                let action = self.dice.one(&ACTIONS);
                if self.has_certain_outcome(action) {
                    break action;
                }
            };
            self.act(action)?;
        }
        if self.count != USUAL_COUNT {
            self.act(DeveloperAction::Resize)?;
        }
        Ok(())
    }

    /// Prints the totals, and returns what went wrong for visitors.
    pub fn finish(mut self) -> Vec<String> {
        self.judge_failed_requests(None, "the last pause");
        let (answered, _) = self.visitors.map(Traffic::end).unwrap_or_default();
        println!(
            "{}: {answered} requests answered, {} failed at broken canaries; {:?}",
            self.application.name, self.failed_at_canaries, self.actions
        );
        self.faults
    }

    /// False if a message of the action could be held back, or its result depends on older history.
    fn has_certain_outcome(&self, action: DeveloperAction) -> bool {
        let has_room =
            |events: &[&str], more: usize| self.expected.has_room_for(events, more, Instant::now());
        // A broken branch is fixed later, which is a second message.
        let can_break = self.is_branch_broken || has_room(&["broken", "fixed"], 2);
        match action {
            DeveloperAction::Push(Some(CommitFault::Build)) => can_break,
            DeveloperAction::Push(Some(_)) => can_break && has_room(&["rollback"], 1),
            DeveloperAction::RollBack => self.previous.is_some() && has_room(&["rollback"], 1),
            DeveloperAction::Push(None)
            | DeveloperAction::ChangeSetting
            | DeveloperAction::Resize => true,
        }
    }

    fn act(&mut self, action: DeveloperAction) -> Result<()> {
        let (name, began) = (self.application.name, Instant::now());
        self.judge_failed_requests(None, "a pause");
        let result = match action {
            DeveloperAction::Push(fault) => self.push(fault),
            DeveloperAction::ChangeSetting => self.change_setting(),
            DeveloperAction::Resize => self.resize(),
            DeveloperAction::RollBack => self.roll_back(),
        };
        let elapsed = began.elapsed();
        let is_bad_page = action == DeveloperAction::Push(Some(CommitFault::Page));
        let excused = self.application.fault_status.filter(|_| is_bad_page);
        if self.judge_failed_requests(excused, &format!("{action:?}")) > 0 {
            self.expected.allow_failure(name, began, Instant::now());
        }
        if let Err(error) = result.and_then(|()| self.verify()) {
            let show = format!("oast fleet show {name}; oast rollout status {name} || true");
            let state = self.shell(&show).unwrap_or_else(|error| error.to_string());
            bail!("{name}: {action:?}: {error:#}\n{state}");
        }
        *self.actions.entry(format!("{action:?}")).or_default() += 1;
        self.farm
            .report(&format!("{name}: {action:?} in {elapsed:.0?}"));
        Ok(())
    }

    fn push(&mut self, fault: Option<CommitFault>) -> Result<()> {
        let name = self.application.name;
        self.pushes += 1;
        for (file, text) in self.application.sources(self.pushes, fault) {
            let path = format!("/root/{name}/{file}");
            self.farm.hosts.write("op", &path, &text)?;
        }
        let edition = self.pushes;
        let commit = format!("git add .; git commit -qm 'Edition {edition}'; git rev-parse HEAD");
        let commit = self.shell(&commit)?.trim().to_owned();
        // Git has one address, so a person repeats a push that met a killed member.
        let member = self.dice.one(&MEMBERS);
        let url = format!("https://{member}.example:7443/git/demo/{name}.git");
        let hosts = &self.farm.hosts;
        hosts.eventually("op", &format!("git -C ~/{name} push {url} main"))?;
        let find_run = format!("oast run list --commit {commit} -o name | grep r-");
        hosts.eventually("op", &find_run)?;
        let watch = format!("oast watch {commit} --exit-status");
        self.expect_exit_code(&watch, i32::from(fault.is_some()))?;

        if fault.is_some() != self.is_branch_broken {
            self.is_branch_broken = fault.is_some();
            let event = fault.map_or("fixed", |_| "broken");
            self.expect_message(event, &commit);
        }
        match fault {
            None => self.advance_to(IntendedRelease {
                commit,
                edition,
                label: self.live.label,
            }),
            Some(CommitFault::Build) => {}
            Some(CommitFault::Crash | CommitFault::Page) => {
                self.expect_message("rollback", &commit);
            }
        }
        Ok(())
    }

    fn change_setting(&mut self) -> Result<()> {
        self.labels += 1;
        self.advance_to(IntendedRelease {
            label: self.labels,
            ..self.live.clone()
        });
        self.apply("--wait")
    }

    fn resize(&mut self) -> Result<()> {
        self.count = match self.count {
            USUAL_COUNT => self.dice.one(&[USUAL_COUNT - 1, USUAL_COUNT + 1]),
            _ => USUAL_COUNT,
        };
        self.apply("--wait")
    }

    fn roll_back(&mut self) -> Result<()> {
        let previous = self.previous.take().context("no earlier release")?;
        let undone = std::mem::replace(&mut self.live, previous);
        let name = self.application.name;
        self.expect_exit_code(&format!("oast rollback {name} --yes"), 0)?;
        self.expect_message("rollback", &undone.commit);
        Ok(())
    }

    fn advance_to(&mut self, release: IntendedRelease) {
        self.previous = Some(std::mem::replace(&mut self.live, release));
    }

    fn apply(&self, flags: &str) -> Result<()> {
        let path = format!("/root/{}.yaml", self.application.name);
        let resources = self.application.resources(self.count, self.live.label);
        self.farm.hosts.write("op", &path, &resources)?;
        self.expect_exit_code(&format!("oast apply -f {path} --yes {flags}"), 0)
    }

    fn expect_message(&mut self, event: &str, commit: &str) {
        let key = MessageKey {
            application: self.application.name.to_owned(),
            event: event.to_owned(),
            commit: commit.to_owned(),
        };
        self.expected.require(key, Instant::now());
    }

    /// The processes must be right as soon as a command has returned. The farm must then agree.
    fn verify(&self) -> Result<()> {
        let IntendedRelease { edition, label, .. } = self.live;
        let declared: BTreeSet<String> = (0..self.count).map(|n| format!("a-{n}")).collect();
        let processes = self.processes()?;
        for instance in &declared {
            let own = processes.iter().filter(|words| words[0] == *instance);
            let releases: BTreeSet<&[String]> = own.map(|words| &words[2..]).collect();
            let intended = [label.to_string(), edition.to_string()];
            ensure!(
                releases == BTreeSet::from([&intended[..]]),
                "{instance} should have label {label} and edition {edition}: {processes:?}"
            );
        }
        until_blocking("the fleet is shown as it runs", SETTLE_LIMIT, || {
            let name = self.application.name;
            let fleet = self.shell(&format!("oast fleet show {name} -o json 2> /dev/null"))?;
            let fleet: Value = serde_json::from_str(&fleet)?;
            let instances = fleet["instances"].as_array().context("no instances")?;
            let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
            let shown = instances.iter().map(|instance| {
                let is_serving = instance["healthy"] == true && instance["inRotation"] == true;
                let version = text(&instance["version"]);
                let is_stable = version == fleet["good"];
                (text(&instance["name"]), version, is_serving && is_stable)
            });
            let shown: BTreeSet<(String, String, bool)> = shown.collect();
            let running = self.processes()?.into_iter();
            let running = running.map(|words| (words[0].clone(), words[1].clone(), true));
            let running: BTreeSet<(String, String, bool)> = running.collect();
            let is_right = shown == running && running.len() == self.count;
            if !is_right {
                std::thread::sleep(Duration::from_secs(1));
            }
            let instead = format!("shown {shown:?}, running {running:?}");
            Ok(seen(is_right.then_some(()), instead))
        })
    }

    /// The lines of [`LIST_PROCESSES`], without those of processes that ended while it read them.
    fn processes(&self) -> Result<BTreeSet<Vec<String>>> {
        let script = format!("FLEET={}\n{LIST_PROCESSES}", self.application.name);
        let output = self.farm.hosts.on(CLOUD_HOST, &script)?;
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<String>>();
        let lines = output.lines().map(words);
        Ok(lines.filter(|words| words.len() == 4).collect())
    }

    /// Records the requests that failed since the last call, and returns how many had the `excused` status.
    fn judge_failed_requests(&mut self, excused: Option<u16>, during: &str) -> usize {
        let failures = self.visitors.iter().flat_map(Traffic::take_failures);
        let (at_canary, others): (Vec<_>, Vec<_>) = failures
            .partition(|failure| matches!(failure, Ok(answer) if Some(answer.status) == excused));
        if let Some(first) = others.first() {
            let (name, count) = (self.application.name, others.len());
            let first = match first {
                Ok(answer) => format!("status {}", answer.status),
                Err(error) => format!("{error:#}"),
            };
            let fault = format!("{name}: {count} requests failed during {during}: {first}");
            self.farm.report(&format!("FAULT: {fault}"));
            self.faults.push(fault);
        }
        self.failed_at_canaries += at_canary.len();
        at_canary.len()
    }

    fn expect_exit_code(&self, command: &str, expected: i32) -> Result<()> {
        let limit = COMMAND_LIMIT.as_secs();
        let script =
            format!("code=0; timeout {limit} {command} 2>&1 || code=$?; echo \"exit code $code\"");
        let output = self.shell(&script)?;
        let is_expected = output.ends_with(&format!("exit code {expected}\n"));
        ensure!(
            is_expected,
            "`{command}` should exit with {expected}:\n{output}"
        );
        Ok(())
    }

    /// Runs a script in the application's checkout.
    fn shell(&self, script: &str) -> Result<String> {
        let script = format!("cd ~/{}\n{script}", self.application.name);
        self.farm.hosts.on("op", &script)
    }
}
