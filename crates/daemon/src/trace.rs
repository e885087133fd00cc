//! The current trace span, propagated to outgoing calls in the `traceparent` header. Spawned tasks
//! do not inherit it.

use std::future::Future;

use oast_types::trace::TraceSpan;

tokio::task_local! {
    static SPAN: TraceSpan;
}

/// The header's name.
pub const HEADER: &str = "traceparent";

/// Runs `work` inside `span`.
pub async fn in_span<W: Future>(span: Option<TraceSpan>, work: W) -> W::Output {
    match span {
        Some(span) => SPAN.scope(span, work).await,
        None => work.await,
    }
}

/// The caller's current span.
#[must_use]
pub fn current_span() -> Option<TraceSpan> {
    SPAN.try_with(|span| *span).ok()
}
