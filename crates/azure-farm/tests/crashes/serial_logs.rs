//! A VM that does not come up leaves its serial log.

use oast_azure_sim::sample_disk::SampleDisk;
use oast_model::pipeline::{BootIn, BootTest};
use oast_model::resource::OrchestrationMode::{Flexible, Uniform};
use oast_model::units::TimeSpan;
use oast_worker::fleets::provider::{FleetProvider as _, ProvisioningPhase};
use oast_worker::publish::{ImageCopy, ImageGallery as _};
use serde_json::json;

use crate::farm::Stage;
use crate::provisioning::{AGENT, copy_of};
use crate::site::{TestSite, image};

const SIZE: &str = "Standard_D2s_v5";

fn silent_copy(stage: &Stage) -> ImageCopy {
    let disk = SampleDisk::provisioning().link(&format!("etc/systemd/system/{AGENT}"), "/dev/null");
    copy_of(stage, &disk, Some(AGENT))
}

#[tokio::test]
async fn a_boot_test_logs_the_end_of_the_serial_log_or_why_it_cannot() {
    let stage = Stage::new();
    for (is_on, expected) in [
        (None, "serial: [FAILED] The guest did not report ready."),
        (Some(false), "Boot diagnostics are not enabled"),
    ] {
        let site = TestSite::new(&stage, json!({})).await;
        let mut copy = silent_copy(&stage);
        copy.azure.bake.vm.boot_diagnostics = is_on;
        copy.tests.push(BootTest {
            place: BootIn::Azure,
            secure_boot: false,
            timeout: TimeSpan::from_secs(600),
            checks: Vec::new(),
            allow_failed_units: Vec::new(),
            setup: Default::default(),
        });
        let (copies, attempt) = (&site.worker.copies, site.farm.attempt(5));
        let published = format!("{:?}", copies.publish(&attempt, &stage.store, &copy).await);
        assert!(published.contains("OSProvisioningTimedOut"), "{published}");
        attempt.log.finish();
        let log = site.farm.log_of(5);
        assert!(log.contains(expected) && !log.contains("sig="), "{log}");
    }
}

#[tokio::test]
async fn a_failed_instance_has_a_serial_log_unless_its_fleet_turns_that_off() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        for options in [json!({}), json!({"bootDiagnostics": false})] {
            let site = TestSite::new(&stage, json!({})).await;
            let (worker, attempt) = (&site.worker, site.farm.attempt(1));
            let copy = silent_copy(&stage);
            let published = worker.copies.publish(&attempt, &stage.store, &copy).await;
            published.expect("published");
            let set = site.set(mode, SIZE, &options);
            let instance = site.deploy(worker, &set, &image(1), "first").await;
            assert_eq!(instance.phase, ProvisioningPhase::Failed);
            match worker.fleets.serial_log(&instance).await {
                Ok(Some(log)) if options == json!({}) => {
                    assert!(log.ends_with("did not report ready.\r\n"), "{log:?}");
                }
                Err(error) if options != json!({}) => {
                    assert!(error.reason.contains("not enabled"), "{error}");
                }
                other => panic!("{mode:?} with {options}: {other:?}"),
            }
        }
    }
}
