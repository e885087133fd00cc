//! Times page requests by route.

use axum::extract::{Request, State};
use axum::middleware::Next;
use axum::response::Response;
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::{HistogramFamily, Metric, MetricsRegistry};

/// Times the requests of one route.
#[derive(Clone)]
pub(super) struct PageTimer {
    /// The route's pattern, which contains no names or IDs.
    pub(super) route: &'static str,
    seconds: HistogramFamily,
    clock: SharedClock,
}

impl PageTimer {
    pub(super) fn for_routes(
        metrics: &MetricsRegistry,
        clock: &SharedClock,
        routes: &[&'static str],
    ) -> Vec<PageTimer> {
        let seconds = metrics.histograms(Metric::PageSeconds);
        let timers = routes.iter().map(|&route| PageTimer {
            route,
            seconds: seconds.clone(),
            clock: clock.clone(),
        });
        timers.collect()
    }
}

/// A live stream is not timed: it starts at once, and would hide the time that pages take.
pub(super) async fn time_page(
    State(timer): State<PageTimer>,
    request: Request,
    next: Next,
) -> Response {
    let is_live = super::view::is_live(request.uri());
    let started = timer.clock.monotonic();
    let response = next.run(request).await;
    if !is_live {
        let elapsed = timer.clock.monotonic().saturating_sub(started);
        timer.seconds.with(&[timer.route]).observe(elapsed);
    }
    response
}
