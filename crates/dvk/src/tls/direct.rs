//! A node's TLS identity, for protocols that make connections of their own to the nodes' listeners.

use super::{fingerprint, server_name};
use crate::{Node, NodeId};
use rustls::client::verify_server_name;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::server::ParsedCertificate;
use rustls::{ClientConfig, ServerConfig};
use std::sync::Arc;

impl Node {
    /// The TLS configuration and server name for a connection to a node. `None` without credentials.
    #[must_use]
    pub fn tls_client(&self, peer: NodeId) -> Option<(Arc<ClientConfig>, ServerName<'static>)> {
        let tls = self.shared().tls()?;
        Some((Arc::clone(&tls.client), server_name(&tls.cluster, peer).ok()?))
    }

    /// The TLS configuration for accepted connections. It admits anonymous clients, so the caller must require a
    /// certificate and check it with [`Node::is_certificate_of`] and [`Node::is_revoked`].
    #[must_use]
    pub fn tls_server(&self) -> Option<Arc<ServerConfig>> {
        Some(Arc::clone(&self.shared().tls()?.server))
    }

    /// Whether a certificate, which a handshake has verified, names this peer.
    #[must_use]
    pub fn is_certificate_of(&self, certificate: &CertificateDer<'_>, peer: NodeId) -> bool {
        names(certificate, &self.shared().config.cluster, peer)
    }

    /// Whether a certificate is among those of [`Node::set_revoked`].
    #[must_use]
    pub fn is_revoked(&self, certificate: &CertificateDer<'_>) -> bool {
        self.shared().revoked.has(&fingerprint(certificate))
    }
}

pub(super) fn names(certificate: &CertificateDer<'_>, cluster: &[u8; 16], node: NodeId) -> bool {
    let check = || {
        verify_server_name(&ParsedCertificate::try_from(certificate)?, &server_name(cluster, node)?)
    };
    check().is_ok()
}
