//! Routes each command to the module that applies it.

use oast_model::principal::{AccessVerb, Principal};

use super::farm::{audit, history, keyring, restore, store};
use super::fleets::{execution, fleet_secrets, replacement};
use super::images::{channel, expiry, retire, revoke_version, sharing, unpublish};
use super::rollouts::{batch, rollout, rollout_control, rollout_start, soak};
use super::runs::{cache, retry, revoke, run, shell};
use super::sources::reference;
use super::teams::{access, release, secret_values, secrets, users};
use super::workers::{drained, join, lease, pool, removed, reserved};
use super::{
    AccessToken, ApplyContext, Command, CommandRejection, CommandReply, CommandRequest, Ledger,
    resources, version,
};

impl Ledger {
    /// Applies a request that has no stored result.
    pub(super) fn apply_new(
        &mut self,
        cx: &ApplyContext,
        mut request: CommandRequest,
    ) -> Result<CommandReply, CommandRejection> {
        let claims = self.resolve_command(&mut request)?;
        let audited = self.audit_record_for(&request);
        let answer = self.dispatch(cx, &request.principal, request.command)?;
        self.claim_images(claims);
        if let Some(record) = audited {
            self.audit(cx, record, &answer);
        }
        Ok(answer)
    }

    fn dispatch(
        &mut self,
        cx: &ApplyContext,
        who: &Principal,
        command: Command,
    ) -> Result<CommandReply, CommandRejection> {
        if self.farm().name.is_empty() && !matches!(command, Command::InitFarm { .. }) {
            return Err(CommandRejection::WrongState(
                "the farm has not been initialized yet".into(),
            ));
        }
        match command {
            Command::InitFarm {
                name,
                admin,
                worker,
            } => {
                self.require_leader(who)?;
                access::init_farm(self, cx, name, admin, worker)
            }
            Command::CreateToken {
                hash,
                name,
                role,
                team,
                ttl_ms,
                person,
            } => {
                let token = AccessToken {
                    person,
                    ..AccessToken::user(name, role, team, cx.now)
                };
                let ttl = ttl_ms.map(std::time::Duration::from_millis);
                access::create_token(self, cx, who, hash, token, ttl)
            }
            Command::RevokeToken { name, force } => access::revoke_token(self, who, &name, force),
            Command::RecordTokenUse { hashes } => {
                self.require_leader(who)?;
                access::record_use(self, cx, &hashes)
            }
            Command::ChangeMember(change) => {
                super::teams::members::change_member(self, who, &change)
            }
            Command::PruneResource(target) => super::prune::delete_target(self, cx, who, &target),
            Command::ApplyResource { resource, expected } => {
                resources::apply(self, cx, who, *resource, expected, false)
            }
            Command::ApplyHeld { resource, expected } => {
                resources::apply(self, cx, who, *resource, expected, true)
            }
            Command::DeleteFleetSecret { fleet, name } => {
                fleet_secrets::delete_secret(self, cx, who, &fleet, &name)
            }
            Command::DeleteResource { kind, name } => resources::delete(self, cx, who, kind, &name),
            Command::SetSecret {
                team,
                name,
                branches,
                pipelines,
            } => secrets::record_next_version(
                self,
                cx,
                who,
                (team, name),
                secrets::SecretLimits {
                    branches,
                    pipelines,
                    pull_requests: None,
                },
            )
            .map(CommandReply::Revision),
            Command::StoreSecret(secret) => secret_values::store_secret(self, cx, who, *secret),
            Command::MaintainSecrets(upkeep) => {
                self.require_leader(who)?;
                secret_values::apply_upkeep(self, *upkeep)
            }
            Command::SetSigningKey(change) => keyring::set_signing_key(self, cx, who, *change),
            Command::DeleteSecret { team, name } => secrets::delete_secret(self, who, (team, name)),
            Command::RemoveWorker { worker, reason } => {
                removed::remove_worker(self, cx, who, worker, reason)
            }
            Command::ReserveWorker { worker, teams } => {
                reserved::reserve_worker(self, who, worker, teams)
            }
            Command::DrainWorker { worker, reason } => {
                drained::drain_worker(self, cx, who, worker, reason)
            }
            Command::ReleaseName {
                kind,
                name,
                keep_copies,
            } => release::release_name(self, cx, who, kind, &name, keep_copies),
            Command::ReleaseUser { name } => users::release_name(self, who, &name),
            Command::GrantShell { worker, run, scope } => {
                self.require_leader(who)?;
                if let Some(scope) = &scope {
                    shell::check_worker(self, &worker, scope)?;
                }
                Ok(shell::record_grant(self, cx, worker, run))
            }
            Command::NoteAudit { records } => {
                self.require_leader(who)?;
                audit::record_events(self, cx, records)
            }
            Command::SealAudit { number, seal } => {
                self.require_leader(who)?;
                audit::seal_records(self, cx, number, seal)
            }
            Command::TrimAudit { records, last } => {
                self.require_leader(who)?;
                audit::trim_records(self, cx, &records, last)
            }
            Command::SubmitRun(submit) => run::submit(self, cx, who, submit),
            Command::StartRun {
                submit,
                worker,
                incarnation,
            } => run::submit_to(self, cx, who, *submit, worker, incarnation),
            Command::RetryRun(retry) => retry::retry_run(self, cx, who, *retry),
            Command::PruneHistory { records } => {
                self.require_leader(who)?;
                history::prune_records(self, records)
            }
            Command::CancelRun { run, reason } => run::cancel(self, cx, who, run, reason),
            Command::ObserveRefs {
                repository,
                refs,
                looked,
                trace,
            } => {
                self.require_leader(who)?;
                reference::observe_branches(self, cx, &repository, refs, &looked, trace)
            }
            Command::ObserveOtherRefs(report) => {
                self.require_leader(who)?;
                super::sources::other_refs::observe_other_refs(self, cx, *report)
            }
            Command::Reorganize(change) => super::teams::reorganize::apply(self, cx, who, &change),
            Command::PermitRun { run } => {
                super::sources::pull_request::permit_run(self, cx, who, run)
            }
            Command::FireCron {
                pipeline,
                team,
                due,
            } => {
                self.require_leader(who)?;
                reference::fire_trigger(self, cx, (team, pipeline), due)
            }
            Command::GrantLease {
                task,
                worker,
                incarnation,
            } => {
                self.require_leader(who)?;
                lease::grant(self, cx, task, worker, incarnation)
            }
            Command::ExpireLease { token, reason } => {
                self.require_leader(who)?;
                lease::expire(self, cx, token, reason)
            }
            Command::BeginIncarnation {
                worker,
                incarnation,
            } => {
                self.require_leader(who)?;
                lease::begin_incarnation(self, cx, worker, incarnation)
            }
            Command::LocateWorker {
                worker,
                incarnation,
                site,
            } => {
                self.require_leader(who)?;
                super::workers::sites::record_worker_site(self, worker, incarnation, site)
            }
            Command::Report { token, report } => {
                self.check_access(who, AccessVerb::Report, None)?;
                lease::apply_report(self, cx, who, token, *report)
            }
            Command::BeginBatch(begin) => {
                self.require_leader(who)?;
                batch::begin_batch(self, cx, begin)
            }
            Command::JudgeBatch {
                rollout,
                batch,
                open,
                reason,
                readings,
                undecided,
            } => {
                self.require_leader(who)?;
                let verdict = batch::BatchVerdict {
                    open,
                    reason,
                    readings,
                    undecided,
                };
                batch::apply_verdict(self, cx, rollout, batch, verdict)
            }
            Command::RecordHealth { fleet, healthy } => {
                self.require_leader(who)?;
                super::rollouts::policy::record_health(self, cx, &fleet, healthy)
            }
            Command::RecordIncidents { changes } => {
                self.require_leader(who)?;
                super::fleets::incidents::record_incidents(self, cx, changes)
            }
            Command::DecideRestore(decision) => restore::apply_decision(self, cx, who, &decision),
            Command::InterruptSoak {
                rollout,
                batch,
                ongoing,
            } => {
                self.require_leader(who)?;
                soak::record_interruption(self, cx, rollout, batch, ongoing)
            }
            Command::ConcludeRollout {
                rollout,
                debt,
                skipped,
                generation,
            } => {
                self.require_leader(who)?;
                rollout::conclude(self, cx, rollout, debt, skipped, generation)
            }
            Command::BeginRollout {
                fleet,
                version,
                by_hand,
            } => rollout_start::begin_manual(self, cx, who, &fleet, version, &by_hand),
            Command::AbortRollout {
                rollout,
                reason,
                errored,
            } => rollout::abort(self, cx, who, rollout, reason, errored),
            Command::CreateJoinToken {
                hash,
                worker,
                ttl_ms,
                fleet,
            } => {
                let ttl = std::time::Duration::from_millis(ttl_ms);
                join::create_token(self, cx, who, hash, (worker, fleet), ttl)
            }
            Command::RevokeJoinToken { id } => join::revoke_token(self, who, &id),
            Command::JoinWorker(asked) => {
                self.require_leader(who)?;
                join::admit_worker(self, cx, asked)
            }
            Command::RaiseVersion { to } => {
                self.require_leader(who)?;
                version::raise_cluster_version(self, to)
            }
            Command::HoldVersion { held } => version::hold_cluster_version(self, who, held),
            Command::RecordStore { identity } => store::record_identity(self, cx, who, identity),
            Command::ChangeHosted(change) => {
                self.require_leader(who)?;
                super::sources::hosted::change_hosted(self, cx, *change)
            }
            Command::WriteCleanup(write) => {
                self.require_leader(who)?;
                super::workers::cleanup_records::write_cleanup(self, write)
            }
            Command::PlaceStore(change) => {
                super::farm::placement::change_placement(self, cx, who, change)
            }
            Command::ForgetLayers { keys } => {
                self.require_leader(who)?;
                cache::evict_layers(self, &keys)
            }
            Command::RevokeLayer { layer, reason } => {
                revoke::revoke_layer(self, cx, who, layer, &reason)
            }
            Command::SteerRollout {
                rollout,
                what,
                reason,
            } => rollout_control::apply_control(self, cx, who, rollout, what, reason),
            Command::Freeze { fleet, reason } => {
                rollout_control::freeze_fleets(self, cx, who, fleet, reason)
            }
            Command::RestartFleet {
                fleet, instances, ..
            } => replacement::restart_instances(self, cx, who, &fleet, instances),
            Command::StartCommand { fleet, start } => {
                execution::start_command(self, cx, who, &fleet, start)
            }
            Command::CancelCommand {
                fleet,
                execution,
                reason,
            } => execution::cancel_command(self, cx, who, &fleet, execution, &reason),
            Command::MoveChannel {
                image,
                channel,
                number,
                pinned,
            } => {
                let to = channel::ChannelMove {
                    image,
                    channel,
                    number,
                    pinned,
                };
                channel::move_channel(self, cx, who, to)
            }
            Command::RevokeVersion { version, reason } => match reason {
                Some(reason) => {
                    revoke_version::revoke_with_descendants(self, cx, who, &version, &reason)
                }
                None => revoke_version::restore_version(self, who, &version),
            },
            Command::DeleteVersion {
                version,
                keep_copies,
            } => revoke_version::delete_version_record(self, cx, who, &version, keep_copies),
            Command::ExpireVersions { image, numbers } => {
                self.require_leader(who)?;
                expiry::expire_versions(self, cx, &image, &numbers)
            }
            Command::StartRescan { version } => {
                super::images::rescan::start(self, cx, who, &version)
            }
            Command::RecordDeliveries { results } => {
                self.require_leader(who)?;
                super::farm::outbox::record_deliveries(self, cx, results)
            }
            Command::ChangeExport { target, change } => {
                super::farm::export::change_export(self, cx, who, target, change)
            }
            Command::RecordGallery => {
                self.require_leader(who)?;
                Ok(unpublish::record_gallery(self))
            }
            Command::DeleteChannel { image, channel } => {
                retire::delete_channel(self, who, &image, &channel)
            }
            Command::ShareImage { image, change } => {
                sharing::change_audience(self, who, &image, change)
            }
            Command::ScaleFleet(order) => {
                self.require_leader(who)?;
                super::fleets::scaling::scale_fleet(self, cx, *order)
            }
            Command::ResizeSet {
                fleet,
                set,
                generation,
                count,
            } => {
                self.require_leader(who)?;
                pool::resize_set(self, cx, (fleet, set, count), generation)
            }
        }
    }
}
