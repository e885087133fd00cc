//! Packer templates that are baked in machines. Those of the simulation run nothing, so what Linux
//! is told is done by this machine's own shell, over a copy of its system.

use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::process::Command;

use oast_artifacts::{FileSource, SourceFile};
use oast_model::pipeline::{AzureImage, AzureImageId, BaseImage, OsFamily, PackerTemplate};
use oast_model::time::Timestamp;
use oast_worker::bake::BakeRequest;
use serde_json::json;

use crate::bakes::request;
use crate::farm::{Death, Farm, Stage};
use crate::network;

/// What a machine on Azure has and this one may lack.
const TOOLS: [(&str, &str); 2] = [
    (
        "cloud-init",
        include_str!("../../../../worker/src/bake/steps/cloud-init.sh"),
    ),
    (
        "sudo",
        include_str!("../../../../worker/src/bake/steps/sudo.sh"),
    ),
];

/// Does each script (`$1/scripts/0`, ...) as a machine does it that has just started: with the disk
/// that Azure attaches (`$1/disk`), and without what was in memory before. Exit codes go to
/// `$1/codes`.
const MACHINE: &str = r#"
set -e
root=$1/root
mount -t overlay overlay -o "lowerdir=/,upperdir=$1/upper,workdir=$1/work" "$root"
mount --rbind /proc "$root/proc"
mount -t tmpfs tmpfs "$root/dev"
for device in null zero urandom; do
  touch "$root/dev/$device"
  mount --bind "/dev/$device" "$root/dev/$device"
done
mkdir -p "$root/dev/disk/azure/scsi1"
cp "$1/disk" "$root/dev/disk/azure/scsi1/lun0"
number=0
while [ -e "$1/scripts/$number" ]; do
  mount -t tmpfs tmpfs "$root/run"
  code=0
  env -i PATH=/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin chroot "$root" /bin/sh -s < "$1/scripts/$number" || code=$?
  echo "$code" >> "$1/codes"
  umount "$root/run"
  number=$((number + 1))
done
"#;

fn files(folder: &Path) -> BTreeMap<String, Vec<u8>> {
    let mut all = BTreeMap::new();
    let mut folders = vec![folder.to_owned()];
    while let Some(inner) = folders.pop() {
        for entry in fs::read_dir(&inner).expect("a folder") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                folders.push(path);
            } else {
                let name = path.strip_prefix(folder).expect("below it");
                let bytes = fs::read(&path).expect("a file");
                all.insert(name.to_string_lossy().into_owned(), bytes);
            }
        }
    }
    all
}

/// A bake of a template, as the source task has it made.
fn asked(
    stage: &Stage,
    files: &BTreeMap<String, Vec<u8>>,
    template: &str,
    from: BaseImage,
) -> BakeRequest {
    let mut asked = request(stage, OsFamily::Linux, "");
    asked.image = "template".to_owned();
    asked.bake.steps.clear();
    asked.bake.from = from;
    asked.bake.packer = Some(Box::new(PackerTemplate {
        allow_secrets_in_image: None,
        user: None,
        template: template.to_owned(),
        var_files: Vec::new(),
        vars: BTreeMap::new(),
        downloads: BTreeMap::new(),
        only: Vec::new(),
        except: Vec::new(),
    }));
    let expanded = oast_packer::bake::expand_template(&asked.bake, files, Timestamp(0), true);
    let expanded = expanded.expect("a template that is done here");
    asked.bake = expanded.expect("a template").bake;
    let source = |(path, bytes): (&String, &Vec<u8>)| SourceFile {
        path: path.clone(),
        source: FileSource::Bytes {
            bytes: bytes.clone(),
            executable: false,
        },
    };
    let tree = stage.store.put_files(files.iter().map(source).collect());
    asked.tree = tree.expect("a tree").blob;
    asked
}

/// The scripts that machines were told to run, in order.
fn told(farm: &Farm<'_>) -> Vec<String> {
    let runs = farm.bench.look("runs");
    let runs = runs["value"].as_array().cloned().unwrap_or_default();
    let script = |run: &serde_json::Value| run["script"].as_str().map(str::to_owned);
    runs.iter().filter_map(script).collect()
}

/// Runs a program with mounts of its own, as root.
fn apart() -> Command {
    let mut apart = Command::new("unshare");
    if !rustix::process::geteuid().is_root() {
        apart.args(["--user", "--map-root-user"]);
    }
    apart.args(["--mount", "--propagation", "private"]);
    apart
}

/// What scripts leave under a folder, by path, and how each ended.
fn played(
    scripts: &[String],
    files: &BTreeMap<String, Vec<u8>>,
    below: &str,
) -> (BTreeMap<String, Vec<u8>>, String) {
    let top = tempfile::tempdir().expect("a folder");
    let at = |name: &str| top.path().join(name);
    for folder in ["root", "work", "scripts", "upper/usr/local/bin"] {
        fs::create_dir_all(at(folder)).expect("a folder");
    }
    for (name, script) in TOOLS {
        let tool = at("upper/usr/local/bin").join(name);
        fs::write(&tool, script).expect("a program");
        use std::os::unix::fs::PermissionsExt as _;
        fs::set_permissions(&tool, fs::Permissions::from_mode(0o755)).expect("a program");
    }
    for (number, script) in scripts.iter().enumerate() {
        fs::write(at("scripts").join(number.to_string()), script).expect("a script");
    }
    let mut archive = tar::Builder::new(fs::File::create(at("disk")).expect("a disk"));
    for (path, bytes) in files {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o644);
        header.set_size(bytes.len() as u64);
        let added = archive.append_data(&mut header, path, &bytes[..]);
        added.expect("an archive");
    }
    archive.finish().expect("an archive");
    let mut machine = apart();
    machine.args(["sh", "-c", MACHINE, "sh"]);
    let done = machine.arg(top.path()).output().expect("util-linux");
    let codes = fs::read_to_string(at("codes")).unwrap_or_default();
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.status.success(), "{said}");
    println!("{said}");
    (self::files(&at("upper").join(below)), codes)
}

#[tokio::test]
async fn a_template_leaves_on_azure_what_the_disk_engine_leaves() {
    let may = apart().arg("true").output();
    let may = may.is_ok_and(|done| done.status.success());
    if !oast_daemon::testing::have(may, "unshare --user --mount", "a machine's scripts") {
        return;
    }
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packer/testdata/baked");
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let files = files(&folder);
    let base = BaseImage::Azure(AzureImage {
        os: OsFamily::Linux,
        image: AzureImageId::Market {
            publisher: "Debian".to_owned(),
            offer: "debian-12".to_owned(),
            sku: "12-gen2".to_owned(),
            version: "latest".to_owned(),
        },
    });
    let asked = asked(&stage, &files, "web.pkr.hcl", base);
    farm.bench
        .tell("guests", &json!({"contains": "three.sh", "exitCode": 3}));
    farm.bake(&worker, 1, &asked).await.expect("baked");

    let mut scripts = told(&farm);
    let last = scripts.pop().expect("machines ran something");
    assert!(last.contains("machine-id"), "{last}");
    // The worker puts the files of an upload into a directory of that step.
    let mut on_disk = files.clone();
    for (path, bytes) in files.iter().filter(|(path, _)| path.starts_with("site/")) {
        on_disk.insert(format!(".oast-copy-1/{path}"), bytes.clone());
    }
    let (left, codes) = played(&scripts, &on_disk, "srv/web");
    assert_eq!(codes, "0\n0\n0\n0\n3\n");
    let lines = left
        .iter()
        .map(|(path, text)| format!("srv/web/{path}: {}", String::from_utf8_lossy(text)));
    let wanted = fs::read_to_string(folder.join("left.txt")).expect("what is left");
    assert_eq!(lines.collect::<String>(), wanted);
}

#[tokio::test]
async fn a_template_of_windows_is_baked_in_machines() {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packer/testdata/maps/windows");
    let stage = Stage::new();
    let farm = Farm::new(&stage).await;
    let more = json!({"subnet": network(&farm).await});
    let (worker, _) = farm.worker_with(i64::MAX, Death::Before, more);
    let asked = asked(&stage, &files(&folder), "iis.pkr.hcl", BaseImage::Template);
    let image = farm.bake(&worker, 1, &asked).await.expect("baked");
    assert_eq!(image.azure.expect("it lies on Azure").os, OsFamily::Windows);

    let scripts = told(&farm);
    let marks = [
        "Install-WindowsFeature -name Web-Server",
        "CreateUpdateSearcher",
        "CreateUpdateSearcher",
        "CreateUpdateSearcher",
        r"-To 'C:\Windows\Temp\oast-d\packages.config'",
        r"Copy-Item -Recurse -Force ''C:/Windows/Temp/oast-d/*'' ''D:/''\nchoco install --confirm D:/packages.config",
        "Sysprep.exe",
    ];
    assert_eq!(scripts.len(), marks.len(), "{scripts:#?}");
    for (script, mark) in scripts.iter().zip(marks) {
        assert!(script.contains(mark), "{mark} in {script}");
    }
}
