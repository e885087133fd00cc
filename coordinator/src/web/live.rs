//! Live pages: pushes changes to every browser that displays them.
//!
//! ```text
//! renderer   wait for a change or the view's refresh interval -> parts -> new scene, if changed
//! follower   scene -> the parts that this browser lacks -> events
//! ```
//!
//! A view is rendered once for all visitors with the same permissions, so two hundred open pages
//! cost only a few renders; a view with personal actions is rendered per user. Each visitor's CSRF token
//! is inserted when the result is sent.

use std::convert::Infallible;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use oast_daemon::panic::{PanicScope, contain_future};
use oast_daemon::random;
use oast_daemon::task::TaskPolicy;
use oast_model::digest::Digest;
use oast_model::principal::Principal;
use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use tonic::{Code, Status};

use super::frame::PageFrame;
use super::page;
use super::teams::visitor::PageVisitor;
use super::view::PageView;
use crate::api::ApiService;

/// How often a page is rendered.
#[derive(Clone, Copy, Debug)]
pub(super) struct RenderPace {
    /// Minimum time between refreshes.
    pub(super) least: Duration,
    /// Maximum time between refreshes. Instances and workers change without a ledger change.
    pub(super) most: Duration,
}

/// Interval between keepalives to the browser.
const BEAT: Duration = Duration::from_secs(10);

/// The stream of a view's frames.
type FrameStream = watch::Sender<Arc<PageFrame>>;

/// The views that have subscribers.
#[derive(Debug)]
pub(super) struct LiveViews {
    open: Mutex<Vec<LiveView>>,
    /// The placeholder for a visitor's CSRF token in shared pages. It is never sent, so it cannot
    /// be injected.
    form: String,
}

/// A view shared by all visitors with the same permissions.
#[derive(Clone, Debug)]
struct LiveView {
    view: PageView,
    /// The visitors' permissions. The name is included only if the view has actions, because a user
    /// may be refused one that others with the same role may take.
    rights: Principal,
    signed_in: bool,
    scenes: Arc<FrameStream>,
}

impl LiveViews {
    pub(super) fn new() -> Arc<LiveViews> {
        Arc::new(LiveViews {
            open: Mutex::default(),
            form: Digest::of(&random::bytes::<32>()).to_string(),
        })
    }

    fn open(&self) -> MutexGuard<'_, Vec<LiveView>> {
        self.open.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Subscribes to a view, and starts rendering it for the first subscriber.
    fn join(
        self: &Arc<LiveViews>,
        api: &ApiService,
        view: PageView,
        visitor: &PageVisitor,
    ) -> watch::Receiver<Arc<PageFrame>> {
        let mut rights = visitor.caller.principal.clone();
        if !view.has_actions() {
            rights.name.clear();
        }
        let signed_in = visitor.form.is_some();
        let mut open = self.open();
        let same = |show: &&LiveView| {
            show.view == view && show.rights == rights && show.signed_in == signed_in
        };
        if let Some(show) = open.iter().find(same) {
            return show.scenes.subscribe();
        }
        let (scenes, first) = watch::channel(Arc::default());
        let show = LiveView {
            view,
            rights,
            signed_in,
            scenes: Arc::new(scenes),
        };
        open.push(show.clone());
        drop(open);
        let reader = PageVisitor {
            caller: visitor.caller.clone(),
            form: signed_in.then(|| self.form.clone()),
            api: api.clone(),
        };
        let making = RenderGuard {
            shows: Arc::clone(self),
            show,
        };
        let api = api.clone();
        let tasks = api.tasks.clone();
        // The handle is not needed: rendering ends with the last subscriber or with the process.
        let _handle = tasks.spawn("live-view", TaskPolicy::CONNECTION, async move {
            let subject = format!("live page {:?}", making.show.view);
            let rendering = Box::pin(making.render_loop(&api, &reader));
            // Subscribers reconnect and then receive the error.
            if let Ok(Err(status)) = contain_future(PanicScope::Page, &subject, rendering).await {
                tracing::debug!(%status, "A live page ended.");
            }
        });
        first
    }
}

/// Renders a live view. However rendering ends, the view is closed, and the next subscriber starts
/// a new one.
struct RenderGuard {
    shows: Arc<LiveViews>,
    show: LiveView,
}

impl RenderGuard {
    async fn render_loop(&self, api: &ApiService, reader: &PageVisitor) -> Result<(), Status> {
        let LiveView { view, scenes, .. } = &self.show;
        let clock = api.farm.clock().clone();
        let mut changes = api.farm.changes();
        loop {
            let began = clock.monotonic();
            changes.mark_unchanged();
            match view.load(api, reader, false).await {
                Ok(page) => {
                    let member = page::member_fragment(&api.farm.status().borrow().clone());
                    let parts = page.parts.into_iter().filter(|part| !part.still);
                    let next = scenes.borrow().next_frame(parts.chain([member]));
                    if let Some(next) = next {
                        scenes.send_replace(Arc::new(next));
                    }
                }
                // There is briefly no leader, so keep the current content.
                Err(status) if status.code() == Code::Unavailable => {}
                Err(status) => return Err(status),
            }
            if self.close_if_unused() {
                return Ok(());
            }
            let pace = view.pace();
            let spent = clock.monotonic().saturating_sub(began);
            clock.sleep(pace.least.saturating_sub(spent)).await;
            tokio::select! {
                changed = changes.changed() => if changed.is_err() { return Ok(()) },
                () = clock.sleep(pace.most.saturating_sub(pace.least)) => {}
            }
        }
    }

    /// Atomically closes the view if it has no subscribers.
    fn close_if_unused(&self) -> bool {
        let mut open = self.shows.open();
        let over = self.show.scenes.receiver_count() == 0;
        if over {
            self.close(&mut open);
        }
        over
    }

    fn close(&self, open: &mut Vec<LiveView>) {
        open.retain(|show| !Arc::ptr_eq(&show.scenes, &self.show.scenes));
    }
}

impl Drop for RenderGuard {
    fn drop(&mut self) {
        self.close(&mut self.shows.open());
    }
}

/// Sends a view's parts whenever they change, until the browser disconnects.
pub(super) fn stream_view_updates(
    api: &ApiService,
    shows: &Arc<LiveViews>,
    view: PageView,
    visitor: PageVisitor,
) -> Response {
    let (owner, shows) = (api.clone(), Arc::clone(shows));
    let events = api.stream_to(
        &visitor.caller.clone(),
        "live-page",
        move |sender| async move {
            let api = owner;
            let clock = api.farm.clock().clone();
            let mut scenes = shows.join(&api, view, &visitor);
            let mut has = 0;
            loop {
                // A revoked token ends the stream; the browser's next request asks for another.
                api.recheck(&visitor.caller)?;
                let scene = Arc::clone(&scenes.borrow_and_update());
                let mut events = scene.since(has);
                has = scene.number;
                if events.is_empty() {
                    events.push_str(": here\n\n");
                } else if let Some(form) = &visitor.form {
                    events = events.replace(&shows.form, form);
                }
                if sender.send(Ok(Bytes::from(events))).await.is_err() {
                    return Ok(());
                }
                tokio::select! {
                    changed = scenes.changed() => if changed.is_err() { return Ok(()) },
                    () = clock.sleep(BEAT) => {}
                }
            }
        },
    );
    let events = events.map_while(Result::ok).map(Ok::<_, Infallible>);
    let about = [
        (CONTENT_TYPE, "text/event-stream"),
        (CACHE_CONTROL, "no-store"),
    ];
    (about, Body::from_stream(events)).into_response()
}
