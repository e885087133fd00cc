//! The local cloud's persistent records, one per scale set and instance.
//!
//! A record holds *desired* state (image, draining, boot) and its history. *Observed* state (phase,
//! health, connections) is never stored and is rediscovered after a restart. The rules for etags
//! and repeated operations are pure functions on the records.

use std::collections::VecDeque;
use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::guest::GuestCredentials;
use super::spec::{InstanceImage, LocalSetSpec};

/// Operation ids remembered per resource. A caller repeats a call within seconds, and each batch
/// makes three calls per instance, so 64 covers many rollouts.
pub const OPERATIONS_MAX: usize = 64;
/// Entries of history kept per instance.
pub const HISTORY_MAX: usize = 256;
/// Images per set that stay unpacked, so that a rollback needs no store.
const RECENT_IMAGES_MAX: usize = 5;

/// A number that changes with each accepted operation. Callers quote it in conditional requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Etag(pub u64);

impl Etag {
    /// The etag of a resource before its first operation. `number` is unique among all resources
    /// ever created here, so that a late call cannot match a new resource of the same name.
    #[must_use]
    pub fn initial(number: u32) -> Etag {
        Etag(u64::from(number) << 32)
    }

    /// The etag after one more accepted operation.
    #[must_use]
    pub fn next(self) -> Etag {
        Etag(self.0 + 1)
    }

    /// Whether the caller's condition holds; empty and `*` always do.
    #[must_use]
    pub fn matches(self, if_match: &str) -> bool {
        if_match.is_empty() || if_match == "*" || if_match == self.to_string()
    }
}

impl std::fmt::Display for Etag {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "\"{}\"", self.0)
    }
}

/// The newest operation ids that a resource accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecentOperations(VecDeque<String>);

impl RecentOperations {
    /// Whether this operation was accepted before.
    #[must_use]
    pub fn seen(&self, operation_id: &str) -> bool {
        self.0.iter().any(|o| o == operation_id)
    }

    /// Records an accepted operation, evicting the oldest if the list is full.
    pub fn accept(&mut self, operation_id: &str) {
        if self.0.len() == OPERATIONS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(operation_id.to_owned());
    }

    /// The ids, oldest first.
    pub fn iter(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(String::as_str)
    }
}

/// The stored record of a scale set.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SetRecord {
    /// The caller's settings.
    pub spec: LocalSetSpec,
    /// Changes with each accepted operation on the set.
    pub etag: Etag,
    /// The address that the balancer bound, stored so that a picked port stays the same.
    pub address: Option<SocketAddr>,
    /// Accepted operations.
    pub operations: RecentOperations,
    /// Deletion was accepted, and resumes after a restart.
    pub deleting: bool,
    /// The last images that its instances got, the newest first. Their layers stay unpacked.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub recent_images: Vec<InstanceImage>,
}

impl SetRecord {
    /// Notes that an instance gets this image. Returns false if that changes nothing.
    pub fn note_image(&mut self, image: &InstanceImage) -> bool {
        if self.recent_images.first() == Some(image) {
            return false;
        }
        self.recent_images.retain(|recent| recent != image);
        self.recent_images.insert(0, image.clone());
        self.recent_images.truncate(RECENT_IMAGES_MAX);
        true
    }
}

/// The kind of a history entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OperationKind {
    /// The instance was created.
    Create,
    /// Its root was replaced by another image.
    Reimage,
    /// Its root was re-created from the same image.
    Restart,
}

/// One accepted create, reimage or restart.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// The kind of operation.
    pub kind: OperationKind,
    /// The image's version it moved to.
    pub image_version: String,
    /// Unix milliseconds of acceptance.
    pub at_ms: u64,
    /// The caller's operation id.
    pub operation_id: String,
    /// The token that the caller supplied.
    pub caller_token: String,
    /// The boot that the operation requested.
    pub boot: u64,
    /// Milliseconds between the stop of the old root and the start of the new one.
    pub gap_ms: u64,
}

/// The stored record of an instance.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct InstanceRecord {
    /// Its set.
    pub set: String,
    /// Its id within the set.
    pub id: String,
    /// Changes with each accepted operation on it.
    pub etag: Etag,
    /// The desired image.
    pub image: InstanceImage,
    /// The desired boot number. Each create, reimage and restart increments it.
    pub boot: u64,
    /// Gets no new connections.
    pub draining: bool,
    /// Deletion was accepted, and resumes after a restart.
    pub deleting: bool,
    /// The port of its direct address, reused as long as it is free.
    pub direct_port: Option<u16>,
    /// A number unique among all instances ever created here. The instance's address is derived
    /// from it.
    pub number: u32,
    /// Reimages accepted.
    pub replaced_count: u32,
    /// The newest [`HISTORY_MAX`] entries, oldest first.
    pub history: VecDeque<HistoryEntry>,
    /// Accepted operations.
    pub operations: RecentOperations,
    /// What its current machine's guest daemon was given, if the image has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub guest: Option<GuestCredentials>,
    /// Its port, check, connections and memory limit. `None` while they are those of its set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec: Option<Box<LocalSetSpec>>,
}

/// The caller and time of a boot request.
#[derive(Clone, Debug)]
pub struct BootCaller {
    /// The operation's id.
    pub operation_id: String,
    /// The token that the caller supplied.
    pub token: String,
    /// The current time in Unix milliseconds.
    pub now_ms: u64,
}

impl InstanceRecord {
    /// A new instance on its first boot.
    #[must_use]
    pub fn new(
        set: &str,
        id: &str,
        number: u32,
        image: InstanceImage,
        caller: &BootCaller,
    ) -> InstanceRecord {
        let mut record = InstanceRecord {
            set: set.to_owned(),
            id: id.to_owned(),
            etag: Etag::initial(number),
            image,
            boot: 0,
            draining: false,
            deleting: false,
            direct_port: None,
            number,
            replaced_count: 0,
            history: VecDeque::new(),
            operations: RecentOperations::default(),
            guest: None,
            spec: None,
        };
        record.next_boot(OperationKind::Create, caller);
        record
    }

    /// Names what the last create or reimage made. A restart keeps it.
    #[must_use]
    pub fn machine(&self) -> String {
        format!("{}-{}", self.number, self.replaced_count)
    }

    /// Accepts a reimage.
    pub fn reimage(&mut self, image: InstanceImage, caller: &BootCaller) {
        self.image = image;
        self.replaced_count += 1;
        self.next_boot(OperationKind::Reimage, caller);
    }

    /// Accepts a restart.
    pub fn restart(&mut self, caller: &BootCaller) {
        self.next_boot(OperationKind::Restart, caller);
    }

    /// Accepts the start or the end of draining.
    pub fn set_draining(&mut self, draining: bool, operation_id: &str) {
        self.draining = draining;
        self.accept(operation_id);
    }

    /// Accepts the deletion.
    pub fn delete(&mut self, operation_id: &str) {
        self.deleting = true;
        self.accept(operation_id);
    }

    /// Records how long the instance had no serving root. Returns false if that boot is not in the
    /// history.
    pub fn record_gap(&mut self, boot: u64, gap_ms: u64) -> bool {
        match self.history.iter_mut().rev().find(|h| h.boot == boot) {
            Some(entry) if entry.gap_ms == 0 => {
                entry.gap_ms = gap_ms;
                true
            }
            _ => false,
        }
    }

    fn next_boot(&mut self, kind: OperationKind, caller: &BootCaller) {
        self.boot += 1;
        if self.history.len() == HISTORY_MAX {
            self.history.pop_front();
        }
        self.history.push_back(HistoryEntry {
            kind,
            image_version: self.image.version.clone(),
            at_ms: caller.now_ms,
            operation_id: caller.operation_id.clone(),
            caller_token: caller.token.clone(),
            boot: self.boot,
            gap_ms: 0,
        });
        self.accept(&caller.operation_id);
    }

    fn accept(&mut self, operation_id: &str) {
        self.etag = self.etag.next();
        self.operations.accept(operation_id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(version: &str) -> InstanceImage {
        InstanceImage {
            name: "web".into(),
            version: version.into(),
            layers: vec!["l0".into()],
            base_layers: 1,
        }
    }

    fn caller(id: &str) -> BootCaller {
        BootCaller {
            operation_id: id.into(),
            token: "t".into(),
            now_ms: 7,
        }
    }

    #[test]
    fn each_accepted_operation_changes_the_etag_and_only_boots_enter_the_history() {
        let mut record = InstanceRecord::new("web", "0", 0, image("1"), &caller("a"));
        let first = record.etag;
        record.set_draining(true, "b");
        assert!(!record.etag.matches(&first.to_string()));
        assert!(record.etag.matches("") && record.etag.matches("*"));
        record.reimage(image("2"), &caller("c"));
        let kinds: Vec<_> = record.history.iter().map(|h| (h.kind, h.boot)).collect();
        assert_eq!(
            kinds,
            [(OperationKind::Create, 1), (OperationKind::Reimage, 2)]
        );
        assert_eq!(record.replaced_count, 1);
    }

    #[test]
    fn a_set_remembers_its_last_five_images_and_a_rollback_renews_one() {
        let mut record = SetRecord {
            spec: LocalSetSpec::new("web", "web", None, 80),
            etag: Etag(0),
            address: None,
            operations: RecentOperations::default(),
            deleting: false,
            recent_images: Vec::new(),
        };
        for version in ["1", "2", "3", "4", "5", "1", "6"] {
            assert!(record.note_image(&image(version)));
        }
        assert!(!record.note_image(&image("6")));
        assert_eq!(record.recent_images, ["6", "1", "5", "4", "3"].map(image));
    }

    #[test]
    fn the_oldest_operation_is_forgotten_first() {
        let mut operations = RecentOperations::default();
        for n in 0..=OPERATIONS_MAX {
            operations.accept(&n.to_string());
        }
        assert!(!operations.seen("0"));
        assert!(operations.seen("1") && operations.seen(&OPERATIONS_MAX.to_string()));
    }
}
