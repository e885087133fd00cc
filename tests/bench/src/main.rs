//! `cargo xtask bench coordinator`, `apps`, `bakes`, `boot`, `canary`, `endurance`, `pages`, `rollout`,
//! `scale`, `store` and `teams`, `upgrade` and `record farm`, each in a module of its name. The first: three
//! members beside three etcd servers and PostgreSQL with two synchronous standbys, on one machine, in
//! one run, interleaved.
//!
//! Every system is durable before it acknowledges, speaks TLS between its members (PostgreSQL
//! aside), is driven through its leader over loopback and holds the same bytes a submission. A cell
//! is measured in several rounds; in each round one system after the other has the machine for
//! itself. Figures are medians over the rounds, ratios medians of the rounds' own ratios, so that
//! what disturbs a round disturbs both sides of it.

#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_macros,
    reason = "a bench reads clocks, starts processes and prints"
)]

mod apps;
mod bakes;
mod boot;
mod canary;
mod claim;
mod endurance;
mod etcd_wire;
mod load;
mod memory;
mod pages;
mod peer;
mod record;
mod rollout;
mod scale;
mod session;
mod store;
mod teams;
mod upgrade;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use load::Figure;
use peer::etcd::Etcd;
use peer::oast::Oast;
use peer::postgres::Postgres;

/// Encoded bytes of a submission.
const SIZE: usize = 512;
/// Streams side by side in the last comparison.
const STREAMS: usize = 16;
/// Submissions a second while starts are timed.
const STARTS: u32 = 500;
const USAGE: &str = "usage: oast-bench coordinator [--only starts|unary|streamed] [--oast FILE] [--seconds N] [--rounds N] [--clients N,N..]
       oast-bench endurance [--minutes N] [--seed N] [--oast FILE]
       oast-bench store [--only account|far|collection] [--oast FILE] [--rounds N]
       oast-bench teams [--teams N] [--oast FILE]";

struct Options {
    /// The one measurement that is wanted.
    only: Option<Part>,
    /// The examples to measure; all if there are none.
    examples: Vec<String>,
    oast: PathBuf,
    /// The binary of an earlier version, where two are needed.
    old: PathBuf,
    /// Where a recording is written.
    to: PathBuf,
    time: Duration,
    rounds: usize,
    clients: Vec<usize>,
    /// The one number of teams that is wanted.
    teams: Option<usize>,
    /// How long `endurance` runs, and what decides its actions.
    duration: Duration,
    seed: u64,
}

/// What can be measured by itself.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Part {
    Starts,
    Unary,
    Streamed,
    Account,
    Far,
    Collection,
}

impl Options {
    fn wants(&self, part: Part) -> bool {
        self.only.is_none_or(|only| only == part)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["worker", address] => return claim::worker(address).await,
        ["collector"] => return store::collector(),
        ["claimer", address] => return claim::claimer(address).await,
        _ => {}
    }
    if args.first().is_some_and(|what| what == "scale") {
        return scale::scale(&options(args)?.oast, SIZE).await;
    }
    if args.first().is_some_and(|what| what == "pages") {
        let oast = options(args)?.oast;
        pages::pages(&oast).await?;
        return teams::pages_of_large_farm(&oast).await;
    }
    if args.first().is_some_and(|what| what == "rollout") {
        let options = options(args)?;
        return rollout::rollout(&options.oast, options.rounds).await;
    }
    match args.first().map(String::as_str) {
        Some("upgrade") => {
            let options = options(args)?;
            return upgrade::upgrade(&options.old, &options.oast).await;
        }
        Some("apps") => {
            let options = options(args)?;
            return apps::apps(&options.oast, &options.examples, options.rounds).await;
        }
        Some("tree") => {
            let options = options(args)?;
            return apps::large_tree::large_tree(&options.oast, options.rounds).await;
        }
        Some("bakes") => {
            let options = options(args)?;
            return bakes::bakes(&options.old, &options.oast, options.rounds).await;
        }
        Some("boot") => {
            let options = options(args)?;
            return boot::boot(&options.oast, options.rounds).await;
        }
        Some("canary") => {
            let options = options(args)?;
            return canary::push_to_canary(&options.oast, options.rounds).await;
        }
        Some("endurance") => {
            let options = options(args)?;
            return endurance::endurance(&options.oast, options.duration, options.seed).await;
        }
        Some("memory") => return memory::memory(&options(args)?.oast).await,
        Some("store") => return store::store(&options(args)?).await,
        Some("teams") => {
            let options = options(args)?;
            return teams::teams(&options.oast, options.teams).await;
        }
        Some("record") => {
            let options = options(args)?;
            return record::record(&options.old, &options.oast, &options.to).await;
        }
        _ => {}
    }
    let options = options(args)?;
    if options.wants(Part::Starts) {
        starts(&options).await?;
    }
    if options.wants(Part::Unary) || options.wants(Part::Streamed) {
        submissions(&options).await?;
    }
    Ok(())
}

/// Enqueue to running at a steady rate, in farms that hold nothing else.
async fn starts(options: &Options) -> Result<()> {
    let oast = Oast::start(&options.oast, false).await?;
    let etcd = etcd().await?;
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    for _ in 0..options.rounds {
        ours.push(oast.starts(STARTS, options.time, SIZE).await?);
        if let Some(etcd) = &etcd {
            theirs.push(etcd.starts(STARTS, options.time, SIZE).await?);
        }
    }
    println!("submission to running at {STARTS}/s (etcd: put, watch, claim)");
    println!("  oast p50, p99 ms: {}", shown(&ours));
    println!("  etcd p50, p99 ms: {}\n", shown(&theirs));
    drop(etcd);
    oast.finish().await
}

async fn etcd() -> Result<Option<Etcd>> {
    if oast_tests::need::program("etcd") {
        return Etcd::start().await.map(Some);
    }
    println!("MISSING: etcd (Debian: apt-get install etcd-server); no ratios to it");
    Ok(None)
}

/// Acknowledged submissions per second.
async fn submissions(options: &Options) -> Result<()> {
    let oast = Oast::start(&options.oast, true).await?;
    let etcd = etcd().await?;
    let postgres = if oast_tests::need::program("pgbench") && oast_tests::need::program("initdb") {
        Some(Postgres::start()?)
    } else {
        println!(
            "MISSING: PostgreSQL's initdb and pgbench (Debian: apt-get install postgresql postgresql-contrib, and its bin folder in PATH); no ratios to it"
        );
        None
    };
    println!(
        "{} bytes a submission, {} rounds of {:?} a cell; medians; latencies in ms\n",
        SIZE, options.rounds, options.time
    );
    if options.wants(Part::Unary) {
        println!(
            "{:>7} {:>22} {:>22} {:>14} {:>10} {:>10} {:>16}",
            "clients",
            "oast/s (p50, p99)",
            "etcd/s (p50, p99)",
            "postgres/s",
            "to etcd",
            "to pg",
            "members' CPU us"
        );
        for clients in &options.clients {
            cell(options, *clients, &oast, etcd.as_ref(), postgres.as_ref()).await?;
        }
    }
    if options.wants(Part::Streamed) {
        streamed(options, &oast, etcd.as_ref()).await?;
    }
    drop((etcd, postgres));
    oast.finish().await
}

async fn streamed(options: &Options, oast: &Oast, etcd: Option<&Etcd>) -> Result<()> {
    let (mut ours, mut theirs) = (Vec::new(), Vec::new());
    let mut spent = String::new();
    for _ in 0..options.rounds {
        let before = oast.spent()?;
        ours.push(oast.streamed(STREAMS, options.time, SIZE).await?);
        spent = oast.spent()?.since(before);
        if let Some(etcd) = etcd {
            theirs.push(etcd.transactions(STREAMS, options.time, SIZE).await?);
        }
    }
    println!(
        "\n{STREAMS} streams with {} submissions a message: {:.0}/s; etcd, as many transactions of {} puts: {:.0}/s; ratio {:.2}; members' CPU {spent} us a submission",
        peer::etcd::TXN,
        median(&rates(&ours)),
        peer::etcd::TXN,
        median(&rates(&theirs)),
        median(&ratios(&rates(&ours), &rates(&theirs))),
    );
    Ok(())
}

async fn cell(
    options: &Options,
    clients: usize,
    oast: &Oast,
    etcd: Option<&Etcd>,
    postgres: Option<&Postgres>,
) -> Result<()> {
    let (mut ours, mut theirs, mut pg) = (Vec::new(), Vec::new(), Vec::new());
    let mut spent = String::new();
    for _ in 0..options.rounds {
        let before = oast.spent()?;
        ours.push(oast.unary(clients, options.time, SIZE).await?);
        spent = oast.spent()?.since(before);
        if let Some(etcd) = etcd {
            theirs.push(etcd.puts(clients, options.time, SIZE).await?);
        }
        if let Some(postgres) = postgres {
            pg.push(postgres.inserts(clients, options.time, SIZE).await?.0);
        }
    }
    let (our_rates, their_rates) = (rates(&ours), rates(&theirs));
    println!(
        "{clients:>7} {:>22} {:>22} {:>14.0} {:>10.2} {:>10.2} {spent:>16}",
        shown(&ours),
        shown(&theirs),
        median(&pg),
        median(&ratios(&our_rates, &their_rates)),
        median(&ratios(&our_rates, &pg)),
    );
    Ok(())
}

fn rates(figures: &[Figure]) -> Vec<f64> {
    figures.iter().map(Figure::rate).collect()
}

fn ratios(ours: &[f64], theirs: &[f64]) -> Vec<f64> {
    ours.iter().zip(theirs).map(|(a, b)| a / b).collect()
}

fn shown(figures: &[Figure]) -> String {
    let of = |value: fn(&Figure) -> f64| median(&figures.iter().map(value).collect::<Vec<_>>());
    format!(
        "{:.0} ({:.2}, {:.2})",
        of(Figure::rate),
        of(|figure| figure.permille(500)),
        of(|figure| figure.permille(990)),
    )
}

/// NaN of none.
fn median(values: &[f64]) -> f64 {
    let mut values = values.to_vec();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

fn options(args: Vec<String>) -> Result<Options> {
    let mut args = args.into_iter();
    let what = args.next();
    let known = matches!(
        what.as_deref(),
        Some(
            "apps"
                | "bakes"
                | "boot"
                | "canary"
                | "coordinator"
                | "endurance"
                | "memory"
                | "pages"
                | "record"
                | "rollout"
                | "scale"
                | "store"
                | "teams"
                | "tree"
                | "upgrade"
        )
    );
    ensure!(known, USAGE);
    let is_store = what.as_deref() == Some("store");
    let mut options = Options {
        only: None,
        examples: Vec::new(),
        oast: PathBuf::new(),
        old: PathBuf::new(),
        to: PathBuf::new(),
        time: Duration::from_secs(5),
        rounds: 3,
        clients: vec![1, 16, 128, 1000],
        teams: None,
        duration: Duration::from_hours(2),
        seed: 1,
    };
    while let Some(name) = args.next() {
        let value = args.next().context(USAGE)?;
        match name.as_str() {
            "--only" => {
                options.only = Some(match (value.as_str(), is_store) {
                    ("starts", false) => Part::Starts,
                    ("unary", false) => Part::Unary,
                    ("streamed", false) => Part::Streamed,
                    ("account", true) => Part::Account,
                    ("far", true) => Part::Far,
                    ("collection", true) => Part::Collection,
                    _ => bail!(USAGE),
                });
            }
            "--example" => options.examples.push(value),
            "--oast" => options.oast = value.into(),
            "--old" => options.old = value.into(),
            "--to" => options.to = value.into(),
            "--seconds" => options.time = Duration::from_secs(value.parse()?),
            "--minutes" => options.duration = Duration::from_mins(value.parse()?),
            "--seed" => options.seed = value.parse()?,
            "--teams" => options.teams = Some(value.parse()?),
            "--rounds" => options.rounds = value.parse()?,
            "--clients" => {
                options.clients = value.split(',').map(str::parse).collect::<Result<_, _>>()?;
            }
            _ => bail!(USAGE),
        }
    }
    if options.oast.as_os_str().is_empty() {
        options.oast = std::env::current_exe()?.with_file_name("oast");
    }
    ensure!(
        options.oast.exists(),
        "{} is not there: build it with `cargo build --release`",
        options.oast.display()
    );
    Ok(options)
}
