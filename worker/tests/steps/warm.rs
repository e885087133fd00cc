//! A bake gives the same result whatever was built before, and its dates move forward.

pub mod histories;

use std::io::{Read, Seek, SeekFrom};

use anyhow::{Context, Result, bail, ensure};
use oast_disk::layer::stack::visible_entry;
use oast_disk::layer::{LayerNode, manifest, read_index};
use oast_model::bake::BakedImage;
use oast_model::task::AttemptOutcome;

use crate::bases::{golden, system};
use crate::bench::{Bench, Done, Given, contains};

const BASE: &str = "{ rootfs: { path: base/warm.tar } }";

/// The text of a file in an image, and its date.
fn image_file(bench: &Bench, image: &BakedImage, path: &str) -> Result<(String, (i64, u32))> {
    let store = &bench.farm.store;
    let (mut records, mut indexes) = (Vec::new(), Vec::new());
    for layer in image.all_layers() {
        let record = manifest::read_record(store, *layer)?;
        indexes.push(Box::new(read_index(store, record.index)?));
        records.push(record);
    }
    let (position, entry) = visible_entry(&indexes, path).context(path.to_owned())?;
    let LayerNode::File { offset, size } = indexes[position].inode(entry).node else {
        bail!("{path} is no file");
    };
    let (mut data, mut text) = (store.open_blob(records[position].data)?, String::new());
    data.seek(SeekFrom::Start(offset))?;
    data.take(size).read_to_string(&mut text)?;
    Ok((text, (entry.mtime, entry.mtime_nanos)))
}

async fn bake_page(bench: &Bench, page: &str, steps: &str, given: Given) -> Result<Done> {
    bench.file("base/warm.tar", system(bench, &[])?)?;
    bench.file("warm/page", page)?;
    bench.bake_from(BASE, steps, given).await
}

pub async fn sources_are_newer_than_a_placeholders_results(bench: &Bench) -> Result<()> {
    let stages = format!(
        "  stages:\n    plain: {{ from: scratch, steps: [copy: {{ from: warm, to: /s }}] }}\n    \
         built: {{ from: {BASE}, steps: [run: echo real > /page && busybox touch -d 2001-01-01 /page] }}\n"
    );
    let epoch = "  env: { SOURCE_DATE_EPOCH: \"1700000000\" }\n";
    for (placeholder, copy, more) in [
        ("/other", "from: warm/page", ""),
        ("/other", "from: warm/page", epoch),
        ("/page", "stage: built, from: /page", &stages),
        ("/another", "stage: plain, from: /s/page", &stages),
    ] {
        let steps = format!(
            "    - run: echo stub > {placeholder}; echo stub > /result\n    - copy: {{ {copy}, to: /page }}\n{more}"
        );
        let image = bake_page(bench, "real", &steps, Given::default())
            .await?
            .image()?;
        let [source, result] = ["page", "result"].map(|path| image_file(bench, &image, path));
        ensure!(source?.1 > result?.1, "{steps}");
    }
    Ok(())
}

pub async fn a_large_tree_keeps_its_unchanged_files_across_a_revert(bench: &Bench) -> Result<()> {
    let library = "library\n".repeat(1_200_000);
    bench.file("large/library", library.as_str())?;
    let steps = "    - copy: { from: large, to: /large, owner: \"7:8\" }
    - run: busybox cat /large/page > /built; busybox stat -c ' %h %u %s' /large/library >> /built\n";
    for (round, page) in ["one", "two", "one", "three"].into_iter().enumerate() {
        bench.file("large/page", page)?;
        let done = bake_page(bench, "", steps, Given::default()).await?;
        let (built, _) = image_file(bench, &done.image()?, "built")?;
        ensure!(built == format!("{page} 1 7 9600000\n"), "{built}");
        ensure!(image_file(bench, &done.image()?, "large/library")?.0 == library);
        ensure!(
            done.log.contains("the disk keeps 1 unchanged") == (round > 0),
            "{}",
            done.log
        );
    }
    Ok(())
}

pub async fn caches_are_a_pipelines_own_and_no_cache_empties_them(bench: &Bench) -> Result<()> {
    let steps = "    - copy: { from: warm, to: /src }
    - run: { command: busybox cat /src/page >> /own/log; busybox cp /own/log /seen, caches: [/own] }\n";
    for (page, pipeline, no_cache, expected) in [
        ("a", "shop", false, "a"),
        ("b", "billing", false, "b"),
        ("c", "shop", false, "ac"),
        ("d", "shop", true, "d"),
        ("e", "shop", false, "de"),
    ] {
        let given = Given {
            pipeline,
            no_cache,
            ..Given::default()
        };
        let image = bake_page(bench, page, steps, given).await?.image()?;
        let (seen, _) = image_file(bench, &image, "seen")?;
        ensure!(seen == expected, "{page}: {seen}");
    }
    Ok(())
}

pub async fn a_step_finds_what_its_own_earlier_step_left_in_a_cache(bench: &Bench) -> Result<()> {
    for (page, last, is_repeated) in [
        ("a", 1, false),
        ("b", 1, false),
        ("b", 2, true),
        ("a", 2, true),
    ] {
        let steps = format!(
            "    - copy: {{ from: warm, to: /src }}
    - run: {{ command: busybox cp /src/page /handed/built, caches: [/handed] }}
    - run: {{ command: busybox cp -p /handed/built /seen{last}, caches: [/handed] }}\n"
        );
        let done = bake_page(bench, page, &steps, Given::default()).await?;
        let image = done.image()?;
        let (seen, date) = image_file(bench, &image, &format!("seen{last}"))?;
        ensure!(seen == page, "{}", done.log);
        ensure!(
            done.log.contains("runs first") == is_repeated,
            "{}",
            done.log
        );
        // `make install` must find the results of `make` up to date.
        ensure!(
            date.0 >= image_file(bench, &image, "src/page")?.1.0,
            "{}",
            done.log
        );
    }
    // Dependencies are not fetched again for each commit.
    let steps = "    - run: { command: echo once >> /fetched/log, caches: [/fetched] }
    - copy: { from: warm, to: /src }
    - run: { command: busybox cp /fetched/log /seen, caches: [/fetched] }\n";
    for page in ["a", "b"] {
        let image = bake_page(bench, page, steps, Given::default())
            .await?
            .image()?;
        ensure!(image_file(bench, &image, "seen")?.0 == "once\n");
    }
    Ok(())
}

pub async fn a_step_finds_what_an_earlier_stage_left_in_a_cache(bench: &Bench) -> Result<()> {
    for (cache, start) in [
        ("/inherited", "from: { stage: build }, steps: [".to_owned()),
        (
            "/awaited",
            format!("from: {BASE}, steps: [copy: {{ stage: build, from: /src, to: /s }},"),
        ),
    ] {
        for (page, last, is_repeated) in [("a", 1, false), ("b", 1, false), ("a", 2, true)] {
            let steps = format!(
                "    - copy: {{ stage: pack, from: /seen{last}, to: /seen }}
  stages:
    build:
      from: {BASE}
      steps:
        - copy: {{ from: warm, to: /src }}
        - run: {{ command: busybox cp /src/page {cache}/built, caches: [{cache}] }}
    pack: {{ {start} run: {{ command: busybox cp {cache}/built /seen{last}, caches: [{cache}] }}] }}\n"
            );
            let done = bake_page(bench, page, &steps, Given::default()).await?;
            let (seen, _) = image_file(bench, &done.image()?, "seen")?;
            ensure!(seen == page, "{cache} has {seen}:\n{}", done.log);
            ensure!(
                done.log.contains("runs first") == is_repeated,
                "{}",
                done.log
            );
        }
    }
    Ok(())
}

pub async fn results_with_generated_names_do_not_pile_up(bench: &Bench) -> Result<()> {
    let build = "echo > /dist/index; echo > /dist/app-$(busybox cat /src/page).js";
    let copy = "busybox cp -r /dist /site; busybox ls /site > /seen";
    let pack = "busybox tar -C /dist -c . | busybox gzip > /site.tgz; busybox gunzip < /site.tgz | busybox tar -t | busybox cut -c3- | busybox grep . | busybox sort > /seen";
    let step = |command: &str| format!("    - run: {{ command: '{command}', caches: [/dist] }}\n");
    for (pipeline, commands, is_copied) in [
        ("packed", step(&format!("{build}; {pack}")), true),
        ("together", step(&format!("{build}; {copy}")), true),
        ("apart", step(build) + &step(copy), true),
        ("kept", step(&format!("{build}; echo > /seen")), false),
    ] {
        let steps = format!("    - copy: {{ from: warm, to: /src }}\n{commands}");
        for (round, page) in ["a", "b", "c"].into_iter().enumerate() {
            let given = Given {
                pipeline,
                ..Given::default()
            };
            let done = bake_page(bench, page, &steps, given).await?;
            let (seen, _) = image_file(bench, &done.image()?, "seen")?;
            ensure!(
                !is_copied || seen == format!("app-{page}.js\nindex\n"),
                "{pipeline}: {seen}"
            );
            ensure!(
                done.log.contains("runs again with an empty cache") == (is_copied && round > 0),
                "{}",
                done.log
            );
        }
    }
    Ok(())
}

pub async fn generated_names_do_not_outlive_their_sources(bench: &Bench) -> Result<()> {
    let pack = "busybox tar -C /dist -cf /site.tar .; busybox tar -tf /site.tar > /seen";
    for (pipeline, name, expected) in [
        ("suffixed", "${f%.*}-3f2a.js", "page-3f2a.js"),
        ("hashed", "$(echo $f | busybox md5sum).js", ".js"),
    ] {
        let build = format!("cd /src; for f in *; do echo > \"/dist/{name}\"; done");
        let steps = format!(
            "    - copy: {{ from: {pipeline}, to: /src }}
    - run: {{ command: '{build}; {pack}', caches: [/dist] }}\n"
        );
        let removed = format!("{pipeline}/style.css");
        bench.file(&format!("{pipeline}/page.html"), "page")?;
        bench.file(&removed, "style")?;
        for count in [2, 1] {
            let given = Given {
                pipeline,
                ..Given::default()
            };
            let done = bake_page(bench, "same", &steps, given).await?;
            let (seen, _) = image_file(bench, &done.image()?, "seen")?;
            ensure!(
                seen.matches(".js").count() == count && seen.contains(expected),
                "{pipeline}: {seen}\n{}",
                done.log
            );
            if count == 2 {
                bench.remove_file(&removed)?;
            }
        }
    }
    Ok(())
}

pub async fn reproducible_sources_are_newer_than_a_bases_results(bench: &Bench) -> Result<()> {
    let placeholder = "    - run: echo stub > /result\n";
    let parent = bake_page(bench, "real", placeholder, Given::default()).await?;
    let steps = "    - copy: { from: warm, to: /src }
    - run: if [ /src/page -nt /result ]; then busybox cp /src/page /result; fi
  env: { SOURCE_DATE_EPOCH: \"1700000000\" }\n";
    let mut disks = Vec::new();
    for no_cache in [false, true] {
        let given = Given {
            no_cache,
            ..golden(1, parent.image()?)?
        };
        let base = "{ image: golden, channel: stable }";
        let image = bench.bake_from(base, steps, given).await?.image()?;
        let (result, _) = image_file(bench, &image, "result")?;
        ensure!(result == "real", "{result}");
        let (_, date) = image_file(bench, &image, "src/page")?;
        ensure!(oast_disk::layer::time::is_from_content(date), "{date:?}");
        disks.push(image.disk_digest);
    }
    ensure!(disks[0] == disks[1], "the image is not reproducible");
    Ok(())
}

pub async fn a_changed_file_is_later_than_in_the_version_before(bench: &Bench) -> Result<()> {
    let steps = "    - copy: { from: warm, to: /site, owner: \"7:8\" }
    - run: busybox cp /site/page /built; busybox ln /built /linked\n";
    let mut before: Option<(&str, BakedImage)> = None;
    for page in ["one", "two", "one", "one", "two"] {
        let previous = before.as_ref().map(|(_, image)| image.clone());
        let given = Given {
            previous,
            ..Given::default()
        };
        let image = bake_page(bench, page, steps, given).await?.image()?;
        if let Some((old_page, old)) = &before {
            for path in ["site/page", "built", "linked"] {
                let (text, (date, _)) = image_file(bench, &image, path)?;
                let (_, (old_date, _)) = image_file(bench, old, path)?;
                ensure!(
                    text == page && (date > old_date) == (page != *old_page),
                    "{path} of {page}"
                );
            }
            ensure!((old.disk == image.disk) == (page == *old_page), "{page}");
        }
        let bill = image.bills.context("SBOMs")?.cyclonedx;
        let bill = String::from_utf8(bench.farm.store.read_blob(bill, 1 << 20)?)?;
        contains(&bill, &["site/page"])?;
        before = Some((page, image));
    }
    Ok(())
}

pub async fn a_changed_file_is_later_than_in_an_overlapping_bake(bench: &Bench) -> Result<()> {
    let steps = "    - copy: { from: warm, to: /overlapping }\n";
    let published = bake_page(bench, "one", steps, Given::default()).await?;
    let earlier = bake_page(bench, "two", steps, Given::default()).await?;
    let given = Given {
        previous: Some(published.image()?),
        overlapping: Some(earlier.image()?),
        ..Given::default()
    };
    let revert = bake_page(bench, "one", steps, given).await?;
    let (_, (before, _)) = image_file(bench, &earlier.image()?, "overlapping/page")?;
    let (text, (after, _)) = image_file(bench, &revert.image()?, "overlapping/page")?;
    ensure!(text == "one" && after > before, "{}", revert.log);
    Ok(())
}

pub async fn a_bake_does_not_guess_which_versions_it_replaces(bench: &Bench) -> Result<()> {
    let given = Given {
        lacks_final_lineage: true,
        ..Given::default()
    };
    let steps = "    - copy: { from: warm, to: /unanswered }\n";
    let outcome = bake_page(bench, "one", steps, given).await?.outcome;
    ensure!(
        matches!(&outcome, AttemptOutcome::Errored { reason, .. } if reason.contains("no member")),
        "{outcome:?}"
    );
    Ok(())
}
