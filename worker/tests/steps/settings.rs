//! Scripts, users, folders, retries, kept folders, secrets and units.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;

use anyhow::{Result, ensure};
use oast_model::bake::TrustScope;

use crate::bench::{Bench, Given, contains};

pub async fn scripts_run_as_the_user_in_the_folder(bench: &Bench) -> Result<()> {
    let script = "#!/bin/bash\nset -e\nprintf '%s|' \"$@\" > args\n{ id -un; id -gn; pwd; echo \"$HOME\"; [[ x == x ]]; } > who\n";
    bench.file("ci/who.sh", script)?;
    let steps = r#"    - run: useradd --system --user-group --home-dir /srv/app --create-home app
    - user: app
    - workdir: /srv/app
    - run: { script: ci/who.sh, args: ["a b", "$HOME"] }
    - user: root
    - workdir: /srv/new/folder
    - run: id -un > who
"#;
    let done = bench.bake(steps).await?;
    done.image()?;
    ensure!(
        done.text(4, "srv/app/who")? == "app\napp\n/srv/app\n/srv/app\n",
        "{}",
        done.log
    );
    ensure!(done.text(4, "srv/app/args")? == "a b|$HOME|");
    ensure!(done.text(7, "srv/new/folder/who")? == "root\n");
    let root = done.layer(4)?;
    let owner = fs::metadata(root.join("srv/app/who"))?.uid();
    ensure!(
        owner != fs::metadata(&root)?.uid(),
        "the file belongs to root"
    );
    ensure!(
        done.files(4)? == ["srv", "srv/app", "srv/app/args", "srv/app/who"],
        "{:?}",
        done.files(4)?
    );

    let again = bench.bake(steps).await?;
    again.image()?;
    ensure!(again.made().is_empty(), "done again: {:?}", again.made());
    bench.file("ci/who.sh", format!("{script}# changed\n"))?;
    let changed = bench.bake(steps).await?;
    ensure!(changed.made() == [4, 7], "{:?}", changed.made());
    Ok(())
}

pub async fn a_failure_names_the_step_and_its_line(bench: &Bench) -> Result<()> {
    let done = bench
        .bake("    - run: \"true\"\n    - name: look\n      run: echo before; ls /no-such-folder\n")
        .await?;
    contains(
        &done.failure()?,
        &[
            "step 2 (look, line 9 of the pipeline file) ended with exit code 2",
            "before",
            "/no-such-folder",
        ],
    )?;
    let done = bench
        .bake("    - run: { command: \"sleep 600\", timeout: 1s }\n")
        .await?;
    contains(
        &done.failure()?,
        &["line 8 of the pipeline file) took longer than 1 s"],
    )?;
    let done = bench
        .bake("    - user: nobody-at-all\n    - run: id\n")
        .await?;
    contains(
        &done.failure()?,
        &["step 2 (run id, line 9", "no user \"nobody-at-all\""],
    )?;
    let done = bench.bake("    - run: { script: ci/no-such.sh }\n").await?;
    contains(
        &done.failure()?,
        &["oast.yaml:8: step 1 needs ci/no-such.sh, which does not exist in this commit"],
    )?;
    let done = bench
        .bake("    - run: { command: \"[ -z \\\"$http_proxy\\\" ] && ! bash -c 'exec 3<>/dev/tcp/127.0.0.1/3128'\", network: none }\n")
        .await?;
    done.image().map(drop)
}

/// What editors of Windows save runs, and what cannot run says what the image lacks.
pub async fn scripts_with_windows_line_ends_run_and_missing_interpreters_are_named(
    bench: &Bench,
) -> Result<()> {
    let script = "\u{feff}#!/bin/sh\r\nset -e\r\ncd /srv\r\nif true; then\r\n  echo made > from-windows\r\nfi\r\n";
    bench.file("ci/windows.sh", script)?;
    bench.file("ci/tool.py", "#!/usr/bin/python3 -u\nprint(1)\n")?;
    let done = bench.bake("    - run: { script: ci/windows.sh }\n").await?;
    done.image()?;
    ensure!(
        done.files(1)? == ["srv", "srv/from-windows"],
        "{:?}",
        done.files(1)?
    );
    ensure!(done.text(1, "srv/from-windows")? == "made\n");
    for (step, said) in [
        (
            "{ script: ci/tool.py }",
            "ci/tool.py begins with `#!/usr/bin/python3 -u`, but the image has no /usr/bin/python3",
        ),
        (
            "{ command: \"true\", shell: /bin/zsh }",
            "it is run by `/bin/zsh`, but the image has no /bin/zsh",
        ),
    ] {
        let done = bench.bake(&format!("    - run: {step}\n")).await?;
        contains(
            &done.failure()?,
            &["step 1 (run ", "line 8 of the pipeline file", said],
        )?;
    }
    Ok(())
}

/// A step whose program found no service has not done its work, whatever its script makes of that.
pub async fn a_step_that_needs_a_service_fails_though_its_script_goes_on(
    bench: &Bench,
) -> Result<()> {
    let client = "#!/usr/bin/perl\nuse Socket;\nsocket(my $s, PF_UNIX, SOCK_STREAM, 0) or die;\nconnect($s, pack_sockaddr_un(shift)) or do { print STDERR \"Is the daemon running?\\n\"; exit 1 };\n";
    bench.file("ci/ask.pl", client)?;
    let install = "    - copy: { from: ci/ask.pl, to: /usr/bin/acmectl, mode: \"0755\" }\n";
    let step = |command: &str| format!("{install}    - run: \"{command}\"\n");
    for command in [
        "acmectl /var/run/acme.sock || true",
        "for i in 1 2; do acmectl /run/acme.sock >/dev/null 2>&1; done; true",
    ] {
        let done = bench.bake(&step(command)).await?;
        let said = [
            "step 2 (run ",
            "`acmectl` needs /",
            "acme.sock, which is not running",
        ];
        contains(&done.failure()?, &said)?;
    }
    // One that the step starts itself is as good, and what libraries look for is no service.
    let served = "perl -MSocket -e 'socket(S, PF_UNIX, SOCK_STREAM, 0); bind(S, pack_sockaddr_un(q(/run/acme.sock))); listen(S, 5); sleep 60' & until acmectl /run/acme.sock; do sleep 0.1; done; id no-such-user || true; echo done > /srv/done";
    let done = bench.bake(&step(served)).await?;
    done.image()?;
    ensure!(done.text(2, "srv/done")? == "done\n");
    Ok(())
}

pub async fn a_step_that_needs_a_tcp_service_fails_unless_it_only_probes(
    bench: &Bench,
) -> Result<()> {
    let client = "#!/usr/bin/perl\nuse Socket;\nsocket(my $s, PF_INET, $ARGV[1] ? SOCK_DGRAM : SOCK_STREAM, 0) or die;\nconnect($s, pack_sockaddr_in($ARGV[0], INADDR_LOOPBACK)) or exit 1;\nexit($ARGV[1] ? 1 : 0);\n";
    bench.file("ci/tcp.pl", client)?;
    let install = "    - copy: { from: ci/tcp.pl, to: /usr/bin/kvctl, mode: \"0755\" }\n";
    let step = |run: &str| format!("{install}    - run: {run}\n");
    let done = bench.bake(&step("kvctl 6379 || true")).await?;
    contains(
        &done.failure()?,
        &["step 2 (run ", "`kvctl` needs localhost:6379"],
    )?;

    let server = "perl -MSocket -e 'socket(S, PF_INET, SOCK_STREAM, 0); bind(S, pack_sockaddr_in(6379, INADDR_ANY)); listen(S, 5); sleep 60'";
    let script = [
        "bash -c 'exec 3<>/dev/tcp/127.0.0.1/8080' || echo free",
        "kvctl 8125 udp || true",
        "kvctl 5432 || true",
        "kvctl 6379 || true",
        &format!("{server} &"),
        "until kvctl 6379; do sleep 0.1; done",
        "kill $!",
        "while kvctl 6379; do sleep 0.1; done",
        // This server is gone before the next `connect` or failure, so only its `bind` reveals it.
        "kvctl 6380 || true",
        &server.replace("6379", "6380").replace("; sleep 60", ""),
    ];
    bench.file("ci/own-server.sh", script.join("\n"))?;
    let run = "{ script: ci/own-server.sh, env: { OAST_OPTIONAL_SERVICES: \"5432\" } }";
    bench.bake(&step(run)).await?.image().map(drop)
}

pub async fn a_step_marked_always_runs_once_in_each_run(bench: &Bench) -> Result<()> {
    let steps = "    - run: echo before > /srv/before\n    - run: cat /proc/sys/kernel/random/uuid > /srv/fresh\n      always: true\n    - run: cp /srv/fresh /srv/after\n";
    let in_run = |run| Given {
        run: Some(run),
        ..Given::default()
    };
    let first = bench.bake_with(steps, in_run(11)).await?;
    first.image()?;
    let retried = bench.bake_with(steps, in_run(11)).await?;
    retried.image()?;
    ensure!(retried.made().is_empty(), "{:?}", retried.made());
    let second = bench.bake_with(steps, in_run(12)).await?;
    second.image()?;
    ensure!(second.made() == [2, 3], "{:?}", second.made());
    ensure!(second.text(3, "srv/after")? != first.text(3, "srv/after")?);
    Ok(())
}

pub async fn unstorable_file_names_and_wrong_mirrors_are_user_errors(bench: &Bench) -> Result<()> {
    for (name, cause) in [("a\\nb", "line break"), ("a\\377", "not valid UTF-8")] {
        let step = format!("    - run: touch \"$(printf '/srv/{name}')\"\n");
        let done = bench.bake(&step).await?;
        contains(&done.failure()?, &["step 1 (run touch", "line 8", cause])?;
    }
    bench.file("mirror.gpg", "no keyring")?;
    bench.serve(
        "/unsigned/dists/bookworm/InRelease",
        b"Suite: bookworm\n".to_vec(),
    );
    for (mirror, cause) in [
        ("unsigned", "signature"),
        ("unsigned, keyring: mirror.gpg", "signature is bad"),
        ("absent, keyring: mirror.gpg", "404"),
    ] {
        let base = format!("debian-12\n  mirror: {{ url: {}/{mirror} }}", bench.web);
        let done = bench
            .bake_from(&base, "    - run: id\n", Given::default())
            .await?;
        contains(&done.failure()?, &["bake.mirror: ", cause])?;
    }
    Ok(())
}

pub async fn kept_folders_are_the_owners_and_in_no_layer(bench: &Bench) -> Result<()> {
    let step = |text: &str| {
        format!("    - run: {{ command: \"{text}\", caches: [/var/cache/kept, /root/.kept] }}\n")
    };
    let done = bench
        .bake(&step(
            "echo one > /var/cache/kept/n; echo two > /root/.kept/n; ls /var/cache/kept > /srv/seen",
        ))
        .await?;
    done.image()?;
    ensure!(done.text(1, "srv/seen")? == "n\n");
    let files = done.files(1)?;
    ensure!(
        !files.iter().any(|file| file.ends_with("/n")),
        "kept files are in the layer: {files:?}"
    );
    let look = step("cat /var/cache/kept/n /root/.kept/n > /srv/seen || echo none > /srv/seen");
    let done = bench.bake(&look).await?;
    done.image()?;
    ensure!(done.text(1, "srv/seen")? == "one\ntwo\n", "{}", done.log);
    let upload = Given {
        trust: Some(TrustScope::Upload("demo".to_owned())),
        ..Given::default()
    };
    let done = bench.bake_with(&look, upload).await?;
    done.image()?;
    ensure!(
        done.text(1, "srv/seen")? == "none\n",
        "an upload sees what a watched branch keeps"
    );
    let pull_request = Given {
        trust: Some(TrustScope::PullRequest("7".to_owned())),
        ..Given::default()
    };
    let write = step("ls /var/cache/kept > /srv/seen; echo three > /var/cache/kept/n");
    let done = bench.bake_with(&write, pull_request).await?;
    done.image()?;
    ensure!(done.text(1, "srv/seen")?.is_empty(), "{}", done.log);
    let look = step("cat /var/cache/kept/n > /srv/seen");
    let done = bench.bake(&look).await?;
    done.image()?;
    ensure!(done.text(1, "srv/seen")? == "one\n", "{}", done.log);
    Ok(())
}

pub async fn a_failed_try_leaves_nothing_behind(bench: &Bench) -> Result<()> {
    let step = |retries: u32| {
        format!(
            "    - run:\n        command: |\n          n=$(cat /kept{retries}/n 2>/dev/null || echo 0)\n          echo $((n + 1)) > /kept{retries}/n\n          [ ! -e /srv/tried ]\n          touch /srv/tried /srv/try-$n\n          [ $n -ge 2 ]\n        retries: {retries}\n        caches: [/kept{retries}]\n"
        )
    };
    let done = bench.bake(&step(1)).await?;
    contains(&done.failure()?, &["ended with exit code 1"])?;
    let done = bench.bake(&step(2)).await?;
    done.image()?;
    contains(&done.log, &["try 3 of 3"])?;
    let files = done.files(1)?;
    ensure!(
        files.contains(&"srv/try-2".to_owned()) && !files.contains(&"srv/try-1".to_owned()),
        "{files:?}"
    );
    Ok(())
}

pub async fn secrets_are_in_no_layer_and_no_log(bench: &Bench) -> Result<()> {
    const VALUE: &str = "hunter2-and-more";
    let steps = "    - run: stat -c '%a %U' \"$OAST_SECRETS/key\" > /srv/mode; cat \"$OAST_SECRETS/key\"; echo; echo \"is $TOKEN\"; cp \"$OAST_SECRETS/key\" /tmp/\n      secrets: [{ name: key, file: key }, { name: key, env: TOKEN }]\n";
    let given = Given {
        secrets: BTreeMap::from([("key".to_owned(), VALUE.to_owned())]),
        ..Given::default()
    };
    let done = bench.bake_with(steps, given).await?;
    done.image()?;
    ensure!(done.text(1, "srv/mode")? == "400 root\n");
    ensure!(!done.log.contains(VALUE), "the log has it: {}", done.log);
    ensure!(
        done.files(1)? == ["srv", "srv/mode"],
        "{:?}",
        done.files(1)?
    );
    // Another value is not another key, and a step without its secret never begins.
    let again = bench.bake(steps).await?;
    ensure!(again.made().is_empty());
    let done = bench
        .bake("    - run: echo x\n      secrets: [{ name: lost, env: LOST }]\n")
        .await?;
    contains(
        &done.failure()?,
        &["line 8", "needs the secret lost", "oast secret set"],
    )
}

pub async fn units_start_without_a_running_systemd(bench: &Bench) -> Result<()> {
    bench.file(
        "units/hello.service",
        "[Unit]\nDescription=Hello\n[Service]\nExecStart=/bin/true\n[Install]\nWantedBy=multi-user.target\nAlias=greeting.service\n",
    )?;
    let steps = "    - systemd: { install: [units/hello.service], enable: [hello.service], mask: [fstrim.timer], default: multi-user.target }\n";
    let done = bench.bake(steps).await?;
    done.image()?;
    let root = done.layer(1)?.join("etc/systemd/system");
    let link = |name: &str| fs::read_link(root.join(name));
    let unit = "/etc/systemd/system/hello.service";
    ensure!(link("multi-user.target.wants/hello.service")? == std::path::Path::new(unit));
    ensure!(link("greeting.service")? == std::path::Path::new(unit));
    ensure!(link("fstrim.timer")? == std::path::Path::new("/dev/null"));
    ensure!(link("default.target")?.ends_with("multi-user.target"));
    let files = done.files(1)?;
    ensure!(
        files
            .iter()
            .all(|file| file == "etc" || file.starts_with("etc/systemd")),
        "{files:?}"
    );
    let done = bench
        .bake("    - systemd: { enable: [no-such.service] }\n")
        .await?;
    contains(
        &done.failure()?,
        &[
            "step 1 (systemd enable no-such.service, line 8",
            "no-such.service",
        ],
    )
}
