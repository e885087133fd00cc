//! Tells the followers of logs on this member which logs have grown, so that they need not poll a
//! storage account. `log_relay` connects the feeds of all members.

use oast_artifacts::SegmentKey;
use tokio::sync::broadcast::{self, Receiver, Sender};

/// News that a receiver may be behind. Beyond it, the receiver reads all its logs again.
const BACKLOG: usize = 4096;

/// What a follower learns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LogNews {
    /// This log may have grown.
    Grown(SegmentKey),
    /// News may have been lost, so any log may have grown.
    Gap,
}

/// A member's news of logs. Clones share it.
#[derive(Clone, Debug)]
pub struct LogFeed {
    own: Sender<SegmentKey>,
    all: Sender<LogNews>,
}

impl Default for LogFeed {
    fn default() -> LogFeed {
        LogFeed {
            own: Sender::new(BACKLOG),
            all: Sender::new(BACKLOG),
        }
    }
}

impl LogFeed {
    /// Tells all members that this one has appended to a log.
    pub fn announce(&self, log: &SegmentKey) {
        // Usually nobody listens.
        let _ = self.own.send(log.clone());
        self.pass_on(LogNews::Grown(log.clone()));
    }

    /// Tells the followers on this member.
    pub fn pass_on(&self, news: LogNews) {
        let _ = self.all.send(news);
    }

    /// The appends of this member from now on.
    pub fn own_appends(&self) -> Receiver<SegmentKey> {
        self.own.subscribe()
    }

    /// The news from all members from now on.
    pub fn subscribe(&self) -> LogSubscription {
        LogSubscription(self.all.subscribe())
    }
}

/// One follower's view of the feed.
#[derive(Debug)]
pub struct LogSubscription(Receiver<LogNews>);

impl LogSubscription {
    /// The oldest unread news, without waiting.
    pub fn take(&mut self) -> Option<LogNews> {
        match self.0.try_recv() {
            Ok(news) => Some(news),
            Err(broadcast::error::TryRecvError::Lagged(_)) => Some(LogNews::Gap),
            Err(_) => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_follower_that_falls_behind_learns_of_the_gap() {
        let feed = LogFeed::default();
        let mut follower = feed.subscribe();
        let log = SegmentKey {
            run: "run-1".to_owned(),
            task: "task-1".to_owned(),
            attempt: 1,
        };
        feed.announce(&log);
        assert_eq!(follower.take(), Some(LogNews::Grown(log.clone())));
        assert_eq!(follower.take(), None);
        (0..=BACKLOG).for_each(|_| feed.announce(&log));
        assert_eq!(follower.take(), Some(LogNews::Gap));
    }
}
