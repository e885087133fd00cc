//! Logs, commands and figures of running instances.

use std::fs::{self, File};
use std::time::Instant;

use anyhow::{Result, bail, ensure};
use oast_tests::http;
use oast_tests::wait::{LONG, seen, until};

use super::shop::{PRODUCTION, STAGING, Shop, expect};
use super::story::SECRET_MARK;

/// Prints the name, resident KiB and CPU ticks of the daemon and of its children, except this shell.
const DAEMON_USAGE: &str = r#"
daemon=$(systemctl show --property MainPID --value oast-guest)
for path in /proc/[0-9]*; do
    stat=$(cat "$path/stat" 2>/dev/null) || continue
    pid=${path#/proc/}
    set -- ${stat##*) }
    if [ "$pid" = "$daemon" ] || { [ "$2" = "$daemon" ] && [ "$pid" != $$ ]; }; then
        name=${stat#*(}
        echo "${name%)*} $((${22} * $(getconf PAGESIZE) / 1024)) $((${12} + ${13} + ${14} + ${15}))"
    fi
done
"#;
const DAEMON_KIB_MAX: u64 = 20 << 10;

/// Checks the memory of the instance side. Nobody may follow this instance's log.
fn check_daemon_usage(shop: &Shop<'_>) -> Result<()> {
    let exec = ["fleet", "exec", STAGING, "--root", "-n", "--", "sh", "-c"];
    let done = shop.cli.run(&[&exec[..], &[DAEMON_USAGE]].concat())?;
    ensure!(
        done.code == 0 && done.out.contains("oast-guest "),
        "{}",
        done.said()
    );
    let mut total_kib = 0;
    for line in done.out.lines() {
        let [name, kib, ticks] = line.split(' ').collect::<Vec<_>>()[..] else {
            bail!("unexpected output: {}", done.said());
        };
        println!("{name}: {kib} KiB resident, {ticks} CPU ticks since its start");
        total_kib += kib.parse::<u64>()?;
    }
    ensure!(
        total_kib <= DAEMON_KIB_MAX,
        "{total_kib} KiB:\n{}",
        done.out
    );
    Ok(())
}

pub async fn play(shop: &Shop<'_>) -> Result<()> {
    check_daemon_usage(shop)?;
    let addresses = shop.serving(PRODUCTION, 3).await?;
    // The application prints its database URL after each of these words.
    http::get(&addresses[0], "/log?earlier")?;
    let path = shop.farm.folder().join("followed.log");
    let mut follow = shop
        .cli
        .command(&["fleet", "logs", PRODUCTION, "-f", "--unit", "web"]);
    let mut follower = follow.stdout(File::create(&path)?).spawn()?;
    let until_shown = async |word: &str| {
        until("a log line", LONG, async || {
            let text = fs::read_to_string(&path)?;
            Ok(seen(text.contains(word).then(|| text.clone()), text))
        })
        .await
    };
    let followed = async {
        until_shown("earlier").await?;
        let began = Instant::now();
        http::get(&addresses[1], "/log?later")?;
        let text = until_shown("later").await?;
        println!("a followed line: {:.1?}", began.elapsed());
        anyhow::Ok(text)
    };
    let followed = followed.await;
    follower.kill()?;
    follower.wait()?;
    let followed = followed?;
    ensure!(!followed.contains(SECRET_MARK), "{followed}");

    let name = shop.farm.fleet(PRODUCTION).await?.instances.remove(2).name;
    let exec = [
        "fleet",
        "exec",
        PRODUCTION,
        "--instance",
        &name,
        "--",
        "sh",
        "-c",
    ];
    let done = shop
        .cli
        .run(&[&exec[..], &["echo $OAST_FLEET; exit 7"]].concat())?;
    ensure!(
        done.code == 7 && done.out.trim() == PRODUCTION,
        "{}",
        done.said()
    );
    let missing = shop.attempt(&format!("fleet exec {PRODUCTION} --instance {name} -- lss"))?;
    missing.failed(127, &["lss: command not found"])?;
    let typed = shop.cli.clone().typed("one\ntwo\n");
    let done = typed.run(&[&exec[..], &["wc -l; echo $DATABASE_URL >&2"]].concat())?;
    let is_masked = done.err.contains("***") && !done.err.contains(SECRET_MARK);
    ensure!(done.out.trim() == "2" && is_masked, "{}", done.said());
    let terminal = shop.oast(&format!("fleet exec {PRODUCTION} -t --root -- tty"))?;
    expect(&terminal, &["/dev/pts/"])?;
    until("the mark of a command", LONG, async || {
        let shown = shop.oast(&format!("fleet show {PRODUCTION}"))?;
        Ok(seen(shown.contains("modified").then_some(()), shown))
    })
    .await?;
    expect(&shop.oast("audit")?, &["exec", &name])?;
    expect(
        &shop.oast(&format!("fleet top {PRODUCTION}"))?,
        &[&name, "MiB"],
    )
}
