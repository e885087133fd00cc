//! What the history of figures costs the leader, and how long a page with seven days of it takes.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant, SystemTime};

use anyhow::{Context as _, Result, ensure};
use oast_artifacts::{ArtifactStore, FigureSegment};
use oast_model::fleet::{ReleaseFigures, RequestCounts, RequestDurations};
use oast_proto::worker::v1::FigureMinute;
use oast_tests::farm::Farm;
use prost::Message as _;

use super::documents::{INSTANCES_PER_FLEET, team_name};
use super::metric;
use super::reader::TeamReader;

/// One minute, so that it includes one write for each fleet.
const WINDOW: Duration = Duration::from_secs(60);
const MINUTES_PER_DAY: u64 = 24 * 60;
/// Longer than the leader reuses a summary, so that each request reads the store.
const PAGE_PAUSE: Duration = Duration::from_secs(6);
const PAGE_REQUESTS: usize = 5;
const COST_TARGET_PERCENT: f64 = 15.0;
const WEEK_TARGET_MIB: f64 = 5.0;
const PAGE_TARGET_MS: f64 = 100.0;

/// The sums of a fleet that has served 1,000 requests a second for this long.
pub fn release_figures(release: String, time: Duration) -> ReleaseFigures {
    let ms = time.as_millis() as u64;
    let share_within = |bound: u64| ms * bound.min(200_000) / 200_000;
    ReleaseFigures {
        release,
        instances: INSTANCES_PER_FLEET as u32,
        largest_memory_bytes: 300 << 20,
        measured_ms: ms * INSTANCES_PER_FLEET as u64,
        cpu_ms: ms * 10,
        requests: Some(RequestCounts {
            total: ms,
            errors: ms / 1_000,
        }),
        recent_requests: Some(RequestCounts::default()),
        durations: RequestDurations {
            count: ms,
            total_micros: ms * 100_000,
            within: RequestDurations::BOUNDS_MICROS.map(share_within),
        },
        ..ReleaseFigures::default()
    }
}

/// The leader's share of a core and its Raft entries in one window, and its memory afterwards.
async fn leader_cost(farm: &Farm, leader: usize) -> Result<[f64; 3]> {
    let read = || {
        let cpu = metric(farm, leader, "process_cpu_seconds_total ")?;
        anyhow::Ok((cpu, metric(farm, leader, "oast_raft_applied_index ")?))
    };
    let before = read()?;
    tokio::time::sleep(WINDOW).await;
    let after = read()?;
    let memory = metric(farm, leader, "process_resident_memory_bytes ")?;
    Ok([
        (after.0 - before.0) / WINDOW.as_secs_f64(),
        after.1 - before.1,
        memory,
    ])
}

/// Measures a minute without figures and one with them, and returns the missed targets. `busy_cpu` is
/// the leader's share of a core under the benchmark's load.
pub async fn measure_figures(
    farm: &Farm,
    leader: usize,
    are_reported: &AtomicBool,
    busy_cpu: f64,
) -> Result<Vec<String>> {
    let [cpu, entries, memory] = leader_cost(farm, leader).await?;
    are_reported.store(true, Ordering::Relaxed);
    // The next minute is then a whole one.
    tokio::time::sleep(WINDOW).await;
    let [more_cpu, more_entries, more_memory] = leader_cost(farm, leader).await?;
    println!(
        "  while no task ends, the leader uses {:.1}% of a core without figures and {:.1}% with them",
        cpu * 100.0,
        more_cpu * 100.0
    );
    let week_mib = store_week(&farm.folder().join("store"))? as f64 / f64::from(1 << 20);
    let reader = TeamReader::sign_in(farm, leader % 3 + 1, team_name(1)).await?;
    let mut page_ms: f64 = 0.0;
    for _ in 0..PAGE_REQUESTS {
        tokio::time::sleep(PAGE_PAUSE).await;
        let asked = Instant::now();
        let page = reader
            .page(&format!("/fleets/{}-p0?hours=168", team_name(1)))
            .await?;
        page_ms = page_ms.max(asked.elapsed().as_secs_f64() * 1e3);
        ensure!(
            page.contains("was 1000/s"),
            "the page lacks the week: {page}"
        );
    }
    let mut missed = Vec::new();
    for (what, value, target) in [
        (
            "% more CPU than under load",
            (more_cpu - cpu) / busy_cpu * 100.0,
            COST_TARGET_PERCENT,
        ),
        (
            "% more memory",
            (more_memory / memory - 1.0) * 100.0,
            COST_TARGET_PERCENT,
        ),
        // The leader's own timers add an entry now and then.
        ("more Raft entries in a minute", more_entries - entries, 2.0),
        ("MiB per fleet and week", week_mib, WEEK_TARGET_MIB),
        (
            "ms for the slowest page with seven days",
            page_ms,
            PAGE_TARGET_MS,
        ),
    ] {
        println!("  figures: {value:.1} {what}");
        missed
            .extend((value > target).then(|| format!("figures: {value:.1} {what}, over {target}")));
    }
    Ok(missed)
}

/// Repeats a minute that the leader has stored through the past week, with a release for every six
/// hours. Returns the bytes.
fn store_week(folder: &Path) -> Result<usize> {
    let store = ArtifactStore::open(folder.to_str().context("a path")?.as_ref())?;
    let fleet = format!("{}-p0", team_name(1));
    let segments = store.read_figures(&fleet, 0)?;
    let minutes = segments.iter().flat_map(|bytes| {
        let mut rest = &bytes[..];
        std::iter::from_fn(move || FigureMinute::decode_length_delimited(&mut rest).ok())
    });
    let fullest = minutes.max_by_key(|it| it.releases[0].covered_ms);
    let mut record = fullest.context("the leader has stored no minute")?;
    record.releases[0].requests = Some(record.releases[0].covered_ms);
    let now = SystemTime::UNIX_EPOCH.elapsed()?.as_secs() / 60;
    let week: Vec<u64> = (now - 7 * MINUTES_PER_DAY..now - 5).collect();
    let mut total = 0;
    for day in week.chunk_by(|one, next| one / MINUTES_PER_DAY == next / MINUTES_PER_DAY) {
        let mut bytes = Vec::new();
        for minute in day {
            record.minute = *minute;
            record.releases[0].release = format!("{fleet}:1+{}", minute / 360 % 100 + 1);
            record.encode_length_delimited(&mut bytes)?;
        }
        total += bytes.len();
        let mut segment = FigureSegment {
            day: day[0] / MINUTES_PER_DAY,
            writer: 0,
            length: 0,
        };
        store.append_figures(&fleet, &mut segment, bytes.into())?;
    }
    Ok(total)
}
