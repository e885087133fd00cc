//! The conformance suite that every `Provider` must pass.
//!
//! Each provider runs it in its own tests. The suite creates its own scale set and deletes it at
//! the end. It waits for states, never for fixed durations, within a per-step timeout set by the
//! caller.

use std::time::Duration;

use futures_util::StreamExt;

use oast_daemon::clock::{Clock, with_timeout};
use oast_guest_protocol::{InstanceProof, SessionBinding};

use super::sets::OWNER_TAG;
use super::{
    ErrorKind, FleetObservation, FleetProvider, ImageRef, InstanceObservation, OperationTarget,
    ProviderError, ProvisioningPhase, SetSpec,
};

/// What the suite needs from the caller.
#[derive(Clone, Debug)]
pub struct ConformanceSetup {
    /// A set that does not exist yet, in a fleet with no other sets. Its name prefixes operation
    /// ids.
    pub spec: SetSpec,
    /// Two images that start and become healthy.
    pub images: [ImageRef; 2],
    /// Timeout for one long-running operation.
    pub patience: Duration,
}

/// Which rule a provider broke.
#[derive(Debug, thiserror::Error)]
#[error("rule broken: {rule}; {found}")]
pub struct BrokenRule {
    /// The rule.
    pub rule: &'static str,
    /// The observed behaviour.
    pub found: String,
}

type RuleVerdict = Result<(), BrokenRule>;

/// Runs the suite.
///
/// # Errors
/// The first rule that is violated.
pub async fn run(
    provider: &dyn FleetProvider,
    setup: &ConformanceSetup,
    clock: &dyn Clock,
) -> RuleVerdict {
    let suite = ConformanceSuite {
        clock,
        provider,
        setup,
    };
    suite.set_is_ensured_and_repeats_change_nothing().await?;
    suite.set_is_listed_with_its_tags().await?;
    suite.instance_is_created_once().await?;
    suite.stale_etag_is_refused_with_the_current_one().await?;
    suite
        .drain_takes_out_of_rotation_and_undrain_puts_back()
        .await?;
    suite.reimage_changes_the_image_and_counts_once().await?;
    suite.restart_is_no_replacement().await?;
    suite.daemon_has_an_endpoint_and_needs_a_proof().await?;
    suite.absent_instance_is_not_found().await?;
    suite.deletion_is_final_and_repeatable().await?;
    suite.set_needs_no_load_balancer().await
}

struct ConformanceSuite<'a> {
    clock: &'a dyn Clock,
    provider: &'a dyn FleetProvider,
    setup: &'a ConformanceSetup,
}

impl ConformanceSuite<'_> {
    fn target(&self, operation: &str) -> OperationTarget {
        OperationTarget {
            operation_id: format!("{}-{operation}", self.setup.spec.name),
            caller_token: "conformance".to_owned(),
            set: self.setup.spec.name.clone(),
            id: "0".to_owned(),
            if_match: None,
            held: false,
            given: None,
            identity: Some(r#"{"oastGuest":{"authorities":[],"fleet":"conformance"}}"#.to_owned()),
            settings: None,
            release_spec: None,
        }
    }

    fn test_instance<'f>(&self, fleet: &'f FleetObservation) -> Option<&'f InstanceObservation> {
        fleet.instance(&self.setup.spec.name, "0")
    }

    async fn observe(&self, rule: &'static str) -> Result<Option<InstanceObservation>, BrokenRule> {
        let fleet = expect_ok(rule, self.provider.observe(&self.setup.spec.fleet).await)?;
        Ok(self.test_instance(&fleet).cloned())
    }

    async fn wait(
        &self,
        rule: &'static str,
        condition: impl Fn(&FleetObservation) -> bool,
    ) -> Result<FleetObservation, BrokenRule> {
        let mut newest = String::from("no observation");
        let mut observations = self.provider.watch(&self.setup.spec.fleet);
        let waiting = async {
            while let Some(item) = observations.next().await {
                newest = format!("{item:?}");
                if let Ok(fleet) = item
                    && condition(&fleet)
                {
                    return Some(fleet);
                }
            }
            None
        };
        let wait_result = with_timeout(self.clock, self.setup.patience, waiting).await;
        wait_result.ok().flatten().ok_or_else(|| BrokenRule {
            rule,
            found: format!("in the end: {newest}"),
        })
    }

    async fn serving(&self, rule: &'static str) -> Result<FleetObservation, BrokenRule> {
        self.wait(rule, |f| {
            self.test_instance(f)
                .is_some_and(InstanceObservation::is_serving)
        })
        .await
    }

    async fn set_is_ensured_and_repeats_change_nothing(&self) -> RuleVerdict {
        const RULE: &str = "ensure_set makes the set, and doing it again changes nothing";
        let (provider, spec) = (self.provider, &self.setup.spec);
        let first = expect_ok(
            RULE,
            provider
                .ensure_set(&self.target("set").operation_id, spec)
                .await,
        )?;
        let again = expect_ok(
            RULE,
            provider
                .ensure_set(&self.target("set-2").operation_id, spec)
                .await,
        )?;
        check_rule(RULE, first.etag == again.etag, &(&first, &again))?;
        check_rule(RULE, first.address.is_some(), &first)
    }

    async fn set_is_listed_with_its_tags(&self) -> RuleVerdict {
        const RULE: &str = "list_sets shows the set's fleet and tags";
        const OWNER: &str = "an observed set shows its owner";
        let spec = &self.setup.spec;
        let sets = expect_ok(RULE, self.provider.list_sets().await)?;
        let is_listed = sets.iter().any(|set| {
            let mut tags = spec.tags.iter();
            set.fleet == spec.fleet && tags.all(|(name, value)| set.tags.get(name) == Some(value))
        });
        check_rule(RULE, is_listed, &sets)?;
        let fleet = expect_ok(OWNER, self.provider.observe(&spec.fleet).await)?;
        let owners = fleet.sets.iter().map(|set| set.owner.as_ref());
        check_rule(OWNER, owners.eq([spec.tags.get(OWNER_TAG)]), &fleet)
    }

    async fn instance_is_created_once(&self) -> RuleVerdict {
        const RULE: &str = "create again is the same creation, by another operation a conflict";
        let [image, _] = &self.setup.images;
        let target = self.target("create");
        let first = expect_ok(RULE, self.provider.create(&target, image).await)?;
        let again = expect_ok(RULE, self.provider.create(&target, image).await)?;
        check_rule(RULE, first.etag == again.etag, &(first, again))?;
        let other = self.provider.create(&self.target("create-2"), image).await;
        let conflict = matches!(&other, Err(e) if matches!(e.kind, ErrorKind::Conflict { .. }));
        check_rule(RULE, conflict, &other)?;
        let fleet = self
            .serving("a created instance becomes healthy and serves")
            .await?;
        let new_instance = self.test_instance(&fleet);
        check_rule(
            RULE,
            new_instance.is_some_and(|i| i.image.is_same_version(image) && i.replaced == 0),
            &new_instance,
        )
    }

    async fn stale_etag_is_refused_with_the_current_one(&self) -> RuleVerdict {
        const RULE: &str = "an operation on an old etag is refused and changes nothing";
        let before = self.observe(RULE).await?;
        let old = OperationTarget {
            if_match: Some("\"nothing\"".to_owned()),
            ..self.target("old")
        };
        let refused = self.provider.reimage(&old, &self.setup.images[1]).await;
        let reported_etag = match &refused {
            Err(ProviderError {
                kind: ErrorKind::Conflict { current },
                ..
            }) => current.clone(),
            _ => None,
        };
        let right =
            reported_etag.is_some() && reported_etag == before.as_ref().map(|i| i.etag.clone());
        check_rule(RULE, right, &(refused, before))?;
        let now = self.observe(RULE).await?;
        check_rule(RULE, now.as_ref().is_some_and(|i| i.replaced == 0), &now)
    }

    async fn drain_takes_out_of_rotation_and_undrain_puts_back(&self) -> RuleVerdict {
        const RULE: &str = "drain ends in drained, undrain ends in serving";
        expect_ok(RULE, self.provider.drain(&self.target("drain")).await)?;
        self.wait(RULE, |f| {
            self.test_instance(f)
                .is_some_and(|i| i.drained && !i.is_serving())
        })
        .await?;
        expect_ok(RULE, self.provider.undrain(&self.target("undrain")).await)?;
        self.serving(RULE).await.map(drop)
    }

    async fn reimage_changes_the_image_and_counts_once(&self) -> RuleVerdict {
        const RULE: &str = "reimage moves to the image once, however often it is sent";
        let if_match = self.observe(RULE).await?.map(|i| i.etag);
        let target = OperationTarget {
            if_match,
            ..self.target("reimage")
        };
        let [_, image] = &self.setup.images;
        expect_ok(RULE, self.provider.reimage(&target, image).await)?;
        expect_ok(RULE, self.provider.reimage(&target, image).await)?;
        self.wait(RULE, |f| {
            self.test_instance(f)
                .is_some_and(|i| i.is_serving() && i.image.is_same_version(image))
        })
        .await?;
        expect_ok(RULE, self.provider.reimage(&target, image).await)?;
        let now = self.observe(RULE).await?;
        check_rule(RULE, now.as_ref().is_some_and(|i| i.replaced == 1), &now)
    }

    async fn restart_is_no_replacement(&self) -> RuleVerdict {
        const RULE: &str = "restart boots the same image again and is no replacement";
        let began = expect_ok(RULE, self.provider.restart(&self.target("restart")).await)?;
        check_rule(
            RULE,
            matches!(
                began.phase,
                ProvisioningPhase::Creating | ProvisioningPhase::Running
            ),
            &began,
        )?;
        let fleet = self.serving(RULE).await?;
        let now = self.test_instance(&fleet);
        let same =
            now.is_some_and(|i| i.replaced == 1 && i.image.is_same_version(&self.setup.images[1]));
        check_rule(RULE, same, &now)
    }

    async fn daemon_has_an_endpoint_and_needs_a_proof(&self) -> RuleVerdict {
        const RULE: &str =
            "a running instance has a daemon endpoint, and no made-up proof is its own";
        let observation = self.observe(RULE).await?;
        let Some(instance) = observation
            .as_ref()
            .filter(|observation| observation.daemon.is_some())
        else {
            return check_rule(RULE, false, &observation);
        };
        let binding = SessionBinding([1; 32]);
        let signature = String::new();
        for proof in [binding.local_proof(&[]), InstanceProof::Azure { signature }] {
            let answer = self.provider.check_proof(instance, &binding, &proof).await;
            let is_denied = matches!(&answer, Err(error) if error.kind == ErrorKind::Denied);
            check_rule(RULE, is_denied, &answer)?;
        }
        Ok(())
    }

    async fn set_needs_no_load_balancer(&self) -> RuleVerdict {
        const RULE: &str =
            "a set without `listen` has no address, and its instances serve and drain";
        let mut setup = self.setup.clone();
        setup.spec.name.push('q');
        setup.spec.listen = None;
        let (provider, setup) = (self.provider, &setup);
        let suite = ConformanceSuite {
            setup,
            provider,
            clock: self.clock,
        };
        let operation = suite.target("set").operation_id;
        let set = expect_ok(RULE, provider.ensure_set(&operation, &setup.spec).await)?;
        check_rule(RULE, set.address.is_none() && set.problem.is_none(), &set)?;
        let target = suite.target("create");
        expect_ok(RULE, provider.create(&target, &setup.images[0]).await)?;
        suite.serving(RULE).await?;
        suite
            .drain_takes_out_of_rotation_and_undrain_puts_back()
            .await?;
        suite.deletion_is_final_and_repeatable().await
    }

    async fn absent_instance_is_not_found(&self) -> RuleVerdict {
        const RULE: &str = "an absent instance is NotFound for every verb but delete";
        let absent = |op: &str| OperationTarget {
            id: "999".to_owned(),
            ..self.target(op)
        };
        let answers = [
            self.provider.drain(&absent("a")).await,
            self.provider.undrain(&absent("b")).await,
            self.provider.restart(&absent("c")).await,
            self.provider
                .reimage(&absent("d"), &self.setup.images[0])
                .await,
        ];
        for answer in answers {
            let is_not_found = matches!(&answer, Err(e) if e.kind == ErrorKind::NotFound);
            check_rule(RULE, is_not_found, &answer)?;
        }
        expect_ok(RULE, self.provider.delete(&absent("e")).await)
    }

    async fn deletion_is_final_and_repeatable(&self) -> RuleVerdict {
        const RULE: &str = "a deleted instance is gone; a late repeat of its creation is refused";
        let (provider, set) = (self.provider, &self.setup.spec.name);
        expect_ok(RULE, provider.delete(&self.target("delete")).await)?;
        expect_ok(RULE, provider.delete(&self.target("delete")).await)?;
        self.wait(RULE, |f| self.test_instance(f).is_none()).await?;
        let late = provider
            .create(&self.target("create"), &self.setup.images[0])
            .await;
        check_rule(RULE, late.is_err(), &late)?;
        let operation = self.target("delete-set").operation_id;
        expect_ok(RULE, provider.delete_set(&operation, set).await)?;
        self.wait(RULE, |f| !f.sets.iter().any(|s| s.name == *set))
            .await?;
        expect_ok(RULE, provider.delete_set(&operation, set).await)
    }
}

fn expect_ok<T>(rule: &'static str, answer: Result<T, ProviderError>) -> Result<T, BrokenRule> {
    answer.map_err(|err| BrokenRule {
        rule,
        found: err.to_string(),
    })
}

fn check_rule(rule: &'static str, holds: bool, actual: &dyn std::fmt::Debug) -> RuleVerdict {
    if holds {
        Ok(())
    } else {
        Err(BrokenRule {
            rule,
            found: format!("{actual:?}"),
        })
    }
}
