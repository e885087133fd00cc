//! What the cluster page shows of the farm's data, and to whom.

use oast_ledger::state::{Command, ExportChange};
use oast_model::export::ExportTarget;
use oast_proto::v1;

use super::{ADMIN, Member, http};
use crate::web::tests::sign_in;

async fn page(member: &Member, cookie: &str) -> String {
    let (code, page) = http(member, "GET", "/cluster", &[("cookie", cookie)], "").await;
    assert_eq!(code, 200, "{page}");
    page
}

#[tokio::test(flavor = "multi_thread")]
async fn only_farm_administrators_see_the_migration_the_backup_and_the_exports() {
    let member = Member::with_two_teams().await;
    let admin = sign_in(&member, ADMIN).await;
    let text = page(&member, &admin).await;
    for part in [
        "A shared folder",
        "No migration",
        "no complete backup",
        "is not exporting records",
    ] {
        assert!(text.contains(part), "{part} in {text}");
    }

    let backup = v1::RecordBackupRequest {
        made_at_ms: member.farm.clock().wall().as_millis(),
        bytes: 443 << 20,
        state_only: false,
    };
    member.operator(ADMIN).record_backup(backup).await.unwrap();
    let (target, changes) = (ExportTarget::Traces, member.farm.view().seq());
    let change = ExportChange::Start {
        history: 0,
        changes,
    };
    member.lead(Command::ChangeExport { target, change }).await;
    let text = page(&member, &admin).await;
    for part in ["by admin", "443 MiB", "<dt>traces</dt>", "Lost: nothing"] {
        assert!(text.contains(part), "{part} in {text}");
    }

    let viewer = sign_in(&member, &member.token("reader", "viewer", "").await).await;
    for cookie in ["", viewer.as_str()] {
        let text = page(&member, cookie).await;
        for part in ["Migration", "443 MiB", "traces"] {
            assert!(!text.contains(part), "{part} in {text}");
        }
    }
}
