//! Layers that are not only this worker's: another one makes them, or somebody has revoked them.

use anyhow::{Result, ensure};

use crate::bases::{golden, system};
use crate::bench::{Bench, Given, contains};

const CHILD: &str = "{ image: golden, channel: stable }";

fn afresh() -> Given {
    Given {
        no_cache: true,
        ..Given::default()
    }
}

pub async fn a_layer_that_another_worker_makes_is_waited_for(bench: &Bench) -> Result<()> {
    bench.file("base/claimed.tar", system(bench, &[("opt/claimed", "x")])?)?;
    let base = "{ rootfs: { path: base/claimed.tar } }";
    let steps = "    - run: busybox cat /proc/sys/kernel/random/uuid > /claimed\n";
    // Without the cache, so that this worker does not have it afterwards.
    let elsewhere = bench.bake_from(base, steps, afresh()).await?;
    let layers = elsewhere.image()?.layers;
    let leader = &bench.farm.leader;
    leader.know(&elsewhere.steps[0].2);
    let made = &elsewhere.steps[1].2;
    leader.forget(made.key);
    leader.taken(made.key, Some("w9"));
    let waiting = bench.bake_from(base, steps, Given::default());
    let other = async {
        leader
            .until("a second question", |leader| {
                (leader.asked() >= 2).then_some(())
            })
            .await?;
        leader.know(made);
        Ok::<_, anyhow::Error>(())
    };
    let (done, told) = tokio::join!(waiting, other);
    told?;
    let done = done?;
    ensure!(done.image()?.layers == layers && done.made().is_empty());
    contains(&done.log, &["w9 is building this layer; waiting for it"])?;

    // The claim was abandoned, so the waiting bake runs the step.
    leader.forget(made.key);
    let asked = leader.asked();
    let steps = "    - run: busybox cat /proc/sys/kernel/random/uuid > /claimed; true\n";
    let lost = bench.bake_from(base, steps, afresh()).await?;
    let key = lost.steps[1].2.key;
    leader.forget(key);
    leader.taken(key, Some("w9"));
    let waiting = bench.bake_from(base, steps, Given::default());
    let other = async {
        leader
            .until("a question", |leader| {
                (leader.asked() > asked).then_some(())
            })
            .await?;
        leader.taken(key, None);
        Ok::<_, anyhow::Error>(())
    };
    let (done, told) = tokio::join!(waiting, other);
    told?;
    let done = done?;
    done.image()?;
    ensure!(done.made() == [1], "{:?}", done.made());
    Ok(())
}

pub async fn a_revoked_layer_is_taken_by_nobody(bench: &Bench) -> Result<()> {
    bench.file("base/revoked.tar", system(bench, &[("opt/revoked", "x")])?)?;
    bench.file("site/page", "the page")?;
    let base = "{ rootfs: { path: base/revoked.tar } }";
    let steps = "    - run: busybox cat /proc/sys/kernel/random/uuid > /drawn\n    - run: busybox cp /drawn /copied\n    - copy: { from: site, to: /site }\n";
    let first = bench.bake_from(base, steps, Given::default()).await?;
    let image = first.image()?;
    // This worker has made it and the leader, who was not asked, still knows it.
    bench
        .farm
        .store
        .revoke(first.steps[1].2.manifest, "poisoned")?;
    let second = bench.bake_from(base, steps, Given::default()).await?;
    let again = second.image()?;
    ensure!(second.made() == [1, 2, 3], "{:?}", second.made());
    ensure!(again.layers[0] == image.layers[0]);
    ensure!(
        again.layers[1..]
            .iter()
            .all(|layer| !image.layers.contains(layer))
    );
    let drawn = second.text(1, "drawn")?;
    ensure!(drawn == second.text(2, "copied")? && drawn != first.text(1, "drawn")?);

    // A copy comes to the same again, and says so instead.
    oast_disk::layer::manifest::mark_revoked(
        &bench.farm.store,
        second.steps[3].2.manifest,
        "poisoned",
    )?;
    let done = bench.bake_from(base, steps, Given::default()).await?;
    contains(
        &done.failure()?,
        &["copy site to /site", "reproduced the revoked layer"],
    )?;
    ensure!(done.made().is_empty(), "nothing was done before it");

    let mut given = golden(7, again)?;
    given.images[0].revoked = Some("it was poisoned".to_owned());
    let look = "    - run: \"true\"\n";
    let done = bench.bake_from(CHILD, look, given).await?;
    contains(
        &done.failure()?,
        &[
            "golden@stable",
            "version 7 was revoked: it was poisoned",
            "publish a new version",
        ],
    )
}
