//! Checks the certificates of a member that nothing renews.

use std::path::Path;
use std::time::Duration;

use oast_model::time::Timestamp;
use oast_sandbox::preflight::{PreflightFinding, PreflightOutcome};
use oast_tls::{AUTHORITY_NOTICE, CA_FILE, ISSUER_FILE, PEOPLE_FILE, PEOPLE_NOTICE, PemBundle};

use super::new_finding;

const FIX: &str = "see docs/runbooks/certificate-ends.md";
/// Each file with its name and notice.
const FILES: [(&str, &str, Duration); 3] = [
    (ISSUER_FILE, "issuer", AUTHORITY_NOTICE),
    (CA_FILE, "root certificate", AUTHORITY_NOTICE),
    (PEOPLE_FILE, "API certificate", PEOPLE_NOTICE),
];

/// One finding for each of these files that the directory has.
pub(super) fn of_member(dir: &Path, now: Timestamp) -> Vec<PreflightFinding> {
    let check = |(file, name, notice): (&str, &str, Duration)| {
        let path = dir.join(file);
        let bundle = match PemBundle::read(&path) {
            Ok(bundle) => bundle,
            Err(_) if !path.exists() => return None,
            Err(err) => {
                return Some(new_finding(
                    name,
                    PreflightOutcome::Failed,
                    err.to_string(),
                    Some(FIX),
                ));
            }
        };
        let ends = bundle
            .chain
            .iter()
            .map(|certificate| certificate.not_after());
        // One root is enough, but a chain needs all its certificates.
        let end = if file == CA_FILE {
            ends.max()
        } else {
            ends.min()
        }?;
        let (outcome, detail) = match end {
            _ if end <= now => (PreflightOutcome::Failed, format!("ended at {end}")),
            _ if end <= now + notice => (PreflightOutcome::Limited, format!("ends at {end}")),
            _ => (PreflightOutcome::Passed, format!("valid until {end}")),
        };
        let fix = (outcome != PreflightOutcome::Passed).then_some(FIX);
        Some(new_finding(name, outcome, detail, fix))
    };
    FILES.into_iter().filter_map(check).collect()
}

#[cfg(test)]
mod tests {
    use oast_tls::{CertificateAuthority, CertificateFiles, CertificateLifetime, ROOT_LIFE};

    use super::*;

    const DAY: Duration = Duration::from_secs(86_400);

    /// The outcomes for the issuer and the root, this many days after they were made.
    fn outcomes(issuer_days: Option<u32>, days: u32) -> Vec<PreflightOutcome> {
        let (folder, now) = (tempfile::tempdir().unwrap(), oast_model::ids::EPOCH_ORIGIN);
        let root = CertificateAuthority::create_root("test", now, ROOT_LIFE).unwrap();
        let mut lives = CertificateLifetime::defaults(now);
        lives.issuer = issuer_days.map_or(lives.issuer, |days| DAY * days);
        let files = CertificateFiles::member(&root, "m1", &["m1.test".to_owned()], lives);
        let dir = folder.path().join("tls");
        files.unwrap().create(&dir).unwrap();
        let findings = of_member(&dir, now + DAY * days);
        findings.iter().map(|finding| finding.outcome).collect()
    }

    #[test]
    fn an_issuer_lasts_as_long_as_its_root_and_both_are_announced_ninety_days_ahead() {
        use PreflightOutcome::{Failed, Limited, Passed};
        assert_eq!(outcomes(None, 3_650 - 91), [Passed, Passed]);
        assert_eq!(outcomes(None, 3_650 - 89), [Limited, Limited]);
        assert_eq!(outcomes(Some(730), 730 - 89), [Limited, Passed]);
        assert_eq!(outcomes(Some(730), 731), [Failed, Passed]);
    }
}
