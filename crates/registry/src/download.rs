//! Downloads an image's layers into the cache, a few at a time.

use std::fs::File;
use std::io::{Read as _, Seek as _, Write as _};
use std::sync::atomic::{AtomicUsize, Ordering};

use oast_http::{Method, StatusCode};
use sha2::{Digest as _, Sha256};

use crate::blob_cache::BlobSlot;
use crate::digest::{self, BUFFER_BYTES};
use crate::error::RegistryError;
use crate::manifest::RemoteLayer;
use crate::repository::{ATTEMPTS, RemoteImage, RemoteRepository};

/// The number of layers that are downloaded at the same time.
const THREADS: usize = 3;

/// A layer on this machine.
#[derive(Debug)]
pub struct PulledLayer {
    /// The verified blob, which stays readable if the cache evicts it.
    pub file: File,
    /// The digest that its uncompressed content must have.
    pub content: String,
    /// The number of bytes that were downloaded; 0 if it was cached.
    pub downloaded: u64,
}

/// The part of a blob that has arrived.
struct BlobTransfer<'a> {
    layer: &'a RemoteLayer,
    slot: &'a BlobSlot,
    file: &'a mut File,
    hasher: Sha256,
    received: u64,
}

impl RemoteRepository {
    /// The layers of an image that this repository has resolved, the lowest first.
    ///
    /// # Errors
    /// See [`RegistryError`].
    pub fn layers(&self, image: &RemoteImage) -> Result<Vec<PulledLayer>, RegistryError> {
        let next = AtomicUsize::new(0);
        let work = || {
            let mut pulled = Vec::new();
            loop {
                let index = next.fetch_add(1, Ordering::Relaxed);
                let Some(layer) = image.layers.get(index) else {
                    return pulled;
                };
                let outcome = self.layer(layer);
                if outcome.is_err() {
                    next.store(image.layers.len(), Ordering::Relaxed);
                }
                pulled.push((index, outcome));
            }
        };
        let mut pulled = std::thread::scope(|scope| {
            let threads: Vec<_> = (1..THREADS.min(image.layers.len()))
                .map(|_| scope.spawn(work))
                .collect();
            let mut pulled = work();
            for thread in threads {
                pulled.extend(thread.join().expect("a download does not panic"));
            }
            pulled
        });
        self.cache.trim();
        pulled.sort_by_key(|(index, _)| *index);
        pulled.into_iter().map(|(_, outcome)| outcome).collect()
    }

    fn layer(&self, layer: &RemoteLayer) -> Result<PulledLayer, RegistryError> {
        let slot = self.cache.slot(self.layer_scope(), &layer.digest)?;
        let (file, downloaded) = match slot.open() {
            Some(file) if self.may_read(layer)? => (file, 0),
            _ => (
                slot.fill(|file| self.download(layer, &slot, file))?,
                layer.size,
            ),
        };
        Ok(PulledLayer {
            file,
            content: layer.content.clone(),
            downloaded,
        })
    }

    /// Whether this repository has the blob. A manifest can list any digest.
    fn may_read(&self, layer: &RemoteLayer) -> Result<bool, RegistryError> {
        let response = self.send(self.request(Method::HEAD, "blobs", &layer.digest)?)?;
        Ok(response.status() == StatusCode::OK)
    }

    /// Writes and verifies a blob. An interrupted transfer continues where it ended.
    fn download(
        &self,
        layer: &RemoteLayer,
        slot: &BlobSlot,
        file: &mut File,
    ) -> Result<(), RegistryError> {
        let mut transfer = BlobTransfer {
            layer,
            slot,
            file,
            hasher: Sha256::new(),
            received: 0,
        };
        let mut attempts = 1..ATTEMPTS;
        while let Err(error) = transfer.receive(self) {
            if !matches!(error, RegistryError::Interrupted { .. }) || attempts.next().is_none() {
                return Err(error);
            }
        }
        digest::verify(&layer.digest, digest::finish_digest(transfer.hasher))
    }
}

impl BlobTransfer<'_> {
    /// Requests the rest of the blob and appends it.
    fn receive(&mut self, repository: &RemoteRepository) -> Result<(), RegistryError> {
        let mut request = repository.request(Method::GET, "blobs", &self.layer.digest)?;
        if self.received > 0 {
            request = request.header("range", &format!("bytes={}-", self.received))?;
        }
        let mut response = repository.send(request)?;
        match response.status() {
            StatusCode::PARTIAL_CONTENT => {}
            StatusCode::OK => self.restart()?,
            StatusCode::NOT_FOUND if self.layer.is_foreign => {
                return Err(RegistryError::invalid(format!(
                    "its layer {} is foreign: it is kept outside the registry, from where Oast does \
                     not fetch; build the image again from a base without such layers",
                    self.layer.digest
                )));
            }
            _ => return Err(RegistryError::of_response(response)),
        }
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let read = response.read(&mut buffer);
            let read = read.map_err(|err| RegistryError::Interrupted {
                digest: self.layer.digest.clone(),
                reason: err.to_string(),
            })?;
            if read == 0 {
                return Ok(());
            }
            self.received += read as u64;
            if self.received > self.layer.size {
                return Err(RegistryError::invalid(format!(
                    "the registry sent more than the expected {} bytes for layer {}",
                    self.layer.size, self.layer.digest
                )));
            }
            self.hasher.update(&buffer[..read]);
            let write_result = self.file.write_all(&buffer[..read]);
            write_result.map_err(|err| self.slot.error(err))?;
        }
    }

    fn restart(&mut self) -> Result<(), RegistryError> {
        (self.hasher, self.received) = (Sha256::new(), 0);
        let emptied = self.file.set_len(0).and_then(|()| self.file.rewind());
        emptied.map_err(|err| self.slot.error(err))
    }
}
