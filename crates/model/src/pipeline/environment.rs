//! The settings that `env`, `workdir` and `user` steps pass on to later steps.

use std::collections::BTreeMap;

use super::{BakeSpec, StepAction};

/// The settings that earlier steps have established.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StepEnvironment {
    /// Environment variables of the pipeline.
    pub env: BTreeMap<String, String>,
    /// The folder in which commands run.
    pub workdir: String,
    /// The user that runs commands; root unless a step sets one.
    pub user: Option<String>,
}

impl StepEnvironment {
    /// The environment before the first step.
    pub fn initial(bake: &BakeSpec) -> StepEnvironment {
        let mut state = StepEnvironment {
            env: bake.env.clone(),
            ..StepEnvironment::fresh()
        };
        if let Some(scope) = &bake.scope {
            state.workdir = scope.workdir.clone().unwrap_or(state.workdir);
            state.user.clone_from(&scope.user);
        }
        state
    }

    /// The empty environment, which policy steps use.
    pub fn fresh() -> StepEnvironment {
        StepEnvironment {
            env: BTreeMap::new(),
            workdir: "/".to_owned(),
            user: None,
        }
    }

    /// Applies the settings that a step passes on to later steps.
    pub fn set(&mut self, action: &StepAction) {
        match action {
            StepAction::Env(env) => self.env.extend(env.clone()),
            StepAction::Workdir(path) => self.workdir.clone_from(path),
            StepAction::User(user) => self.user = Some(user.clone()),
            _ => {}
        }
    }

    /// The environment of one of the bake's steps.
    pub fn at(bake: &BakeSpec, step: usize) -> StepEnvironment {
        if bake.steps[step].policy.is_some() {
            return StepEnvironment::fresh();
        }
        let mut state = StepEnvironment::initial(bake);
        for before in &bake.steps[..step] {
            state.set(&before.action);
        }
        state
    }
}
