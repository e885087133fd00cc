//! Bakes small scripts and plays, and compares the disk with what real Packer left in a VM.
//!
//! ```text
//! cases/NAME --+-- Packer, over SSH in QEMU --> changed files --> recorded.txt
//!              '-- Oast, from the same base --> changed files --> compared
//! ```
//!
//! `tests/README.md` explains how to add a case. `OAST_PROVISIONERS` selects groups of cases by their
//! names, separated by commas.

mod case;
pub mod changes;
mod group;
mod machine;
mod recording;

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Result, ensure};
use camino::{Utf8Path, Utf8PathBuf};
use oast_daemon::testing::have;
use oast_model::bake::BakedImage;
use oast_sandbox::cgroup;
use oast_worker::publish::ChunkedDisk;

use crate::bases::golden;
use crate::bench::{Bench, Done, Given};
use case::{Case, Expectation};
use changes::{FileChanges, RootFiles};
use group::CaseGroup;
use machine::PackerMachine;
use recording::Recording;

const FOLDER: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/steps/provisioners");
const PIPELINE: &str = "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{ git: {} }]\nbake:\n  \
    from: { image: golden, channel: stable }\n  packer: { template: provisioners/baked.pkr.hcl }\n  \
    disk: { size: 2GiB }\npublish: { image: web, channel: candidate }\n";

pub async fn disks_equal_those_of_packer(bench: &Bench) -> Result<()> {
    let folder = Utf8Path::new(FOLDER);
    let cases = Case::read_all(&folder.join("cases"))?;
    let refused = cases.iter().filter(is_refused).count();
    ensure!(
        cases.len() >= 80 && refused * 10 <= cases.len(),
        "{refused} of {} cases are refused; at least 90 % of at least 80 must be equal",
        cases.len()
    );
    let mut groups = CaseGroup::all(cases);
    let mut recording = Recording::parse(&fs::read_to_string(folder.join("recorded.txt"))?)?;
    recording.retain(&groups);
    let selection = std::env::var("OAST_PROVISIONERS").unwrap_or_default();
    if !selection.is_empty() {
        for name in selection.split(',') {
            let exists = groups.iter().any(|group| group.name == name);
            ensure!(exists, "there is no group of cases named {name}");
        }
        groups.retain(|group| selection.split(',').any(|name| group.name == name));
    }
    let (has_cgroups, what) = (
        cgroup::check_available().is_ok(),
        "a writable cgroup2 hierarchy",
    );
    if !have(has_cgroups, what, "the comparison with Packer") {
        return Ok(());
    }

    let copied = Command::new("cp")
        .args(["-R", "--preserve=mode", FOLDER, bench.repository().as_str()])
        .status()?;
    ensure!(copied.success(), "cannot copy {FOLDER}");
    let pipeline = fs::read_to_string(folder.join("base.yaml"))?;
    let done = bench.bake_file(&pipeline, Given::default()).await?;
    let base = done.image()?;
    if let Ok(runs) = std::env::var("OAST_PACKER_RUNS") {
        let machine = PackerMachine::start(Utf8PathBuf::from(runs), &bench.farm.store, &base)?;
        for group in &groups {
            eprintln!("recording {}", group.name);
            recording.insert(group, machine.run(group)?);
            fs::write(folder.join("recorded.txt"), recording.to_string())?;
        }
    }

    let comparison = Comparison {
        bench,
        base_files: root_files(bench, &base)?,
        base,
    };
    let mut different = Vec::new();
    for group in &groups {
        let differences = comparison.differences(group, recording.get(group)?).await?;
        let (name, count) = (group.name.as_str(), differences.len());
        for difference in differences {
            eprintln!("{name}: {difference}");
        }
        eprintln!("{name}: {} cases, {count} differences", group.cases.len());
        if count > 0 {
            different.push(name);
        }
    }
    ensure!(different.is_empty(), "different: {}", different.join(","));
    let cases = || groups.iter().flat_map(|group| &group.cases);
    let (all, refused) = (cases().count(), cases().filter(is_refused).count());
    eprintln!(
        "compared {all} cases with Packer: {} equal, {refused} refused with their cause",
        all - refused
    );
    Ok(())
}

fn is_refused(case: &&Case) -> bool {
    matches!(case.expectation, Expectation::Refused(_))
}

pub fn root_files(bench: &Bench, image: &BakedImage) -> Result<RootFiles> {
    let store = &bench.farm.store;
    let disk = ChunkedDisk::new(store.clone(), store.manifest(image.disk)?);
    RootFiles::read(Arc::new(disk), image.disk_size)
}

struct Comparison<'a> {
    bench: &'a Bench,
    base: BakedImage,
    base_files: RootFiles,
}

/// Whether this is logind's directory and a case put a file into it. The VM has the directory from
/// its boot, so the recording lists only the file.
fn is_filled_boot_folder(path: &str, recorded: &FileChanges) -> bool {
    let is_inside = |file: &String| file.starts_with("/var/lib/systemd/linger/");
    path == "/var/lib/systemd/linger" && recorded.keys().any(is_inside)
}

impl Comparison<'_> {
    /// How Oast departs from what the cases expect, and from the files that Packer `recorded`.
    async fn differences(&self, group: &CaseGroup, recorded: &FileChanges) -> Result<Vec<String>> {
        let mut differences = Vec::new();
        if !group.expects(&Expectation::Equal) {
            for case in &group.cases {
                differences.extend(self.wrong_ending(case).await?);
            }
            return Ok(differences);
        }

        // A case that fails is left out, so that it does not hide the differences of the others.
        let mut cases: Vec<&Case> = group.cases.iter().collect();
        let image = loop {
            let done = self.bake(&cases).await?;
            let Ok(failure) = done.failure() else {
                break done.image()?;
            };
            let index = failed_line(&failure).and_then(|line| case::at_line(&cases, line));
            let Some(index) = index else {
                differences.push(format!("the bake failed: {failure}"));
                return Ok(differences);
            };
            differences.push(format!("{} failed: {failure}", cases.remove(index).name));
        };

        let files = root_files(self.bench, &image)?;
        let found = files.changes(&self.base_files, &group.varying())?;
        let paths: BTreeSet<&String> = found.keys().chain(recorded.keys()).collect();
        for path in paths {
            let [ours, theirs] = [&found, recorded]
                .map(|changes| changes.get(path).map_or("untouched", String::as_str));
            if ours != theirs && !is_filled_boot_folder(path, recorded) {
                differences.push(format!("{path}\n Oast:   {ours}\n Packer: {theirs}"));
            }
        }
        Ok(differences)
    }

    /// Bakes a case that must fail, and describes any other ending.
    async fn wrong_ending(&self, case: &Case) -> Result<Option<String>> {
        let done = self.bake(&[case]).await?;
        let Ok(failure) = done.failure() else {
            done.image()?;
            return Ok(Some(format!("{} must fail, but succeeded", case.name)));
        };
        let is_expected = match &case.expectation {
            Expectation::Refused(cause) => failure.contains(cause),
            // The step must fail, not the reading of its template.
            _ => done.bake.is_some() && failed_line(&failure).is_some(),
        };
        Ok((!is_expected).then(|| format!("{} failed for another cause: {failure}", case.name)))
    }

    async fn bake(&self, cases: &[&Case]) -> Result<Done> {
        let provisioners: String = cases.iter().map(|case| &*case.provisioners).collect();
        let template = case::template(&provisioners);
        self.bench.file("provisioners/baked.pkr.hcl", template)?;
        let given = golden(1, self.base.clone())?;
        self.bench.bake_file(PIPELINE, given).await
    }
}

/// The line of the template that a failure names.
fn failed_line(failure: &str) -> Option<usize> {
    let (before, after) = failure.split_once("provisioners/baked.pkr.hcl")?;
    let number = match before.strip_suffix(" of ") {
        Some(before) => before.rsplit(' ').next(),
        None => after.strip_prefix(':')?.split(':').next(),
    };
    number?.parse().ok()
}
