//! `cargo xtask bench bake`: the engine beside the tools that people make images with, on one job,
//! in turns.
//!
//! The job: Debian 12 with the cloud kernel and nginx, an application of 270 KB and its unit, to a
//! disk that starts. A worker does it under a leader that this program plays, so what is measured
//! is the engine with its store, and not the farm around it.
//!
//! ```text
//! cold      empty worker and store, packages downloaded; alternates with mmdebstrap+mke2fs, mkosi
//! again     the application changed: 20 consecutive bakes
//! running   the application changed, until an instance runs it
//! nothing   nothing changed
//! more      a package as the last step, compared with apt-get for the same package
//! limits    hashing a disk, compared with the machine's maximum throughput
//! storage   50 versions that differ in the application, compared with one
//! together  8 bakes with one base, compared with the CPU time that they need separately
//! ```
//!
//! Names on the command line choose parts; `--short` leaves the last two out.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a bench reads clocks and prints"
)]

#[path = "../../tests/worker/farm.rs"]
#[expect(dead_code, reason = "the worker's own test uses the rest")]
mod farm;
#[path = "../../tests/worker/leader.rs"]
#[expect(dead_code, reason = "the worker's own tests use the rest")]
mod leader;
mod limits;
mod peers;
mod table;

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use camino::{Utf8Path, Utf8PathBuf};
use farm::{Farm, Running, baked, commit, git, runtime, source_of, worker};
use oast_model::bake::BakedImage;
use oast_model::task::{AttemptOutcome, SourceOutput, WorkOrder};
use peers::Peer;
use table::{Bar, Table};

/// That of the program: the worker's memory is measured.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const REBAKES: usize = 20;
const STARTS: usize = 5;
const VERSIONS: usize = 50;
const TOGETHER: usize = 8;
const APP_BYTES: usize = 270 << 10;
const UNIT: &str =
    "[Service]\nExecStart=/usr/bin/sleep infinity\n[Install]\nWantedBy=multi-user.target\n";

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args()
        .skip(1)
        .filter(|arg| arg != "--bench")
        .collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["internal", ..] => oast_sandbox::monitor_main(),
        ["worker", config] => {
            oast_sandbox::isolate::enter_farm_namespace()?;
            worker(Path::new(config))
        }
        _ => {
            oast_sandbox::isolate::enter_farm_namespace()?;
            let number = |name: &str, usual| {
                let place = args.iter().position(|arg| arg == name);
                let value = place.and_then(|place| args.get(place + 1)?.parse().ok());
                value.unwrap_or(usual)
            };
            let rounds = number("--rounds", 2);
            let named = |part: &str| args.iter().any(|arg| arg == part);
            let is_named = PARTS.into_iter().any(named);
            let is_short = named("--short");
            runtime()?.block_on(all(rounds, |part| match is_named {
                true => named(part),
                false => !(is_short && LONG.contains(&part)),
            }))
        }
    }
}

/// What is measured, in this order; by name on the command line, else all of it.
const PARTS: [&str; 8] = [
    "cold", "again", "running", "nothing", "more", "limits", "storage", "together",
];
/// Left out by `--short`.
const LONG: [&str; 2] = ["storage", "together"];

async fn all(rounds: usize, wanted: impl Fn(&str) -> bool) -> Result<()> {
    let folder = tempfile::Builder::new().prefix("oast-bench-").tempdir()?;
    let root = Utf8Path::from_path(folder.path()).context("a UTF-8 path")?;
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(root, fs::Permissions::from_mode(0o711))?;
    let mut table = Table::default();
    let mut bench = Bench::new(root).await?;

    // Fetches the packages, which everybody then has.
    bench.cold().await?;
    let peers = Peer::all(root, &bench.repository);
    for part in PARTS.into_iter().filter(|part| wanted(part)) {
        match part {
            "cold" => bench.beside(&peers, rounds, &mut table).await?,
            "again" => bench.again(&peers, &mut table).await?,
            "running" => bench.running(&mut table).await?,
            "nothing" => bench.nothing(&mut table).await?,
            "more" => bench.more(&mut table).await?,
            "limits" => bench.limits(&mut table).await?,
            "storage" => bench.storage(&mut table).await?,
            _ => bench.together(&mut table).await?,
        }
    }
    table.row(
        "memory of the worker",
        bench.memory()?,
        "MiB",
        Some(Bar::AtMost(200.0)),
    );
    table.print();
    ensure!(
        table.missed.is_empty(),
        "missed: {}",
        table.missed.join("; ")
    );
    Ok(())
}

/// The job's repository, and a worker.
struct Bench {
    root: Utf8PathBuf,
    repository: Utf8PathBuf,
    farm: Farm,
    worker: Option<Running>,
    starts: usize,
}

impl Bench {
    async fn new(root: &Utf8Path) -> Result<Bench> {
        let repository = root.join("repository");
        fs::create_dir_all(repository.join("app"))?;
        git(&repository, &["init", "--quiet", "--initial-branch=main"])?;
        fs::write(repository.join("app.service"), UNIT)?;
        let mut bench = Bench {
            root: root.to_owned(),
            repository,
            farm: Farm::new(&root.join("0")).await?,
            worker: None,
            starts: 0,
        };
        bench.app(0)?;
        bench.start().await?;
        Ok(bench)
    }

    fn app(&self, number: usize) -> Result<()> {
        let mut app = vec![0; APP_BYTES];
        // No two versions share a block, and nothing of one can be compressed away.
        let mut state = blake3::Hasher::new();
        state
            .update(&number.to_le_bytes())
            .finalize_xof()
            .fill(&mut app);
        Ok(fs::write(self.repository.join("app/server"), app)?)
    }

    /// A new worker with an empty store, that has the downloads of the one before and nothing else.
    async fn start(&mut self) -> Result<()> {
        self.worker = None;
        let before = self.farm.root.join("data/base/files");
        self.starts += 1;
        let root = self.root.join(self.starts.to_string());
        fs::create_dir_all(root.join("data/base"))?;
        if before.exists() {
            fs::rename(&before, root.join("data/base/files"))?;
            fs::remove_dir_all(&self.farm.root)?;
        }
        self.farm = Farm::new(&root).await?;
        self.farm.more = "[bake]\nlayer_cache = \"40GiB\"\n".to_owned();
        self.worker = Some(self.farm.start(&[self.farm.leader.address])?);
        Ok(())
    }

    async fn cold(&mut self) -> Result<f64> {
        self.start().await?;
        let source = self.source("").await?;
        self.bake(&source).await
    }

    /// Seconds for another application.
    async fn changed(&mut self, number: usize) -> Result<f64> {
        self.app(number + 1)?;
        let source = self.source("").await?;
        self.bake(&source).await
    }

    /// The pipeline with more steps at its end.
    async fn source(&self, more: &str) -> Result<SourceOutput> {
        let text = format!(
            "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: debian-12\n  packages: [nginx-light]\n  steps:\n    - systemd: {{ install: [app.service], enable: [app.service] }}\n    - copy: {{ from: app, to: /opt/app }}\n{more}publish: {{ image: web, channel: candidate }}\ntest: [ {{ boot: {{ checks: [ {{ systemdUnit: app.service }} ] }} }} ]\n"
        );
        fs::write(self.repository.join("oast.yaml"), text)?;
        let changed = git(&self.repository, &["status", "--porcelain"])?;
        if !changed.is_empty() {
            commit(&self.repository, "x")?;
        }
        source_of(self.farm.source(&self.repository, None).await?)
    }

    /// Seconds from the lease to the disk that is durable in the store.
    async fn bake(&self, source: &SourceOutput) -> Result<f64> {
        let began = Instant::now();
        self.image(source).await?;
        Ok(began.elapsed().as_secs_f64())
    }

    async fn image(&self, source: &SourceOutput) -> Result<BakedImage> {
        let assignment = self.farm.bake(source, Vec::new());
        self.farm.leader.assign(&assignment).await?;
        let outcome = self.farm.leader.outcome(assignment.token).await?;
        baked(outcome).with_context(|| self.farm.log(&assignment).unwrap_or_default())
    }

    /// Bakes of an empty worker beside other people's tools, in turns.
    async fn beside(&mut self, peers: &[Peer], rounds: usize, table: &mut Table) -> Result<()> {
        let mut ours = Vec::new();
        let mut theirs: Vec<Vec<f64>> = vec![Vec::new(); peers.len()];
        for round in 1..=rounds {
            println!("cold, round {round} of {rounds}");
            ours.push(self.cold().await?);
            for (peer, times) in peers.iter().zip(&mut theirs) {
                match peer.cold() {
                    Ok(time) => times.push(time),
                    Err(why) => println!("  {}: {why:#}", peer.name),
                }
            }
        }
        let cold = table::median(&ours);
        table.row("cold bake", cold, "s", None);
        for (peer, times) in peers.iter().zip(&theirs) {
            match times.is_empty() {
                true => table.missing(peer.name, peer.needs),
                false => {
                    let time = table::median(times);
                    table.row(&format!("  {}", peer.name), time, "s", None);
                    let bar = Bar::AtMost(peer.bar);
                    table.row(
                        &format!("  ours / {}", peer.name),
                        cold / time,
                        "x",
                        Some(bar),
                    );
                }
            }
        }
        table.missing(
            "Packer's qemu builder",
            "a machine with KVM: emulated it takes minutes, which says nothing",
        );
        Ok(())
    }

    /// Another application, again and again without a pause.
    async fn again(&mut self, peers: &[Peer], table: &mut Table) -> Result<()> {
        let mut times = Vec::new();
        for number in 0..REBAKES {
            times.push(self.changed(number).await?);
        }
        table.row(
            "re-bake of the app, median of 20",
            table::median(&times),
            "s",
            Some(Bar::AtMost(0.5)),
        );
        table.row(
            "  the slowest",
            times.iter().copied().fold(0.0, f64::max),
            "s",
            None,
        );
        for peer in peers {
            if let Some(time) = peer.again() {
                let ratio = time / table::median(&times);
                table.row(
                    &format!("  {} / ours", peer.name),
                    ratio,
                    "x",
                    Some(Bar::AtLeast(4.0)),
                );
            }
        }
        Ok(())
    }

    /// Another application, until an instance of the image on this machine runs its unit.
    async fn running(&mut self, table: &mut Table) -> Result<()> {
        let mut times = Vec::new();
        for number in 0..STARTS {
            self.app(100 + number)?;
            let source = self.source("").await?;
            let began = Instant::now();
            let image = self.image(&source).await?;
            let assignment = self.farm.assignment(WorkOrder::Test {
                is_rescan: false,
                is_for_azure: false,
                tests: source.pipeline.test.clone(),
                image: Box::new(image),
                images: Vec::new(),
            });
            self.farm.leader.assign(&assignment).await?;
            let outcome = self.farm.leader.outcome(assignment.token).await?;
            times.push(began.elapsed().as_secs_f64());
            ensure!(
                matches!(outcome, AttemptOutcome::Succeeded(_)),
                "{outcome:?}\n{}",
                self.farm.log(&assignment)?
            );
        }
        table.row(
            "re-bake to a running instance, median of 5",
            table::median(&times),
            "s",
            Some(Bar::AtMost(1.2)),
        );
        Ok(())
    }

    async fn nothing(&mut self, table: &mut Table) -> Result<()> {
        let source = self.source("").await?;
        self.bake(&source).await?;
        let mut times = Vec::new();
        for _ in 0..REBAKES {
            times.push(self.bake(&source).await?);
        }
        table.row(
            "nothing changed, median of 20",
            table::median(&times) * 1000.0,
            "ms",
            Some(Bar::AtMost(50.0)),
        );
        Ok(())
    }

    /// A package more, beside apt-get for the same one.
    async fn more(&mut self, table: &mut Table) -> Result<()> {
        // In the same way: the update of the lists is part of neither.
        let apt =
            "    - run: apt-get update -qq\n    - run: apt-get install -qq -y jq >/dev/null\n";
        self.bake(&self.source("    - run: apt-get update -qq\n").await?)
            .await?;
        let alone = self.bake(&self.source(apt).await?).await?;
        let packaged = self
            .bake(&self.source("    - packages: [jq]\n").await?)
            .await?;
        table.row("one package more", packaged, "s", None);
        table.row(
            "  beside apt-get install",
            packaged / alone,
            "x",
            Some(Bar::AtMost(1.3)),
        );
        Ok(())
    }

    async fn limits(&mut self, table: &mut Table) -> Result<()> {
        self.bake(&self.source("").await?).await?;
        let disks = fs::read_dir(self.farm.root.join("data/disks"))?;
        let disk = disks
            .filter_map(|entry| Utf8PathBuf::from_path_buf(entry.ok()?.path()).ok())
            .find(|path| path.extension() == Some("raw"));
        let share = limits::hashing(&self.farm.store, &disk.context("a disk")?)?;
        table.row(
            "hashing a disk / what the machine could do",
            share,
            "x",
            Some(Bar::AtLeast(0.7)),
        );
        Ok(())
    }

    async fn storage(&mut self, table: &mut Table) -> Result<()> {
        self.cold().await?;
        let one = size(&self.farm.root.join("store"))?;
        for number in 1..VERSIONS {
            self.changed(1000 + number).await?;
        }
        let all = size(&self.farm.root.join("store"))?;
        let mib = |bytes: u64| bytes as f64 / f64::from(1 << 20);
        table.row("one version in the store", mib(one), "MiB", None);
        table.row(
            "50 versions / one",
            mib(all) / mib(one),
            "x",
            Some(Bar::AtMost(1.2)),
        );
        Ok(())
    }

    /// Bakes that share a base: what they take together beside their processor time alone.
    async fn together(&mut self, table: &mut Table) -> Result<()> {
        const STEP: &str = "    - run: head -c 200M /dev/urandom | sha256sum > /srv/";
        self.start().await?;
        let before = self.cpu()?;
        let source = self.source("").await?;
        self.bake(&source).await?;
        let base = self.cpu()? - before;
        let mut alone = Duration::ZERO;
        for number in 0..TOGETHER {
            let source = self.source(&format!("{STEP}alone-{number}\n")).await?;
            let before = self.cpu()?;
            self.bake(&source).await?;
            alone += self.cpu()? - before;
        }
        self.start().await?;
        let mut sources = Vec::new();
        for number in 0..TOGETHER {
            sources.push(self.source(&format!("{STEP}together-{number}\n")).await?);
        }
        let began = Instant::now();
        let bakes = sources.iter().map(|source| self.bake(source));
        for done in futures_util::future::join_all(bakes).await {
            done?;
        }
        let took = began.elapsed().as_secs_f64();
        let cores = std::thread::available_parallelism()?.get() as f64;
        let least = (base + alone).as_secs_f64() / cores;
        table.row("8 bakes with one base", took, "s", None);
        table.row(
            "  beside their processor time",
            took / least,
            "x",
            Some(Bar::AtMost(1.15)),
        );
        Ok(())
    }

    fn worker_pid(&self) -> Result<u32> {
        Ok(self.worker.as_ref().context("a worker")?.0.id())
    }

    /// Processor time of the worker and of everything that it has waited for.
    fn cpu(&self) -> Result<Duration> {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.worker_pid()?))?;
        let (_, fields) = stat.rsplit_once(')').context("a stat line")?;
        let ticks = fields.split_whitespace().skip(11).take(4);
        let ticks: u64 = ticks.filter_map(|field| field.parse::<u64>().ok()).sum();
        // The kernel tells everybody hundredths.
        Ok(Duration::from_millis(ticks * 10))
    }

    fn memory(&self) -> Result<f64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.worker_pid()?))?;
        let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
        let peak = peak.and_then(|peak| peak.split_whitespace().next()?.parse::<f64>().ok());
        Ok(peak.context("VmHWM")? / 1024.0)
    }
}

/// Bytes on the disk.
fn size(folder: &Utf8Path) -> Result<u64> {
    let said = std::process::Command::new("du")
        .args(["--summarize", "--block-size=1", folder.as_str()])
        .output()?;
    ensure!(said.status.success(), "du {folder}");
    let text = String::from_utf8(said.stdout)?;
    Ok(text
        .split_whitespace()
        .next()
        .context("a number")?
        .parse()?)
}
