//! The user's host as a container with systemd.

use std::fs;
use std::path::Path;

use anyhow::Result;
use oast_sandbox::netns::NamespaceDialer;
use oast_tests::hosts::{HostImage, Hosts};
use oast_tests::public_archive::PublicArchive;
use tokio::net::TcpStream;

use super::host::UserHost;

const NAME: &str = "laptop";

/// Boots it, with the archive on its own loopback.
pub(super) async fn boot_container(oast: &Path) -> Result<UserHost> {
    let hosts = Hosts::boot(&HostImage::provide(oast).await?, &[NAME], &[])?;
    fs::copy(oast, hosts.path(NAME, "/var/lib/oast/oast")?)?;
    let archive = PublicArchive::start()?;
    let address = archive.url().trim_start_matches("http://").parse()?;
    let network = fs::File::open(hosts.path(NAME, "/proc/1/ns/net")?)?;
    let listener = NamespaceDialer::enter(network.into())
        .await?
        .listen(address)
        .await?;
    tokio::spawn(async move {
        while let Ok((mut inside, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut outside = TcpStream::connect(address).await?;
                tokio::io::copy_bidirectional(&mut inside, &mut outside).await
            });
        }
    });
    UserHost::set_up(archive, Box::new(move |script| hosts.on(NAME, script)))
}
