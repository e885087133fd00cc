//! Provides the boot loader files for the boot partition.

use camino::Utf8PathBuf;
use oast_debian::BaseContext;
use oast_disk::image::{BootLoader, BootTools};
use oast_disk::layer::UnpackedLayer;
use oast_model::pipeline::BootChain;

use super::SandboxBackend;
use crate::runner::AttemptError;

/// The programs' paths in their packages, with and without a merged /usr, and under the names of
/// both generations.
const BUSYBOXES: &[&str] = &["usr/bin/busybox", "bin/busybox"];
const STUBS: &[&str] = &["usr/lib/systemd/boot/efi/linuxx64.efi.stub"];
const SHIMS: &[&str] = &[
    "usr/lib/shim/shimx64.efi.signed",
    "usr/lib/shim/shimx64.efi.signed.latest",
];
const GRUBS: &[&str] = &["usr/lib/grub/x86_64-efi-signed/grubx64.efi.signed"];

/// Packages with the programs of the boot partition.
pub(super) fn boot_packages(chain: BootChain) -> Vec<String> {
    let names: &[&str] = match chain {
        BootChain::Signed => &["shim-signed", "grub-efi-amd64-signed", "busybox-static"],
        BootChain::Unified => &["systemd-boot-efi", "busybox-static"],
    };
    names.iter().map(|name| (*name).to_owned()).collect()
}

impl SandboxBackend<'_> {
    /// The programs for the boot partition, from the image's own distribution if that is known.
    pub(super) async fn tools(
        &self,
        context: &BaseContext,
        layers: &[UnpackedLayer],
    ) -> Result<BootTools, AttemptError> {
        let request = self.tools_request(layers)?;
        let mut chain = self.request.bake.disk.boot;
        // A kernel must boot through the shim of the distribution that signed it.
        if chain == BootChain::Signed
            && let Err(name) = self.distribution(layers)?
        {
            let last = u16::try_from(self.finished.len()).unwrap_or(u16::MAX) - 1;
            let text = format!(
                "no signed boot chain is available for {name}; using a unified boot chain instead"
            );
            self.attempt.log.engine(last, text);
            chain = BootChain::Unified;
        }
        let packages = boot_packages(chain);
        let folder = oast_debian::unpack_tools(&request, context, &packages)
            .await
            .map_err(|err| self.base_error(&err))?;
        let find = |places: &[&str]| -> Result<Utf8PathBuf, AttemptError> {
            let candidates = places.iter().map(|place| folder.join(place));
            candidates
                .into_iter()
                .find(|path| path.exists())
                .ok_or_else(|| {
                    AttemptError::errored(format!(
                        "the packages {} contain none of {}",
                        packages.join(", "),
                        places.join(", ")
                    ))
                })
        };
        Ok(BootTools {
            loader: match chain {
                BootChain::Signed => BootLoader::Signed {
                    shim: find(SHIMS)?,
                    grub: find(GRUBS)?,
                },
                BootChain::Unified => BootLoader::Unified(find(STUBS)?),
            },
            busybox: find(BUSYBOXES)?,
        })
    }
}
