//! Rewords stored sentences for display.
//!
//! Replicas of all versions must store the same bytes, so the reasons and rejections that `apply`
//! writes cannot change in the ledger. The API, notifications, Git statuses and the displayed audit
//! log pass them through [`reword_stored_text`] instead.

mod audit;

pub use audit::describe_audited_action;

/// Each stored phrase and its replacement. A reason can quote a user's words, so a phrase must be
/// specific enough not to occur in those.
const PHRASES: &[(&str, &str)] = &[
    ("gate shut: ", "gate failed: "),
    (
        " runs everywhere it should",
        " is deployed to the pipeline's fleets",
    ),
    (
        // Stored text.
        "` went back to ",
        "` rolled back to ",
    ),
    (
        // Stored text.
        "the rollout goes back",
        "the rollout is rolling back",
    ),
    (
        // Stored text.
        " goes back already, and nothing holds that up",
        " is already rolling back, which cannot be paused",
    ),
    (
        "has no earlier good version to go back to",
        "has no earlier stable version to roll back to",
    ),
    (
        ", is gone: nothing could go back to it",
        ", no longer exists, so a rollback would be impossible",
    ),
    (" could go back to it", " could roll back to it"),
    (
        // Stored text.
        "the worker started anew",
        "the worker restarted",
    ),
    (
        // Stored text.
        "the fleet was declared anew",
        "the fleet was applied again",
    ),
    ("given back by the worker", "released by the worker"),
    ("the worker gave it back", "the worker released it"),
    (
        "the batch brought a foreign result",
        "the batch returned an unexpected result type",
    ),
    (
        " brought a foreign result: ",
        " returned an unexpected result type: ",
    ),
    (" is no plan: ", " is not a plan: "),
    (
        "` is outside the placement of ",
        "` does not meet the placement rule of ",
    ),
    (" has nothing to begin", " has nothing to roll out"),
    (
        " already: let it finish, or name",
        " already: wait for it to finish, or name",
    ),
    (
        " soaks now: there is nothing",
        " is soaking: there is nothing",
    ),
    (" asks for no approval", " requires no approval"),
    (
        "and its policy wants the approval of somebody else",
        "and its policy requires another user's approval",
    ),
    (
        ": abort it, or let it go on",
        ": abort it, or let it continue",
    ),
    (
        " is published and rolls out: ",
        " is published and is rolling out: ",
    ),
    (
        ": begin a rollout instead, or name the step to begin with",
        ": start a rollout instead, or name the step to start from",
    ),
    (
        ": it has no steps to begin with",
        ", so it has no step to start from",
    ),
    (
        ": make it with `oast apply -f`",
        ": create it with `oast apply -f`",
    ),
    (
        // Stored text.
        " is revoked, and that is for ever: ",
        " is permanently revoked: ",
    ),
    (
        " never pointed to anything else",
        " has no previous version",
    ),
    (
        " now, the change was made against ",
        " now, but the change was made against ",
    ),
    (
        "a token that has an end lives for at most ",
        "an expiring token can last at most ",
    ),
    (
        "this token is in use already",
        "this token is already in use",
    ),
    (
        "without which nobody could make another: ",
        "which is needed to create others: run ",
    ),
    (
        "is the repository of another team: give yours another name",
        "belongs to another team: choose another name",
    ),
    (
        ", which an administrator of the whole farm decides",
        ", which requires a farm administrator",
    ),
    ("` is none of team `", "` does not belong to team `"),
    (
        " already: choose another address",
        ": choose another address",
    ),
    (
        ": let some in again that no longer exist",
        ": readmit those that no longer exist",
    ),
    (
        " are remembered, which is the most: the oldest is forgotten in ",
        " are stored, which is the limit: the oldest expires in ",
    ),
    (
        " was baked on Azure and can start there only",
        " was baked on Azure and can only run there",
    ),
    ("` and is barred there", "` and is blocked there"),
    ("there is a token called `", "a token named `"),
    (
        "` already: revoke it first",
        "` already exists: revoke it first",
    ),
    (": look at it again", ": review it and try again"),
    (
        ": let some work again that no longer exist",
        ": undrain those that no longer exist",
    ),
    (" has no good release yet", " has no stable release yet"),
    (
        " for why they delete nothing",
        " to find out why nothing is deleted",
    ),
    (", which was to make image ", ", which was to build image "),
    (
        "an image version came of it",
        "it produced an image version",
    ),
    ("` shall run its version", "` is due to run its version"),
    (
        "a join token lives for at most ",
        "a join token can last at most ",
    ),
    (
        ", or wait until they are over",
        ", or wait until they expire",
    ),
    (
        "this join token was used already: it opens nothing any more",
        "this join token has already been used and is no longer valid",
    ),
    (
        "an administrator makes another: ",
        "an administrator can create another with ",
    ),
    (
        "this join token is not known here: it was revoked, is long over, or is another farm's",
        "this join token is unknown: it was revoked, has expired, or belongs to another farm",
    ),
    (
        ": each lets one worker in",
        ": each token admits only one worker",
    ),
    (
        "this join token was good until ",
        "this join token was valid until ",
    ),
    (
        ", which may not call itself `",
        ", which cannot use the name `",
    ),
    ("` lets it in again", "` allows it to rejoin"),
    ("a farm remembers at most ", "a farm records at most "),
    (
        ", and only an administrator moves it",
        ", and only an administrator can move it",
    ),
    (
        ", and only an administrator accepts another",
        ", and only an administrator can accept another",
    ),
    (
        ", a farm administrator runs `",
        ", a farm administrator can run `",
    ),
    ("` makes the image again", "` rebuilds the image"),
    (
        " things were said about rollout ",
        " actions were recorded for rollout ",
    ),
    ("` asked for this rollout, ", "` requested this rollout, "),
    (" no longer holds: ", " is out of date: "),
    (
        ": its object id is no SHA-1",
        ": its object id is not a SHA-1 hash",
    ),
    (
        ": the farm was restored to what it was at ",
        ": the farm was restored to its state at ",
    ),
    (" and goes on from ", " and continues from "),
    (
        "the place of hosted repositories has changed",
        "the location of hosted repositories has changed",
    ),
    (
        "the place of cleanup records has changed",
        "the location of cleanup records has changed",
    ),
    (
        " is still being made: wait for run ",
        " is still being created: wait for run ",
    ),
    (" patterns of branches", " branch patterns"),
    (
        "a worker's token only reports work",
        "a worker token can only be used to report on tasks",
    ),
    (
        "only a worker's token reports work",
        "only a worker token can be used to report on tasks",
    ),
    (
        "only the leader decides this",
        "only the leader can do this",
    ),
    ("a farm keeps at most ", "a farm can have at most "),
    ("a farm has at most ", "a farm can have at most "),
    ("a farm binds at most ", "a farm can bind at most "),
    ("a team has at most ", "a team can have at most "),
    ("a fleet has at most ", "a fleet can have at most "),
    (
        "a repository has at most ",
        "a repository can have at most ",
    ),
    (
        "a command line has at most ",
        "a command line can have at most ",
    ),
    (
        " bytes: put a longer one into the image",
        " bytes: put longer commands in a script in the image",
    ),
    ("a push changes at most ", "a push can change at most "),
    (
        "a secret is for at most ",
        "a secret can be limited to at most ",
    ),
    (
        "a worker is reserved for at most ",
        "a worker can be reserved for at most ",
    ),
    (
        "a team's encrypted secrets take at most ",
        "a team's encrypted secrets can use at most ",
    ),
    (
        "a command's timeout is between ",
        "a command's timeout must be between ",
    ),
    ("one command adds at most ", "one command can add at most "),
    (
        "one command removes at most ",
        "one command can remove at most ",
    ),
    (
        "one command evicts at most ",
        "one command can evict at most ",
    ),
    (
        "one command expires at most ",
        "one command can expire at most ",
    ),
    (
        "one command prunes at most ",
        "one command can prune at most ",
    ),
    (
        "one command records at most ",
        "one command can record at most ",
    ),
    (
        "one command records the use of ",
        "one command can record the use of ",
    ),
    ("a command adds at most ", "one command can add at most "),
    (
        "a cleanup record has a plain name ",
        "a cleanup record must have a plain name ",
    ),
    (
        "a chain of certificates has 1 to ",
        "a certificate chain must have 1 to ",
    ),
    (
        " cannot be kept: a name starts with refs/ and has ",
        " is not valid: a name must start with refs/ and have ",
    ),
    (
        "they are older than this farm keeps them",
        "they are older than the farm's retention period",
    ),
    (
        ": a fleet follows images of its own team",
        ": a fleet can only follow its own team's images",
    ),
    (
        "` has an open rollout, which repairs it",
        "` has an open rollout, which will repair it",
    ),
    (
        " temporary instances: wait for one of `",
        " temporary instances, which is the limit: wait for a command to finish; see `",
    ),
    (
        " open runs: wait until some have ended",
        " open runs, which is the limit: wait for some to finish",
    ),
    (
        "`, or choose another name for another team",
        "`, or choose a different name for a new team",
    ),
    (" waits for a hook", " is waiting for a hook"),
    (
        " waits for the full replica of ",
        " is waiting for the full replica of ",
    ),
    (
        " waits for the concurrency group `",
        " is waiting for the concurrency group `",
    ),
    (
        " waits to roll out to fleet `",
        " is waiting to roll out to fleet `",
    ),
    (
        ", which makes an image for it",
        ", which builds an image that it needs",
    ),
    (
        "the farm has used this signing key before: give it a new one",
        "the farm has used this signing key before: use a new key",
    ),
    (
        "the farm's signing key is not imported yet",
        "the farm's signing key has not been imported yet",
    ),
    (
        "; the other keys need the role admin of the whole farm",
        "; changing other keys requires a farm administrator",
    ),
    (
        ": give another member the role admin first",
        ": give another member the admin role first",
    ),
    (
        "the store is migrating: wait for that, ",
        "the store is migrating: wait for it to finish, ",
    ),
    ("` still names `farm:", "` still refers to `farm:"),
    ("` still has the token of ", "` still has the token "),
    (
        ": `oast operator token revoke ",
        ": run `oast operator token revoke ",
    ),
    (": `oast secret delete ", ": run `oast secret delete "),
    (": `oast resource release ", ": run `oast resource release "),
    (
        "` does not work for team `",
        "` does not accept tasks from team `",
    ),
    (" is not its newest", " is not the latest one"),
    ("the pipeline names team `", "the pipeline specifies team `"),
    (
        "`, this run belongs to team `",
        "`, but this run belongs to team `",
    ),
    (
        "a wave of the rollout names the ",
        "a rollout wave refers to the ",
    ),
    (
        ": name the region in `publish` and run again",
        ": add the region to `publish` and run the pipeline again",
    ),
    (
        "the fleet was rolled out or back",
        "the fleet was rolled out or rolled back",
    ),
    ("`: name only other teams", "`: specify only other teams"),
    (
        ", or named by their titles",
        ", and can also be selected by title",
    ),
    (
        ": add to `settings.env` or `settings.files` what `app.needs` lists",
        ": add the names listed in `app.needs` to `settings.env` or `settings.files`",
    ),
    (
        "`, and they get its URL",
        "` so that they receive its URL instead",
    ),
    (
        " bytes of user data, and Azure allows ",
        " bytes of user data, but Azure allows only ",
    ),
    (
        ": `oast resource delete repository ",
        ": run `oast resource delete repository ",
    ),
    ("a farm needs a name", "a farm must have a name"),
    (
        "the farm is not initialised yet",
        "the farm has not been initialized yet",
    ),
    (" is rolled out by ", " is being updated by "),
    (" is rolled out next", " will be updated next"),
    (
        " may run it, and is not observed",
        " may be running it, but the state of its instances is unknown",
    ),
    (
        ": write the instances' port as `",
        ": set the instances' port with `",
    ),
    (
        " keeps its former name: write `",
        " keeps its former name: use `",
    ),
    (
        ", whose history is filed under it",
        ", whose history is still stored under that name",
    ),
    (
        "` in the Team's own file.",
        "` in the Team's resource file.",
    ),
    (
        ". To keep that possible: oast image share ",
        ". To keep allowing this, run: oast image share ",
    ),
    (
        "` publishes the image again",
        "` will publish the image again",
    ),
    (" start no runs: ", " will not start runs: "),
    (
        "` was used for a different request: send a new id",
        "` was used for a different request: send a new ID",
    ),
    ("name the program to run", "specify the program to run"),
    (
        "name the intended branch in the Repository's ",
        "set the intended branch in the Repository's ",
    ),
    (
        "a restart needs cluster version ",
        "a restart requires cluster version ",
    ),
    (
        " refs: push them in several parts",
        " refs: split them across several pushes",
    ),
    (
        "a Repository watches at most ",
        "a Repository can watch at most ",
    ),
    (
        " has `listen` and no `serve`, and ",
        " sets `listen` without `serve`, and ",
    ),
    (
        ", and only a folder can be migrated",
        ", and only a store in a folder can be migrated",
    ),
    (
        " packs that the leader has not merged: try again later, or see its log",
        " packs that the leader has not merged: try again later, or check the leader's log",
    ),
];

/// Returns a stored reason or rejection in the terms of the manual.
#[must_use]
pub fn reword_stored_text(stored: &str) -> String {
    let mut text = stored.to_owned();
    for &(phrase, replacement) in PHRASES {
        if text.contains(phrase) {
            text = text.replace(phrase, replacement);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_stored_phrase_of_a_reason_is_replaced() {
        // Stored text.
        let stored = "fleet `web` went back to web:1: gate shut: 3 errors";
        let expected = "fleet `web` rolled back to web:1: gate failed: 3 errors";
        assert_eq!(reword_stored_text(stored), expected);
    }

    #[test]
    fn other_text_is_unchanged() {
        let reason = "aborted by alice: the cart is empty";
        assert_eq!(reword_stored_text(reason), reason);
    }

    #[test]
    fn no_phrase_changes_another_phrase_or_a_replacement() {
        for &(phrase, replacement) in PHRASES {
            assert_eq!(reword_stored_text(phrase), replacement);
            assert_eq!(reword_stored_text(replacement), replacement);
        }
    }
}
