use std::collections::BTreeSet;

use oast_disk::layer::{PackOptions, pack};
use tokio_util::sync::CancellationToken;

use super::upkeep::IDLE_ROUNDS_MAX;
use super::*;

struct Host {
    _folder: tempfile::TempDir,
    root: Utf8PathBuf,
}

impl Host {
    fn new() -> Host {
        let folder = tempfile::tempdir().unwrap();
        let root = Utf8PathBuf::from_path_buf(folder.path().to_owned()).unwrap();
        Host {
            _folder: folder,
            root,
        }
    }

    /// Stores a layer with the file `etc/hosts`, and returns its digest.
    fn publish(&self, text: &str) -> String {
        let store = ArtifactStore::open(&self.root.join("store")).unwrap();
        fs::create_dir_all(self.root.join("made/etc")).unwrap();
        fs::write(self.root.join("made/etc/hosts"), text).unwrap();
        let options = PackOptions {
            key: Digest::of(text.as_bytes()),
            parent: None,
            host_base: rustix::process::geteuid().as_raw(),
            since: None,
        };
        let (record, _) = pack(&store, &self.root.join("made"), &options).unwrap();
        manifest::store_record(&store, &record).unwrap().to_string()
    }

    fn start_cloud(&self) -> StoreLayers {
        let (store, local) = (self.root.join("store"), self.root.join("local"));
        let no_account = Box::new(|_: &str| Err("no account".to_owned()));
        let farm = FarmArtifacts::open(None, &store, local, no_account).unwrap();
        let host_base = rustix::process::geteuid().as_raw();
        StoreLayers::open(farm, &self.root.join("layers"), host_base).unwrap()
    }

    fn reboot(&self) {
        let stamp = format!("another-boot {}\n", rustix::process::geteuid().as_raw());
        fs::write(self.root.join("layers").join(BOOT_FILE), stamp).unwrap();
    }

    fn rename(&self, from: &str, to: &str) {
        fs::rename(self.root.join(from), self.root.join(to)).unwrap();
    }
}

fn upkeep(layers: &StoreLayers, needed: &str, rounds: u32) {
    let needed = BTreeSet::from([needed.to_owned()]);
    for _ in 0..rounds {
        layers
            .keep_only(&needed, &CancellationToken::new())
            .unwrap();
    }
}

#[test]
fn a_layer_that_lost_files_is_unpacked_anew_at_the_next_start() {
    let host = Host::new();
    let (layer, place) = (host.publish("x"), host.root.join("layers"));
    let hosts = host.start_cloud().root(&layer).unwrap().join("etc/hosts");
    fs::remove_file(&hosts).unwrap();
    fs::create_dir(place.join(".half.draft-1")).unwrap();
    assert_eq!(host.start_cloud().root(&layer).unwrap(), place.join(&layer));
    assert!(hosts.exists());
    let left = place.read_dir_utf8().unwrap().count();
    assert_eq!(left, 3, "the layer, its records and the mark of the boot");

    host.rename("store", "unmounted");
    let cached = host.start_cloud().root(&layer);
    assert!(cached.is_ok(), "a cached layer needs no store");
}

#[test]
fn only_synced_layers_outlast_a_reboot_and_the_store_may_come_late() {
    let host = Host::new();
    let (running, other) = (host.publish("running"), host.publish("other"));
    let layers = host.start_cloud();
    layers.roots(&[running.clone(), other.clone()]).unwrap();
    upkeep(&layers, &running, 1);
    host.reboot();
    host.rename("store", "unmounted");

    let layers = host.start_cloud();
    let hosts = layers.root(&running).unwrap().join("etc/hosts");
    assert_eq!(fs::read_to_string(hosts).unwrap(), "running");
    assert!(matches!(layers.root(&other), Err(LayerError::Store(_))));
    host.rename("unmounted", "store");
    layers.root(&other).unwrap();
}

#[test]
fn a_layer_goes_once_nothing_has_needed_it_for_a_while() {
    let host = Host::new();
    let (running, old) = (host.publish("running"), host.publish("old"));
    let layers = host.start_cloud();
    let roots = layers.roots(&[running.clone(), old.clone()]).unwrap();
    upkeep(&layers, &old, 1);
    upkeep(&layers, &running, IDLE_ROUNDS_MAX);
    layers.root(&old).unwrap();
    upkeep(&layers, &running, IDLE_ROUNDS_MAX);
    assert!(roots[1].exists(), "a use starts the time again");

    upkeep(&layers, &running, 1);
    assert!(roots[0].exists() && !roots[1].exists());
    let records = host.root.join("layers").join(RECORDS);
    assert_eq!(records.read_dir_utf8().unwrap().count(), 2);
    assert!(layers.root(&old).unwrap().join("etc/hosts").exists());
}
