//! The `Insights` service: pipeline histories, comparisons, search and delivery metrics.

mod compare;
mod delivery;
mod history;
mod search;

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use oast_artifacts::Digest;
use oast_disk::layer_diff::LayerDiff;
use oast_proto::v1;
use oast_proto::v1::insights_server::Insights;
use tokio::sync::Semaphore;
use tonic::{Request, Response, Status};

use super::InsightsApi;
use super::auth::request_caller;

/// Maximum number of layers whose key parts are cached.
const KEY_PARTS_MAX: usize = 512;
/// Maximum number of cached comparisons of files.
const COMPARISONS_MAX: usize = 32;
/// Maximum number of comparisons of files that run at the same time. Each holds two images' indexes.
const COMPARING_MAX: usize = 2;

impl Insights for InsightsApi {
    async fn get_pipeline_history(
        &self,
        request: Request<v1::GetPipelineHistoryRequest>,
    ) -> Result<Response<v1::PipelineHistory>, Status> {
        let caller = request_caller(&request)?;
        let history = self.pipeline_history(caller, request.into_inner()).await?;
        Ok(Response::new(history))
    }

    async fn compare_releases(
        &self,
        request: Request<v1::CompareReleasesRequest>,
    ) -> Result<Response<v1::ReleaseComparison>, Status> {
        let caller = request_caller(&request)?;
        let comparison = self.release_comparison(&caller, request.get_ref()).await?;
        Ok(Response::new(comparison))
    }

    async fn search(
        &self,
        request: Request<v1::SearchRequest>,
    ) -> Result<Response<v1::SearchResults>, Status> {
        let caller = request_caller(&request)?;
        let results = self.search_farm(&caller, &request.get_ref().query).await?;
        Ok(Response::new(results))
    }

    async fn get_delivery_metrics(
        &self,
        request: Request<v1::GetDeliveryMetricsRequest>,
    ) -> Result<Response<v1::DeliveryMetrics>, Status> {
        let caller = request_caller(&request)?;
        let metrics = self.delivery_metrics(caller, request.get_ref()).await?;
        Ok(Response::new(metrics))
    }
}

/// Results that follow from the store's immutable blobs alone.
#[derive(Debug)]
pub(super) struct InsightCache {
    /// By the address of a layer.
    key_parts: BoundedMemo<Digest, BTreeMap<String, String>>,
    /// By the layers of both images. Each has the number of changed files before it was shortened.
    comparisons: BoundedMemo<[Vec<Digest>; 2], (LayerDiff, usize)>,
    comparing: Arc<Semaphore>,
}

impl Default for InsightCache {
    fn default() -> InsightCache {
        InsightCache {
            key_parts: BoundedMemo::new(KEY_PARTS_MAX),
            comparisons: BoundedMemo::new(COMPARISONS_MAX),
            comparing: Arc::new(Semaphore::new(COMPARING_MAX)),
        }
    }
}

/// A cache that starts over when it is full.
#[derive(Debug)]
struct BoundedMemo<K, V> {
    entries: Mutex<BTreeMap<K, V>>,
    capacity: usize,
}

impl<K: Ord, V: Clone> BoundedMemo<K, V> {
    fn new(capacity: usize) -> BoundedMemo<K, V> {
        BoundedMemo {
            entries: Mutex::default(),
            capacity,
        }
    }

    fn get(&self, key: &K) -> Option<V> {
        let entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        entries.get(key).cloned()
    }

    fn insert(&self, key: K, value: V) {
        let mut entries = self.entries.lock().unwrap_or_else(PoisonError::into_inner);
        if entries.len() >= self.capacity {
            entries.clear();
        }
        entries.insert(key, value);
    }
}

fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn to_count(count: usize) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
