//! The task that owns the local cloud's state and handles all calls and events in sequence.
//!
//! ```text
//! api ----call----> .-------.  goal   .--------. boots
//!                   | owner | ------> | driver | ------> runtime
//! health -verdict-> |       | <------ '--------'
//! drain --done----> '-------'  report
//!                       | save and sync the record, then update memory, then respond
//!                       v
//!                  watch queue of views
//! ```
//!
//! A call is checked against the record (known operation ID, etag, state), and the changed record
//! is made durable. Only then is memory updated and the response sent. Slow work (boots, draining)
//! runs in separate tasks that report back. Durable files are written off the async threads, one at
//! a time; the owner waits for each write to preserve ordering.

use std::collections::BTreeMap;
use std::sync::Arc;

use oast_daemon::clock::{Clock, SharedClock};
use oast_daemon::task::TaskRegistry;
use oast_http::permit::AddressPermits;
use tokio::sync::{mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::caddy::examine::{DomainFindings, domain_obstacles, examine_domains};
use super::caddy::{CaddyConfig, CaddyState, DomainRoutes, spawn_caddy_task};
use super::driver::{DriverReport, InstanceKey};
use super::examine::{self, SetObstacle};
use super::guest::GuestCredentials;
use super::health::HealthVerdict;
use super::record::{BootCaller, Etag, InstanceRecord, RecentOperations, SetRecord};
use super::runtime::{BootError, InstanceRuntime};
use super::spec::{self, InstanceImage, InvalidSpec, LocalSetSpec};
use super::store::{CloudStore, CloudStoreError, SpentIds};
use super::view::{LocalInstanceView, SetView};

mod balance;
mod domains;
mod instance;
mod set;

use balance::LoadBalancers;
use instance::CloudInstance;
use set::CloudSet;

/// The capacity of the owner's queue of calls and events. Callers wait when it is full.
const QUEUE: usize = 256;

/// What the operator decides for all sets.
#[derive(Debug)]
pub struct OperatorSettings {
    /// The addresses that sets may use.
    pub permits: AddressPermits,
    /// What each instance may write, in bytes.
    pub instance_disk: Option<u64>,
    /// The Caddy that serves domains.
    pub caddy: Option<CaddyConfig>,
}

/// Why a call was not accepted.
#[derive(Debug, thiserror::Error)]
pub enum CloudError {
    /// There is no such set or instance.
    #[error("{0} does not exist")]
    NotFound(String),
    /// It existed, and was deleted after this operation was accepted.
    #[error("{0} was deleted after this operation was accepted")]
    Gone(String),
    /// Another operation already created the resource.
    #[error("{0} already exists")]
    Exists(String),
    /// The resource changed since the caller read it.
    #[error("{what} now has etag {current}; read it again before retrying")]
    Etag {
        /// The resource.
        what: String,
        /// Its current etag.
        current: Etag,
    },
    /// The request is invalid.
    #[error("invalid request: {0}")]
    Invalid(#[from] InvalidSpec),
    /// A limit is reached.
    #[error("{0}")]
    Quota(String),
    /// It is being deleted.
    #[error("{0} is being deleted")]
    Deleting(String),
    /// The balancer's address is unavailable.
    #[error(transparent)]
    Listen(#[from] super::balancer::BalancerBindError),
    /// An address is used in another fleet.
    #[error("{0}")]
    Conflict(String),
    /// The record could not be made durable; nothing was changed.
    #[error("the change could not be saved, so it was not applied")]
    Store(#[from] CloudStoreError),
    /// The image is unavailable.
    #[error(transparent)]
    Boot(#[from] BootError),
    /// The cloud is stopping.
    #[error("the local cloud is stopping")]
    Stopping,
}

/// The action requested on one instance.
#[derive(Clone, Debug)]
pub enum InstanceAction {
    /// Creates the instance.
    Create {
        /// The image, or `None` to use the set's model.
        image: Option<InstanceImage>,
        /// Whether the instance gets no connections until it is undrained.
        held: bool,
        /// The identity document for its guest daemon, if the image has one.
        identity: Option<String>,
        /// See [`InstanceRecord::spec`].
        spec: Option<Box<LocalSetSpec>>,
    },
    /// Replace its root.
    Reimage {
        /// The new image.
        image: InstanceImage,
        /// The identity document for its guest daemon, if the image has one.
        identity: Option<String>,
        /// See [`InstanceRecord::spec`].
        spec: Option<Box<LocalSetSpec>>,
    },
    /// Reboot the instance from its current image.
    Restart,
    /// Give it no new connections.
    Drain,
    /// Give it connections again.
    Undrain,
    /// Remove it.
    Delete,
}

/// One call about one instance.
#[derive(Clone, Debug)]
pub struct InstanceCall {
    /// Makes the call idempotent.
    pub operation_id: String,
    /// Kept in the history, never checked.
    pub caller_token: String,
    /// The set.
    pub set: String,
    /// The instance.
    pub id: String,
    /// The etag that the caller expects; empty matches any.
    pub if_match: String,
    /// The requested action.
    pub action: InstanceAction,
}

type ReplySender<T> = oneshot::Sender<Result<T, CloudError>>;

enum CloudEvent {
    ExamineAddress {
        spec: Box<LocalSetSpec>,
        answer: ReplySender<Option<SetObstacle>>,
    },
    PutSet {
        operation_id: String,
        if_match: String,
        spec: Box<LocalSetSpec>,
        answer: ReplySender<(SetView, bool)>,
    },
    DeleteSet {
        operation_id: String,
        if_match: String,
        set: String,
        answer: ReplySender<()>,
    },
    Instance {
        call: Box<InstanceCall>,
        answer: ReplySender<LocalInstanceView>,
    },
    Sets {
        answer: ReplySender<Vec<SetView>>,
    },
    Watch {
        set: String,
        answer: ReplySender<watch::Receiver<Arc<SetView>>>,
    },
}

/// A handle to the owner task. Clones refer to the same cloud.
#[derive(Clone, Debug)]
pub struct CloudHandle {
    events: mpsc::Sender<CloudEvent>,
    runtime: Arc<dyn InstanceRuntime>,
    permits: Arc<AddressPermits>,
    caddy: Option<watch::Receiver<CaddyState>>,
}

impl std::fmt::Debug for CloudEvent {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("Event")
    }
}

impl CloudHandle {
    /// Creates a set or updates its settings. Returns true if it was created.
    ///
    /// # Errors
    /// See [`CloudError`].
    pub async fn put_set(
        &self,
        operation_id: String,
        if_match: String,
        spec: LocalSetSpec,
    ) -> Result<(SetView, bool), CloudError> {
        let spec = Box::new(spec);
        self.send_request(|answer| CloudEvent::PutSet {
            operation_id,
            if_match,
            spec,
            answer,
        })
        .await
    }

    /// Deletes a set and its instances. Deleting a missing set succeeds.
    ///
    /// # Errors
    /// See [`CloudError`].
    pub async fn delete_set(
        &self,
        operation_id: String,
        if_match: String,
        set: String,
    ) -> Result<(), CloudError> {
        self.send_request(|answer| CloudEvent::DeleteSet {
            operation_id,
            if_match,
            set,
            answer,
        })
        .await
    }

    /// Applies one action to one instance. A deletion returns the instance while it is being
    /// deleted.
    ///
    /// # Errors
    /// See [`CloudError`]. Deleting a missing instance returns [`CloudError::NotFound`].
    pub async fn instance(&self, call: InstanceCall) -> Result<LocalInstanceView, CloudError> {
        let call = Box::new(call);
        self.send_request(|answer| CloudEvent::Instance { call, answer })
            .await
    }

    /// All sets.
    ///
    /// # Errors
    /// The cloud is stopping.
    pub async fn sets(&self) -> Result<Vec<SetView>, CloudError> {
        self.send_request(|answer| CloudEvent::Sets { answer })
            .await
    }

    /// One set.
    ///
    /// # Errors
    /// It does not exist, or the cloud is stopping.
    pub async fn set(&self, name: &str) -> Result<SetView, CloudError> {
        let set_view = self.sets().await?.into_iter().find(|s| s.spec.name == name);
        set_view.ok_or_else(|| CloudError::NotFound(format!("set {name}")))
    }

    /// A watch channel that holds the newest view of a set and closes when the set is deleted.
    ///
    /// # Errors
    /// It does not exist, or the cloud is stopping.
    pub async fn watch(&self, set: String) -> Result<watch::Receiver<Arc<SetView>>, CloudError> {
        self.send_request(|answer| CloudEvent::Watch { set, answer })
            .await
    }

    /// Unpacks an image's layers.
    ///
    /// # Errors
    /// A layer is unavailable.
    pub async fn prefetch(&self, image: &InstanceImage) -> Result<(), CloudError> {
        image.validate()?;
        Ok(self.runtime.prefetch(image).await?)
    }

    /// What this cloud would not permit or cannot provide of a set.
    #[must_use]
    pub fn examine(&self, spec: &LocalSetSpec) -> Vec<SetObstacle> {
        let memory_problem = self.runtime.memory_problem();
        let mut found = examine::set_obstacles(&self.permits, spec, memory_problem.as_deref());
        found.extend(domain_obstacles(self.caddy_state().as_ref(), &spec.domains));
        found
    }

    /// Why a set's domains do not answer as it declares them.
    pub async fn examine_domains(&self, spec: &LocalSetSpec, clock: &dyn Clock) -> DomainFindings {
        let Some(caddy) = self.caddy_state() else {
            return DomainFindings::default();
        };
        let set = self.set(&spec.name).await.ok();
        let current = set.as_ref().map(|set| set.spec.domains.as_slice());
        examine_domains(&caddy, &spec.domains, current, clock).await
    }

    fn caddy_state(&self) -> Option<CaddyState> {
        self.caddy.as_ref().map(|state| state.borrow().clone())
    }

    /// Why no image with the guest daemon can run in this cloud.
    #[must_use]
    pub fn daemon_obstacle(&self) -> Option<SetObstacle> {
        self.runtime
            .init_obstacle()
            .as_ref()
            .map(examine::of_daemon)
    }

    /// Why a set could not listen now, or serves only here. The owner task tries the address, so the
    /// trial never collides with a balancer that is starting.
    ///
    /// # Errors
    /// The cloud is stopping.
    pub async fn address_obstacle(
        &self,
        spec: LocalSetSpec,
    ) -> Result<Option<SetObstacle>, CloudError> {
        let spec = Box::new(spec);
        self.send_request(|answer| CloudEvent::ExamineAddress { spec, answer })
            .await
    }

    async fn send_request<T>(
        &self,
        event: impl FnOnce(ReplySender<T>) -> CloudEvent,
    ) -> Result<T, CloudError> {
        let (answer, wait) = oneshot::channel();
        self.events
            .send(event(answer))
            .await
            .map_err(|_| CloudError::Stopping)?;
        wait.await.map_err(|_| CloudError::Stopping)?
    }
}

/// State shared by the parts of the owner task.
#[derive(Clone, Debug)]
struct CloudContext {
    store: CloudStore,
    runtime: Arc<dyn InstanceRuntime>,
    permits: Arc<AddressPermits>,
    instance_disk: Option<u64>,
    clock: SharedClock,
    tasks: TaskRegistry,
    stop: CancellationToken,
    reports: mpsc::Sender<(InstanceKey, DriverReport)>,
    verdicts: mpsc::Sender<(String, HealthVerdict)>,
    drains: mpsc::Sender<DrainResult>,
}

impl CloudContext {
    /// Runs one durable write off the async threads.
    async fn save(
        &self,
        write: impl FnOnce(&CloudStore) -> Result<(), CloudStoreError> + Send + 'static,
    ) -> Result<(), CloudError> {
        let store = self.store.clone();
        let result = self
            .tasks
            .blocking("save record", move || write(&store))
            .await;
        // A panic in the write is a bug that was logged; nothing is known to be durable.
        Ok(result.map_err(|_| CloudError::Stopping)??)
    }
}

/// A completed drain.
#[derive(Debug)]
struct DrainResult {
    set: String,
    id: String,
    drain: u64,
}

/// The task that owns the cloud's state.
#[derive(Debug)]
pub struct LocalCloud {
    shared: CloudContext,
    sets: BTreeMap<String, CloudSet>,
    balancers: LoadBalancers,
    routes: watch::Sender<DomainRoutes>,
    spent: SpentIds,
    events: mpsc::Receiver<CloudEvent>,
    reports: mpsc::Receiver<(InstanceKey, DriverReport)>,
    verdicts: mpsc::Receiver<(String, HealthVerdict)>,
    drains: mpsc::Receiver<DrainResult>,
}

impl LocalCloud {
    /// Loads the durable state, listens, and starts every instance that should run.
    ///
    /// # Errors
    /// A record cannot be read. An address in use is not an error: the set reports it, and binding
    /// is retried.
    pub async fn start(
        store: CloudStore,
        runtime: Arc<dyn InstanceRuntime>,
        settings: OperatorSettings,
        clock: SharedClock,
        tasks: TaskRegistry,
    ) -> Result<(CloudHandle, LocalCloud), CloudError> {
        let (events_to, events) = mpsc::channel(QUEUE);
        let (reports_to, reports) = mpsc::channel(QUEUE);
        let (verdicts_to, verdicts) = mpsc::channel(QUEUE);
        let (drains_to, drains) = mpsc::channel(QUEUE);
        let permits = Arc::new(settings.permits);
        let shared = CloudContext {
            permits: Arc::clone(&permits),
            instance_disk: settings.instance_disk,
            store,
            runtime: Arc::clone(&runtime),
            clock,
            stop: tasks.cancelled().child_token(),
            tasks,
            reports: reports_to,
            verdicts: verdicts_to,
            drains: drains_to,
        };
        let store = shared.store.clone();
        let loaded = shared
            .tasks
            .blocking("load records", move || store.load())
            .await;
        let loaded = loaded.map_err(|_| CloudError::Stopping)??;
        let mut cloud = LocalCloud {
            balancers: LoadBalancers::new(
                shared.clock.clone(),
                shared.tasks.clone(),
                shared.stop.clone(),
                Arc::clone(&permits),
            ),
            shared,
            sets: BTreeMap::new(),
            routes: watch::Sender::default(),
            spent: loaded.spent,
            events,
            reports,
            verdicts,
            drains,
        };
        for record in loaded.sets {
            let name = record.spec.name.clone();
            let set = CloudSet::load(record, &mut cloud.balancers).await;
            cloud.sets.insert(name, set);
        }
        for record in loaded.instances {
            let Some(set) = cloud.sets.get_mut(&record.set) else {
                continue;
            };
            let instance = CloudInstance::start(&cloud.shared, set, record).await;
            set.instances.insert(instance.record.id.clone(), instance);
        }
        for set in cloud.sets.values() {
            set.publish();
        }
        cloud.sweep_deleted_sets().await?;
        cloud.publish_routes();
        let (routes, shared) = (cloud.routes.subscribe(), &cloud.shared);
        let follow = |config| spawn_caddy_task(config, routes, shared.clock.clone(), &shared.tasks);
        Ok((
            CloudHandle {
                caddy: settings.caddy.map(follow),
                events: events_to,
                runtime,
                permits,
            },
            cloud,
        ))
    }

    /// Handles calls and events until the process stops.
    pub async fn run(mut self) {
        let mut retry_listen = self.shared.clock.sleep(balance::RETRY);
        loop {
            let stop = self.shared.stop.clone();
            tokio::select! {
                // Check for shutdown first, then reports, so that responses are as fresh as
                // possible.
                biased;
                () = stop.cancelled() => break,
                Some((identity, report)) = self.reports.recv() => self.on_report(&identity, report).await,
                Some((set, verdict)) = self.verdicts.recv() => self.on_verdict(&set, verdict),
                Some(drained) = self.drains.recv() => self.on_drained(&drained),
                event = self.events.recv() => match event {
                    Some(event) => self.on_event(event).await,
                    None => break,
                },
                () = &mut retry_listen => {
                    self.retry_listen().await;
                    retry_listen = self.shared.clock.sleep(balance::RETRY);
                }
            }
            self.publish_routes();
        }
        // Drivers stop their instances on the same token, and the task registry waits for them.
        self.shared.stop.cancel();
    }

    async fn on_event(&mut self, event: CloudEvent) {
        // An accepted call takes effect even if its caller has disconnected.
        match event {
            CloudEvent::PutSet {
                operation_id,
                if_match,
                spec,
                answer,
            } => {
                let name = spec.name.clone();
                let mut result = self.put_set(&operation_id, &if_match, *spec).await;
                if result.is_ok() {
                    result = self.release_domains(&name).await.and(result);
                }
                let _ = answer.send(result);
            }
            CloudEvent::DeleteSet {
                operation_id,
                if_match,
                set,
                answer,
            } => {
                let _ = answer.send(self.delete_set(&operation_id, &if_match, &set).await);
            }
            CloudEvent::Instance { call, answer } => {
                let _ = answer.send(self.instance(*call).await);
            }
            CloudEvent::ExamineAddress { spec, answer } => {
                let taken = self.balancers.address_obstacle(&spec).await;
                let instance = self
                    .sets
                    .get(&spec.name)
                    .and_then(|set| set.instances.values().next());
                let hidden = || {
                    instance?
                        .backend
                        .loopback_port()
                        .map(examine::of_loopback_port)
                };
                let _ = answer.send(Ok(taken.or_else(hidden)));
            }
            CloudEvent::Sets { answer } => {
                let _ = answer.send(Ok(self.sets.values().map(CloudSet::view).collect()));
            }
            CloudEvent::Watch { set, answer } => {
                let subscription = self.sets.get(&set).map(CloudSet::subscribe);
                let _ = answer
                    .send(subscription.ok_or_else(|| CloudError::NotFound(format!("set {set}"))));
            }
        }
    }

    async fn put_set(
        &mut self,
        operation_id: &str,
        if_match: &str,
        mut spec: LocalSetSpec,
    ) -> Result<(SetView, bool), CloudError> {
        validate_operation_id(operation_id)?;
        spec.validate()?;
        let what = format!("set {}", spec.name);
        let Some(set) = self.sets.get_mut(&spec.name) else {
            if self.spent.seen(operation_id) {
                return Err(CloudError::Gone(what));
            }
            if !if_match.is_empty() {
                return Err(CloudError::NotFound(what));
            }
            let slot = self.balancers.acquire(&spec).await?;
            let number = self.spent.allocate_number();
            let mut record = SetRecord {
                etag: Etag::initial(number).next(),
                address: slot.as_ref().map(|slot| slot.address),
                operations: RecentOperations::default(),
                deleting: false,
                recent_images: Vec::new(),
                spec,
            };
            record.operations.accept(operation_id);
            let (spent, saved) = (self.spent.clone(), record.clone());
            let save = move |s: &CloudStore| {
                s.save_spent(&spent)?;
                s.save_set(&saved)
            };
            if let Err(err) = self.shared.save(save).await {
                if let Some(slot) = slot {
                    self.balancers.release(slot);
                }
                return Err(err);
            }
            let name = record.spec.name.clone();
            let set = CloudSet::new(record, slot.ok_or_else(String::new));
            let view = set.view();
            set.publish();
            tracing::info!(set = %name, address = ?view.address, "Scale set created.");
            self.sets.insert(name, set);
            return Ok((view, true));
        };
        if set.record.operations.seen(operation_id) {
            return Ok((set.view(), false));
        }
        set.ensure_not_deleting()?;
        check_etag(&what, set.record.etag, if_match)?;
        // Refusing the call would stop repairs and rollbacks too. The examination reports it.
        let is_forbidden = |address| !self.shared.permits.allows_listener(address);
        if spec.listen.is_some_and(is_forbidden) {
            spec.listen = set.record.spec.listen;
            spec.domains.retain(|_| spec.listen.is_some());
        }
        set.keep_instance_specs(&self.shared).await?;
        let must_move = set.must_move(&spec);
        let slot = if must_move {
            self.balancers.acquire(&spec).await?
        } else {
            None
        };
        let mut record = SetRecord {
            spec,
            ..set.record.clone()
        };
        record.etag = record.etag.next();
        record.operations.accept(operation_id);
        if must_move {
            record.address = slot.as_ref().map(|slot| slot.address);
        }
        let saved = record.clone();
        if let Err(err) = self.shared.save(move |s| s.save_set(&saved)).await {
            if let Some(slot) = slot {
                self.balancers.release(slot);
            }
            return Err(err);
        }
        set.adopt(record, slot, &mut self.balancers);
        set.publish();
        Ok((set.view(), false))
    }

    async fn delete_set(
        &mut self,
        operation_id: &str,
        if_match: &str,
        name: &str,
    ) -> Result<(), CloudError> {
        validate_operation_id(operation_id)?;
        let Some(set) = self.sets.get_mut(name) else {
            return Ok(());
        };
        if set.record.operations.seen(operation_id) || set.record.deleting {
            return Ok(());
        }
        check_etag(&format!("set {name}"), set.record.etag, if_match)?;
        let mut record = SetRecord {
            deleting: true,
            ..set.record.clone()
        };
        record.etag = record.etag.next();
        record.operations.accept(operation_id);
        let saved = record.clone();
        self.shared.save(move |s| s.save_set(&saved)).await?;
        set.record = record;
        for instance in set.instances.values_mut() {
            // Follows from the set's record, so it needs no record of its own.
            instance.begin_delete();
        }
        set.publish();
        tracing::info!(set = name, "Scale set is being deleted.");
        self.sweep_deleted_sets().await
    }

    async fn instance(&mut self, call: InstanceCall) -> Result<LocalInstanceView, CloudError> {
        validate_operation_id(&call.operation_id)?;
        let what = format!("instance {} of set {}", call.id, call.set);
        let Some(set) = self.sets.get_mut(&call.set) else {
            return Err(CloudError::NotFound(format!("set {}", call.set)));
        };
        let Some(instance) = set.instances.get_mut(&call.id) else {
            return match call.action {
                _ if self.spent.seen(&call.operation_id) => Err(CloudError::Gone(what)),
                InstanceAction::Create {
                    ref image,
                    held,
                    ref identity,
                    ref spec,
                } => {
                    set.ensure_not_deleting()?;
                    spec::validate_name("id", &call.id, spec::INSTANCE_ID_MAX)?;
                    let image = image
                        .clone()
                        .or_else(|| set.record.spec.model.clone())
                        .ok_or_else(|| {
                            InvalidSpec::new("image", "is required because the set has no model")
                        })?;
                    image.validate()?;
                    if set.instances.len() >= spec::INSTANCES_MAX {
                        let max = spec::INSTANCES_MAX;
                        return Err(CloudError::Quota(format!(
                            "set {} has reached the limit of {max} instances",
                            call.set
                        )));
                    }
                    CloudSet::note_image(&mut set.record, &self.shared, &image).await?;
                    let number = self.spent.allocate_number();
                    let spent = self.spent.clone();
                    self.shared.save(move |s| s.save_spent(&spent)).await?;
                    let caller = self.caller(&call);
                    let Some(set) = self.sets.get_mut(&call.set) else {
                        return Err(CloudError::NotFound(what));
                    };
                    let mut record =
                        InstanceRecord::new(&call.set, &call.id, number, image, &caller);
                    // Set at creation, because the caller may die before its next call.
                    record.draining = held;
                    record.spec.clone_from(spec);
                    record.guest = identity.clone().map(GuestCredentials::issue);
                    let instance = CloudInstance::create(&self.shared, set, record).await?;
                    tracing::info!(set = %call.set, instance = %call.id, image_version = %instance.record.image.version, "Instance is being created.");
                    let view = instance.view();
                    set.instances.insert(call.id, instance);
                    set.publish();
                    Ok(view)
                }
                _ => Err(CloudError::NotFound(what)),
            };
        };
        if instance.record.operations.seen(&call.operation_id) {
            return Ok(instance.view());
        }
        if matches!(call.action, InstanceAction::Create { .. }) {
            return Err(CloudError::Exists(what));
        }
        if instance.record.deleting {
            return match call.action {
                InstanceAction::Delete => Ok(instance.view()),
                _ => Err(CloudError::Deleting(what)),
            };
        }
        check_etag(&what, instance.record.etag, &call.if_match)?;
        let now_ms = self.shared.clock.wall().as_millis();
        let caller = BootCaller {
            operation_id: call.operation_id,
            token: call.caller_token,
            now_ms,
        };
        let mut record = instance.record.clone();
        match call.action {
            InstanceAction::Create { .. } => unreachable!("answered above"),
            InstanceAction::Reimage {
                image,
                identity,
                spec,
            } => {
                image.validate()?;
                CloudSet::note_image(&mut set.record, &self.shared, &image).await?;
                record.spec = spec;
                record.guest = identity.map(GuestCredentials::issue);
                record.reimage(image, &caller);
            }
            InstanceAction::Restart => record.restart(&caller),
            InstanceAction::Drain => record.set_draining(true, &caller.operation_id),
            InstanceAction::Undrain => record.set_draining(false, &caller.operation_id),
            InstanceAction::Delete => record.delete(&caller.operation_id),
        }
        let saved = record.clone();
        self.shared.save(move |s| s.save_instance(&saved)).await?;
        instance.adopt(&self.shared, record, &set.record.spec);
        let view = instance.view();
        tracing::info!(set = %call.set, instance = %call.id, operation_id = %caller.operation_id, phase = ?view.phase, image_version = %view.record.image.version, draining = view.record.draining, "Operation accepted.");
        set.publish();
        Ok(view)
    }

    fn caller(&self, call: &InstanceCall) -> BootCaller {
        BootCaller {
            operation_id: call.operation_id.clone(),
            token: call.caller_token.clone(),
            now_ms: self.shared.clock.wall().as_millis(),
        }
    }

    async fn on_report(&mut self, identity: &InstanceKey, report: DriverReport) {
        let Some(set) = self.sets.get_mut(&identity.set) else {
            return;
        };
        let Some(instance) = set.instances.get_mut(&identity.id) else {
            return;
        };
        if report == DriverReport::Deleted {
            if let Err(err) = self.remove_instance(identity).await {
                // The record is marked as deleting, so the next start of the cloud resumes the
                // deletion.
                tracing::error!(set = %identity.set, instance = %identity.id, %err, "Failed to \
                    remove the record of a deleted instance.");
            }
            return;
        }
        if matches!(report, DriverReport::Started { boot, .. } if boot == instance.record.boot) {
            let record = instance.record.clone();
            if let Err(err) = self
                .shared
                .save(move |s| s.prune_guest_state(&record))
                .await
            {
                tracing::warn!(set = %identity.set, instance = %identity.id, %err, "Failed to \
                    remove the state of a replaced instance.");
            }
        }
        if instance.on_report(report) {
            let saved = instance.record.clone();
            if let Err(err) = self.shared.save(move |s| s.save_instance(&saved)).await {
                // Only the measured gap is lost; the operation itself is durable.
                tracing::warn!(set = %identity.set, instance = %identity.id, %err, "Failed to \
                    record a measured gap.");
            }
        }
        if let Some(set) = self.sets.get(&identity.set) {
            set.publish();
        }
    }

    async fn remove_instance(&mut self, identity: &InstanceKey) -> Result<(), CloudError> {
        let Some(set) = self.sets.get_mut(&identity.set) else {
            return Ok(());
        };
        let Some(instance) = set.instances.remove(&identity.id) else {
            return Ok(());
        };
        if let Ok(slot) = &set.slot {
            slot.pool.remove(&instance.backend);
        }
        instance.close();
        // Record the operation IDs before removing the instance, so that a retry in between does
        // not re-create it.
        self.spent.add(instance.record.operations.iter());
        let (spent, who) = (self.spent.clone(), identity.clone());
        self.shared
            .save(move |s| {
                s.save_spent(&spent)?;
                s.remove_instance(&who.set, &who.id)
            })
            .await?;
        tracing::info!(set = %identity.set, instance = %identity.id, "Instance deleted.");
        if let Some(set) = self.sets.get(&identity.set) {
            set.publish();
        }
        self.sweep_deleted_sets().await
    }

    /// Removes sets that are being deleted and have no instance left.
    async fn sweep_deleted_sets(&mut self) -> Result<(), CloudError> {
        let empty = |s: &&CloudSet| s.record.deleting && s.instances.is_empty();
        let names: Vec<String> = self
            .sets
            .values()
            .filter(empty)
            .map(|s| s.record.spec.name.clone())
            .collect();
        for name in names {
            let Some(set) = self.sets.remove(&name) else {
                continue;
            };
            self.spent.add(set.record.operations.iter());
            let spent = self.spent.clone();
            let removed = name.clone();
            set.close(&mut self.balancers);
            self.shared
                .save(move |s| {
                    s.save_spent(&spent)?;
                    s.remove_set(&removed)
                })
                .await?;
            tracing::info!(set = %name, "Scale set deleted.");
        }
        Ok(())
    }

    fn on_verdict(&mut self, set: &str, verdict: HealthVerdict) {
        let Some(set) = self.sets.get_mut(set) else {
            return;
        };
        if let Some(instance) = set.instances.get_mut(&verdict.id) {
            instance.on_verdict(verdict);
            set.publish();
        }
    }

    fn on_drained(&mut self, drained: &DrainResult) {
        let Some(set) = self.sets.get_mut(&drained.set) else {
            return;
        };
        if let Some(instance) = set.instances.get_mut(&drained.id) {
            instance.on_drained(drained.drain);
            set.publish();
        }
    }

    async fn retry_listen(&mut self) {
        for set in self.sets.values_mut() {
            if set.retry_listen(&mut self.balancers).await {
                set.publish();
            }
        }
    }
}

fn validate_operation_id(operation_id: &str) -> Result<(), InvalidSpec> {
    /// Longest operation id; each is kept in records.
    const OPERATION_ID_MAX: usize = 128;
    if operation_id.is_empty() || operation_id.len() > OPERATION_ID_MAX {
        return Err(InvalidSpec::new(
            "operation_id",
            "must be 1 to 128 characters long",
        ));
    }
    Ok(())
}

fn check_etag(what: &str, current: Etag, if_match: &str) -> Result<(), CloudError> {
    if current.matches(if_match) {
        return Ok(());
    }
    Err(CloudError::Etag {
        what: what.to_owned(),
        current,
    })
}
