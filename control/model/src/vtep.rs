//! Encodes and parses the Node annotations that advertise a VTEP, in Viaduct's and flannel's
//! formats.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::{Deserialize, Serialize};

use crate::object::InvalidField;

/// A node's VXLAN tunnel endpoint.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Vtep {
    /// The VTEP's underlay addresses, at most one per IP family. The first address is preferred.
    pub addresses: Vec<IpAddr>,
    /// VXLAN network identifier.
    pub vni: u32,
    /// The UDP port, or `None` for the cluster's default.
    pub port: Option<u16>,
    /// The VTEP's MAC address for IPv4.
    pub mac: [u8; 6],
    /// The VTEP's MAC address for IPv6.
    pub mac6: [u8; 6],
    /// The node's WireGuard public key in Base64, if the node encrypts. It is not validated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub wireguard_key: Option<String>,
    /// The node's hostPorts without a Pod object, as unvalidated ranges like `tcp-80-81`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub host_ports: Vec<String>,
    /// Whether the node SNATs external clients to its [`viaduct_ir::gateway_address`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snat_to_gateway: bool,
    /// Whether the node SNATs granted sources to its [`viaduct_ir::last_address`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub snat_grants_to_last: bool,
    /// The egress gateways that the node serves, as unvalidated claims.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub egress_claims: Vec<String>,
}

/// The Node annotation in which Viaduct advertises a VTEP.
pub const VTEP_ANNOTATION: &str = "viaduct/vtep";
/// The prefix of flannel's annotation keys.
pub const FLANNEL_ANNOTATION_PREFIX: &str = "flannel.alpha.coreos.com/";

type Annotations = BTreeMap<String, String>;

/// The JSON value of the [`VTEP_ANNOTATION`]. Later releases may add fields.
#[derive(Debug, Serialize, Deserialize)]
struct VtepAnnotation {
    addresses: Vec<IpAddr>,
    vni: u32,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    port: Option<u16>,
    mac: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    mac6: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    wireguard_key: Option<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    host_ports: Vec<String>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    snat_to_gateway: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    snat_grants_to_last: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    egress_claims: Vec<String>,
}

/// The value of flannel's `backend-data` and `backend-v6-data`.
#[derive(Debug, Serialize, Deserialize)]
struct FlannelBackendData {
    #[serde(rename = "VNI")]
    vni: u32,
    #[serde(rename = "VtepMAC")]
    mac: String,
}

impl Vtep {
    /// Encodes this VTEP as the value of the [`VTEP_ANNOTATION`].
    pub fn to_annotation(&self) -> String {
        let written = VtepAnnotation {
            addresses: self.addresses.clone(),
            vni: self.vni,
            port: self.port,
            mac: format_mac(self.mac),
            mac6: (self.mac6 != self.mac).then(|| format_mac(self.mac6)),
            wireguard_key: self.wireguard_key.clone(),
            host_ports: self.host_ports.clone(),
            snat_to_gateway: self.snat_to_gateway,
            snat_grants_to_last: self.snat_grants_to_last,
            egress_claims: self.egress_claims.clone(),
        };
        serde_json::to_string(&written).expect("it has no maps with other keys than text")
    }

    /// Compares the fields that flannel advertises.
    fn eq_for_flannel(&self, other: &Self) -> bool {
        let [one, other] = [self, other].map(|it| (&it.addresses, it.vni, it.mac, it.mac6));
        one == other
    }

    /// Returns whether a Node has flannel's annotations.
    pub fn has_flannel_annotations(annotations: &Annotations) -> bool {
        annotations.contains_key(&format!("{FLANNEL_ANNOTATION_PREFIX}backend-type"))
    }

    /// Encodes this VTEP as flannel's annotations, so that flannel nodes can send to this node.
    pub fn to_flannel_annotations(&self) -> Annotations {
        let mut all = Annotations::new();
        let mut add = |name: &str, value: String| {
            all.insert(format!("{FLANNEL_ANNOTATION_PREFIX}{name}"), value)
        };
        add("kube-subnet-manager", "true".to_owned());
        add("backend-type", "vxlan".to_owned());
        for address in &self.addresses {
            let (ip, data, mac) = match address {
                IpAddr::V4(_) => ("public-ip", "backend-data", self.mac),
                IpAddr::V6(_) => ("public-ipv6", "backend-v6-data", self.mac6),
            };
            let said = FlannelBackendData {
                vni: self.vni,
                mac: format_mac(mac),
            };
            let said = serde_json::to_string(&said);
            add(ip, address.to_string());
            add(data, said.expect("it has two plain fields"));
        }
        all
    }

    /// Parses the VTEP from a Node's annotations, in Viaduct's or flannel's format. Reports invalid
    /// annotations in `mistakes`.
    ///
    /// Viaduct keeps both formats in agreement or removes flannel's. If they differ, the node has
    /// returned to flannel, so flannel's annotations win.
    pub fn from_annotations(
        annotations: &Annotations,
        mistakes: &mut Vec<InvalidField>,
    ) -> Option<Self> {
        let flannels = parse_flannel_annotations(annotations);
        let parsed = match (
            annotations
                .get(VTEP_ANNOTATION)
                .map(|text| parse_viaduct_annotation(text)),
            flannels,
        ) {
            (None, flannels) => flannels,
            (Some(Ok(ours)), Ok(Some(flannels))) if !flannels.eq_for_flannel(&ours) => {
                Ok(Some(flannels))
            }
            (Some(ours), _) => ours
                .map(Some)
                .map_err(|why| (VTEP_ANNOTATION.to_owned(), why)),
        };
        parsed.unwrap_or_else(|(name, why)| {
            let what = format!("the annotation {name}");
            mistakes.push(InvalidField { what, why });
            None
        })
    }
}

fn parse_viaduct_annotation(text: &str) -> Result<Vtep, String> {
    let written: VtepAnnotation = serde_json::from_str(text).map_err(|error| error.to_string())?;
    let mac = parse_mac(&written.mac)?;
    Ok(Vtep {
        mac,
        mac6: written.mac6.as_deref().map_or(Ok(mac), self::parse_mac)?,
        addresses: written.addresses,
        vni: written.vni,
        port: written.port,
        wireguard_key: written.wireguard_key,
        host_ports: written.host_ports,
        snat_to_gateway: written.snat_to_gateway,
        snat_grants_to_last: written.snat_grants_to_last,
        egress_claims: written.egress_claims,
    })
}

/// Parses a VTEP from flannel's annotations. For each IP family, flannel has a separate VXLAN
/// device with its own MAC address.
fn parse_flannel_annotations(annotations: &Annotations) -> Result<Option<Vtep>, (String, String)> {
    let get = |name: &str| annotations.get(&format!("{FLANNEL_ANNOTATION_PREFIX}{name}"));
    let wrong = |name: &str, why: String| (format!("{FLANNEL_ANNOTATION_PREFIX}{name}"), why);
    match get("backend-type").map(String::as_str) {
        None => return Ok(None),
        Some("vxlan") => {}
        Some(other) => {
            let why = format!("{other:?} is not supported, only \"vxlan\" is");
            return Err(wrong("backend-type", why));
        }
    }
    let v4 = parse_flannel_device::<Ipv4Addr>(annotations, "public-ip", "backend-data")?;
    let v6 = parse_flannel_device::<Ipv6Addr>(annotations, "public-ipv6", "backend-v6-data")?;
    let Some(&(_, vni, first)) = v4.as_ref().or(v6.as_ref()) else {
        let why = "the public-ip or backend-data annotation is missing".to_owned();
        return Err(wrong("backend-type", why));
    };
    if v6.is_some_and(|(_, other, _)| other != vni) {
        let why = format!("its VNI differs from VNI {vni} in backend-data");
        return Err(wrong("backend-v6-data", why));
    }
    let ends = v4.into_iter().chain(v6);
    Ok(Some(Vtep {
        addresses: ends.map(|(address, ..)| address).collect(),
        vni,
        port: None,
        mac: first,
        mac6: v6.map_or(first, |(_, _, mac)| mac),
        wireguard_key: None,
        host_ports: Vec::new(),
        snat_to_gateway: false,
        snat_grants_to_last: false,
        egress_claims: Vec::new(),
    }))
}

/// The IP address, VNI and MAC of one of flannel's VXLAN devices.
type FlannelDevice = (IpAddr, u32, [u8; 6]);

/// Parses the annotations named by `address` and `data`, which describe flannel's VXLAN device for
/// one IP family. Returns `None` if either annotation is missing.
fn parse_flannel_device<A: std::str::FromStr + Into<IpAddr>>(
    annotations: &Annotations,
    address: &str,
    data: &str,
) -> Result<Option<FlannelDevice>, (String, String)> {
    let [address, data] = [address, data].map(|name| format!("{FLANNEL_ANNOTATION_PREFIX}{name}"));
    // An operator's override takes precedence over the address that flannel detected.
    let overwritten = format!("{address}-overwrite");
    let (Some((name, text)), Some(backend)) = (
        (annotations.get_key_value(&overwritten)).or(annotations.get_key_value(&address)),
        annotations.get(&data),
    ) else {
        return Ok(None);
    };
    // flannel writes `null` for a family that it does not have.
    let backend: Option<FlannelBackendData> =
        serde_json::from_str(backend).map_err(|error| (data.clone(), error.to_string()))?;
    let Some(backend) = backend else {
        return Ok(None);
    };
    let address = text.parse::<A>();
    let address = address.map_err(|_| {
        (
            name.clone(),
            format!("{text:?} is not an IP address of the right family"),
        )
    })?;
    let mac = parse_mac(&backend.mac).map_err(|why| (data, why))?;
    Ok(Some((address.into(), backend.vni, mac)))
}

fn parse_mac(text: &str) -> Result<[u8; 6], String> {
    let bytes = text
        .split(':')
        .map(|it| (it.len() == 2).then(|| u8::from_str_radix(it, 16)));
    let bytes: Option<Vec<u8>> = bytes.map(|byte| byte?.ok()).collect();
    let mac = bytes.and_then(|bytes| <[u8; 6]>::try_from(bytes).ok());
    mac.ok_or_else(|| format!("{text:?} is not a MAC address"))
}

pub(crate) fn format_mac(mac: [u8; 6]) -> String {
    mac.map(|byte| format!("{byte:02x}")).join(":")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(all: &[(&str, &str)]) -> (Option<Vtep>, Vec<InvalidField>) {
        let all = all.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
        let mut mistakes = Vec::new();
        let vtep = Vtep::from_annotations(&all.collect(), &mut mistakes);
        (vtep, mistakes)
    }

    fn vtep() -> Vtep {
        Vtep {
            addresses: vec![[192, 0, 2, 1].into(), Ipv6Addr::LOCALHOST.into()],
            vni: 1,
            port: Some(8472),
            mac: [2, 0, 0, 0, 0, 1],
            mac6: [2, 0, 0, 0, 0, 0xfe],
            wireguard_key: None,
            host_ports: Vec::new(),
            snat_to_gateway: false,
            snat_grants_to_last: false,
            egress_claims: Vec::new(),
        }
    }

    #[test]
    fn annotation_round_trips() {
        for mac6 in [[2, 0, 0, 0, 0, 1], [2, 0, 0, 0, 0, 0xfe]] {
            let vtep = Vtep { mac6, ..vtep() };
            let text = vtep.to_annotation();
            assert_eq!(read(&[(VTEP_ANNOTATION, &text)]), (Some(vtep), vec![]));
        }
        // A later release may add fields.
        let text = vtep().to_annotation().replacen('{', "{\"new\":[1],", 1);
        assert_eq!(read(&[(VTEP_ANNOTATION, &text)]), (Some(vtep()), vec![]));
    }

    #[test]
    fn the_wireguard_key_survives_beside_flannels_annotations() {
        let vtep = Vtep {
            wireguard_key: Some("a2V5".to_owned()),
            ..vtep()
        };
        let mut all = vtep.to_flannel_annotations();
        all.insert(VTEP_ANNOTATION.to_owned(), vtep.to_annotation());
        assert!(all[VTEP_ANNOTATION].ends_with(r#","wireguard_key":"a2V5"}"#));
        assert_eq!(Vtep::from_annotations(&all, &mut Vec::new()), Some(vtep));
    }

    const TYPE: (&str, &str) = ("flannel.alpha.coreos.com/backend-type", "vxlan");
    const IP: (&str, &str) = ("flannel.alpha.coreos.com/public-ip", "192.0.2.1");
    const DATA: (&str, &str) = (
        "flannel.alpha.coreos.com/backend-data",
        r#"{"VNI":1,"VtepMAC":"02:00:00:00:00:01"}"#,
    );
    const IP6: (&str, &str) = ("flannel.alpha.coreos.com/public-ipv6", "::1");
    const DATA6: (&str, &str) = (
        "flannel.alpha.coreos.com/backend-v6-data",
        r#"{"VNI":1,"VtepMAC":"02:00:00:00:00:fe"}"#,
    );

    #[test]
    fn parses_flannel_annotations() {
        let both = Vtep {
            port: None,
            ..vtep()
        };
        assert_eq!(
            read(&[TYPE, IP, DATA, IP6, DATA6]),
            (Some(both.clone()), vec![])
        );
        let only4 = Vtep {
            addresses: vec![[192, 0, 2, 1].into()],
            mac6: both.mac,
            ..both.clone()
        };
        let null = ("flannel.alpha.coreos.com/backend-v6-data", "null");
        assert_eq!(read(&[TYPE, IP, DATA, null]), (Some(only4.clone()), vec![]));
        let set = ("flannel.alpha.coreos.com/public-ip-overwrite", "192.0.2.7");
        let (moved, _) = read(&[TYPE, IP, DATA, set]);
        assert_eq!(
            moved.expect("it is there").addresses,
            [IpAddr::from([192, 0, 2, 7])]
        );
        // If the two formats disagree, flannel's wins. If they agree, Viaduct's adds the port.
        let (flannels, _) = read(&[TYPE, IP, DATA]);
        let text = vtep().to_annotation();
        assert_eq!(
            read(&[TYPE, IP, DATA, (VTEP_ANNOTATION, &text)]),
            (flannels, vec![])
        );
        let same = vtep().to_flannel_annotations();
        let mut same: Vec<_> = same.iter().map(|(k, v)| (k.as_str(), v.as_str())).collect();
        assert_eq!(
            read(&same).0,
            Some(Vtep {
                port: None,
                ..vtep()
            })
        );
        same.push((VTEP_ANNOTATION, &text));
        assert_eq!(read(&same), (Some(vtep()), vec![]));
    }

    #[test]
    fn invalid_annotations_are_reported() {
        let bad_mac = (DATA.0, r#"{"VNI":1,"VtepMAC":"02:0:00:00:00:001"}"#);
        for (all, name, why) in [
            (vec![(VTEP_ANNOTATION, "{")], VTEP_ANNOTATION, "EOF"),
            (
                vec![(VTEP_ANNOTATION, r#"{"addresses":["x"]}"#)],
                VTEP_ANNOTATION,
                "invalid IP address",
            ),
            (
                vec![("flannel.alpha.coreos.com/backend-type", "udp")],
                TYPE.0,
                "\"udp\"",
            ),
            (
                vec![TYPE],
                TYPE.0,
                "the public-ip or backend-data annotation is missing",
            ),
            (vec![TYPE, IP, bad_mac], DATA.0, "is not a MAC address"),
            (
                vec![TYPE, (IP.0, "::1"), DATA],
                IP.0,
                "not an IP address of the right family",
            ),
            (
                vec![
                    TYPE,
                    IP,
                    DATA,
                    IP6,
                    (DATA6.0, r#"{"VNI":2,"VtepMAC":"02:00:00:00:00:fe"}"#),
                ],
                DATA6.0,
                "VNI",
            ),
        ] {
            let (vtep, mistakes) = read(&all);
            assert_eq!(vtep, None, "{all:?}");
            let [mistake] = &mistakes[..] else {
                panic!("{all:?}: {mistakes:?}");
            };
            assert_eq!(mistake.what, format!("the annotation {name}"));
            assert!(mistake.why.contains(why), "{mistake:?}");
        }
        assert_eq!(read(&[]), (None, vec![]));
    }
}
