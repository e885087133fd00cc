//! A drain that was recorded, but never reached the load balancer.

use oast_azure::ArmCall;
use oast_azure::compute::pools;
use oast_model::azure::route::PublishMode;
use oast_model::resource::OrchestrationMode::{Flexible, Uniform};
use oast_worker::publish::ImageGallery as _;
use serde_json::Value;

use super::canary::{batch_of, fleet_of};
use super::*;
use crate::bench::LONG;
use crate::fast_copies::{SCSI, copy};
use crate::site::create_pool;

#[tokio::test]
async fn a_later_batch_sets_the_admin_state_and_then_waits_the_whole_timeout() {
    let stage = Stage::new();
    for mode in [Flexible, Uniform] {
        let farm = Farm::new(&stage).await;
        let pool = create_pool(&farm, "a").await;
        let town = Town::new(&farm).await;
        let options = json!({"loadBalancerBackendAddressPools": [pool], "drainByAdminState": true});
        let azure = json!({"size": SCSI, "subnet": town.subnet, "orchestration": mode,
            "options": options});
        let mut fleet = fleet_of(&azure);
        fleet.drain.timeout = "5m".parse().expect("a duration");
        let (executor, hold) = (town.executor(), batch_of(&fleet, &json!("hold")));
        town.takes(async {
            let image = copy(&stage, 1, &json!({}), PublishMode::Full);
            let (copies, attempt) = (&town.parts.copies, town.attempt(1));
            let published = copies.publish(&attempt, &stage.store, &image).await;
            published.expect("published");
            town.deploy(&fleet, 1, None).await;
            let refusal = json!({"answer": {"status": 400, "code": "BadRequest"}});
            farm.bench.fault("PUT", "/backendAddressPools/", refusal);
            let failed = executor.run(&town.attempt(20), &hold).await;
            let failed = format!("{failed:?}");
            assert!(failed.contains("set the admin state"), "{mode:?}: {failed}");
            farm.bench.forget_faults();
            town.clock.sleep(Duration::from_secs(200)).await;
        })
        .await;

        let mut state = Value::Null;
        let took = town.takes(async {
            let attempt = town.attempt(21);
            let look = async {
                town.clock.sleep(Duration::from_secs(60)).await;
                state = admin_state(&town, &pools::get(&pool)).await;
            };
            let (held, ()) = tokio::join!(executor.run(&attempt, &hold), look);
            held.expect("held");
        });
        let took = took.await;
        assert_eq!(state, "Down", "{mode:?}");
        assert!(took >= fleet.drain.timeout.duration(), "{mode:?}: {took:?}");

        let again = town.takes(async {
            let held = executor.run(&town.attempt(22), &hold).await;
            held.expect("held");
        });
        assert!(again.await < Duration::from_secs(60), "{mode:?}");
    }
}

async fn admin_state(town: &Town<'_>, get_pool: &ArmCall) -> Value {
    let pool = town.farm.bench.azure.read(get_pool, LONG).await;
    let member = &pool.expect("a pool")["properties"]["loadBalancerBackendAddresses"][0];
    member["properties"]["adminState"].clone()
}
