//! Copies from stages, roots without a shell, the sandbox of a Dockerfile's steps, and the worker's
//! certificate authorities.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};

use anyhow::{Result, ensure};

use crate::bases::{busybox, system};
use crate::bench::{Bench, Done, Given, contains};

const ACCOUNTS: &str = "root:x:0:0::/root:/bin/sh\napp:x:1000:1000::/home/app:/bin/sh\n";

/// Bakes stages and steps on a small base, whose archive is also `base/small.tar`.
async fn bake(bench: &Bench, stages: &str, steps: &str, given: Given) -> Result<Done> {
    if busybox(bench).is_err() {
        // The engine's own tools come with the first bake of all.
        bench.bake("    - run: \"true\"\n").await?.image()?;
    }
    bench.file("base/small.tar", system(bench, &[])?)?;
    bench.file("base/busybox", busybox(bench)?)?;
    let executable = fs::Permissions::from_mode(0o755);
    fs::set_permissions(bench.repository().join("base/busybox"), executable)?;
    let text = format!(
        "apiVersion: oast/v1\nname: web\nteam: demo\ntriggers: [{{ git: {{}} }}]\nbake:\n  from: {{ rootfs: {{ path: base/small.tar }} }}\n  stages: {stages}\n  steps:\n{steps}publish: {{ image: web, channel: candidate }}\n"
    );
    bench.bake_file(&text, given).await
}

pub async fn an_equal_result_of_a_stage_keeps_later_layers(bench: &Bench) -> Result<()> {
    let stages = r#"
    build:
      from: { rootfs: { path: base/small.tar } }
      steps:
        - copy: { from: "shop/*", to: /src, exclude: ["*.md"] }
        - run: busybox mkdir /out; busybox head -n 1 /src/main > /out/app; busybox cp /src/main /out/app.map"#;
    let steps = "    - copy: { stage: build, from: /out, to: /app, exclude: [\"*.map\"] }\n    - run: busybox cat /app/app > /started\n";
    let made = async |main: &str, notes: &str| -> Result<Vec<u16>> {
        bench.file("shop/main", main)?;
        bench.file("shop/notes.md", notes)?;
        let done = bake(bench, stages, steps, Given::default()).await?;
        done.image()?;
        ensure!(done.files(4)? == ["app", "app/app"], "{:?}", done.files(4));
        ensure!(main.starts_with(&done.text(5, "started")?));
        let mut made = done.made();
        made.sort_unstable();
        Ok(made)
    };
    made("one\ncomment\n", "first").await?;
    ensure!(made("one\ncomment\n", "second").await?.is_empty());
    ensure!(made("one\nanother comment\n", "second").await? == [1, 2]);
    ensure!(made("two\nanother comment\n", "second").await? == [1, 2, 4, 5]);

    let steps = "    - copy: { stage: build, from: /out/ap, to: /app }\n";
    let failure = bake(bench, stages, steps, Given::default())
        .await?
        .failure()?;
    contains(
        &failure,
        &["line 14", "stage build has no /out/ap", "app, app.map"],
    )?;
    let steps = "    - copy: { from: \"shop/*.jar\", to: /app }\n";
    let failure = bake(bench, stages, steps, Given::default())
        .await?
        .failure()?;
    contains(&failure, &["line 14", "nothing that matches shop/*.jar"])
}

pub async fn programs_run_in_a_root_without_a_shell(bench: &Bench) -> Result<()> {
    let stages = |run: &str| {
        format!(
            "{{ bare: {{ from: scratch, steps: [{{ copy: {{ from: base/busybox, to: /bin/ }} }}, {{ workdir: /new/folder }}, {{ run: {run} }}] }} }}"
        )
    };
    let steps = "    - copy: { stage: bare, from: /new, to: /new }\n";
    let direct = stages("{ exec: [busybox, touch, a $HOME] }");
    let done = bake(bench, &direct, steps, Given::default()).await?;
    done.image()?;
    ensure!(done.files(5)? == ["new", "new/folder", "new/folder/a $HOME"]);

    let done = bake(bench, &stages("make"), steps, Given::default()).await?;
    contains(
        &done.failure()?,
        &["the image has no /bin/sh", "exec: [program]"],
    )
}

pub async fn a_user_has_its_streams_caches_and_the_workers_authorities(
    bench: &Bench,
) -> Result<()> {
    bench.file("accounts", ACCOUNTS)?;
    let steps = r#"    - copy: { from: accounts, to: /etc/passwd }
    - run: busybox mkdir -m 777 /out /kept
    - user: app
    - run:
        caches: [/kept]
        command: |
          echo to stderr > /dev/stderr
          echo to stdout > /dev/stdout
          echo cached > /kept/file
          busybox tail -n 2 "$SSL_CERT_FILE" > /out/trusted
"#;
    let done = bake(bench, "{}", steps, Given::default()).await?;
    done.image()?;
    contains(&done.log, &["to stderr", "to stdout"])?;
    let authority = fs::read_to_string(bench.farm.root.join("company.crt"))?;
    let trusted = done.text(4, "out/trusted")?.replace('\n', "");
    ensure!(trusted.len() > 25 && authority.replace('\n', "").ends_with(&trusted));
    ensure!(
        done.files(4)? == ["out", "out/trusted"],
        "{:?}",
        done.files(4)
    );
    Ok(())
}

pub async fn a_dockerfiles_step_leaves_nothing_of_its_sandbox(bench: &Bench) -> Result<()> {
    bench.file("accounts", ACCOUNTS)?;
    bench.file("context/data", "bound\n")?;
    let dockerfile = r#"FROM scratch
COPY base/busybox /bin/sh
COPY base/busybox /bin/
COPY accounts /etc/passwd
RUN echo staff:x:50:app > /etc/group; busybox mkdir -m 777 /tmp /out; echo kept > /tmp/file
USER app
RUN --mount=type=secret,id=key,uid=1000 --mount=type=cache,target=/var/cache/tool,uid=1000 \
    --mount=type=bind,source=context,target=/src/context --mount=type=tmpfs,target=/scratch \
    set -e; busybox touch /var/cache/tool/file /scratch/file; \
    if busybox touch /src/context/new; then exit 1; fi; \
    { busybox cat /tmp/file /src/context/data; busybox wc -c < /run/secrets/key; \
      busybox id -G; echo "$HOME $DEBIAN_FRONTEND"; busybox grep -c localhost /etc/hosts; } > /out/seen
"#;
    bench.file("Dockerfile.roots", dockerfile)?;
    let stages =
        "{ box: { dockerfile: { path: Dockerfile.roots, secrets: { key: deploy-key } } } }";
    let steps = "    - copy: { stage: box, from: /, to: /box }\n";
    let given = || Given {
        secrets: BTreeMap::from([("deploy-key".to_owned(), "a-long-secret".to_owned())]),
        ..Given::default()
    };
    let done = bake(bench, stages, steps, given()).await?;
    done.image()?;
    let copy = done
        .steps
        .iter()
        .map(|(place, ..)| *place)
        .max()
        .unwrap_or(0);
    let files = done.files(copy)?.join(" ").replace("box/", "");
    let expected = "box bin bin/busybox bin/sh etc etc/group etc/passwd out out/seen tmp tmp/file";
    ensure!(files == expected, "{files}");
    let seen = done.text(copy, "box/out/seen")?;
    ensure!(
        seen == "kept\nbound\n13\n1000 50\n/home/app \n2\n",
        "{seen}"
    );
    let run = done.layer(copy - 2)?;
    let owner = fs::metadata(run.join("out/seen"))?.uid() - fs::metadata(&run)?.uid();
    ensure!(owner == 1000, "{owner}");

    // Only the bound files of the context are inputs of the step.
    bench.file("unrelated", "file")?;
    ensure!(bake(bench, stages, steps, given()).await?.made().is_empty());
    bench.file("context/data", "changed\n")?;
    let done = bake(bench, stages, steps, given()).await?;
    contains(&done.text(copy, "box/out/seen")?, &["changed"])
}
