//! Combines the API, the webhooks and the web UI, which share one port.

use axum::Router;
use oast_server::FastRoute;

use crate::api::{self, ApiService};
use crate::{web, webhook};

/// The user-facing routes, and a fast path for the most frequent calls. Workers, peers and health
/// are merged by the process.
pub fn for_users(service: &ApiService) -> (Router, FastRoute) {
    let (router, fast_path) = api::grpc_router(service);
    let router = router
        .merge(webhook::routes(service.webhook.clone()))
        .merge(web::routes(service.clone()));
    (router, fast_path)
}
