//! Carries the news of growing logs between the members of a farm with a storage account.
//!
//! A worker appends through any member, and a user follows on any other. Each member therefore keeps
//! one stream from every peer. Only names travel; the lines are read from the account.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream, FuturesUnordered};
use oast_artifacts::SegmentKey;
use oast_daemon::clock::with_timeout;
use oast_proto::peer::v1::log_growth_client::LogGrowthClient;
use oast_proto::peer::v1::log_growth_server::LogGrowth;
use oast_proto::peer::v1::{GrownLog, WatchLogGrowthRequest};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use crate::ledger_client::LedgerClient;
use crate::ledger_client::log_feed::LogNews;

/// The longest silence of a working stream.
const HEARTBEAT: Duration = Duration::from_secs(2);
/// A stream that is silent for so long is replaced.
const SILENCE_MAX: Duration = Duration::from_secs(6);
/// How often missing streams are opened.
const RECONNECT: Duration = Duration::from_millis(500);

/// Serves this member's appends to its peers.
#[derive(Debug)]
pub struct LogGrowthService {
    pub farm: LedgerClient,
    pub shutdown: CancellationToken,
}

impl LogGrowth for LogGrowthService {
    type WatchLogGrowthStream = BoxStream<'static, Result<GrownLog, Status>>;

    async fn watch_log_growth(
        &self,
        _: Request<WatchLogGrowthRequest>,
    ) -> Result<Response<Self::WatchLogGrowthStream>, Status> {
        let state = (
            self.farm.log_feed().own_appends(),
            self.farm.clock().clone(),
        );
        let appends = stream::unfold(state, |(mut appends, clock)| async move {
            let message = match with_timeout(&*clock, HEARTBEAT, appends.recv()).await {
                Ok(Ok(SegmentKey { run, task, attempt })) => GrownLog { run, task, attempt },
                // The peer is too far behind. The end of the stream shows it the gap.
                Ok(Err(_)) => return None,
                Err(_) => GrownLog::default(),
            };
            Some((Ok(message), (appends, clock)))
        });
        let until_shutdown = appends.take_until(self.shutdown.clone().cancelled_owned());
        Ok(Response::new(until_shutdown.boxed()))
    }
}

/// Listens to all peers while the store is in an account. Runs until it is dropped.
pub async fn run(farm: LedgerClient) {
    let (mut listening, mut streams) = (BTreeSet::new(), FuturesUnordered::new());
    loop {
        let members: Vec<u64> = farm.status().borrow().members.keys().copied().collect();
        let is_needed = farm.store().account().is_some();
        for member in members {
            if is_needed && member != farm.handle().member() && listening.insert(member) {
                let farm = &farm;
                streams.push(async move {
                    listen_to_peer(farm, member).await;
                    member
                });
            }
        }
        let mut pause = farm.clock().sleep(RECONNECT);
        loop {
            tokio::select! {
                () = &mut pause => break,
                Some(member) = streams.next() => listening.remove(&member),
            };
        }
    }
}

/// Passes on the news of one peer until its stream fails.
async fn listen_to_peer(farm: &LedgerClient, member: u64) {
    let Some((channel, request)) = farm.peer_stream(member, WatchLogGrowthRequest {}) else {
        return;
    };
    let (clock, feed) = (&**farm.clock(), farm.log_feed());
    let mut client = LogGrowthClient::new(channel);
    let Ok(Ok(opened)) = with_timeout(clock, SILENCE_MAX, client.watch_log_growth(request)).await
    else {
        return;
    };
    let mut messages = opened.into_inner();
    feed.pass_on(LogNews::Gap);
    while let Ok(Ok(Some(message))) = with_timeout(clock, SILENCE_MAX, messages.message()).await {
        let GrownLog { run, task, attempt } = message;
        if !run.is_empty() {
            feed.pass_on(LogNews::Grown(SegmentKey { run, task, attempt }));
        }
    }
    // The peer may have died between an append and its announcement.
    feed.pass_on(LogNews::Gap);
}
