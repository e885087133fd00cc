//! Installing, storing and restoring a release.

use super::*;
use crate::control;

fn file(name: &str, content: &str) -> GuestFile {
    GuestFile {
        name: name.to_owned(),
        content: content.as_bytes().into(),
        secret: true,
    }
}

#[test]
fn settings_are_in_memory_for_the_services_and_only_encrypted_on_the_disk() {
    let mut release = release();
    release
        .variables
        .push(variable("ODD", "0300 \"a\" 'b' `c` $d %i \\n\n#e\\"));
    release.files.push(file("tls/key", SECRET));
    let daemon = TestDaemon::serving(release);
    let environment = daemon.machine.run(layout::ENVIRONMENT_FILE);
    let text = fs::read_to_string(&environment).unwrap();
    for line in [
        "ODD=\"0300 \\\"a\\\" 'b' \\`c\\` \\$d %i \\\\n\n#e\\\\\"\n",
        "OAST_FLEET=\"shop\"\n",
        "OAST_VERSION=\"shop:4\"\n",
        "OAST_COMMIT=\"c0ffee\"\n",
    ] {
        assert!(text.contains(line), "{text}");
    }
    let key = daemon.machine.path(layout::FILES_DIR).join("tls/key");
    assert_eq!(fs::read_to_string(&key).unwrap(), SECRET);
    let modes = [environment, key].map(|path| path.metadata().unwrap().mode() & 0o777);
    assert_eq!(modes, [0o600, 0o440]);
    let [stored] = &files_below(&daemon.machine.state(""))[..] else {
        panic!("the state directory has other files");
    };
    let stored = String::from_utf8_lossy(&fs::read(stored).unwrap()).into_owned();
    assert!(!stored.contains(SECRET) && !stored.contains("PASSWORD"));
}

#[test]
fn an_instance_keeps_its_one_release_and_its_mode_across_a_reboot() {
    let daemon = TestDaemon::serving(release());
    let rebooted = TestDaemon::start(daemon.disk());
    assert_eq!(
        rebooted.until(|status| status.healthy).release,
        Some(release().id)
    );
    let environment = fs::read_to_string(rebooted.machine.run(layout::ENVIRONMENT_FILE));
    assert!(environment.unwrap().contains(SECRET));
    let mut next = release();
    next.id.revision += 1;
    assert_eq!(
        refusal_in(rebooted.install(next)).kind,
        GuestRefusalKind::OtherRelease
    );

    let mode = GuestMode::Stopped;
    daemon.ask(&GuestRequest::SetMode { mode }).unwrap();
    // A repeated delivery must not restart the services of a drained instance.
    assert_eq!(
        TestDaemon::start(daemon.disk())
            .install(release())
            .unwrap()
            .mode,
        mode
    );
}

#[test]
fn a_copy_of_the_disk_does_not_open_in_another_machine() {
    let vm = |(root, machine): (TempDir, GuestMachine), uuid: &str| {
        fs::remove_file(machine.provided(layout::SECRET_FILE)).unwrap();
        write(&machine.path("/sys/class/dmi/id/product_uuid"), uuid);
        (root, machine)
    };
    let local = TestDaemon::serving(release());
    let (_root, copy) = local.disk();
    write(&copy.provided(layout::SECRET_FILE), [9; 32]);
    assert!(crate::store::load_release(&copy).is_err());

    let azure = TestDaemon::start(vm(image(), "AB-1"));
    control::install_release(
        &azure.machine,
        &serde_json::to_vec(&release()).unwrap()[..],
        &[],
    )
    .unwrap();
    assert!(
        crate::store::load_release(&vm(azure.disk(), "ab-1").1)
            .unwrap()
            .is_some()
    );
    let other = TestDaemon::start(vm(azure.disk(), "ab-2"));
    assert!(!other.machine.run(layout::ENVIRONMENT_FILE).exists());
}

#[test]
fn an_invalid_release_is_refused_and_leaves_no_trace() {
    let daemon = TestDaemon::start(image());
    let with_variable = |name, value| GuestRelease {
        variables: vec![variable(name, value)],
        ..release()
    };
    let with_files = |names: &[&str]| GuestRelease {
        files: names.iter().map(|name| file(name, "")).collect(),
        ..release()
    };
    let long = "x".repeat(128 << 10);
    for (release, words) in [
        (
            GuestRelease {
                services: Some(vec!["wbe".to_owned()]),
                ..release()
            },
            "available services: `old`, `queue`, `web`",
        ),
        (with_variable("A=B", ""), "letters, digits and underscores"),
        (with_variable("A", "a\0b"), "`settings.files`"),
        (with_variable("A", "\u{ffff}"), "`settings.files`"),
        (with_variable("A", &long), "128 KiB"),
        (with_files(&["../a"]), "not a relative path"),
        (with_files(&["/a"]), "not a relative path"),
        (
            with_files(&["a", "a-b", "a/b"]),
            "both a file and a directory",
        ),
    ] {
        let refusal = refusal_in(daemon.install(release));
        assert_eq!(refusal.kind, GuestRefusalKind::Invalid);
        assert!(refusal.message.contains(words), "{refusal}");
    }
    assert!(!daemon.machine.state("").exists());
    daemon.install(release()).unwrap();
}

#[test]
fn a_release_that_cannot_be_restored_is_reported_and_tried_again() {
    let (root, machine) = TestDaemon::serving(release()).disk();
    let (users, hidden) = (machine.path("/etc/passwd"), machine.path("/etc/hidden"));
    fs::rename(&users, &hidden).unwrap();
    let daemon = TestDaemon::start((root, machine));
    daemon.until(|status| {
        status
            .problem
            .as_ref()
            .unwrap()
            .contains("create the user `app`")
    });
    fs::rename(hidden, users).unwrap();
    daemon.until(|status| status.healthy);
}

#[test]
fn a_boot_test_needs_no_farm() {
    let json = serde_json::to_vec(&release()).unwrap();
    let (root, machine) = image();
    fs::remove_dir_all(machine.provided("")).unwrap();
    write(&machine.provided(layout::RELEASE_FILE), &json);
    let daemon = TestDaemon::start((root, machine));
    control::wait_until_healthy(&daemon.machine, 60).unwrap();
    assert!(!daemon.machine.state("").exists());

    let daemon = TestDaemon::start(image());
    let error =
        control::install_release(&daemon.machine, &json[..], &["fail", "migrate"]).unwrap_err();
    assert_eq!(
        error.to_string(),
        "command fail exited with code 6: KeyError: 1"
    );
    assert!(daemon.running_units().is_empty() && !daemon.machine.path("/runs").exists());
}
