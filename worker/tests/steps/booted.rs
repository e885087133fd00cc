//! Machine steps in a system that boots with the image's systemd.

use std::fmt::Write as _;

use anyhow::{Result, ensure};
use oast_daemon::testing::have;
use oast_sandbox::cgroup;

use crate::bases::golden;
use crate::bench::{Bench, Given, contains};
use crate::provisioners::root_files;

/// The first step of most scenarios, so that they share its layer.
const TOOLS: &str = "    - packages: [sudo, curl]\n";

/// Installs units. `slow` takes a second before it listens on port 8080.
const UNITS: &str = r#"cd /etc/systemd/system
cat > /srv/answer <<'END'
use IO::Socket::INET;
use IO::Socket::UNIX;
my $admin = IO::Socket::UNIX->new(Local => "/run/slow.$$.tmp", Listen => 1) or die;
rename "/run/slow.$$.tmp", "/run/slow.sock";
sleep 1;
my $server = IO::Socket::INET->new(LocalAddr => "127.0.0.1:8080", Listen => 5, ReuseAddr => 1) or die;
while (my $client = $server->accept) { while (<$client>) { last if /^\r?$/ } print $client "HTTP/1.0 200 OK\r\n\r\nserved\n" }
END
unit() { printf '[Service]\n%b\n[Install]\nWantedBy=multi-user.target\n' "$2" > "$1.service"; }
unit slow 'ExecStart=/usr/bin/perl /srv/answer'
unit once 'Type=oneshot\nRemainAfterExit=yes\nExecStart=/bin/sh -c "echo ran >> /srv/once"'
unit first-boot 'Type=oneshot\nExecStart=/bin/touch /srv/first-boot'
systemctl enable first-boot
systemctl start slow once
systemd-run --unit=transient sleep infinity
echo kept | tee /tmp/file > /run/file
curl -s --retry 60 --retry-delay 1 --retry-connrefused localhost:8080
"#;

pub fn can_boot() -> bool {
    let has_groups = cgroup::check_available().is_ok();
    have(has_groups, "a writable cgroup2 hierarchy", "booted steps")
}

/// A machine step. `keys` are further keys of `run`, each with a comma after it.
fn step(keys: &str, command: &str) -> String {
    let command = serde_json::json!(command);
    format!("    - run: {{ machine: true, {keys} command: {command} }}\n")
}

fn steps(commands: &[&str]) -> String {
    let all: String = commands.iter().map(|command| step("", command)).collect();
    format!("{TOOLS}{all}")
}

pub async fn the_layer_has_nothing_of_the_boot(bench: &Bench) -> Result<()> {
    if !can_boot() {
        return Ok(());
    }
    let command = "logger hello; journalctl --flush; cloud-init status --wait\n\
        sed -i 's/ALL$/ ALL/' /etc/sudoers.d/zz-*\n\
        { cat /proc/1/comm; systemctl is-system-running; wc -c < /etc/machine-id; } > /srv/seen";
    let pipeline = steps(&[command, "true"]);
    let done = bench.bake(&pipeline).await?;
    let image = done.image()?;
    contains(&done.text(2, "srv/seen")?, &["systemd\nrunning\n33\n"])?;
    let mut files = done.files(3)?;
    files.retain(|file| !file.starts_with("run"));
    ensure!(files.is_empty(), "{files:?}");
    let layer = done.layer(2)?;
    let mut files = done.files(2)?;
    files.retain(|file| !file.starts_with("run") && !layer.join(file).is_dir());
    ensure!(files == ["srv/seen"], "{files:?}");
    let disk = root_files(bench, &image)?;
    ensure!(disk.has("/srv/seen") && !disk.has("/run/oast-machine"));
    ensure!(bench.bake(&pipeline).await?.made().is_empty());
    Ok(())
}

pub async fn the_next_step_finds_the_system_as_it_was(bench: &Bench) -> Result<()> {
    if !can_boot() {
        return Ok(());
    }
    let first = format!("{}    - run: touch /srv/plain\n", steps(&[UNITS]));
    let image = bench.bake(&first).await?.image()?;
    let command = "exec > /srv/seen; curl -sS localhost:8080; cat /tmp/file /run/file /srv/once\n\
        systemctl is-active once transient first-boot; test ! -e /srv/first-boot\n\
        systemctl restart once; cat /srv/once; systemctl is-enabled first-boot";
    let done = bench.bake(&(first + &step("", command))).await?;
    done.image()?;
    ensure!(done.made() == [4], "it resumes a cached layer");
    ensure!(
        !done.log.contains("no service is listening"),
        "{}",
        done.log
    );
    let wanted = "served\nkept\nkept\nran\nactive\nactive\ninactive\nran\nran\nenabled\n";
    contains(&done.text(4, "srv/seen")?, &[wanted])?;

    let (base, given) = ("{ image: golden, channel: stable }", golden(1, image)?);
    let command = "! systemctl is-active slow first-boot && test ! -e /run/file";
    let done = bench.bake_from(base, &step("", command), given).await?;
    done.image().map(drop)
}

pub async fn a_reboot_ends_the_script_and_starts_enabled_units(bench: &Bench) -> Result<()> {
    if !can_boot() {
        return Ok(());
    }
    let counted = "printf '[Service]\\nType=oneshot\\nExecStart=/bin/sh -c \"echo boot >> /srv/boots\"\\n\
        [Install]\\nWantedBy=multi-user.target\\n' > /etc/systemd/system/count.service\n\
        systemctl enable count; touch /tmp/old /run/old; reboot";
    let pipeline = steps(&[
        counted,
        "test ! -e /tmp/old; test ! -e /run/old; shutdown -r now; sleep 600; touch /srv/late",
        "shutdown -r +60",
        "reboot --force; sleep 600",
        "systemd-run systemd-inhibit --mode=delay --what=shutdown sleep 600\n\
            until systemd-inhibit --list | grep -q delay; do :; done; reboot",
        "test ! -e /srv/late; wc -l < /srv/boots > /srv/seen",
    ]);
    let done = bench.bake(&pipeline).await?;
    done.image()?;
    contains(&done.text(7, "srv/seen")?, &["5\n"])?;
    contains(
        &done.log,
        &[
            "the system is restarting",
            "the script ended because the system went down",
        ],
    )
}

pub async fn sudo_login_shells_and_services_use_the_proxy(bench: &Bench) -> Result<()> {
    if !can_boot() {
        return Ok(());
    }
    bench.serve("/booted", b"fetched\n".to_vec());
    // The server is on the worker's loopback device, which only the proxy reaches.
    let fetch = format!("curl -fsS --noproxy none {}/booted", bench.web);
    let mut command = "exec > seen; id -un; echo 'id -un' | sudo -s\n".to_owned();
    command.push_str("OWN=lost sudo sh -c 'echo $DECLARED $OWN'\n");
    for way in [
        "sudo sh -c",
        "sudo su - app -c",
        "sudo systemd-run -qP sh -c",
    ] {
        writeln!(command, "{way} '{fetch}' | cat")?;
    }
    let account = "    - run: useradd -m app\n    - user: app\n    - workdir: /home/app\n";
    let done = bench
        .bake(&format!(
            "{TOOLS}{account}{}",
            step("env: { DECLARED: kept },", &command)
        ))
        .await?;
    done.image()?;
    let wanted = "app\nroot\nkept\nfetched\nfetched\nfetched\n";
    contains(&done.text(5, "home/app/seen")?, &[wanted])?;

    let older = Given {
        is_older_image: true,
        ..Given::default()
    };
    let exported = step("", "OWN=kept sudo sh -c 'test \"$OWN\" = kept'");
    let done = bench
        .bake_with(&format!("{TOOLS}{exported}"), older)
        .await?;
    done.image()?;
    Ok(())
}

pub async fn failures_of_a_booted_step_name_their_cause(bench: &Bench) -> Result<()> {
    if !can_boot() {
        return Ok(());
    }
    let failure = async |steps: String| bench.bake_with(&steps, Given::default()).await?.failure();
    contains(&failure(step("", "exit 3")).await?, &["exit code 3"])?;
    let unit = "systemd-run --wait --unit=job sh -c 'echo no $((6 * 7)); exit 1'";
    contains(
        &failure(step("", unit)).await?,
        &["job.service failed: no 42"],
    )?;
    let hook = "cd /etc/systemd/system\n\
        printf '[Service]\\nType=oneshot\\nRemainAfterExit=yes\\nExecStop=/bin/rm %s\\n' \
        $PWD/clean.service > clean.service; systemctl start clean";
    for hook in [hook, &hook.replace("/etc", "/usr/lib")] {
        contains(
            &failure(step("", hook) + &step("", "true")).await?,
            &["step 2", "clean.service ran its stop command"],
        )?;
    }
    let limited = "    - run: echo '* - nofile 99' >> /etc/security/limits.conf\n".to_owned()
        + &step("", "test $(ulimit -n) = 99");
    let done = bench.bake_with(&limited, Given::default()).await?;
    contains(
        &done.log,
        &["limits.conf applies only once the image boots"],
    )?;
    let endless = step("timeout: 1s,", "sleep 600");
    contains(&failure(endless).await?, &["took longer than 1 s"])?;
    // The outer limit protects the machine that runs the test.
    let fill = "ulimit -f 400000; dd if=/dev/zero bs=1M > /EMPTY || stat -c %s /EMPTY; false";
    contains(&failure(step("", fill)).await?, &["67108864"])?;
    let broken = step("", "ln -sf /bin/false /lib/systemd/systemd") + &step("", "true");
    contains(
        &failure(broken).await?,
        &["step 2", "systemd: it did not boot"],
    )?;
    let background = step(
        "",
        "nohup sleep 600 > /dev/null 2>&1 &\nuntil grep -q sleep /proc/$!/comm; do :; done",
    );
    let failure = failure(background + &step("", "false")).await?;
    contains(
        &failure,
        &["background processes are no longer running: sleep"],
    )
}

pub async fn a_script_finds_the_resolver_and_may_restart_auditd(bench: &Bench) -> Result<()> {
    if !can_boot() {
        return Ok(());
    }
    let packages = "    - packages: [auditd, nfs-kernel-server]\n";
    let command = "echo 'search example.com' >> /etc/resolv.conf; grep nameserver /etc/resolv.conf\n\
        echo '/srv 127.0.0.1(ro,sync,no_subtree_check)' >> /etc/exports\n\
        systemctl restart auditd nfs-kernel-server; exportfs -ra; systemctl is-enabled auditd";
    let done = bench
        .bake(&format!("{packages}{}", step("", command)))
        .await?;
    done.image()?;
    let notes = [
        "auditd.service needs its own kernel",
        "nfs-server.service needs its own kernel",
    ];
    contains(&done.log, &notes)
}
