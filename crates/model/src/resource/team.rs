//! `kind: Team`: members, scheduling share and retention.

use serde::{Deserialize, Serialize};

use super::document_name;
use super::notification::NotificationRule;
use crate::format::*;
use crate::names::TeamName;
use crate::site::WorkerPlacement;
use crate::units::ByteSize;

/// The maximum length of a description.
const DESCRIPTION_BYTES_MAX: usize = 4_096;
/// The maximum number of users and groups in a team.
pub const MEMBERS_MAX: usize = 10_000;
/// The largest quota.
const QUOTA_MAX: u32 = 1_000_000;
/// Default number of finished runs kept per team.
pub const RUNS_KEPT: u32 = 10_000;
/// Default number of days that finished runs are kept.
pub const DAYS_KEPT: u32 = 90;
/// The maximum number of finished runs that a team can keep.
pub const RUNS_KEPT_MAX: u32 = 10_000_000;
/// The maximum number of days for which a team can keep finished runs.
pub const DAYS_KEPT_MAX: u32 = 3_650;

/// A team, which owns pipelines, images and fleets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a team",
    hint(
        "share priority",
        "set the team's share of the farm with `weight`, or set `priority` in a pipeline"
    ),
    hint("limit slots borrow", "use `quota: { slots: 4, borrow: 2 }`")
)]
pub struct TeamSpec {
    /// The team's name.
    #[key(skip, read = document_name)]
    pub name: TeamName,
    /// Description of the team.
    #[serde(default)]
    #[key(FixedText(read_description))]
    pub description: Option<String>,
    /// Users and groups in the team, with their roles. The team's own administrators can change
    /// them.
    #[serde(default)]
    #[key(ListOf(TeamMember::FORMAT).at_most(MEMBERS_MAX, "a team can have at most $MAX members"))]
    pub members: Vec<TeamMember>,
    /// Fair-share weight. When teams compete for slots, weight 3 gets three times as many as weight
    /// 1.
    #[serde(default = "usual_weight", skip_serializing_if = "is_usual_weight")]
    #[key(NumberIn("a team's weight", 1, 1_000), default = usual_weight())]
    pub weight: u32,
    /// Limits the team's slots, instances and storage. Rollbacks and repairs are exempt. Default: no
    /// limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<TeamQuota>,
    /// Keeps finished runs until either limit is exceeded, or longer if an image version or a fleet
    /// refers to them. Default: the farm's retention.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub retention: Option<RetentionPolicy>,
    /// Rules that send the team's events to Slack, Microsoft Teams, e-mail or a webhook. The team's
    /// own administrators can change them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[key(ListOf(NotificationRule::FORMAT).at_most(32, "a team can have at most $MAX notification rules"))]
    #[since(Feature::Notifications)]
    pub notifications: Vec<NotificationRule>,
    /// The workers that may run the team's tasks, watch its fleets and receive its secrets. Default:
    /// every worker that is not reserved for other teams.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[since(Feature::Placement)]
    pub placement: Option<WorkerPlacement>,
}

impl TeamSpec {
    /// Creates a team with default settings.
    pub const fn new(name: TeamName) -> TeamSpec {
        TeamSpec {
            name,
            description: None,
            members: Vec::new(),
            weight: usual_weight(),
            quota: None,
            retention: None,
            notifications: Vec::new(),
            placement: None,
        }
    }

    /// The team's quota of slots, if it has one.
    pub fn slot_quota(&self) -> Option<SlotQuota> {
        self.quota?.slot_quota()
    }
}

const fn usual_weight() -> u32 {
    1
}

const fn is_usual_weight(weight: &u32) -> bool {
    *weight == usual_weight()
}

fn read_description(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a description")?;
    if text.len() > DESCRIPTION_BYTES_MAX {
        reader.error(
            DiagnosticCode::OutOfRange,
            node.place,
            format!("a description can be at most {DESCRIPTION_BYTES_MAX} bytes"),
        );
        return None;
    }
    Some(text.to_owned())
}

/// The limits of a team.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`quota`", check = check_quota)]
pub struct TeamQuota {
    /// Number of the team's own slots. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(NumberIn("the number of slots", 0, QUOTA_MAX))]
    pub slots: Option<u32>,
    /// Additional slots that the team can use while other teams leave them free.
    #[serde(default)]
    #[key(NumberIn("the number of slots to borrow", 0, QUOTA_MAX), default)]
    pub borrow: u32,
    /// Maximum sum of the sizes of the team's fleets. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(NumberIn("the number of instances", 0, QUOTA_MAX))]
    #[since(Feature::UsageRecords)]
    pub instances: Option<u32>,
    /// Maximum sum of the disk sizes of the team's image versions. Default: no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(SizeFormat(|reader, node| reader.size(node, "the storage quota")))]
    #[since(Feature::UsageRecords)]
    pub storage: Option<ByteSize>,
}

impl TeamQuota {
    /// A quota that limits only slots.
    pub const fn of_slots(slots: u32, borrow: u32) -> TeamQuota {
        TeamQuota {
            slots: Some(slots),
            borrow,
            instances: None,
            storage: None,
        }
    }

    fn slot_quota(self) -> Option<SlotQuota> {
        let borrow = self.borrow;
        self.slots.map(|slots| SlotQuota { slots, borrow })
    }
}

/// The number of slots that a team can use at once.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlotQuota {
    /// The team's own slots.
    pub slots: u32,
    /// The slots that it can borrow.
    pub borrow: u32,
}

impl SlotQuota {
    /// Returns the maximum number of slots, including borrowed ones.
    pub const fn limit(self) -> u32 {
        self.slots.saturating_add(self.borrow)
    }
}

fn check_quota(reader: &mut DocumentReader, node: &YamlNode, quota: &TeamQuota) {
    let (message, hint) = match quota.slot_quota() {
        Some(slots) if slots.limit() == 0 => (
            "this quota would prevent the team from running anything",
            "set `slots` or `borrow` to at least 1",
        ),
        None if quota.borrow > 0 => (
            "`borrow` requires `slots`, but this quota sets no `slots`",
            "use `quota: { slots: 4, borrow: 2 }`",
        ),
        None if quota.instances.is_none() && quota.storage.is_none() => (
            "this quota sets no limit",
            "set `slots`, `instances` or `storage`, or remove `quota`",
        ),
        _ => return,
    };
    reader.error_hint(DiagnosticCode::OutOfRange, node.place, message, hint);
}

/// How long finished runs and rollouts are kept: until either limit is exceeded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(what = "`retention`")]
pub struct RetentionPolicy {
    /// Number of most recent runs to keep.
    #[key(
        NumberIn("the number of finished runs", 1, RUNS_KEPT_MAX),
        default = Self::default().runs,
    )]
    pub runs: u32,
    /// Number of days to keep a run.
    #[key(NumberIn("the number of days", 1, DAYS_KEPT_MAX), default = Self::default().days)]
    pub days: u32,
}

impl Default for RetentionPolicy {
    fn default() -> RetentionPolicy {
        RetentionPolicy {
            runs: RUNS_KEPT,
            days: DAYS_KEPT,
        }
    }
}

/// A member of the team. Set either `user` or `group`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, FileKeys)]
#[keys(
    what = "a member",
    check = check_member(user, group),
    if_text(
        DiagnosticCode::WrongType,
        "a member must be a user with a role",
        "use `- { user: $TEXT, role: operator }`"
    ),
)]
pub struct TeamMember {
    /// User name or email address, as the identity provider reported it at the first sign-in.
    ///
    /// Empty for a group.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    #[key(FixedText(read_user), required_if = !map.has("group"), default, omit)]
    pub user: String,
    /// Group name or ID, as the identity provider reports it.
    ///
    /// Needs cluster version 3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[key(FixedText(read_group))]
    #[since(Feature::TeamGroups)]
    pub group: Option<String>,
    /// `viewer` can read. `operator` can also start runs and rollouts. `admin` can also manage the
    /// team's repositories, fleets, secrets, tokens, members and notifications.
    pub role: TeamRole,
}

fn read_user(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a user")?;
    // An email address may contain an apostrophe and letters of any language.
    let is_mail = text.split('@').filter(|part| !part.is_empty()).count() == 2;
    let good = text.chars().all(|c| {
        c.is_ascii_alphanumeric()
            || "@._+-".contains(c)
            || (is_mail && (c == '\'' || c.is_alphanumeric()))
    });
    if !good || text.len() > 254 {
        reader.error(
            DiagnosticCode::Text,
            node.place,
            format!(
                "`{}` is not a valid user name or email address",
                shorten_for_message(text)
            ),
        );
        return None;
    }
    if reader.is_repeated(text) {
        reader.error(
            DiagnosticCode::Contradiction,
            node.place,
            format!("the user `{text}` is listed twice"),
        );
    }
    Some(text.to_owned())
}

fn read_group(reader: &mut DocumentReader, node: &YamlNode) -> Option<String> {
    let text = reader.fixed(node, "a group")?;
    if text.trim() != text || text.len() > 254 || text.chars().any(char::is_control) {
        reader.error(
            DiagnosticCode::Text,
            node.place,
            "this is not a valid group name or ID".to_owned(),
        );
        return None;
    }
    if reader.is_repeated(&format!("group {text}")) {
        reader.error(
            DiagnosticCode::Contradiction,
            node.place,
            format!("the group `{text}` is listed twice"),
        );
    }
    Some(text.to_owned())
}

fn check_member(reader: &mut DocumentReader, node: &YamlNode, _: &str, group: &Option<String>) {
    if node.get("user").is_some() && group.is_some() {
        let message = "a member must be a user or a group, not both";
        let hint = "list them as two members";
        reader.error_hint(DiagnosticCode::Contradiction, node.place, message, hint);
    }
}

/// The permissions of a team member.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, FileKeyword,
)]
#[serde(rename_all = "snake_case")]
#[keys(what = "a role")]
pub enum TeamRole {
    /// Can read.
    Viewer,
    /// Can also start runs, rollouts and rollbacks.
    Operator,
    /// Can also change resources and secrets.
    Admin,
}
