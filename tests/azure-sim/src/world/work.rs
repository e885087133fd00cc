//! Starts and closes operations: which may run concurrently, and how they affect a resource.

use super::{Call, Due, World};
use crate::faults::Effect;
use crate::kind::Kind;
use crate::operations::{Operation, Status, Verb};
use crate::state::Work;
use crate::store::Key;
use crate::wire::problem::Problem;

/// The parameters of a new operation.
#[derive(Debug)]
pub struct Begin {
    /// The resource that it operates on.
    pub key: Key,
    /// The kind of request.
    pub verb: Verb,
    /// The work applied when it completes.
    pub work: Work,
    /// How long it takes, in virtual milliseconds.
    pub ms: u64,
    /// It may run alongside other operations on the resource, as actions on individual scale set
    /// instances do.
    pub shared: bool,
}

impl World {
    /// Starts an operation on a resource.
    ///
    /// ```text
    /// running \ new     write, delete        act
    /// none              starts               starts
    /// VM, set: any      takes over, the      409 Conflict
    ///                   old is preempted
    /// others: any       409 Conflict         409 Conflict
    /// ```
    ///
    /// # Errors
    /// Another operation is in progress on the resource.
    pub fn begin(&mut self, call: &Call<'_>, begin: Begin) -> Result<String, Problem> {
        let Begin {
            key,
            verb,
            work,
            mut ms,
            shared,
        } = begin;
        if !shared {
            self.preempt_or_conflict(&key, verb)?;
        }
        let wanted = |effect: &Effect| matches!(effect, Effect::Fail(_) | Effect::Slow(_));
        let mut doom = None;
        for effect in self.faults.fire(call.request, &mut self.dice, wanted) {
            match effect {
                Effect::Fail(problem) => doom = Some(*problem),
                Effect::Slow(more) => ms = ms.saturating_add(more),
                _ => {}
            }
        }
        // A Run Command records how long its script takes.
        if verb != Verb::Delete && !matches!(call.kind, Kind::Command | Kind::InstanceCommand) {
            self.record_work(&key, ms);
        }
        let id = self.dice.guid();
        let location = self.store.get(&key).map(|r| r.location.clone());
        self.operations.insert(Operation {
            id: id.clone(),
            family: call.kind.family(),
            subscription: call.target.subscription.clone(),
            location: location.unwrap_or_else(|| "westeurope".to_owned()),
            version: call.version.clone(),
            key: key.clone(),
            work,
            verb,
            began: self.now,
            ended: None,
            status: Status::Running,
            doom,
        });
        if !shared && let Some(resource) = self.store.get_mut(&key) {
            resource.operation = Some(id.clone());
        }
        self.schedule(self.now.after(ms), Due::Operation(id.clone()));
        Ok(id)
    }

    /// Checks that a new operation may start, preempting an older one if the type allows that.
    ///
    /// # Errors
    /// The operation conflicts with a running one.
    pub fn preempt_or_conflict(&mut self, key: &str, verb: Verb) -> Result<(), Problem> {
        let Some(resource) = self.store.get(key) else {
            return Ok(());
        };
        let Some(running) = resource.operation.clone() else {
            return Ok(());
        };
        let deleting = self
            .operations
            .get(&running, self.now)
            .is_some_and(|operation| operation.verb == Verb::Delete);
        if resource.kind.is_network() {
            return Err(Problem::another_operation(&resource.name, &running));
        }
        if !resource.kind.preempts() || verb == Verb::Act || deleting {
            return Err(Problem::conflict());
        }
        self.close(&running, Status::Failed(Problem::preempted()));
        Ok(())
    }

    /// Records an operation's final status and releases its resource.
    pub(crate) fn close(&mut self, id: &str, status: Status) {
        let now = self.now;
        let Some(operation) = self.operations.get_mut(id) else {
            return;
        };
        operation.status = status;
        operation.ended = Some(now);
        let key = operation.key.clone();
        if let Some(resource) = self.store.get_mut(&key)
            && resource.operation.as_deref() == Some(id)
        {
            resource.operation = None;
        }
    }
}
