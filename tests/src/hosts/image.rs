//! The image of the test hosts, baked by Oast once and cached.
//!
//! `OAST_HOSTS_BASE=debian-13` selects another release than Debian 12.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use anyhow::Result;
use oast_model::digest::Digest;

use super::{lock, run};
use crate::documents::TEAM;
use crate::farm::Plan;
use crate::git::Copy;
use crate::need;
use crate::stage::LONG;

/// Where the GPT stores the first sector of the second partition, the root file system.
const ROOT_START: u64 = 2 * 512 + 128 + 32;
/// Copies the root file system at offset `$2` of `$1/disk.raw`, and adapts it to containers.
const EXTRACT: &str = r#"cd "$1"
mkdir mounted
mount -o "loop,ro,offset=$2" disk.raw mounted
cp -a mounted root
: > root/etc/fstab
touch root/etc/cloud/cloud-init.disabled
mount --bind /dev root/dev
chroot root ssh-keygen -A"#;

/// One image in two forms.
#[derive(Debug)]
pub struct HostImage {
    /// The raw disk, for virtual machines.
    pub disk: PathBuf,
    /// Its files, for containers.
    pub root: PathBuf,
}

impl HostImage {
    /// Bakes the image with the binary `oast`, unless it is cached.
    ///
    /// # Errors
    /// The bake failed, or the disk cannot be mounted.
    pub async fn provide(oast: &Path) -> Result<HostImage> {
        let base = std::env::var("OAST_HOSTS_BASE").unwrap_or_else(|_| "debian-12".into());
        HostImage::provide_from(oast, &base).await
    }

    /// The same for one base.
    ///
    /// # Errors
    /// The bake failed, or the disk cannot be mounted.
    pub async fn provide_from(oast: &Path, base: &str) -> Result<HostImage> {
        let pipeline = include_str!("oast.yaml").replace("debian-12", base);
        let key = Digest::of(format!("{pipeline}{EXTRACT}").as_bytes()).to_string();
        let folder = need::cache().join(format!("hosts-{}", &key[..12]));
        let _baking = lock("image")?;
        if !folder.exists() {
            fs::create_dir_all(need::cache())?;
            let draft = tempfile::tempdir_in(need::cache())?;
            let disk = draft.path().join("disk.raw");
            bake(oast, &pipeline, &disk).await?;
            let mut sector = [0; 8];
            fs::File::open(&disk)?.read_exact_at(&mut sector, ROOT_START)?;
            let offset = (u64::from_le_bytes(sector) * 512).to_string();
            let path = draft.path().display().to_string();
            run(
                "unshare",
                &["--mount", "sh", "-ec", EXTRACT, "sh", &path, &offset],
            )?;
            fs::rename(draft.keep(), &folder)?;
        }
        Ok(HostImage {
            disk: folder.join("disk.raw"),
            root: folder.join("root"),
        })
    }
}

async fn bake(oast: &Path, pipeline: &str, disk: &Path) -> Result<()> {
    let plan = Plan::new(oast)
        .members(1)
        .package_cache(need::cache())
        .worker(&["source", "bake", "test", "publish"]);
    let farm = plan.start().await?;
    farm.apply(TEAM).await?;
    let checkout = Copy::new()?;
    checkout.commit("host image", &[("oast.yaml", pipeline)])?;
    let cli = farm.cli().limit(LONG).at(checkout.folder());
    farm.explain(cli.good(&["run"]))?;
    let disk = disk.display().to_string();
    cli.good(&[
        "image", "export", "host", "--format", "raw", "--output", &disk,
    ])?;
    farm.finish().await
}
