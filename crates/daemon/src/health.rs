//! Health and metrics endpoints: `/livez`, `/healthz`, `/readyz` and `/metrics`.
//!
//! Components of the process register by name and report their state. `/livez` and `/healthz` fail
//! only if a component is [`ComponentState::Broken`], where a restart may help. `/readyz` fails
//! until every component is ready or degraded, so that no traffic is routed here before
//! then. The responses list every component with its reason, one per line, so `curl` is enough for
//! diagnosis.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use axum::Router;
use axum::extract::State as Extract;
use axum::http::StatusCode;
use axum::http::header::{CACHE_CONTROL, CONTENT_TYPE};
use axum::response::{IntoResponse, Response};
use axum::routing::get;

use crate::metrics::MetricsRegistry;

/// The state of one component.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ComponentState {
    /// The component is working.
    Ready,
    /// The component has a problem, but the process should still get traffic.
    Degraded(String),
    /// The component is not ready, with a human-readable reason.
    NotReady(String),
    /// The part will not recover on its own.
    Broken(String),
}

/// The components of a process and their states. Clones share the same list.
#[derive(Clone, Debug, Default)]
pub struct HealthRegistry {
    parts: Arc<Mutex<BTreeMap<&'static str, ComponentState>>>,
}

/// One component's entry in [`HealthRegistry`].
#[derive(Clone, Debug)]
pub struct ComponentHealth {
    name: &'static str,
    health: HealthRegistry,
}

impl HealthRegistry {
    /// Registers a component, which is not ready until it reports otherwise.
    #[must_use]
    pub fn part(&self, name: &'static str) -> ComponentHealth {
        let part = ComponentHealth {
            name,
            health: self.clone(),
        };
        part.not_ready("starting");
        part
    }

    /// Whether every part is ready.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        self.all(|state| matches!(state, ComponentState::Ready | ComponentState::Degraded(_)))
    }

    /// Whether no part is broken.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.all(|state| !matches!(state, ComponentState::Broken(_)))
    }

    fn all(&self, holds: impl Fn(&ComponentState) -> bool) -> bool {
        self.parts
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .values()
            .all(holds)
    }
}

/// One line per component, with its name and state.
impl fmt::Display for HealthRegistry {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let parts = self.parts.lock().unwrap_or_else(PoisonError::into_inner);
        for (name, state) in parts.iter() {
            match state {
                ComponentState::Ready => writeln!(f, "{name}: ready")?,
                ComponentState::Degraded(why) => writeln!(f, "{name}: degraded: {why}")?,
                ComponentState::NotReady(why) => writeln!(f, "{name}: not ready: {why}")?,
                ComponentState::Broken(why) => writeln!(f, "{name}: broken: {why}")?,
            }
        }
        Ok(())
    }
}

impl ComponentHealth {
    /// Marks the component as ready.
    pub fn ready(&self) {
        self.set(ComponentState::Ready);
    }

    /// Reports a problem without taking the process out of service.
    pub fn degraded(&self, why: impl Into<String>) {
        self.set(ComponentState::Degraded(why.into()));
    }

    /// Marks the component as not ready.
    pub fn not_ready(&self, why: impl Into<String>) {
        self.set(ComponentState::NotReady(why.into()));
    }

    /// Marks the part as unable to recover on its own.
    pub fn broken(&self, why: impl Into<String>) {
        self.set(ComponentState::Broken(why.into()));
    }

    fn set(&self, state: ComponentState) {
        let mut parts = self
            .health
            .parts
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        parts.insert(self.name, state);
    }
}

/// The four endpoints, to be merged into the process's router.
pub fn routes(metrics: MetricsRegistry, health: HealthRegistry) -> Router {
    let pages = Router::new()
        .route("/livez", get(serve_liveness))
        .route("/healthz", get(serve_liveness))
        .route("/readyz", get(serve_readiness))
        .with_state(health);
    Router::new()
        .route("/metrics", get(serve_metrics))
        .with_state(metrics)
        .merge(pages)
}

async fn serve_metrics(Extract(metrics): Extract<MetricsRegistry>) -> Response {
    let kind = (CONTENT_TYPE, "text/plain; version=0.0.4; charset=utf-8");
    ([kind, (CACHE_CONTROL, "no-store")], metrics.render()).into_response()
}

async fn serve_liveness(Extract(health): Extract<HealthRegistry>) -> Response {
    health_response(health.is_live(), &health)
}

async fn serve_readiness(Extract(health): Extract<HealthRegistry>) -> Response {
    health_response(health.is_ready(), &health)
}

fn health_response(good: bool, health: &HealthRegistry) -> Response {
    let (code, word) = match good {
        true => (StatusCode::OK, "ok"),
        false => (StatusCode::SERVICE_UNAVAILABLE, "failing"),
    };
    let headers = [
        (CONTENT_TYPE, "text/plain; charset=utf-8"),
        (CACHE_CONTROL, "no-store"),
    ];
    (code, headers, format!("{word}\n{health}")).into_response()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unready_part_keeps_the_process_live_but_a_broken_one_does_not() {
        let health = HealthRegistry::default();
        assert!(health.is_ready() && health.is_live());
        let raft = health.part("raft");
        assert!(!health.is_ready() && health.is_live());
        raft.ready();
        health.part("store").broken("disk is gone");
        assert!(!health.is_live());
        assert_eq!(
            health.to_string(),
            "raft: ready\nstore: broken: disk is gone\n"
        );
    }
}
