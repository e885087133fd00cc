//! The class of each fleet key, and the keys besides settings that must fit a version.

use serde::{Deserialize, Serialize};

use super::{FleetSpec, HealthSpec, LocalInstances, MetricsEndpoint, ServeSpec};

/// When a change of a fleet's key takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FleetKeyClass {
    /// It must fit the version. Only a rollout brings it, and a rollback restores it.
    Release,
    /// It says how many instances run, where and on what. A rollback keeps it.
    Capacity,
    /// It says how the farm treats the fleet. A rollback keeps it.
    Policy,
}

macro_rules! classify {
    ($($class:ident: $($key:ident)*;)*) => {
        /// Every key of a fleet.
        pub const FLEET_KEYS: &[(&str, FleetKeyClass)] =
            &[$($((stringify!($key), FleetKeyClass::$class),)*)*];

        // A key without a class does not compile.
        const _: fn(&FleetSpec) = |FleetSpec { $($($key: _,)*)* }| {};
    };
}

classify! {
    Release: settings services serve health metrics local;
    Capacity: provider sets listen domains azure workers scale;
    Policy: name team channel drain drift rollout hooks jobs;
}

/// How the instances of a release are reached, checked and connected.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct InstanceProfile {
    serve: Option<ServeSpec>,
    /// Without `replaceAfter`, which is policy.
    health: HealthSpec,
    metrics: Option<Box<MetricsEndpoint>>,
    local: Option<Box<LocalInstances>>,
}

impl InstanceProfile {
    /// The keys in which two profiles differ.
    pub fn changed_keys(&self, other: &InstanceProfile) -> Vec<&'static str> {
        let InstanceProfile {
            serve,
            health,
            metrics,
            local,
        } = self;
        let keys = [
            ("serve", *serve != other.serve),
            ("health", *health != other.health),
            ("metrics", *metrics != other.metrics),
            ("local", *local != other.local),
        ];
        keys.into_iter()
            .filter_map(|(key, differs)| differs.then_some(key))
            .collect()
    }

    /// Whether its daemons lose nothing by the probes of another profile, which may add `metrics`.
    pub fn accepts_probes_of(&self, other: &InstanceProfile) -> bool {
        self.health == other.health && (self.metrics.is_none() || self.metrics == other.metrics)
    }
}

impl FleetSpec {
    /// The profile that it declares.
    pub fn profile(&self) -> InstanceProfile {
        InstanceProfile {
            serve: self.serve,
            health: HealthSpec {
                replace_after: None,
                ..self.health.clone()
            },
            metrics: self.metrics.clone(),
            local: self.local.clone(),
        }
    }

    /// The same fleet with another profile.
    #[must_use]
    pub fn with_profile(&self, profile: InstanceProfile) -> FleetSpec {
        let InstanceProfile {
            serve,
            mut health,
            metrics,
            local,
        } = profile;
        health.replace_after = self.health.replace_after;
        FleetSpec {
            serve,
            health,
            metrics,
            local,
            ..self.clone()
        }
    }
}
