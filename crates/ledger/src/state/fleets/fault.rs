//! What can be wrong with a running fleet. The ledger stores these facts, and they get their words here.

use std::fmt;
use std::mem::discriminant;

use oast_model::names::InstanceName;
use serde::{Deserialize, Serialize};

/// One thing that is wrong with a fleet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum FleetFault {
    /// Fewer instances serve than the fleet declares.
    OutOfService {
        /// Those that serve.
        serving: u32,
        /// Those that are declared.
        total: u32,
    },
    /// Visitors cannot reach the fleet, for this reason.
    Unreachable(String),
    /// A release failed too many requests in the last minute.
    Requests {
        /// The release, as users write it.
        release: String,
        /// The requests that failed.
        failed: u64,
        /// All its requests.
        total: u64,
    },
    /// A service has exited repeatedly.
    Exits {
        /// One instance on which it has.
        instance: InstanceName,
        /// The service.
        service: String,
        /// Its exits since that instance booted.
        count: u32,
        /// The last one, such as "exit code 1".
        last_exit: String,
    },
    /// A process of a service was killed for lack of memory.
    OutOfMemory {
        /// One instance on which it was.
        instance: InstanceName,
        /// The service.
        service: String,
    },
    /// Nobody can tell whether the fleet works, for this reason.
    Unobserved(String),
}

/// How bad a fault is, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum FaultSeverity {
    /// Most requests are answered.
    Partial,
    /// It may be anything.
    Unknown,
    /// Most requests are not answered.
    Outage,
}

/// A fault with the application's own words.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultReport {
    /// What is wrong.
    pub fault: FleetFault,
    /// The line that most likely names the cause, with secrets masked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub line: Option<String>,
}

impl FleetFault {
    /// How bad it is.
    pub const fn severity(&self) -> FaultSeverity {
        match self {
            Self::OutOfService { serving: 0, .. } | Self::Unreachable(_) => FaultSeverity::Outage,
            Self::Requests { failed, total, .. } if *failed > *total / 2 => FaultSeverity::Outage,
            Self::Unobserved(_) => FaultSeverity::Unknown,
            _ => FaultSeverity::Partial,
        }
    }

    /// Whether both are one failure, however bad. The failed requests of two releases are two.
    pub(crate) fn is_same_kind(&self, other: &FleetFault) -> bool {
        match (self, other) {
            (Self::Requests { release, .. }, Self::Requests { release: other, .. }) => {
                release == other
            }
            _ => discriminant(self) == discriminant(other),
        }
    }

    /// Whether both are one failure, whatever their numbers and instances are.
    pub(crate) fn is_like(&self, other: &FleetFault) -> bool {
        self.is_same_kind(other) && self.severity() == other.severity()
    }

    /// The state of a fleet that has only this fault.
    pub const fn state(&self) -> &'static str {
        match self {
            Self::OutOfService { serving: 0, .. } => "down",
            Self::OutOfService { .. } | Self::Unreachable(_) => "degraded",
            Self::Requests { .. } | Self::Exits { .. } | Self::OutOfMemory { .. } => "failing",
            Self::Unobserved(_) => "unknown",
        }
    }
}

impl From<FleetFault> for FaultReport {
    fn from(fault: FleetFault) -> FaultReport {
        FaultReport { fault, line: None }
    }
}

impl fmt::Display for FleetFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::OutOfService { serving, total } => {
                write!(f, "{serving} of {total} instances in service")
            }
            Self::Unreachable(why) | Self::Unobserved(why) => f.write_str(why),
            Self::Requests {
                release,
                failed,
                total,
            } => {
                let percent = u128::from(*failed) * 100 / u128::from((*total).max(1));
                write!(
                    f,
                    "{release} failed {failed} of {total} requests ({percent}%) within a minute"
                )
            }
            Self::Exits {
                instance,
                service,
                count,
                last_exit,
            } => write!(
                f,
                "service {service} on {instance} has exited {count} times ({last_exit})"
            ),
            Self::OutOfMemory { instance, service } => {
                write!(f, "service {service} on {instance} ran out of memory")
            }
        }
    }
}

impl fmt::Display for FaultReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.line {
            Some(line) => write!(f, "{}: {line}", self.fault),
            None => self.fault.fmt(f),
        }
    }
}
