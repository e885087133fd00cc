//! TLS: the farm's certificates, their verification and their renewal.
//!
//! ```text
//! name         a certificate's identity         oast://FARM/member/NAME
//! authority    the root and members' issuers    create_root, delegate, issue
//! request      certificate signing requests     PKCS#10
//! pem          key and certificate files        one file holds key and chain
//! identity     the certificates of one process  loaded, used, reloaded
//! verify       peer verification                chain, time, host (webpki), then farm and role
//! problem      connection failures              a metric label and a message
//! accept, dial the two ends of a handshake
//! renewal      renews at two thirds of the lifetime, reloads when files change
//! extension    outlasting the issuers' end      extend, resume
//! signed_data  messages that others signed      PKCS #7
//! ```
//!
//! This uses only rustls with ring. Internal connections use TLS 1.3; API clients may use 1.2.
//! Private keys are [`oast_daemon::secret::Secret`]s and leave this module only in a file with mode 0600.

#![cfg_attr(
    test,
    allow(
        clippy::disallowed_macros,
        clippy::disallowed_methods,
        reason = "a test may read a clock, sleep and print"
    )
)]

mod accept;
mod address;
mod authority;
mod certificate;
mod der;
mod dial;
mod extension;
mod files;
mod identity;
mod key;
mod name;
mod pem;
mod problem;
mod provider;
mod renewal;
pub mod request;
mod signed_data;
#[cfg(test)]
mod tests;
mod verify;

pub use accept::{AcceptedConnection, PortAcceptor, PortPurpose};
pub use address::MemberAddress;
pub use authority::{
    CertificateAuthority, CertificateOrder, ISSUER_LIFE, IssueError, LEAF_LIFE, ROOT_LIFE,
};
pub use certificate::{Certificate, PIN_PREFIX};
pub use der::MalformedDer;
pub use dial::{
    ConnectionRefusal, DialConnector, DialError, DialedStream, MemberDialer, TlsConnection,
    find_tls_refusal,
};
pub use extension::{ExtensionError, is_resumable};
pub use files::{CertificateFiles, CertificateLifetime};
pub use identity::{
    AUTHORITY_NOTICE, CA_FILE, IDENTITY_FILE, ISSUER_FILE, IdentityOptions, LoadedCertificates,
    NearEnd, PEOPLE_FILE, PEOPLE_NOTICE, TlsIdentity, TlsIdentityError,
};
pub use key::{KeyError, PrivateKey, PublicKey};
pub use name::{BadName, CertificateName, CertificateRole};
pub use pem::{FileError, PemBundle, create_key_directory, encode_certificates};
pub use problem::CertificateProblem;
pub use renewal::{CertificateRenewer, OwnIssuer, RenewError, SignedChain, keep_renewed};
pub use signed_data::{SignedMessage, SignedMessageError};
