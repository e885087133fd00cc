//! Builds random histories with make, Cargo and TypeScript, and compares each result with that of
//! a build from nothing. `OAST_HISTORY_SEED` selects the history.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::PermissionsExt;

use anyhow::{Result, ensure};
use oast_artifacts::Digest;

use super::image_file;
use crate::bench::{Bench, Given};

/// Each round makes every kind of change once, in a random order.
const ROUNDS: usize = 2;
const CHANGES: [HistoryChange; 9] = {
    use HistoryChange::*;
    [
        Edit, Edit, Revert, Delete, Rename, Mode, Branch, Repository, Worker,
    ]
};
const FIXED_FILES: [(&str, &str); 4] = [
    (
        "Makefile",
        "out/all: $(patsubst %.txt,out/%.part,$(wildcard *.txt))\n\tcat $(sort $^) > $@\n\
         out/%.part: %.txt\n\t(stat -c '%n %a' $<; cat $<) > $@\n",
    ),
    (
        "Cargo.toml",
        "[package]\nname = \"till\"\nversion = \"1.0.0\"\n[[bin]]\nname = \"till\"\npath = \"main.rs\"\n",
    ),
    (
        "tsconfig.json",
        r#"{ "include": ["*.ts"], "compilerOptions": { "incremental": true, "outDir": "dist",
             "lib": ["es5"], "types": [], "skipLibCheck": true } }"#,
    ),
    (
        "build.sh",
        "make >&2; cat out/all; ls out\ncargo build --offline; target/debug/till\n\
         tsc --build >&2; grep -H . dist/*.js\n",
    ),
];

#[derive(Clone, Copy, Debug)]
enum HistoryChange {
    Edit,
    Revert,
    Delete,
    Rename,
    Mode,
    Branch,
    Repository,
    Worker,
}

/// The value of each module, and whether its files are executable.
type Modules = BTreeMap<String, (usize, bool)>;

fn write_commit(bench: &Bench, modules: &Modules) -> Result<()> {
    let folder = bench.repository().join("history");
    oast_daemon::staging::remove_if_exists(&folder)?;
    fs::create_dir(&folder)?;
    for (name, text) in FIXED_FILES {
        fs::write(folder.join(name), text)?;
    }
    let (mut declarations, mut prints) = (Vec::new(), Vec::new());
    for (name, (value, is_executable)) in modules {
        for (extension, text) in [
            ("txt", format!("{value}\n")),
            ("rs", format!("pub const VALUE: u32 = {value};\n")),
            ("ts", format!("const {name} = {value};\n")),
        ] {
            let path = folder.join(format!("{name}.{extension}"));
            fs::write(&path, text)?;
            let mode = if *is_executable { 0o755 } else { 0o644 };
            fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
        }
        declarations.push(format!("mod {name};"));
        prints.push(format!("println!(\"{name} is {{}}\", {name}::VALUE);"));
    }
    let main = format!(
        "{} fn main() {{ {} }}",
        declarations.concat(),
        prints.concat()
    );
    Ok(fs::write(folder.join("main.rs"), main)?)
}

/// Builds in a stage, so that the disk stays small. `build` is the text of a `run` step.
async fn result_of(bench: &Bench, build: &str, pipeline: &'static str) -> Result<String> {
    let steps = format!(
        "    - copy: {{ stage: build, from: /result, to: /result }}
  stages:
    build:
      from: debian-12
      steps:
        - packages: [make, cargo, nodejs, node-typescript]
        - copy: {{ from: history, to: /src }}
        - workdir: /src
        - run: {build}\n"
    );
    let given = Given {
        pipeline,
        ..Given::default()
    };
    let done = bench.bake_from(super::BASE, &steps, given).await?;
    for (_, _, layer) in &done.steps {
        bench.farm.leader.know(layer);
    }
    Ok(image_file(bench, &done.image()?, "result")?.0)
}

pub async fn every_warm_build_equals_a_cold_one(shared: &Bench) -> Result<()> {
    let seed = std::env::var("OAST_HISTORY_SEED").unwrap_or_else(|_| "1".to_owned());
    let mut state = Digest::of(seed.as_bytes());
    let mut below = |count: usize| {
        state = Digest::of(state.as_bytes());
        usize::from(state.as_bytes()[0]) % count
    };
    let root = shared.farm.root.join("histories");
    fs::create_dir(&root)?;
    fs::set_permissions(&root, fs::Permissions::from_mode(0o711))?;
    let mut bench = Bench::new(&root).await?;
    bench.file("base/warm.tar", crate::bases::system(shared, &[])?)?;
    // The commits of two branches in each of two repositories.
    let mut lines: [Vec<Modules>; 4] = std::array::from_fn(|line| {
        vec![
            (0..=ROUNDS)
                .map(|at| (format!("part{at}"), (10 + line, false)))
                .collect(),
        ]
    });
    let mut changes = CHANGES.repeat(ROUNDS);
    changes.sort_by_cached_key(|_| below(256));
    let mut line = 0;
    for (number, change) in (20..).zip(&changes) {
        match change {
            HistoryChange::Branch => line ^= 1,
            HistoryChange::Repository => line ^= 2,
            HistoryChange::Worker => bench.change_worker().await?,
            _ => {}
        }
        let commits = &mut lines[line];
        let mut modules = commits[commits.len() - 1].clone();
        let name = Vec::from_iter(modules.keys())[below(modules.len())].clone();
        let (value, is_executable) = modules[&name];
        match change {
            HistoryChange::Edit => _ = modules.insert(name, (number, is_executable)),
            HistoryChange::Mode => _ = modules.insert(name, (value, !is_executable)),
            HistoryChange::Delete => _ = modules.remove(&name),
            HistoryChange::Rename => {
                modules.remove(&name);
                modules.insert(format!("part{number}"), (value, is_executable));
            }
            HistoryChange::Revert => {
                let earlier = commits.iter().rev().find(|commit| **commit != modules);
                modules = earlier.cloned().unwrap_or(modules);
            }
            _ => {}
        }
        write_commit(&bench, &modules)?;
        let pipeline = ["shop", "billing"][line / 2];
        // The number makes the step run also on sources whose layer is cached.
        let warm = format!(
            "{{ command: sh -e build.sh {number} > /result, caches: [/src/out, /src/target, /src/dist] }}"
        );
        let warm = result_of(&bench, &warm, pipeline).await?;
        let cold = "mkdir out; sh -e build.sh > /result; rm -r target";
        let cold = result_of(&bench, cold, pipeline).await?;
        for (name, (value, _)) in &modules {
            crate::bench::contains(
                &cold,
                &[&format!("{name} is {value}"), &format!("{name} = {value}")],
            )?;
        }
        ensure!(
            warm == cold,
            "seed {seed}, after {:?}:\n{warm}\nbut from nothing:\n{cold}",
            &changes[..=number - 20]
        );
        commits.push(modules);
    }
    Ok(())
}
