//! Images that are baked in a second and serve: one program of a few kilobytes on a disk of its
//! own, so no package is fetched.
//!
//! `small/system.c` is the program, and says what steps can do.

use std::fs::{self, File};
use std::io::{Read as _, Write as _};
use std::os::unix::fs::{FileExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;

use crate::api::Api;

const MIB: u64 = 1 << 20;
/// The whole disk, without ballast.
const DISK: u64 = 32 * MIB;
/// Where its only partition begins; it reaches to the end.
const ROOT: u64 = MIB;
const SECTOR: u64 = 512;
/// Where the tools of file systems are when they are not in `PATH`.
const MKE2FS: [&str; 2] = ["/usr/sbin/mke2fs", "/sbin/mke2fs"];

/// The file that every instance shows, whatever it is asked for.
pub const VERSION: &str = "version";
/// The port that instances serve.
pub const PORT: u16 = 80;

const UNIT: &str = "[Unit]\nDescription=shows the version\n[Service]\nExecStart=/bin/sh\n[Install]\nWantedBy=multi-user.target\n";
/// The unit of the base's placeholder for waagent. Only the lint and the simulated Azure read it.
const AGENT: &str = "waagent.service";
/// What the base is in a source tree.
const BASE: &str = "base/disk.raw.gz";
/// A unit and its place among those that start at boot, below `units`.
const UNITS: [&str; 2] = [
    "units/web.service",
    "units/multi-user.target.wants/web.service",
];

/// A pipeline that publishes an image of its own name in the channel `stable`. `steps` are lines in
/// the list of steps, `rest` are further keys of the file.
#[must_use]
pub fn pipeline(team: &str, name: &str, steps: &str, rest: &str) -> String {
    format!(
        "apiVersion: oast/v1\nname: {name}\nteam: {team}\n{rest}bake:\n  from: {{ disk: {{ path: {BASE} }} }}\n  steps:\n    \
         - copy: {{ from: units, to: /etc/systemd/system }}\n{steps}    - copy: {{ from: {VERSION}, to: /srv/version }}\n\
         publish: {{ image: {name}, channel: stable }}\n"
    )
}

/// Like [`pipeline`], for the simulated Azure's region. The image has no kernel, so the pipeline declares
/// the base's agent as its own.
#[must_use]
pub fn azure_pipeline(team: &str, name: &str, steps: &str, rest: &str) -> String {
    let publish =
        format!("channel: stable, regions: [westeurope], azure: {{ agent: {AGENT} }} }}\n");
    let plain = pipeline(team, name, steps, rest);
    let start = plain.strip_suffix("channel: stable }\n").unwrap_or(&plain);
    format!("{start}{publish}")
}

/// A fleet of one set that follows the channel `stable` of an image.
#[must_use]
pub fn fleet(team: &str, name: &str, image: &str, listen: &str, count: u32) -> String {
    format!(
        "apiVersion: oast/v1\nkind: Fleet\nname: {name}\nspec:\n  team: {team}\n  provider: local\n  sets: [{{ name: one, count: {count} }}]\n  \
         listen: {listen}\n  serve: {{ port: {PORT} }}\n  health:\n    http: {{ port: {PORT}, path: /, status: 200 }}\n    interval: 100ms\n    \
         timeout: 1s\n    healthyAfter: 2\n    unhealthyAfter: 3\n  drain: {{ timeout: 2s }}\n  channel: {{ image: {image}, channel: stable }}\n"
    )
}

/// The hash by which a step knows a variable's value, see `know` in `small/system.c`.
#[must_use]
pub fn hash(value: &str) -> String {
    let hash = value.bytes().fold(0xcbf2_9ce4_8422_2325_u64, |hash, byte| {
        (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3)
    });
    format!("{hash:016x}")
}

/// The files that every pipeline of [`pipeline`] needs in its source.
#[derive(Clone, Debug)]
pub struct Small {
    disk: Vec<u8>,
}

impl Small {
    /// Makes the base. Needs a C compiler and e2fsprogs.
    ///
    /// # Errors
    /// What one of them said.
    pub fn make() -> Result<Small> {
        Small::with_ballast(0)
    }

    /// Makes a base that also holds a file of so many random bytes, in whole MiB.
    ///
    /// # Errors
    /// As for [`Small::make`].
    pub fn with_ballast(bytes: u64) -> Result<Small> {
        let folder = tempfile::Builder::new()
            .prefix("oast-test-small-")
            .tempdir()?;
        let tree = folder.path().join("tree");
        for name in [
            "bin", "dev", "etc", "proc", "root", "run", "srv", "sys", "tmp", "usr", "var",
        ] {
            fs::create_dir_all(tree.join(name))?;
        }
        fs::write(tree.join("etc/os-release"), "ID=small\nVERSION_ID=1\n")?;
        fs::write(tree.join("etc/passwd"), "root:x:0:0::/root:/bin/sh\n")?;
        compile(&tree.join("bin/sh"))?;
        add_agent(&tree)?;
        if bytes > 0 {
            let mut noise = File::open("/dev/urandom")?.take(bytes);
            std::io::copy(&mut noise, &mut File::create_new(tree.join("srv/ballast"))?)?;
        }
        let size = DISK + bytes + bytes / 4;
        let raw = folder.path().join("disk.raw");
        let disk = File::create_new(&raw)?;
        disk.set_len(size)?;
        disk.write_all_at(&partitions(size)?, 0)?;
        format(&tree, &raw, size)?;
        let mut packed = GzEncoder::new(Vec::new(), Compression::best());
        packed.write_all(&fs::read(&raw)?)?;
        Ok(Small {
            disk: packed.finish()?,
        })
    }

    /// Writes the files into a working copy.
    ///
    /// # Errors
    /// The folder cannot be written.
    pub fn lay_out(&self, folder: &Path) -> Result<()> {
        for (path, bytes) in self.files() {
            let path = folder.join(path);
            fs::create_dir_all(path.parent().context("a file is in a folder")?)?;
            fs::write(path, bytes)?;
        }
        Ok(())
    }

    /// Stores a source tree of these files, a pipeline and what it shows.
    ///
    /// # Errors
    /// The member refused it.
    pub async fn upload(&self, api: &Api, pipeline: &str, version: &str) -> Result<String> {
        self.upload_with(api, pipeline, version, &[]).await
    }

    /// The same with more files.
    ///
    /// # Errors
    /// The member refused it.
    pub async fn upload_with(
        &self,
        api: &Api,
        pipeline: &str,
        version: &str,
        more: &[(&str, &[u8])],
    ) -> Result<String> {
        let mut files = self.files();
        files.extend(more);
        files.push(("oast.yaml", pipeline.as_bytes()));
        files.push((VERSION, version.as_bytes()));
        api.upload_bytes(&files).await
    }

    fn files(&self) -> Vec<(&'static str, &[u8])> {
        let units = UNITS.map(|path| (path, UNIT.as_bytes()));
        [(BASE, self.disk.as_slice())]
            .into_iter()
            .chain(units)
            .collect()
    }
}

/// Writes the files of an enabled waagent that provisions by itself.
fn add_agent(tree: &Path) -> Result<()> {
    let units = tree.join("usr/lib/systemd/system");
    fs::create_dir_all(units.join("multi-user.target.wants"))?;
    fs::create_dir_all(tree.join("usr/sbin"))?;
    fs::write(
        units.join(AGENT),
        "[Service]\nExecStart=/usr/sbin/waagent\n",
    )?;
    let link = units.join("multi-user.target.wants").join(AGENT);
    symlink(format!("../{AGENT}"), link)?;
    symlink("/bin/sh", tree.join("usr/sbin/waagent"))?;
    let conf = "Provisioning.Agent=waagent\n";
    Ok(fs::write(tree.join("etc/waagent.conf"), conf)?)
}

fn done(command: &mut Command) -> Result<()> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("start {command:?}"))?;
    let said = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {said}");
    Ok(())
}

fn compile(to: &Path) -> Result<()> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("small/system.c");
    let alone = [
        "-static",
        "-nostdlib",
        "-ffreestanding",
        "-fno-stack-protector",
        "-fno-pic",
        "-no-pie",
    ];
    done(
        Command::new("cc")
            .args(alone)
            .args(["-Os", "-s", "-Wall", "-Werror", "-Wl,--build-id=none", "-o"])
            .args([to, source.as_path()]),
    )
}

/// An old partition table with one partition, for Linux.
fn partitions(size: u64) -> Result<Vec<u8>> {
    let mut table = vec![0; usize::try_from(SECTOR)?];
    let entry = &mut table[446..462];
    entry[4] = 0x83;
    entry[8..12].copy_from_slice(&u32::try_from(ROOT / SECTOR)?.to_le_bytes());
    entry[12..16].copy_from_slice(&u32::try_from((size - ROOT) / SECTOR)?.to_le_bytes());
    table[510..].copy_from_slice(&[0x55, 0xaa]);
    Ok(table)
}

/// A file system of a folder in the disk's partition.
fn format(tree: &Path, disk: &Path, size: u64) -> Result<()> {
    let found = MKE2FS.iter().map(PathBuf::from).find(|path| path.exists());
    let tool = found.unwrap_or_else(|| PathBuf::from("mke2fs"));
    done(
        Command::new(tool)
            .args(["-q", "-F", "-t", "ext4", "-L", "root", "-d"])
            .arg(tree)
            .args(["-E", &format!("offset={ROOT},root_owner=0:0")])
            .arg(disk)
            .arg(format!("{}k", (size - ROOT) / 1024)),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hash_matches_the_fnv_1a_test_vectors() {
        // Test vectors of FNV-1a with 64 bits.
        assert_eq!(hash(""), "cbf29ce484222325");
        assert_eq!(hash("foobar"), "85944171f73967e8");
    }
}
