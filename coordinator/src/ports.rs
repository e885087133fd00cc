//! A member's two listeners: the API port and the internal port.
//!
//! ```text
//!            without [tls] (loopback only)   with [tls]
//! listen     everything                      users: API, web UI, Git, webhooks; tokens over TLS
//! tls.listen -                               members and workers, with client certificates
//! ```

use std::io;

use axum::Router;
use axum::http::HeaderMap;
use axum::http::header::HOST;
use oast_daemon::clock::SharedClock;
use oast_daemon::metrics::MetricsRegistry;
use oast_server::{BindError, BoundPort, FastRoute, ServeContext};
use oast_tls::{CertificateRole, MemberDialer, PortPurpose, TlsIdentity, TlsIdentityError};

use crate::config::{CoordinatorConfig, UserPortSecurity};
use crate::peer_auth;

/// The ports could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum PortsError {
    /// An address could not be bound.
    #[error(transparent)]
    Bind(#[from] BindError),
    /// The certificates are unusable.
    #[error("cannot use the member's certificates")]
    Identity(#[from] TlsIdentityError),
}

/// The URL at which a client reached this member, for links in responses. A proxy that terminates
/// `https` indicates that in a header.
pub fn reached_at(own: &str, headers: &HeaderMap, authority: Option<String>) -> Option<String> {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let scheme = match text("x-forwarded-proto") {
        Some(first) if first.starts_with("https") => "https",
        _ if own.starts_with("https:") => "https",
        _ => "http",
    };
    let reached = text(HOST.as_str()).map(str::to_owned).or(authority)?;
    Some(format!("{scheme}://{reached}"))
}

/// A member's ports, bound but not yet served.
#[derive(Debug)]
pub struct MemberPorts {
    people: BoundPort,
    secured: bool,
    farm: Option<(BoundPort, TlsIdentity)>,
}

impl MemberPorts {
    /// Binds both ports and reads the certificates.
    ///
    /// # Errors
    /// [`PortsError`].
    pub fn bind(
        config: &CoordinatorConfig,
        clock: &SharedClock,
        metrics: &MetricsRegistry,
    ) -> Result<MemberPorts, PortsError> {
        let Some(own) = &config.tls else {
            return Ok(MemberPorts {
                people: BoundPort::bind(config.listen)?,
                secured: false,
                farm: None,
            });
        };
        let identity = TlsIdentity::open(oast_tls::IdentityOptions {
            folder: own.dir.clone(),
            farm: Some(config.farm.clone()),
            role: CertificateRole::Member,
            name: None,
            clock: clock.clone(),
            metrics: metrics.clone(),
        })?;
        let secured = own.api == UserPortSecurity::Tls;
        let people = if secured {
            BoundPort::bind_tls(config.listen, identity.clone(), PortPurpose::People)?
        } else {
            BoundPort::bind(config.listen)?
        };
        let farm = BoundPort::bind_tls(own.listen, identity.clone(), PortPurpose::Farm)?;
        Ok(MemberPorts {
            people,
            secured,
            farm: Some((farm, identity)),
        })
    }

    /// This member's API address, such as `https://127.0.0.1:7443`.
    #[must_use]
    pub fn address(&self) -> String {
        let scheme = if self.secured { "https" } else { "http" };
        format!("{scheme}://{}", self.people.address())
    }

    /// The certificates, if there are any.
    #[must_use]
    pub fn identity(&self) -> Option<&TlsIdentity> {
        self.farm.as_ref().map(|(_, identity)| identity)
    }

    /// The dialer for connections to other members.
    #[must_use]
    pub fn dialer(&self) -> MemberDialer {
        match self.identity() {
            Some(identity) => MemberDialer::farm(identity.clone()),
            None => MemberDialer::plain(),
        }
    }

    /// Serves `people` on the API port and `farm` on the internal port, or both on one port without
    /// TLS.
    ///
    /// `farm` may repeat routes of `people`, because members forward calls to the leader there.
    /// `shortcut` is a fast path that bypasses `people`.
    ///
    /// # Errors
    /// The runtime cannot take over a socket.
    pub fn serve(
        self,
        people: Router,
        shortcut: FastRoute,
        farm: InternalServices,
        with: &ServeContext,
    ) -> io::Result<()> {
        let Some((port, _)) = self.farm else {
            let all = people.merge(farm.own);
            self.people
                .serve_with_fast_route(all, Some(shortcut), with)?;
            return Ok(());
        };
        let own = farm.own.merge(farm.passed_on);
        let own = own.layer(axum::middleware::from_fn(peer_auth::authorize_peer_call));
        port.serve(own, with)?;
        self.people
            .serve_with_fast_route(people, Some(shortcut), with)?;
        Ok(())
    }
}

/// The routes served on the internal port.
#[derive(Debug)]
pub struct InternalServices {
    /// Workers' and members' protocols.
    pub own: Router,
    /// The calls that other members forward to the leader.
    pub passed_on: Router,
}
