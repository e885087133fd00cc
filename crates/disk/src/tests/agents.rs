//! The provisioning rules, on small file systems that are laid out like Debian's packages.

use std::fs::{self, File};
use std::os::unix::fs::{FileExt, PermissionsExt, symlink};
use std::process::Command;

use oast_daemon::testing::have_program;
use oast_disk_format::inspect::disk::DiskReader;
use oast_disk_format::inspect::lint::{
    EXTENSIONS, LintReport, SYSLOG, UploadMethod, lint_for_azure,
};

use super::folder;

/// A path and its content. `->` starts the target of a link, and `-` alone removes the file.
pub(super) type Change = (&'static str, &'static str);

const MASK: &str = "->/dev/null";
const CONF: &str = "etc/waagent.conf";
const NO_CLOUD: Change = (
    "etc/cloud/cloud.cfg.d/99.cfg",
    "datasource_list: [NoCloud]\n",
);
const DROP_IN: &str = "etc/systemd/system/cloud-init-local.service.d/a.conf";
const LOCAL_LINK: &str = "etc/systemd/system/cloud-init.target.wants/cloud-init-local.service";
const WAAGENT_LINK: &str = "etc/systemd/system/multi-user.target.wants/walinuxagent.service";
const DEBIAN: [Change; 14] = [
    ("usr/bin/python3", "ELF"),
    ("usr/bin/cloud-init", "#!/usr/bin/python3\n"),
    ("usr/sbin/waagent", "#!/usr/bin/env python3\n"),
    (CONF, "Provisioning.Agent=cloud-init\n"),
    (
        "lib/systemd/system/cloud-init-local.service",
        "[Service]\nExecStart=/usr/bin/cloud-init init --local\n",
    ),
    ("lib/systemd/system/cloud-init.service", "[Service]\n"),
    ("lib/systemd/system/systemd-networkd.service", "[Service]\n"),
    (
        "lib/systemd/system/walinuxagent.service",
        "[Unit]\nConditionVirtualization=microsoft\n[Service]\nExecStart=/usr/sbin/waagent\n",
    ),
    (LOCAL_LINK, "->/lib/systemd/system/cloud-init-local.service"),
    (
        "etc/systemd/system/cloud-init.target.wants/cloud-init.service",
        "->/lib/systemd/system/cloud-init.service",
    ),
    (WAAGENT_LINK, "->/lib/systemd/system/walinuxagent.service"),
    (
        "etc/systemd/system/multi-user.target.wants/systemd-networkd.service",
        "->/lib/systemd/system/systemd-networkd.service",
    ),
    ("etc/systemd/network/80.network", "[Network]\nDHCP=yes\n"),
    ("etc/machine-id", ""),
];

pub(super) fn lint(changes: &[Change], own_agent: Option<&str>) -> LintReport {
    let (_folder, root) = folder();
    for (path, content) in DEBIAN.iter().chain(changes) {
        let path = root.join("tree").join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        let _ = fs::remove_file(&path);
        if let Some(target) = content.strip_prefix("->") {
            symlink(target, &path).unwrap();
        } else if *content != "-" {
            fs::write(&path, content).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        }
    }
    // An MBR with one Linux partition of 1 MiB, which starts at 1 MiB.
    let path = root.join("disk");
    let disk = File::create(&path).unwrap();
    disk.set_len(2 << 20).unwrap();
    let entry = [0, 0, 0, 0, 0x83, 0, 0, 0, 0, 8, 0, 0, 0, 8, 0, 0];
    disk.write_all_at(&entry, 446).unwrap();
    disk.write_all_at(&[0x55, 0xaa], 510).unwrap();
    let made = Command::new("/usr/sbin/mke2fs")
        .args(["-q", "-F", "-t", "ext4", "-O", "^has_journal"])
        .args(["-E", "offset=1048576", "-d"])
        .args([root.join("tree").as_str(), path.as_str(), "1024k"])
        .output()
        .unwrap();
    assert!(made.status.success(), "{made:?}");
    let disk = DiskReader::open(&path).unwrap();
    lint_for_azure(&disk, UploadMethod::Exported, own_agent)
}

/// The reason of a rule's finding that prevents provisioning; empty if there is none.
fn reason(report: &LintReport, rule: &str) -> String {
    let mut findings = report.findings.iter();
    let found = findings.find(|one| one.rule == rule && one.prevents_provisioning(false));
    found.map(|one| one.reason.clone()).unwrap_or_default()
}

fn assert_provisioning(changes: &[Change], own_agent: Option<&str>, expected: &str) {
    let report = lint(changes, own_agent);
    let found = reason(&report, "provisioning");
    assert!(found.contains(expected), "{changes:?}: {found}");
    assert_eq!(
        found.is_empty(),
        expected.is_empty(),
        "{changes:?}: {found}"
    );
    assert_eq!(report.os_states[0].fits, expected.is_empty());
}

#[test]
fn an_agent_that_will_not_run_counts_as_missing() {
    if !have_program("mke2fs") {
        return;
    }
    let without_cloud_init = ("usr/bin/cloud-init", "-");
    let cases: [(&[Change], &str); 19] = [
        (&[], ""),
        (&[(WAAGENT_LINK, "-")], ""),
        (&[(LOCAL_LINK, "-")], "local.service is not enabled"),
        (
            &[("etc/systemd/system/cloud-init.service", MASK)],
            "cloud-init.service is masked",
        ),
        (
            &[("etc/systemd/system/cloud-init.target", "")],
            "cloud-init.target is masked",
        ),
        (&[("etc/cloud/cloud-init.disabled", "")], "is disabled"),
        (
            &[("etc/cloud/ds-identify.cfg", "policy: disabled\n")],
            "does not check for the Azure data source",
        ),
        (&[("usr/bin/python3", "-")], "interpreter"),
        (
            &[(DROP_IN, "[Unit]\nConditionPathExists=/etc/absent\n")],
            "ConditionPathExists",
        ),
        (
            &[(DROP_IN, "AssertFileNotEmpty=/etc/machine-id\n")],
            "AssertFileNotEmpty",
        ),
        (
            &[(
                DROP_IN,
                "ConditionVirtualization=!container\nExecStart=-/absent\n",
            )],
            "",
        ),
        (
            &[(DROP_IN, "ExecStart=\nExecStart=/bin/true\n")],
            "does not run a command",
        ),
        (
            &[
                (DROP_IN, "Requires=a.service\n"),
                ("etc/systemd/system/a.service", MASK),
            ],
            "requires a.service",
        ),
        (&[NO_CLOUD], "not Azure"),
        (
            &[NO_CLOUD, (CONF, "Provisioning.Agent=auto\n")],
            "not Azure",
        ),
        (&[NO_CLOUD, (CONF, "Provisioning.Agent=waagent\n")], ""),
        (&[without_cloud_init], "leaves provisioning to cloud-init"),
        (&[without_cloud_init, (CONF, "Logs.Verbose=n\n")], ""),
        (
            &[without_cloud_init, ("usr/sbin/waagent", "-")],
            "none of cloud-init",
        ),
    ];
    for (changes, expected) in cases {
        assert_provisioning(changes, None, expected);
    }
}

#[test]
fn a_declared_agent_has_to_start() {
    if !have_program("mke2fs") {
        return;
    }
    let unit = ("etc/systemd/system/ready.service", "[Service]\n");
    let link = (
        "etc/systemd/system/multi-user.target.wants/ready.service",
        "->../ready.service",
    );
    let agent = Some("ready.service");
    assert_provisioning(&[NO_CLOUD, unit, link], agent, "");
    assert_provisioning(&[unit], agent, "ready.service is not enabled");
    assert_provisioning(&[], agent, "ready.service is not installed");
}

#[test]
fn extensions_logs_and_the_network_need_running_services() {
    if !have_program("mke2fs") {
        return;
    }
    let plain = lint(&[], None);
    assert_eq!(plain.lacks(EXTENSIONS), None);
    assert_eq!(
        plain.lacks(SYSLOG),
        Some("rsyslog.service is not installed")
    );
    for change in [
        (WAAGENT_LINK, "-"),
        ("etc/systemd/system/walinuxagent.service", MASK),
        (CONF, "Extensions.Enabled=n\n"),
    ] {
        let report = lint(&[change], None);
        assert!(report.lacks(EXTENSIONS).is_some(), "{change:?}");
    }
    let masked = ("etc/systemd/system/systemd-networkd.service", MASK);
    assert_eq!(reason(&lint(&[NO_CLOUD], None), "network-dhcp"), "");
    assert_ne!(reason(&lint(&[NO_CLOUD, masked], None), "network-dhcp"), "");
}
