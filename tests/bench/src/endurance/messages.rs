//! Receives the team's notifications, and compares them with what the developers did.

use std::collections::BTreeSet;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::Value;

use super::site::{BRIDGE_ADDRESS, InstalledFarm};

/// A rule gets so many messages about one subject in half an hour. Later ones are merged.
const MESSAGES_PER_WINDOW: usize = 4;
/// Half an hour, and time for a delivery.
const WINDOW: Duration = Duration::from_mins(33);
/// A release counts as failing for a minute after its last failed request, and the message may wait for a leader.
const FAILURE_DELAY: Duration = Duration::from_mins(2);

/// What a message says.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MessageKey {
    pub application: String,
    pub event: String,
    pub commit: String,
}

/// A message about one application.
#[derive(Clone, Debug)]
pub struct ReceivedMessage {
    key: MessageKey,
    at: Instant,
    text: String,
}

/// The messages that must come, and those that may.
#[derive(Clone, Debug, Default)]
pub struct MessageExpectations {
    required: Vec<(MessageKey, Instant)>,
    /// An application, and the start and end of a time in which its canary failed visitors.
    outages: Vec<(String, Instant, Instant)>,
}

impl MessageExpectations {
    pub fn require(&mut self, key: MessageKey, at: Instant) {
        self.required.push((key, at));
    }

    /// Whether a canary's failed requests give a message depends on how soon its gate ends them.
    pub fn allow_failure(&mut self, application: &str, from: Instant, to: Instant) {
        self.outages.push((application.to_owned(), from, to));
    }

    pub fn extend(&mut self, other: &MessageExpectations) {
        self.required.extend_from_slice(&other.required);
        self.outages.extend_from_slice(&other.outages);
    }

    /// Whether `more` messages about the subject of these events would each be sent.
    pub fn has_room_for(&self, events: &[&str], more: usize, now: Instant) -> bool {
        let recent = self.required.iter().filter(|(key, at)| {
            events.contains(&key.event.as_str()) && now.duration_since(*at) < WINDOW
        });
        recent.count() + more <= MESSAGES_PER_WINDOW
    }

    /// The required messages that did not come, and the failures without a recovery.
    pub fn missing(&self, received: &[ReceivedMessage]) -> Vec<String> {
        let mut required: Vec<&MessageKey> = self.required.iter().map(|(key, _)| key).collect();
        let mut failing = BTreeSet::new();
        for ReceivedMessage { key, .. } in received {
            match key.event.as_str() {
                "failure" => failing.insert(&key.application),
                "recovery" => failing.remove(&key.application),
                _ => remove_one(&mut required, key),
            };
        }
        let required = required.iter().map(|key| format!("no message: {key:?}"));
        let failing = failing.iter().map(|name| format!("no recovery of {name}"));
        required.chain(failing).collect()
    }

    /// The messages about something that did not happen, or that was told already.
    pub fn unfounded(&self, received: &[ReceivedMessage]) -> Vec<String> {
        let mut required: Vec<&MessageKey> = self.required.iter().map(|(key, _)| key).collect();
        let (mut failing, mut unfounded) = (BTreeSet::new(), Vec::new());
        for ReceivedMessage { key, at, text } in received {
            let is_founded = match key.event.as_str() {
                "failure" => {
                    failing.insert(&key.application);
                    self.outages.iter().any(|(application, from, to)| {
                        *application == key.application && (*from..*to + FAILURE_DELAY).contains(at)
                    })
                }
                "recovery" => failing.remove(&key.application),
                _ => remove_one(&mut required, key),
            };
            if !is_founded {
                unfounded.push(format!("false message about {}: {text}", key.application));
            }
        }
        unfounded
    }
}

fn remove_one(keys: &mut Vec<&MessageKey>, key: &MessageKey) -> bool {
    let place = keys.iter().position(|other| *other == key);
    place.map(|place| keys.remove(place)).is_some()
}

/// The receiver of a webhook rule for all events. It listens as long as the benchmark runs.
#[derive(Clone, Debug, Default)]
pub struct WebhookInbox(Arc<Mutex<Vec<(Instant, Value)>>>);

impl WebhookInbox {
    pub fn subscribe(farm: &InstalledFarm) -> Result<WebhookInbox> {
        let listener = TcpListener::bind((BRIDGE_ADDRESS, 0))?;
        let address = listener.local_addr()?;
        let inbox = WebhookInbox::default();
        let receiver = inbox.clone();
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                // The next leader repeats the request of one that was killed.
                let _ = receiver.receive(&stream);
            }
        });
        let subscribe = format!(
            "echo http://{address}/ | oast secret set hook
            head -c 24 /dev/urandom | base64 | oast secret set hook-key
            echo '{{ apiVersion: oast/v1, kind: Team, name: demo, spec: {{ notifications:
              [{{ name: all, webhook: {{ secret: hook }}, signingKey: {{ secret: hook-key }} }}] }} }}' |
              oast apply -f - --yes"
        );
        farm.hosts.eventually("op", &subscribe)?;
        Ok(inbox)
    }

    /// The messages in order, once for each application that they name. Repeated attempts count once.
    pub fn received(&self) -> Vec<ReceivedMessage> {
        let bodies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let (mut ids, mut messages) = (BTreeSet::new(), Vec::new());
        for (at, body) in bodies.iter().filter(|(_, it)| ids.insert(text(&it["id"]))) {
            let subject = match &body["fleet"] {
                Value::Null => &body["repository"],
                fleet => fleet,
            };
            let others = body["otherFleets"].as_array().into_iter().flatten();
            messages.extend([subject].into_iter().chain(others).map(|application| {
                let key = MessageKey {
                    application: text(application),
                    event: text(&body["event"]),
                    commit: text(&body["commit"]),
                };
                let text = body.to_string();
                ReceivedMessage { key, at: *at, text }
            }));
        }
        messages
    }

    fn receive(&self, mut stream: &TcpStream) -> Result<()> {
        stream.set_read_timeout(Some(Duration::from_secs(5)))?;
        let mut reader = BufReader::new(stream);
        let (mut line, mut length) = (String::new(), 0);
        while line != "\r\n" {
            line.clear();
            ensure!(reader.read_line(&mut line)? > 0, "the request ends early");
            if let Some(value) = line.to_lowercase().strip_prefix("content-length:") {
                length = value.trim().parse()?;
            }
        }
        let body: Value = serde_json::from_reader(reader.take(length))?;
        println!("       message: {}", body["title"]);
        let mut bodies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        bodies.push((Instant::now(), body));
        Ok(stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn message(event: &str, commit: &str, at: Instant) -> ReceivedMessage {
        let key = MessageKey {
            application: "wiki".to_owned(),
            event: event.to_owned(),
            commit: commit.to_owned(),
        };
        let text = String::new();
        ReceivedMessage { key, at, text }
    }

    fn verdict(expected: &MessageExpectations, received: &[ReceivedMessage]) -> (usize, usize) {
        let missing = expected.missing(received).len();
        (missing, expected.unfounded(received).len())
    }

    #[test]
    fn a_required_message_must_come_once_and_name_its_commit() {
        let now = Instant::now();
        let broken = |commit: &str| message("broken", commit, now);
        let mut expected = MessageExpectations::default();
        expected.require(broken("a").key, now);
        assert_eq!(verdict(&expected, &[broken("a")]), (0, 0));
        assert_eq!(verdict(&expected, &[]), (1, 0));
        assert_eq!(verdict(&expected, &[broken("a"), broken("a")]), (0, 1));
        assert_eq!(verdict(&expected, &[broken("b")]), (1, 1));
    }

    #[test]
    fn a_failure_needs_a_broken_canary_and_a_recovery() {
        let now = Instant::now();
        let failure = |minutes: u64| message("failure", "a", now + Duration::from_mins(minutes));
        let recovery = || message("recovery", "a", now + Duration::from_mins(9));
        let mut expected = MessageExpectations::default();
        assert_eq!(verdict(&expected, &[failure(1), recovery()]), (0, 1));
        expected.allow_failure("wiki", now, now + Duration::from_secs(10));
        assert_eq!(verdict(&expected, &[]), (0, 0));
        assert_eq!(verdict(&expected, &[failure(1), recovery()]), (0, 0));
        assert_eq!(verdict(&expected, &[failure(5), recovery()]), (0, 1));
        assert_eq!(verdict(&expected, &[failure(1)]), (1, 0));
        assert_eq!(verdict(&expected, &[recovery()]), (0, 1));
    }
}
