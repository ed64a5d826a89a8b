//! Loads the policy that binds node names to keys, and this node's certificate.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;

use anyhow::{Context, ensure};
use viaduct_config::{Config, GossipConfig, GossipTrust as TrustConfig};
use viaduct_gossip::{
    Certificate, CertificateBody, Ed25519KeyPair, PublicKey, TrustPolicy, encode_hex, load_key,
    load_or_create_node_key, public_key,
};

use crate::util::files;

/// Builds the policy by which this node authenticates other nodes.
///
/// # Errors
/// If the shared CA key cannot be read.
pub(crate) fn trust_policy(gossip: &GossipConfig) -> anyhow::Result<TrustPolicy> {
    Ok(match &gossip.trust {
        TrustConfig::Tofu => TrustPolicy::Tofu,
        TrustConfig::Configured => {
            let keys = gossip.nodes.iter();
            TrustPolicy::Configured(
                keys.filter_map(|n| Some((n.name.clone(), n.key?)))
                    .collect(),
            )
        }
        TrustConfig::Ca { key, .. } => TrustPolicy::Ca(*key),
        TrustConfig::SharedCa { key_file } => {
            TrustPolicy::SharedCa(public_key(&load_ca_key(key_file)?))
        }
    })
}

/// Loads and validates this node's certificate, so that an invalid certificate is reported on this
/// node instead of later by every peer. Returns `None` if the configured trust mode does not use a
/// CA.
///
/// # Errors
/// If a required certificate or configured key is missing, or does not match this node.
pub(crate) fn load_certificate(
    config: &Config,
    gossip: &GossipConfig,
) -> anyhow::Result<Option<Certificate>> {
    let name = &config.node.name;
    let key = || Ok::<_, anyhow::Error>(public_key(&load_or_create_node_key(&gossip.state, name)?));
    match &gossip.trust {
        TrustConfig::Tofu => Ok(None),
        TrustConfig::Configured => {
            let mut nodes = gossip.nodes.iter();
            let known = nodes.find(|node| node.name == *name).and_then(|n| n.key);
            let key = key()?;
            ensure!(
                known == Some(key),
                "[[gossip.nodes]] must list this node: name = {name:?}, key = \"{}\"",
                encode_hex(&key)
            );
            Ok(None)
        }
        TrustConfig::Ca {
            key: authority,
            certificate,
        } => {
            let file = certificate.display();
            let help = "create one with `viaduct ca sign` from the output of `viaduct identity`";
            let text = fs::read_to_string(certificate);
            let text = text.with_context(|| format!("cannot read {file}; {help}"))?;
            let found = Certificate::from_text(&text).with_context(|| file.to_string())?;
            ensure!(
                found.claim.name == *name && found.claim.key == key()?,
                "{file} was issued for a different node or key; {help}"
            );
            ensure!(
                found.is_signed_by(authority, &gossip.cluster),
                "{file} was not signed by the configured CA, or is for another cluster; {help}"
            );
            Ok(Some(found))
        }
        TrustConfig::SharedCa { key_file } => {
            self_issued_certificate(gossip, name, key()?, key_file).map(Some)
        }
    }
}

/// Loads the CA key pair that all nodes share.
///
/// # Errors
/// If the file cannot be read, holds no key, or is accessible to other users.
pub(crate) fn load_ca_key(path: &Path) -> anyhow::Result<Ed25519KeyPair> {
    let file = path.display();
    let mode = fs::metadata(path)
        .with_context(|| format!("cannot read {file}"))?
        .mode();
    let others = mode & 0o077;
    ensure!(
        others == 0,
        "{file} is accessible to other users, who could impersonate any node: run chmod 600 {file}"
    );
    let key = load_key(path, false).ok();
    key.with_context(|| format!("{file} contains no CA key: create one with `viaduct ca new`"))
}

/// Returns this node's certificate, and issues one with the shared CA key if necessary. The
/// certificate is stored and reused across restarts. Peers prefer the certificate with the later
/// issue time, so they would ignore a new certificate that was issued after the clock had gone
/// back.
fn self_issued_certificate(
    gossip: &GossipConfig,
    name: &str,
    key: PublicKey,
    key_file: &Path,
) -> anyhow::Result<Certificate> {
    let authority = &load_ca_key(key_file)?;
    let file = gossip.state.join(format!("{name}.cert"));
    let last = fs::read_to_string(&file).ok();
    let last = last.and_then(|text| Certificate::from_text(&text).ok());
    let fits = |it: &Certificate| {
        it.claim.name == name
            && it.claim.key == key
            && it.is_signed_by(&public_key(authority), &gossip.cluster)
    };
    if let Some(last) = last.clone().filter(fits) {
        return Ok(last);
    }
    let claim = CertificateBody {
        name: name.to_owned(),
        key,
        issued: next_issue_time(
            last.map(|it| it.claim.issued),
            viaduct_gossip::unix_seconds(),
        ),
        prefixes: None,
        addresses: None,
    };
    let made = Certificate::new(claim, &gossip.cluster, authority)?;
    files::replace(&file, made.to_text().as_bytes(), 0o644)
        .with_context(|| format!("cannot write {}", file.display()))?;
    Ok(made)
}

/// Returns the Unix time at which a certificate counts as issued, if it replaces one issued at
/// `last`. A time without a successor comes from a damaged file, and is ignored.
fn next_issue_time(last: Option<u64>, clock: u64) -> u64 {
    let next = last.and_then(|it| it.checked_add(1));
    next.map_or(clock, |it| it.max(clock))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn issue_times_increase_and_do_not_overflow() {
        assert_eq!(next_issue_time(None, 100), 100);
        assert_eq!(next_issue_time(Some(7), 100), 100);
        assert_eq!(next_issue_time(Some(200), 100), 201);
        assert_eq!(next_issue_time(Some(u64::MAX), 100), 100);
    }
}
