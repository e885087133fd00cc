//! Polls fleet resources and shares the result among all callers.
//!
//! ```text
//! sets         listed per group, rarely (Azure allows 10 a minute)
//! interfaces   listed per group for all sets, with this worker's later writes applied
//! machines     VMs of the selected sets, with instance views (300 a minute per subscription)
//! members      a Uniform set with its VMs and their interfaces (10 a minute per set)
//! refresh      when the last listing is older than `every`, or than a change by this worker
//! ```
//!
//! Listings of the same resource are at least a tenth of `every` apart, regardless of the number of
//! changes. Callers that arrive during a listing share the next one.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use futures_util::future::{select, try_join_all, try_join3};
use oast_azure::compute::galleries::normalize_region;
use oast_azure::compute::interfaces::{self, NetworkInterface};
use oast_azure::compute::{instances, machines, sets};
use oast_azure::{ArmCall, ArmName, AzureClient, AzureError, GroupScope};
use oast_daemon::clock::SharedClock;
use serde_json::Value;
use tokio::sync::Notify;

use super::listing::{LIST, ListedIds, list_completely};
use super::machine::FleetMachine;
use super::record::SetTags;
use super::uniform::SetMembers;
use super::vm_model::VmModel;

/// Sets are listed less often, because they rarely change and Azure allows few such listings.
const SETS_EVERY: u32 = 2;
/// Listings are at least `every` divided by this apart.
const NEAREST: u32 = 10;
/// A canary's set is listed this many times as often while its VM is expected to start.
const EXPECTED_SPEEDUP: u32 = 5;
/// When a new VM is expected to start, in seconds after its request. Recordings have 38 to 90.
const EXPECTED_START: std::ops::Range<u64> = 35..95;

/// One of the farm's scale sets, with its VMs.
#[derive(Clone, Debug)]
pub(super) struct ObservedSet {
    pub(super) name: ArmName,
    pub(super) region: String,
    pub(super) etag: String,
    pub(super) tags: BTreeMap<String, String>,
    pub(super) record: SetTags,
    /// Meaningful for Uniform sets only.
    pub(super) model: Arc<VmModel>,
    pub(super) machines: Arc<Vec<FleetMachine>>,
}

impl ObservedSet {
    pub(super) fn of(body: &Value) -> Option<ObservedSet> {
        let tags = body.get("tags")?.as_object()?.iter();
        let tags =
            tags.filter_map(|(name, value)| Some((name.clone(), value.as_str()?.to_owned())));
        let tags: BTreeMap<String, String> = tags.collect();
        Some(ObservedSet {
            name: ArmName::new(body.get("name")?.as_str()?).ok()?,
            region: normalize_region(body.get("location")?.as_str()?),
            etag: body
                .get("etag")
                .and_then(Value::as_str)
                .unwrap_or_default()
                .to_owned(),
            record: SetTags::read(&tags)?,
            model: Arc::new(VmModel::of(body)),
            tags,
            machines: Arc::default(),
        })
    }

    /// All VMs of an instance, newest first. An older one that is being removed may follow.
    pub(super) fn machines_of(&self, id: &str) -> impl Iterator<Item = &FleetMachine> {
        self.machines
            .iter()
            .filter(move |machine| machine.slot == id)
    }

    /// The instance's current VM.
    pub(super) fn machine(&self, id: &str) -> Option<&FleetMachine> {
        self.machines_of(id).next()
    }

    /// The VMs that `new` has replaced and that are not being deleted yet. There are none until
    /// Azure has provisioned it.
    pub(super) fn superseded_by<'s>(
        &'s self,
        new: &'s FleetMachine,
    ) -> impl Iterator<Item = &'s FleetMachine> {
        let replaced = move |old: &&FleetMachine| {
            new.is_provisioned() && !old.is_leaving() && old.is_replaced_by(new)
        };
        self.machines_of(&new.slot).filter(replaced)
    }

    /// The current VM of each instance.
    pub(super) fn newest(&self) -> impl Iterator<Item = &FleetMachine> {
        let mut before: Option<&str> = None;
        self.machines.iter().filter(move |machine| {
            let first = before != Some(machine.slot.as_str());
            before = Some(&machine.slot);
            first
        })
    }
}

/// Selects the sets to observe.
#[derive(Clone, Copy, Debug)]
pub(super) enum SetSelector<'a> {
    /// All sets of a fleet.
    Fleet(&'a str),
    /// One set, by name.
    Set(&'a str),
}

impl SetSelector<'_> {
    fn matches(self, set: &ObservedSet) -> bool {
        match self {
            SetSelector::Fleet(name) => set.record.fleet == name,
            SetSelector::Set(name) => set.name.as_str() == name,
        }
    }
}

/// The selected sets at one point in time.
#[derive(Debug)]
pub(super) struct InventorySnapshot {
    pub(super) sets: Vec<ObservedSet>,
}

impl InventorySnapshot {
    pub(super) fn set(&self, name: &str) -> Option<&ObservedSet> {
        self.sets.iter().find(|set| set.name.as_str() == name)
    }
}

#[derive(Debug, Default)]
struct RefreshMarks {
    /// Interface listings older than this are stale because of a concurrent change.
    doubted: Duration,
    /// When this worker last changed each set.
    changed: BTreeMap<String, Duration>,
    sets_changed: bool,
    /// When this worker last requested a VM from a fast copy in each set.
    canaries: BTreeMap<String, Duration>,
}

/// The result of a listing, and the time when the listing started.
#[derive(Clone, Debug)]
struct TimedListing<T> {
    began: Duration,
    found: Arc<T>,
    ids: ListedIds,
}

/// Returns the listing if it started at `since` or later.
fn fresh_listing<T>(listing: Option<&TimedListing<T>>, since: Duration) -> Option<Arc<T>> {
    let listing = listing.filter(|listing| listing.began >= since)?;
    Some(listing.found.clone())
}

/// The latest listing of a resource. Locked while a new listing is in progress.
type CachedListing<T> = tokio::sync::Mutex<Option<TimedListing<T>>>;

/// Network interfaces, keyed by VM.
type MachineInterfaces = BTreeMap<String, NetworkInterface>;

/// Caches the latest listings and tracks when they need a refresh.
#[derive(Debug)]
pub(super) struct InventoryCache {
    azure: AzureClient,
    scope: GroupScope,
    clock: SharedClock,
    every: Duration,
    sets: CachedListing<Vec<ObservedSet>>,
    interfaces: CachedListing<MachineInterfaces>,
    machines: Mutex<BTreeMap<String, Arc<CachedListing<Vec<FleetMachine>>>>>,
    members: Mutex<BTreeMap<String, Arc<CachedListing<SetMembers>>>>,
    marks: Mutex<RefreshMarks>,
    nudge: Notify,
}

fn lock_ignoring_poison<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing under these locks panics.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl InventoryCache {
    pub(super) fn new(
        azure: AzureClient,
        scope: GroupScope,
        clock: SharedClock,
        every: Duration,
    ) -> InventoryCache {
        InventoryCache {
            azure,
            scope,
            clock,
            every,
            sets: CachedListing::default(),
            interfaces: CachedListing::default(),
            machines: Mutex::default(),
            members: Mutex::default(),
            marks: Mutex::default(),
            nudge: Notify::new(),
        }
    }

    /// Notifies watchers that this worker changed a scale set.
    pub(super) fn notify_changed(&self, set: &str) {
        let now = self.clock.monotonic();
        lock_ignoring_poison(&self.marks)
            .changed
            .insert(set.to_owned(), now);
        self.nudge.notify_waiters();
    }

    /// Records that this worker created, changed or deleted a set.
    pub(super) fn notify_set_changed(&self, set: &str) {
        lock_ignoring_poison(&self.marks).sets_changed = true;
        self.notify_changed(set);
    }

    /// Records the request of a VM from a fast copy. Such VMs are few, so watching them closely
    /// stays within the limit on listings.
    pub(super) fn expect_machine(&self, set: &str) {
        let now = self.clock.monotonic();
        lock_ignoring_poison(&self.marks)
            .canaries
            .insert(set.to_owned(), now);
    }

    /// The shorter polling interval that applies while a VM of these sets is expected to start.
    pub(super) fn expected_interval<'a>(
        &self,
        sets: impl Iterator<Item = &'a str>,
    ) -> Option<Duration> {
        let now = self.clock.monotonic();
        let marks = lock_ignoring_poison(&self.marks);
        let mut requests = sets.filter_map(|set| marks.canaries.get(set));
        let is_due = requests.any(|at| EXPECTED_START.contains(&now.saturating_sub(*at).as_secs()));
        is_due.then(|| self.every / EXPECTED_SPEEDUP)
    }

    /// The time after which a listing of these sets must have started.
    pub(super) fn due<'a>(&self, sets: impl Iterator<Item = &'a str> + Clone) -> Duration {
        let now = self.clock.monotonic();
        let every = self.expected_interval(sets.clone()).unwrap_or(self.every);
        let marks = lock_ignoring_poison(&self.marks);
        let changed = sets.filter_map(|set| marks.changed.get(set).copied()).max();
        changed.unwrap_or_default().max(now.saturating_sub(every))
    }

    /// Sleeps for the given time, or until this worker changes a set.
    pub(super) async fn pause(&self, least: Duration) {
        let changed = std::pin::pin!(self.nudge.notified());
        select(self.clock.sleep(least), changed).await;
    }

    /// Returns the selected sets, with VMs observed at `since` or later. For the VMs of Uniform
    /// sets, use [`InventoryCache::members`].
    pub(super) async fn snapshot_since(
        &self,
        since: Duration,
        of: SetSelector<'_>,
    ) -> Result<InventorySnapshot, AzureError> {
        let sets = self.sets().await?;
        let selected_sets = sets.iter().filter(|set| of.matches(set)).cloned();
        let looks = selected_sets.map(|mut set| async {
            if !set.record.is_uniform() {
                set.machines = self.machines(&set.name, since).await?;
            }
            Ok(set)
        });
        let sets = try_join_all(looks).await?;
        Ok(InventorySnapshot { sets })
    }

    /// Waits for the minimum interval between listings.
    async fn throttle_listing<T>(&self, before: Option<&TimedListing<T>>) {
        if let Some(before) = before {
            let free = before.began + self.every / NEAREST;
            let now = self.clock.monotonic();
            self.clock.sleep(free.saturating_sub(now)).await;
        }
    }

    async fn list<T>(
        &self,
        call: &ArmCall,
        before: Option<&TimedListing<T>>,
    ) -> Result<(Vec<Value>, ListedIds), AzureError> {
        list_completely(&self.azure, call, before.map(|before| &before.ids)).await
    }

    pub(super) async fn sets(&self) -> Result<Arc<Vec<ObservedSet>>, AzureError> {
        let mut newest = self.sets.lock().await;
        let now = self.clock.monotonic();
        let changed = std::mem::take(&mut lock_ignoring_poison(&self.marks).sets_changed);
        if let Some(listing) = newest.as_ref()
            && !changed
            && listing.began + self.every * SETS_EVERY > now
        {
            return Ok(listing.found.clone());
        }
        let before = newest.take();
        self.throttle_listing(before.as_ref()).await;
        // The cache stays empty until the listing succeeds, so that an error here cannot hide a
        // change.
        let began = self.clock.monotonic();
        let (listing, ids) = self
            .list(&sets::list(&self.scope)?, before.as_ref())
            .await?;
        let observed_sets: Arc<Vec<ObservedSet>> =
            Arc::new(listing.iter().filter_map(ObservedSet::of).collect());
        *newest = Some(TimedListing {
            began,
            ids,
            found: observed_sets.clone(),
        });
        let is_there = |name: &String| observed_sets.iter().any(|set| set.name.as_str() == name);
        lock_ignoring_poison(&self.machines).retain(|name, _| is_there(name));
        lock_ignoring_poison(&self.members).retain(|name, _| is_there(name));
        lock_ignoring_poison(&self.marks)
            .changed
            .retain(|name, _| is_there(name));
        lock_ignoring_poison(&self.marks)
            .canaries
            .retain(|name, _| is_there(name));
        Ok(observed_sets)
    }

    /// A set's record from the latest listing.
    pub(super) async fn set(&self, name: &str) -> Result<Option<ObservedSet>, AzureError> {
        let sets = self.sets().await?;
        Ok(sets.iter().find(|set| set.name.as_str() == name).cloned())
    }

    /// The latest observation of a set, with this worker's later writes applied. None if the set
    /// has not been observed yet.
    pub(super) async fn cached_set(&self, name: &str) -> Option<ObservedSet> {
        let sets = self.sets().await.ok()?;
        let mut set = sets.iter().find(|set| set.name.as_str() == name)?.clone();
        let newest = lock_ignoring_poison(&self.machines).get(name)?.clone();
        set.machines = newest.lock().await.as_ref()?.found.clone();
        Some(set)
    }

    /// Records this worker's write to a VM's interface. `interface` is the new state, or None if
    /// Azure did not return it.
    pub(super) async fn record_interface_write(
        &self,
        set: &str,
        name: &ArmName,
        interface: Option<NetworkInterface>,
    ) {
        let id = interface.as_ref().and_then(NetworkInterface::machine);
        let (Some(id), Some(interface)) = (id.map(str::to_ascii_lowercase), &interface) else {
            return self.invalidate_interfaces();
        };
        if let Some(listing) = self.interfaces.lock().await.as_mut() {
            Arc::make_mut(&mut listing.found).insert(id, interface.clone());
        }
        let machines = lock_ignoring_poison(&self.machines).get(set).cloned();
        let Some(machines) = machines else { return };
        if let Some(listing) = machines.lock().await.as_mut() {
            let all = Arc::make_mut(&mut listing.found);
            if let Some(machine) = all.iter_mut().find(|machine| machine.name == *name) {
                machine.interface = Some(interface.clone());
            }
        }
    }

    /// Marks the cached network interfaces as stale, so that the next poll reloads them.
    pub(super) fn invalidate_interfaces(&self) {
        lock_ignoring_poison(&self.marks).doubted = self.clock.monotonic();
    }

    /// The members of a Uniform set, observed at `since` or later.
    pub(super) async fn members(
        &self,
        set: &ArmName,
        since: Duration,
    ) -> Result<Arc<SetMembers>, AzureError> {
        let newest = lock_ignoring_poison(&self.members)
            .entry(set.to_string())
            .or_default()
            .clone();
        let mut newest = newest.lock().await;
        if let Some(set_members) = fresh_listing(newest.as_ref(), since) {
            return Ok(set_members);
        }
        self.throttle_listing(newest.as_ref()).await;
        let began = self.clock.monotonic();
        let (azure, scope) = (&self.azure, &self.scope);
        let (body, machines, interfaces) = (
            sets::get_with_user_data(scope, set)?,
            instances::list(scope, set)?,
            interfaces::of_set(scope, set),
        );
        let (body, (machines, ids), interfaces) = try_join3(
            azure.read(&body, LIST),
            self.list(&machines, newest.as_ref()),
            azure.list(&interfaces, LIST),
        )
        .await?;
        let before = newest.as_ref().map(|listing| &*listing.found);
        let set_members = Arc::new(SetMembers::of(&body, &machines, interfaces, before)?);
        *newest = Some(TimedListing {
            began,
            ids,
            found: set_members.clone(),
        });
        Ok(set_members)
    }

    async fn machines(
        &self,
        set: &ArmName,
        since: Duration,
    ) -> Result<Arc<Vec<FleetMachine>>, AzureError> {
        let newest = lock_ignoring_poison(&self.machines)
            .entry(set.to_string())
            .or_default()
            .clone();
        let mut newest = newest.lock().await;
        if let Some(fleet_machines) = fresh_listing(newest.as_ref(), since) {
            return Ok(fleet_machines);
        }
        self.throttle_listing(newest.as_ref()).await;
        let began = self.clock.monotonic();
        let call = machines::in_set(&self.scope, set)?;
        let (listing, ids) = self.list(&call, newest.as_ref()).await?;
        // Updates are conditional on the version read, so a stale list at worst causes a rejection.
        let doubted = lock_ignoring_poison(&self.marks).doubted;
        let usable = doubted.max(began.saturating_sub(self.every));
        let read = |interfaces: &MachineInterfaces| -> Vec<FleetMachine> {
            let read = |body| FleetMachine::of(body, interfaces);
            listing.iter().filter_map(read).collect()
        };
        let mut fleet_machines = read(&*self.interfaces(usable).await?);
        if fleet_machines.iter().any(FleetMachine::lacks_interface) {
            fleet_machines = read(&*self.interfaces(began).await?);
        }
        fleet_machines.sort_by_key(FleetMachine::sort_key);
        let fleet_machines = Arc::new(fleet_machines);
        *newest = Some(TimedListing {
            began,
            ids,
            found: fleet_machines.clone(),
        });
        Ok(fleet_machines)
    }

    /// All interfaces, observed at `since` or later, with this worker's later writes applied.
    async fn interfaces(&self, since: Duration) -> Result<Arc<MachineInterfaces>, AzureError> {
        let mut newest = self.interfaces.lock().await;
        if let Some(machine_interfaces) = fresh_listing(newest.as_ref(), since) {
            return Ok(machine_interfaces);
        }
        self.throttle_listing(newest.as_ref()).await;
        let began = self.clock.monotonic();
        let call = interfaces::list(&self.scope);
        let (listing, ids) = self.list(&call, newest.as_ref()).await?;
        let owned = listing.into_iter().filter_map(NetworkInterface::of);
        let owned = owned.filter_map(|one| Some((one.machine()?.to_ascii_lowercase(), one)));
        let machine_interfaces: Arc<MachineInterfaces> = Arc::new(owned.collect());
        *newest = Some(TimedListing {
            began,
            ids,
            found: machine_interfaces.clone(),
        });
        Ok(machine_interfaces)
    }
}
