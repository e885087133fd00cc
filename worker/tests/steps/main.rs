//! Every kind of step through a whole worker and its real sandboxes: what it makes, what it leaves
//! out, what is not done again, and what people read when it fails. Without a harness, because the
//! test binary is also the worker (`worker CONFIG`) and the helper of its sandboxes
//! (`internal sandbox`).
//!
//! The bakes need packages of Debian 12 from this machine's apt sources; without them, or with
//! `OAST_TEST_OFFLINE` set, every scenario is skipped. Arguments select scenarios by a part of their
//! name, and `--skip PART` excludes some.

#![allow(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    reason = "a test may read a clock, sleep and print"
)]

mod azure;
mod bases;
mod bench;
mod booted;
mod conformance;
mod disks;
mod dockerfiles;
#[path = "../worker/farm.rs"]
#[expect(dead_code, reason = "the worker's own test uses the rest")]
mod farm;
mod installer;
mod kernel;
#[path = "../worker/leader.rs"]
#[expect(dead_code, reason = "other tests use the rest")]
mod leader;
mod leaks;
mod network;
mod provisioners;
mod registries;
mod roots;
mod settings;
mod shared;
mod software;
mod stages;
mod stages_for_vm;
mod templates;
mod tested;
mod warm;
mod web;

use std::fs;
use std::path::Path;

use anyhow::{Context, Result};
use bench::Bench;
use camino::Utf8Path;
use farm::{require_debian_archive, runtime, worker};
use oast_daemon::testing::ScenarioRunner;

fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["internal", ..] => oast_sandbox::monitor_main(),
        ["worker", config] => {
            oast_sandbox::isolate::enter_farm_namespace()?;
            worker(Path::new(config))
        }
        _ => {
            oast_sandbox::isolate::enter_farm_namespace()?;
            runtime()?.block_on(all())
        }
    }
}

macro_rules! scenarios {
    ($runner:expr, $bench:expr, $($name:path),* $(,)?) => {
        $($runner.run(stringify!($name), $name($bench)).await;)*
    };
}

async fn all() -> Result<()> {
    let mut runner = ScenarioRunner::new(std::env::args().skip(1));
    require_debian_archive(&mut runner);
    let folder = tempfile::Builder::new().prefix("oast-steps-").tempdir()?;
    let root = Utf8Path::from_path(folder.path()).context("a UTF-8 path")?;
    // Sandboxes' mapped root passes through it.
    use std::os::unix::fs::PermissionsExt;
    fs::set_permissions(root, fs::Permissions::from_mode(0o711))?;
    let bench = Bench::new(root).await?;
    scenarios!(
        runner,
        &bench,
        settings::scripts_run_as_the_user_in_the_folder,
        settings::a_failure_names_the_step_and_its_line,
        settings::scripts_with_windows_line_ends_run_and_missing_interpreters_are_named,
        settings::a_step_that_needs_a_service_fails_though_its_script_goes_on,
        settings::a_step_that_needs_a_tcp_service_fails_unless_it_only_probes,
        settings::a_step_marked_always_runs_once_in_each_run,
        settings::unstorable_file_names_and_wrong_mirrors_are_user_errors,
        settings::kept_folders_are_the_owners_and_in_no_layer,
        settings::a_failed_try_leaves_nothing_behind,
        settings::secrets_are_in_no_layer_and_no_log,
        leaks::a_step_that_stores_its_secret_fails_and_names_the_file,
        leaks::a_layer_that_may_hold_a_secret_is_rebuilt_when_it_changes,
        settings::units_start_without_a_running_systemd,
        booted::the_layer_has_nothing_of_the_boot,
        booted::the_next_step_finds_the_system_as_it_was,
        booted::a_script_finds_the_resolver_and_may_restart_auditd,
        booted::a_reboot_ends_the_script_and_starts_enabled_units,
        booted::sudo_login_shells_and_services_use_the_proxy,
        booted::failures_of_a_booted_step_name_their_cause,
        kernel::an_operation_fails_its_step_unless_it_is_ignored_or_the_image_is_older,
        kernel::what_the_image_repeats_at_boot_or_a_package_does_is_no_failure,
        kernel::a_secret_in_a_reported_command_is_masked,
        kernel::scripts_see_the_images_kernel_and_disk,
        kernel::stand_ins_do_what_they_are_asked_or_fail_the_step,
        kernel::a_template_logs_in_even_without_a_boot,
        kernel::a_booted_step_keeps_its_firewall_and_mounts_for_the_next,
        software::packages_come_from_the_engine_and_leave_nothing_else,
        software::a_playbook_is_played_without_ansible_in_the_image,
        software::a_play_has_the_images_python_services_and_community_collections,
        software::a_playbook_for_other_hosts_or_without_tasks_fails,
        software::the_example_of_a_golden_image_bakes,
        software::an_image_baked_anew_is_the_same_to_the_last_byte,
        templates::a_packer_template_is_baked_in_steps,
        templates::a_template_leaves_what_it_leaves_on_azure,
        azure::a_marketplace_template_gives_an_image_that_azure_can_provision,
        templates::what_an_installer_is_told_is_a_step,
        network::programs_connect_without_proxy_variables,
        network::services_connect_without_proxy_variables,
        web::a_file_of_the_web_is_what_its_digest_says,
        web::a_pipeline_cannot_reach_what_trusts_the_worker,
        bases::a_root_file_system_is_a_base,
        bases::a_disk_is_a_base_and_keeps_what_starts_it,
        bases::an_oci_image_of_the_web_is_a_base,
        bases::an_image_is_a_base_and_a_source_of_copies,
        bases::a_layer_is_put_only_on_the_one_that_it_was_made_over,
        roots::an_equal_result_of_a_stage_keeps_later_layers,
        roots::programs_run_in_a_root_without_a_shell,
        roots::a_user_has_its_streams_caches_and_the_workers_authorities,
        roots::a_dockerfiles_step_leaves_nothing_of_its_sandbox,
        disks::files_of_earlier_steps_behave_as_on_a_disk,
        disks::a_large_id_reaches_the_disk_or_fails_the_step,
        disks::allocated_blocks_and_holes_survive_later_steps_and_copies,
        disks::children_finish_their_output_and_daemons_are_named,
        disks::steps_see_and_edit_the_disks_default_files,
        disks::the_boot_chain_follows_the_pipeline_and_the_image,
        warm::sources_are_newer_than_a_placeholders_results,
        warm::caches_are_a_pipelines_own_and_no_cache_empties_them,
        warm::a_large_tree_keeps_its_unchanged_files_across_a_revert,
        warm::a_step_finds_what_its_own_earlier_step_left_in_a_cache,
        warm::a_step_finds_what_an_earlier_stage_left_in_a_cache,
        warm::results_with_generated_names_do_not_pile_up,
        warm::generated_names_do_not_outlive_their_sources,
        warm::reproducible_sources_are_newer_than_a_bases_results,
        warm::a_changed_file_is_later_than_in_the_version_before,
        warm::a_changed_file_is_later_than_in_an_overlapping_bake,
        warm::a_bake_does_not_guess_which_versions_it_replaces,
        warm::histories::every_warm_build_equals_a_cold_one,
        shared::a_layer_that_another_worker_makes_is_waited_for,
        shared::a_revoked_layer_is_taken_by_nobody,
        stages::only_results_reach_the_image_and_equal_ones_keep_it_cached,
        stages::independent_stages_and_the_image_run_at_the_same_time,
        stages::a_failing_stage_stops_the_others_and_is_named,
        stages::a_moved_environment_and_a_foreign_module_are_warned_of,
        stages_for_vm::a_vm_gets_the_results_also_after_a_stage_was_resumed,
        stages::a_distribution_in_a_stage_has_apt_but_no_kernel_or_init,
        registries::a_tag_is_resolved_for_each_run_and_its_settings_are_inherited,
        registries::logins_come_from_a_secret_or_the_worker_and_never_from_the_cache,
        registries::a_failed_pull_names_its_line_and_the_fix,
        registries::a_busy_or_absent_registry_is_an_outage,
        dockerfiles::each_instruction_is_cached_until_its_inputs_change,
        dockerfiles::scripts_secrets_and_downloads_work_and_failures_name_their_line,
        dockerfiles::buildkit::each_case_is_equal_refused_or_warned_of,
        dockerfiles::compared::files_and_configurations_equal_those_of_buildah,
        provisioners::disks_equal_those_of_packer,
        conformance::the_sandbox_backend_passes_the_bake_conformance_suite,
        bases::a_policy_is_in_every_pipeline_and_out_of_its_reach,
        tested::an_image_that_does_not_do_what_it_should_is_found_out,
        tested::a_scanner_of_the_team_judges_what_an_image_is_made_of,
        tested::what_packer_leaves_is_a_base,
        installer::an_emulated_installer_leaves_a_base,
        azure::an_emulated_machine_like_azures_waits_for_no_second_interface,
        disks::an_emulated_machine_follows_its_boot_settings_and_swaps,
        tested::an_emulated_machine_starts_the_signed_disk_and_refuses_the_unified_one,
    );
    Ok(runner.finish()?)
}
