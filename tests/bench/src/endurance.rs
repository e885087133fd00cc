//! `cargo xtask bench endurance`: hours of ordinary use of an installed farm.
//!
//! ```text
//! three developers   push, break, edit and roll back one application each (developer.rs)
//! visitors           ask every application for a page, all the time
//! kills              end members and workers, in the first half (kills.rs)
//! after each quarter everything rests, and the daemons' resources are read (resources.rs)
//! at the end         the notifications are compared with what happened (messages.rs)
//! ```
//!
//! A restart would hide a leak, so nothing is killed in the second half.

mod applications;
mod developer;
mod kills;
mod messages;
mod resources;
mod site;

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, anyhow, ensure};
use oast_tests::dice::Dice;
use oast_tests::need;
use oast_tests::wait::{seen, until_blocking};

use applications::APPLICATIONS;
use developer::Developer;
use kills::ProcessKiller;
use messages::{MessageExpectations, WebhookInbox};
use resources::ResourceReading;
use site::InstalledFarm;

const QUARTERS: u32 = 4;
/// The longest that a recovery is held back, and some time to deliver it.
const LAST_MESSAGE_LIMIT: Duration = Duration::from_mins(18);

/// Installs a farm from the package in `OAST_PACKAGE`, and uses it for `duration`.
///
/// # Errors
/// The farm did something wrong, or missed a target.
pub async fn endurance(oast: &Path, duration: Duration, seed: u64) -> Result<()> {
    ensure!(need::root(), "hosts with systemd need root");
    let package = std::env::var_os("OAST_PACKAGE").context("OAST_PACKAGE must name the .deb")?;
    let farm = InstalledFarm::install(oast, &PathBuf::from(package)).await?;
    let result = tokio::task::block_in_place(|| use_farm(&farm, duration, seed));
    let logs = need::cache().with_file_name("test-output/endurance");
    farm.save_journals(&logs)?;
    result.with_context(|| format!("seed {seed}; the journals are in {}", logs.display()))
}

fn use_farm(farm: &InstalledFarm, duration: Duration, seed: u64) -> Result<()> {
    let inbox = WebhookInbox::subscribe(farm)?;
    let mut dice = Dice::new(seed);
    let mut developers = Vec::new();
    for application in &APPLICATIONS {
        let own_dice = Dice::new(dice.number());
        developers.push(Developer::deploy(farm, application, own_dice)?);
    }
    let mut killer = ProcessKiller::new(dice);
    let mut readings = Vec::new();
    for quarter in 1..=QUARTERS {
        let end = Instant::now() + duration / QUARTERS;
        let killer = (quarter <= QUARTERS / 2).then_some(&mut killer);
        work_until(farm, &mut developers, killer, end)?;
        let pushes = developers.iter().map(Developer::pushes).sum();
        let reading = ResourceReading::take(farm, pushes)?;
        println!("\nafter quarter {quarter}\n{reading}");
        readings.push(reading);
    }

    let mut expected = MessageExpectations::default();
    for developer in &developers {
        expected.extend(developer.expected_messages());
    }
    // A timeout shows below, as the messages that are missing.
    let _ = until_blocking("the last messages", LAST_MESSAGE_LIMIT, || {
        let is_complete = expected.missing(&inbox.received()).is_empty();
        Ok(seen(is_complete.then_some(()), "some are missing"))
    });
    let received = inbox.received();
    let mut faults = expected.missing(&received);
    faults.extend(expected.unfounded(&received));
    faults.extend(resources::excess_growth(&readings));
    faults.extend(killer.unplanned_ends(farm)?);
    faults.extend(farm.failed_checks());
    for developer in developers {
        faults.extend(developer.finish());
    }
    println!("{} kills, {} messages", killer.kills(), received.len());
    ensure!(faults.is_empty(), "{}", faults.join("\n"));
    println!("all targets are met");
    Ok(())
}

/// Lets everybody work at once, and returns when the fleets are at rest.
fn work_until(
    farm: &InstalledFarm,
    developers: &mut [Developer<'_>],
    killer: Option<&mut ProcessKiller>,
    end: Instant,
) -> Result<()> {
    std::thread::scope(|scope| {
        let mut threads = Vec::new();
        for developer in developers {
            threads.push(scope.spawn(move || farm.stop_on_error(developer.work_until(end))));
        }
        if let Some(killer) = killer {
            threads.push(scope.spawn(move || farm.stop_on_error(killer.kill_until(farm, end))));
        }
        let results = threads.into_iter().map(|thread| thread.join());
        results.into_iter().try_for_each(|result| {
            result.map_err(|_| anyhow!("a thread of the benchmark panicked"))?
        })
    })
}
