//! Validates the `[encryption]` table.

use std::net::IpAddr;

use data_encoding::BASE64;
use toml::Spanned;

use super::host::absolute_path;
use super::values::{UniqueValues, choice, number, required, underlay_address};
use crate::model::{
    Config, DEFAULT_ENCRYPTION_PORT, EncryptionConfig, EncryptionEngine, EncryptionMode,
    RoutingMode, WIREGUARD_KEY_VNI,
};
use crate::raw::{Encryption, EncryptionPeer};
use crate::source::ErrorCollector;

/// Validates the table against the rest of the configuration.
pub(super) fn encryption(
    raw: Option<&Spanned<Encryption>>,
    config: &Config,
    problems: &mut ErrorCollector<'_>,
) -> Option<EncryptionConfig> {
    let (at, raw) = (raw?.span(), raw?.get_ref());
    let modes = [
        ("optional", EncryptionMode::Optional),
        ("required", EncryptionMode::Required),
    ];
    let engines = [
        ("kernel", EncryptionEngine::Kernel),
        ("workers", EncryptionEngine::Workers),
    ];
    let port = number(raw.port.as_ref(), "port", &(1..=u16::MAX - 1), problems);
    let encryption = EncryptionConfig {
        mode: choice(raw.mode.as_ref(), "mode", &modes, problems),
        engine: choice(raw.engine.as_ref(), "engine", &engines, problems),
        port: port.unwrap_or(DEFAULT_ENCRYPTION_PORT),
        state: absolute_path(raw.state.as_ref(), "/var/lib/viaduct".into(), problems),
        host_ports: (raw.host_ports.iter().flat_map(Spanned::get_ref))
            .filter_map(|it| number(Some(it), "host_ports", &(1..=u16::MAX), problems))
            .collect(),
        peers: peers(&raw.peers, problems),
    };
    for conflict in conflicts(config) {
        problems.report(
            &at,
            format!("[encryption] {conflict}; remove one of the two"),
        );
    }
    let gossip = config.gossip.iter().map(|it| (it.port, "gossip"));
    let mut taken = gossip.chain(config.networks.iter().map(|it| (it.port, "VXLAN")));
    let needed = [encryption.port, encryption.kernel_port()];
    if let Some((port, user)) = taken.find(|(port, _)| needed.contains(port)) {
        let message =
            format!("[encryption] needs UDP port {port}, which {user} uses; change `port`");
        problems.report(&at, message);
    }
    Some(encryption)
}

/// Returns the settings with which pod traffic would bypass encryption, or which it would undo.
fn conflicts(config: &Config) -> impl Iterator<Item = &'static str> {
    let networks = || config.networks.iter();
    let all = [
        (
            config.underlay.routing == RoutingMode::Auto,
            "cannot encrypt the packets that routing = \"auto\" sends without VXLAN",
        ),
        (
            config.underlay.big_tcp,
            "cannot take the large packets of big_tcp = true",
        ),
        (
            !config.kernel_fallback.enabled,
            "needs the kernel fallback's routes, but kernel_fallback.enabled is false",
        ),
        (
            networks().any(|it| it.dscp > Some(0)),
            "hides the VXLAN packet's IP header, so it cannot apply a network's `dscp`",
        ),
        (
            networks().any(|it| it.vni == WIREGUARD_KEY_VNI),
            "reserves the VNI 16777214, which a network has",
        ),
    ];
    all.into_iter()
        .filter_map(|(applies, why)| applies.then_some(why))
}

fn peers(
    raw: &[Spanned<EncryptionPeer>],
    problems: &mut ErrorCollector<'_>,
) -> Vec<(IpAddr, [u8; 32])> {
    let mut vteps = UniqueValues::default();
    let mut peers = Vec::new();
    for peer in raw {
        let (at, peer) = (peer.span(), peer.get_ref());
        let vtep = required(peer.vtep.as_ref(), &at, "vtep = \"192.0.2.2\"", problems);
        let vtep = vtep.and_then(|(text, at)| {
            let vtep = underlay_address(text, &at, problems)?;
            vteps.insert_or_report(vtep, &vtep, &at, problems);
            Some(vtep)
        });
        let key = required(
            peer.public_key.as_ref(),
            &at,
            "public_key = \"BASE64\"",
            problems,
        );
        let key = key.and_then(|(text, at)| {
            let key = BASE64.decode(text.as_bytes()).ok();
            let key = key.and_then(|it| <[u8; 32]>::try_from(it).ok());
            if key.is_none() {
                let message = "this is not 32 bytes in Base64; give the key that `viaduct encryption \
                               key` prints on that node";
                problems.report(&at, message.to_owned());
            }
            key
        });
        peers.extend(vtep.zip(key));
    }
    peers
}
