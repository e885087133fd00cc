//! Runs parts of the scripts of the template's VMs in a folder. The suite `install` runs them whole.

use std::fs;
use std::path::Path;
use std::process::Command;

use oast_azure_farm::AzureSettings;
use oast_daemon::testing::have_program;
use serde_json::{Value, json};

use super::template::template;
use super::template_deployment::{Subscription, released_template};

/// Runs a script whose system paths lead into `root`. Returns its success and its output.
pub(super) fn run(root: &Path, script: &str) -> (bool, String) {
    let mut script = script.to_owned();
    for folder in ["/etc/", "/var/", "/dev/disk/", "/sys/"] {
        script = script.replace(folder, &format!(".{folder}"));
    }
    let mut shell = Command::new("/bin/sh");
    shell.args(["-euc", &script]).current_dir(root);
    let output = shell.env("PATH", "/usr/bin:/bin").output().expect("sh");
    let text = [output.stdout, output.stderr].concat();
    let text = String::from_utf8_lossy(&text).into_owned();
    (output.status.success(), text)
}

pub(super) fn write(root: &Path, path: &str, text: &str) {
    let path = root.join(path);
    fs::create_dir_all(path.parent().expect("a parent")).expect("a folder");
    fs::write(path, text).expect("a file");
}

/// One of the template's lists of script lines.
fn part(name: &str) -> String {
    let template = template();
    let lines = template["variables"][name].as_array().expect("lines");
    let lines: Vec<&str> = lines.iter().filter_map(Value::as_str).collect();
    lines.join("\n")
}

/// Deploys, runs the command that writes `worker.toml`, and returns that file's settings.
fn configure(azure: &mut Subscription, root: &Path, template: &Value, given: &Value) -> Value {
    azure.deploy(template, given).expect("a farm");
    let script = azure.script("acme-worker-1");
    let file = script.find("/etc/oast/worker.toml").expect("the file");
    let start = script[..file].rfind('\n').expect("a line");
    let end = file + script[file..].find("\nEND\n").expect("the end");
    fs::create_dir_all(root.join("etc/oast")).expect("a folder");
    let command = script[start..end].replacen("/etc/oast/", "etc/oast/", 1);
    let mut shell = Command::new("/bin/sh");
    let print = "python3 -c 'import json, tomllib; print(json.dumps(tomllib.load(open(\"etc/oast/worker.toml\", \"rb\"))))'";
    shell.args(["-euc", &format!("{command}\nEND\n{print}")]);
    shell.current_dir(root).env("PATH", "/usr/bin:/bin");
    let output = shell.output().expect("sh");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn every_mark_in_a_script_is_replaced() {
    let mut azure = Subscription::new();
    let given = json!({"shipToken": "viewer-token"});
    azure.deploy(&template(), &given).expect("a farm");
    for machine in ["acme-member-1", "acme-member-2", "acme-worker-1"] {
        let script = azure.script(machine);
        for rest in script.split('@').skip(1) {
            assert!(!rest.starts_with(char::is_uppercase), "@{rest:.20}");
        }
        assert!(!script.contains("viewer-token"));
    }
}

#[test]
fn a_workers_settings_follow_the_parameters_and_keep_the_operators_edits() {
    if !have_program("python3") {
        return;
    }
    let (mut azure, folder) = (Subscription::new(), tempfile::tempdir().expect("a folder"));
    let (root, file) = (folder.path(), folder.path().join("etc/oast/worker.toml"));
    let old = configure(&mut azure, root, &released_template(), &json!({}));
    let edits = "adopt_groups = [\n  'shop', # adopted\n]\nworkspace = 'mine'\n[azure.tags]\n'cost center' = '47\"11'\n";
    let text = fs::read_to_string(&file).expect("the file");
    fs::write(&file, format!("slots = 3\n{text}{edits}")).expect("an edit");

    let given = json!({
        "tags": {"owner": "Zoë's $(team)", "oast-farm": "acme"},
        "workerSettings": {"azure": {"sizes": ["Standard_D8s_v5"]}},
    });
    let mut expected = old;
    expected["slots"] = json!(3);
    expected["azure"]["adopt_groups"] = json!(["shop"]);
    expected["azure"]["workspace"] = json!("mine");
    expected["azure"]["tags"] = json!({"cost center": "47\"11", "owner": "Zoë's $(team)"});
    expected["azure"]["sizes"] = json!(["Standard_D8s_v5"]);
    assert_eq!(configure(&mut azure, root, &template(), &given), expected);
    AzureSettings::read(&expected["azure"]).expect("settings that a worker accepts");
    let previous = fs::read_to_string(file.with_extension("toml.old")).expect("a backup");
    assert!(previous.ends_with(edits));

    // Without a change, even comments stay.
    let text = format!("# Mine.\n{}", fs::read_to_string(&file).expect("the file"));
    fs::write(&file, &text).expect("an edit");
    configure(&mut azure, root, &template(), &given);
    assert_eq!(fs::read_to_string(&file).expect("the file"), text);

    // A parameter that is dropped takes only its own keys along.
    expected["azure"]["group"] = json!("apps");
    expected["azure"]["tags"] = json!({"cost center": "47\"11"});
    oast_azure_sim::wire::json::remove(&mut expected, "azure.sizes");
    let given = json!({"fleetGroup": "apps"});
    assert_eq!(configure(&mut azure, root, &template(), &given), expected);
}

#[test]
fn null_omits_a_workers_default() {
    if !have_program("python3") {
        return;
    }
    let folder = tempfile::tempdir().expect("a folder");
    let given = json!({"workerSettings": {"azure": null}});
    let settings = configure(&mut Subscription::new(), folder.path(), &template(), &given);
    assert_eq!(settings["name"], "acme-worker-1");
    assert_eq!(settings.get("azure"), None);
}

#[test]
fn a_member_finds_its_data_disk_or_fails_and_never_hides_its_state() {
    let commands = "mountpoint() { false; }; udevadm() { :; }; mount() { echo \"mount $1\"; }
        blkid() { [ \"$1\" = -s ] && echo \"of-$5\"; }; mkfs() { echo \"format $2\"; }";
    let script = format!("{commands}\n{}", part("memberDisk")).replace("mkfs.ext4", "mkfs");
    let folder = tempfile::tempdir().expect("a folder");
    let root = folder.path();
    let attach = |name: &str, model: &str, namespace: &str| {
        write(root, &format!("sys/block/{name}/device/model"), model);
        write(root, &format!("sys/block/{name}/nsid"), namespace);
    };
    write(root, "etc/fstab", "");
    attach("nvme0n1", "MSFT NVMe Accelerator v1.0\n", "1\n");
    attach("nvme1n2", "Microsoft NVMe Direct Disk v2\n", "2\n");
    let (succeeded, output) = run(root, &script);
    assert!(!succeeded && output.contains("no data disk"), "{output}");

    attach("nvme0n3", "MSFT NVMe Accelerator v1.0\n", "2\n");
    let mounted = "mount ./var/lib/oast\n";
    let formatted = format!("format /dev/nvme0n3\n{mounted}");
    assert_eq!(run(root, &script), (true, formatted));
    assert_eq!(run(root, &script), (true, mounted.to_owned()));
    let table = fs::read_to_string(root.join("etc/fstab")).expect("a file");
    assert!(table.starts_with("UUID=of-/dev/nvme0n3 ") && table.lines().count() == 1);

    // A member that was set up without its disk.
    write(root, "etc/fstab", "");
    write(root, "etc/oast/given", "");
    let (succeeded, output) = run(root, &script);
    assert!(succeeded && output.starts_with("warning") && !output.contains("mount "));
}

#[test]
fn apt_is_repeated_only_while_another_process_holds_its_lock() {
    let folder = tempfile::tempdir().expect("a folder");
    let script = |failure: &str| {
        let apt =
            format!("echo >> calls; [ $(wc -l < calls) = 3 ] || {{ echo {failure}; false; }}");
        let function = part("apt").replace("apt-get", "fake_apt");
        format!(": > calls; sleep() {{ :; }}; fake_apt() {{ {apt}; }}\n{function}\nrun_apt update")
    };
    let locked = script("E: Could not get lock on the lists");
    assert_eq!(run(folder.path(), &locked), (true, String::new()));
    let broken = run(folder.path(), &script("E: no such package"));
    assert_eq!(broken, (false, "E: no such package\n".to_owned()));
    assert!(!part("package").contains("apt-get"));
}
