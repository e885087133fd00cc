//! The merger over simulated journals, in simulated time.

use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use oast_daemon::clock::ManualClock;
use oast_daemon::metrics::{Metric, MetricsRegistry};
use oast_model::time::Timestamp;
use oast_proto::worker::v1 as wire;
use tokio::sync::mpsc;

use super::buffer::SHARED_BYTES;
use super::*;

const STEP: Duration = Duration::from_millis(50);

struct Machine {
    source: JournalSource,
    lines: Vec<GuestLogLine>,
    is_down: bool,
}

struct Fleet {
    clock: ManualClock,
    counts: CounterFamily,
    machines: Mutex<BTreeMap<String, Machine>>,
    is_watched: AtomicBool,
}

impl Fleet {
    fn new(instances: usize) -> Fleet {
        let fleet = Fleet {
            clock: ManualClock::at(Timestamp::from_millis(0)),
            counts: MetricsRegistry::new().counters(Metric::FleetLogLines),
            machines: Mutex::default(),
            is_watched: AtomicBool::new(true),
        };
        for number in 0..instances {
            fleet.boot(&format!("a-{number}"), "web:1");
        }
        fleet
    }

    /// Creates or replaces an instance.
    fn boot(&self, instance: &str, release: &str) {
        let machine = Machine {
            source: JournalSource {
                instance: instance.to_owned(),
                machine: format!("{instance} with {release}"),
                release: release.to_owned(),
                has_release: true,
            },
            lines: Vec::new(),
            is_down: false,
        };
        let mut machines = self.machines.lock().unwrap();
        machines.insert(instance.to_owned(), machine);
    }

    fn change(&self, instance: &str, change: impl FnOnce(&mut Machine)) {
        change(self.machines.lock().unwrap().get_mut(instance).unwrap());
    }

    fn write(&self, instance: &str, at_micros: u64, text: &str) {
        self.change(instance, |machine| {
            machine.lines.push(GuestLogLine {
                at_micros,
                text: text.to_owned(),
                cursor: Some((machine.lines.len() + 1).to_string()),
                ..GuestLogLine::default()
            });
        });
    }

    fn merger<'a>(&'a self, asked: &'a v1::TailFleetLogsRequest) -> LogMerger<'a> {
        LogMerger::new(self, asked, &self.clock, &self.counts)
    }

    /// Lets simulated time pass. Returns the merger's result if it ends.
    async fn pass(&self, run: &mut Pin<Box<impl Future<Output = Up>>>, ms: u64) -> Option<Up> {
        for _ in 0..ms / 50 {
            for _ in 0..4 {
                let polled = std::future::poll_fn(|cx| Poll::Ready(run.as_mut().poll(cx)));
                if let Poll::Ready(last) = polled.await {
                    return Some(last);
                }
                tokio::task::yield_now().await;
            }
            self.clock.advance(STEP);
        }
        None
    }
}

impl FleetJournals for Fleet {
    fn sources(&self) -> Option<Vec<JournalSource>> {
        let machines = self.machines.lock().unwrap();
        let sources = machines.values().map(|machine| machine.source.clone());
        let is_watched = self.is_watched.load(Ordering::Relaxed);
        is_watched.then(|| sources.collect())
    }

    fn read(&self, source: &JournalSource, query: GuestLogQuery) -> JournalStream<'_> {
        let start = query.after.map(|cursor| cursor.parse::<usize>().unwrap());
        let (source, last, follow) = (source.clone(), query.last.unwrap(), query.follow);
        Box::pin(stream::unfold((start, true), move |(start, is_first)| {
            let source = source.clone();
            async move {
                if !is_first {
                    if !follow {
                        return None;
                    }
                    self.clock.sleep(STEP).await;
                }
                let machines = self.machines.lock().unwrap();
                let machine = &machines[&source.instance];
                if machine.is_down || machine.source != source {
                    return Some((Err("connection refused".to_owned()), (start, false)));
                }
                let end = machine.lines.len();
                let start = start.unwrap_or_else(|| end.saturating_sub(last as usize));
                Some((Ok(machine.lines[start..].to_vec()), (Some(end), false)))
            }
        }))
    }
}

fn request(tail: u32, follow: bool) -> v1::TailFleetLogsRequest {
    v1::TailFleetLogsRequest {
        tail: Some(tail),
        follow,
        ..v1::TailFleetLogsRequest::default()
    }
}

fn received(from: &mut mpsc::Receiver<wire::ShellFromWorker>) -> v1::FleetLogLines {
    let mut all = v1::FleetLogLines::default();
    while let Ok(message) = from.try_recv() {
        let Some(Up::Lines(part)) = message.message else {
            panic!("only lines are sent");
        };
        all.lines.extend(part.lines);
        all.notices.extend(part.notices);
    }
    all
}

fn texts(all: &v1::FleetLogLines) -> Vec<&str> {
    all.lines.iter().map(|line| line.text.as_str()).collect()
}

async fn once(fleet: &Fleet, asked: &v1::TailFleetLogsRequest) -> (Up, v1::FleetLogLines) {
    let (to, mut from) = mpsc::channel(64);
    let last = fleet
        .merger(asked)
        .run(&to, async { Default::default() })
        .await;
    (last, received(&mut from))
}

#[tokio::test]
async fn past_lines_are_the_newest_of_the_selected_instances_in_time_order() {
    let fleet = Fleet::new(2);
    fleet.boot("a-2", "web:1+2");
    fleet.boot("a-3", "web:12");
    for (instance, at) in [
        ("a-0", 1),
        ("a-0", 4),
        ("a-1", 2),
        ("a-1", 5),
        ("a-2", 3),
        ("a-3", 6),
    ] {
        fleet.write(instance, at, &at.to_string());
    }
    let (last, all) = once(&fleet, &request(4, false)).await;
    assert_eq!((last, texts(&all)), (Up::Exit(0), vec!["3", "4", "5", "6"]));
    assert!(all.notices.is_empty());
    for (release, instances, wanted) in [
        ("web:1", vec![], "12345"),
        ("web:1+2", vec![], "3"),
        ("", vec!["a-1".to_owned()], "25"),
    ] {
        let asked = v1::TailFleetLogsRequest {
            release: release.to_owned(),
            instances,
            ..request(9, false)
        };
        assert_eq!(texts(&once(&fleet, &asked).await.1).concat(), wanted);
    }
}

#[tokio::test]
async fn a_search_counts_only_its_matches_and_says_how_far_back_it_has_looked() {
    let fleet = Fleet::new(2);
    for at in 0..=u64::from(PAST_MAX) {
        fleet.write("a-0", at, if at < 2 { "Timeout" } else { "fine" });
    }
    fleet.write("a-1", 20_000, "a TIMEOUT again");
    let asked = v1::TailFleetLogsRequest {
        search: "timeout".to_owned(),
        ..request(9, true)
    };
    let (merger, (to, mut from)) = (fleet.merger(&asked), mpsc::channel(64));
    let mut run = Box::pin(merger.run(&to, async { Default::default() }));
    fleet.pass(&mut run, 200).await;
    fleet.write("a-0", 20_001, "fine");
    fleet.write("a-0", 20_002, "new timeout");
    fleet.pass(&mut run, 1_000).await;
    let all = received(&mut from);
    assert_eq!(texts(&all), ["Timeout", "a TIMEOUT again", "new timeout"]);
    let notice = &all.notices[0].text;
    assert!(notice.starts_with("only the last 10000 lines of a-0 were searched"));
}

#[tokio::test]
async fn the_past_ends_with_a_message_even_if_it_has_no_lines() {
    let fleet = Fleet::new(1);
    for (count, wanted) in [(0, vec![false]), (7, vec![true, false])] {
        (0..count).for_each(|at| fleet.write("a-0", at, &"x".repeat(10 << 10)));
        let (to, mut from) = mpsc::channel(64);
        fleet
            .merger(&request(9, false))
            .run(&to, async { Default::default() })
            .await;
        let messages = std::iter::from_fn(|| from.try_recv().ok()?.message);
        let marks = messages.map(|message| matches!(message, Up::Lines(part) if part.more_past));
        assert_eq!(marks.collect::<Vec<bool>>(), wanted);
    }
}

#[tokio::test]
async fn an_unreachable_instance_is_named_and_fails_the_call_if_it_is_the_only_one() {
    let fleet = Fleet::new(2);
    fleet.write("a-0", 1, "up");
    fleet.change("a-1", |machine| machine.is_down = true);
    let said = "cannot read the log of a-1: connection refused";
    let (_, all) = once(&fleet, &request(9, false)).await;
    assert_eq!(
        (texts(&all), all.notices[0].text.as_str()),
        (vec!["up"], said)
    );
    let mut asked = request(9, false);
    asked.instances.push("a-1".to_owned());
    assert_eq!(once(&fleet, &asked).await.0, Up::Failed(said.to_owned()));
}

#[tokio::test]
async fn following_continues_through_outages_and_replacements_without_repeating_a_line() {
    let fleet = Fleet::new(2);
    fleet.write("a-0", 1, "old");
    let (asked, (to, mut from)) = (request(0, true), mpsc::channel(64));
    let merger = fleet.merger(&asked);
    let mut run = Box::pin(merger.run(&to, async { Default::default() }));
    fleet.pass(&mut run, 200).await;
    fleet.write("a-0", 20, "second");
    fleet.pass(&mut run, 100).await;
    fleet.write("a-1", 10, "first");
    fleet.pass(&mut run, 400).await;
    assert_eq!(texts(&received(&mut from)), ["first", "second"]);

    fleet.change("a-0", |machine| machine.is_down = true);
    fleet.write("a-0", 30, "during the outage");
    fleet.pass(&mut run, 5_000).await;
    let all = received(&mut from);
    assert_eq!((all.lines.len(), all.notices.len()), (0, 1));
    assert_eq!(all.notices[0].kind, "unreachable");

    fleet.change("a-0", |machine| machine.is_down = false);
    fleet.pass(&mut run, 2_000).await;
    fleet.boot("a-1", "web:2");
    fleet.write("a-1", 40, "replaced");
    fleet.pass(&mut run, 2_000).await;
    fleet.boot("a-2", "web:2");
    fleet.write("a-2", 50, "added");
    fleet.pass(&mut run, 1_000).await;
    let all = received(&mut from);
    assert_eq!(texts(&all), ["during the outage", "replaced", "added"]);
    assert_eq!(
        (all.lines[1].release.as_str(), all.notices.len()),
        ("web:2", 0)
    );

    fleet.is_watched.store(false, Ordering::Relaxed);
    assert_eq!(fleet.pass(&mut run, 500).await, Some(Up::Moved(true)));
}

#[tokio::test]
async fn many_instances_and_a_stalled_reader_use_bounded_memory_and_account_for_every_line() {
    let fleet = Fleet::new(1_000);
    let (asked, (to, mut from)) = (request(0, true), mpsc::channel(64));
    let merger = fleet.merger(&asked);
    let mut run = Box::pin(merger.run(&to, async { Default::default() }));
    fleet.pass(&mut run, 100).await;
    let (text, mut written) = ("x".repeat(500), 0);
    // Nobody reads, while 999 instances write 30 MB.
    for _ in 0..12 {
        for number in 1..1_000 {
            for _ in 0..5 {
                written += 1;
                fleet.write(&format!("a-{number}"), written, &text);
            }
        }
        fleet.pass(&mut run, 100).await;
        let bytes = merger.state().buffer.bytes();
        assert!(bytes < 2 * SHARED_BYTES + 1_000 * 700, "{bytes}");
    }
    written += 1;
    fleet.write("a-0", written, "the quiet one");
    let (mut shown, mut dropped, mut is_heard) = (0, 0, false);
    let mut notices = Vec::new();
    for _ in 0..25 {
        fleet.pass(&mut run, 100).await;
        let all = received(&mut from);
        shown += all.lines.len() as u64;
        is_heard |= texts(&all).contains(&"the quiet one");
        for notice in all.notices {
            dropped += notice.dropped;
            notices.push(notice.text);
        }
    }
    // Readers and the delivery run in any order, so a notice may cover only some instances.
    let covers_all = |text: &String| text.contains("and 996 more");
    assert!(notices.iter().any(covers_all), "{notices:?}");
    assert!(notices.iter().all(|text| text.len() < 200), "{notices:?}");
    assert!(is_heard && dropped > written / 2, "{dropped} of {written}");
    assert_eq!(shown + dropped, written);
    assert_eq!(fleet.counts.with(&["dropped"]).get(), dropped as f64);
}
