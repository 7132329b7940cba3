//! Certificates in a folder that both processes read, and what the bare ends make of them.

use super::CLUSTER;
use anyhow::Result;
use dvs_dvk::NodeId;
use dvs_dvk::tls::{Authority, CERTIFICATE_LIFE, Credentials, NodeKey, node_name};
use rustls::crypto::ring::{cipher_suite, default_provider};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName};
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use std::path::Path;
use std::sync::Arc;

pub(super) fn store(authority: &Authority, id: u16, folder: &Path) -> Result<()> {
    let key = NodeKey::generate()?;
    let issued = authority.issue(NodeId(id), &key.public(), CERTIFICATE_LIFE)?;
    std::fs::write(folder.join(format!("certificate{id}")), issued.certificate)?;
    std::fs::write(folder.join(format!("key{id}")), key.private())?;
    std::fs::write(folder.join("authority"), authority.certificate())?;
    Ok(())
}

pub(super) fn load(id: u16, folder: &Path) -> Result<Credentials> {
    Ok(Credentials {
        cluster: CLUSTER,
        node: NodeId(id),
        certificate: std::fs::read(folder.join(format!("certificate{id}")))?,
        key: std::fs::read(folder.join(format!("key{id}")))?,
        authority: std::fs::read(folder.join("authority"))?,
    })
}

/// What both bare ends use: the same versions and ciphers as links do.
struct Bare {
    provider: Arc<rustls::crypto::CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: Vec<CertificateDer<'static>>,
    key: PrivateKeyDer<'static>,
}

impl Bare {
    fn new(id: u16, folder: &Path) -> Result<Bare> {
        let credentials = load(id, folder)?;
        let mut roots = RootCertStore::empty();
        roots.add(CertificateDer::from(credentials.authority))?;
        let cipher_suites = vec![cipher_suite::TLS13_AES_128_GCM_SHA256];
        Ok(Bare {
            provider: Arc::new(rustls::crypto::CryptoProvider {
                cipher_suites,
                ..default_provider()
            }),
            roots: Arc::new(roots),
            chain: vec![CertificateDer::from(credentials.certificate)],
            key: PrivateKeyDer::Pkcs8(PrivatePkcs8KeyDer::from(credentials.key)),
        })
    }
}

pub(super) fn server_config(folder: &Path) -> Result<Arc<ServerConfig>> {
    let Bare { provider, roots, chain, key } = Bare::new(2, folder)?;
    let verifier =
        WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(&provider)).build()?;
    let config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)?;
    Ok(Arc::new(config))
}

/// With the name that the server must show.
pub(super) fn client_config(folder: &Path) -> Result<(Arc<ClientConfig>, ServerName<'static>)> {
    let Bare { provider, roots, chain, key } = Bare::new(1, folder)?;
    let config = ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
    Ok((Arc::new(config), ServerName::try_from(node_name(&CLUSTER, NodeId(2)))?))
}
