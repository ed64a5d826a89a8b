//! Tests of the `[[networks]]`, `[[pods]]` and `[[routes]]` tables.

use super::{MistakeCase, check};

#[test]
fn networks() {
    check(&[
        MistakeCase(13, "default", "a b", &["not a valid name"]),
        MistakeCase(
            18,
            "blue",
            "default",
            &["network \"default\" is already used in line 13"],
        ),
        MistakeCase(19, "2", "1", &["VNI 1 is already used in line 14"]),
        MistakeCase(19, "2", "0", &["`vni` cannot be 0", "1 to 16777215"]),
        MistakeCase(19, "2", "16777216", &["1 to 16777215"]),
        MistakeCase(20, "4789", "65536", &["`port`", "1 to 65535"]),
        MistakeCase(
            21,
            "vtep_mac = \"02:00:00:00:00:01\"",
            "dscp = \"64\"",
            &["`dscp` cannot be \"64\"", "copy, clear", "63"],
        ),
        MistakeCase(
            21,
            "02:00:00:00:00:01",
            "03:00:00:00:00:01",
            &["not a unicast MAC", "even"],
        ),
        MistakeCase(
            21,
            "02:00:00:00:00:01",
            "00:00:00:00:00:00",
            &["not a unicast MAC", "non-zero"],
        ),
        MistakeCase(
            21,
            "02:00:00:00:00:01",
            "02:00",
            &["not a MAC address", "six pairs"],
        ),
        MistakeCase(
            21,
            "vtep_mac = \"02:00:00:00:00:01\"",
            "vtep_mac6 = \"03:00:00:00:00:01\"",
            &["not a unicast MAC", "even"],
        ),
        MistakeCase(
            22,
            "10.244.1.0/24",
            "10.244.1.7/24",
            &["host bits", "write 10.244.1.0/24"],
        ),
        MistakeCase(
            22,
            "10.244.1.0/24",
            "10.244.1.7",
            &["no prefix length", "write 10.244.1.7/32"],
        ),
        MistakeCase(22, "10.244.1.0/24", "ten", &["\"ten\" is not a prefix"]),
        MistakeCase(
            22,
            "10.244.1.0/24",
            "10.245.1.0/24",
            &["outside the network's cluster_prefixes"],
        ),
        MistakeCase(
            22,
            "\"10.244.1.0/24\"",
            "\"10.244.1.0/24\", \"10.244.1.9/32\"",
            &["overlaps 10.244.1.0/24 of line 22"],
        ),
        MistakeCase(
            22,
            "\"10.244.2.4/32\"",
            "\"10.244.1.9/32\"",
            &["10.244.1.0/24 overlaps 10.244.1.9/32 of line 22"],
        ),
        MistakeCase(
            22,
            "[\"10.244.2.4/32\", \"10.244.1.0/24\"]",
            "[]",
            &["list is empty"],
        ),
        MistakeCase(
            23,
            "\"10.244.0.0/16\"",
            "\"10.244.0.0/16\", \"10.244.0.0/16\"",
            &["already used in line 23"],
        ),
        MistakeCase(
            23,
            "\"10.244.0.0/16\"",
            "\"10.244.0.0/16\", \"192.0.0.0/16\"",
            &["underlay address 192.0.2.1"],
        ),
        MistakeCase(
            23,
            "10.244.0.0/16",
            "0.0.0.0/0",
            &["contains unspecified addresses", "narrower"],
        ),
        MistakeCase(23, "10.244.0.0/16", "fe80::/16", &["link-local"]),
    ]);
}

#[test]
fn pods() {
    check(&[
        MistakeCase(25, "web", "", &["not a valid name"]),
        MistakeCase(
            26,
            "veth-web",
            "eth0",
            &["the underlay's interface", "veth"],
        ),
        MistakeCase(
            27,
            "default",
            "defualt",
            &["no network \"defualt\"", "did you mean `default`?"],
        ),
        MistakeCase(28, "10.244.1.2", "ten", &["not an IP address"]),
        MistakeCase(
            28,
            "10.244.1.2",
            "10.244.5.2",
            &["outside the network's pod_prefixes"],
        ),
        MistakeCase(
            28,
            "10.244.1.2",
            "10.244.1.0",
            &["first address of 10.244.1.0/24", "reserved for the node"],
        ),
        MistakeCase(
            28,
            "10.244.1.2",
            "10.244.1.255",
            &["broadcast address of 10.244.1.0/24"],
        ),
        MistakeCase(
            28,
            "fd00:1:1::2",
            "fd00:1:1::",
            &["first address of fd00:1:1::/64"],
        ),
        MistakeCase(28, "10.244.1.2", "224.0.0.1", &["multicast"]),
        MistakeCase(28, "10.244.1.2", "127.0.0.1", &["loopback"]),
        MistakeCase(28, "10.244.1.2", "169.254.1.1", &["link-local"]),
        MistakeCase(28, "fd00:1:1::2", "fe80::1", &["link-local"]),
        MistakeCase(28, "fd00:1:1::2", "::", &["unspecified"]),
        MistakeCase(28, "fd00:1:1::2", "::ffff:10.244.1.3", &["IPv4-mapped"]),
        MistakeCase(
            28,
            "fd00:1:1::2",
            "10.244.1.2",
            &["10.244.1.2 is already used in line 28"],
        ),
        MistakeCase(29, "0a", "0b", &["not a unicast MAC"]),
        MistakeCase(
            29,
            "mac = \"0a:00:00:00:00:01\"",
            "attach = \"xdp\"",
            &["`attach` cannot be \"xdp\"", "tc, xsk"],
        ),
        MistakeCase(
            31,
            "veth-blue",
            "veth-web",
            &["interface \"veth-web\" is already used in line 26"],
        ),
        MistakeCase(33, "10.244.1.2", "10.244.2.4", &["reserved for the node"]),
        MistakeCase(33, "\"10.244.1.2\"", "", &["list is empty", "10.244.1.2"]),
    ]);
}

#[test]
fn routes() {
    check(&[
        MistakeCase(
            35,
            "default",
            "green",
            &["no network \"green\"", "add it to [[networks]]"],
        ),
        MistakeCase(
            36,
            "10.244.2.0/24",
            "10.244.2.1/24",
            &["host bits", "write 10.244.2.0/24"],
        ),
        MistakeCase(
            36,
            "10.244.2.0/24",
            "10.245.0.0/24",
            &["outside the network's cluster_prefixes"],
        ),
        MistakeCase(
            36,
            "10.244.2.0/24",
            "10.244.0.0/23",
            &["overlaps this node's pod prefix 10.244.1.0/24 of line 15"],
        ),
        MistakeCase(
            36,
            "10.244.2.9/32",
            "10.244.1.9/32",
            &["overlaps this node's pod prefix 10.244.1.0/24 of line 15"],
        ),
        MistakeCase(
            36,
            "10.244.2.9/32",
            "10.244.2.0/24",
            &["10.244.2.0/24 is already used in line 36"],
        ),
        MistakeCase(
            37,
            "192.0.2.2",
            "192.0.2.1",
            &["this node's own underlay address"],
        ),
        MistakeCase(37, "192.0.2.2", "::1", &["loopback"]),
        MistakeCase(37, "192.0.2.2", "224.0.0.1", &["multicast"]),
        MistakeCase(
            37,
            "192.0.2.2",
            "10.244.7.7",
            &["inside the cluster prefix 10.244.0.0/16"],
        ),
        MistakeCase(38, "node-b", "node-a", &["\"node-a\" is this node"]),
        MistakeCase(38, "node-b", "b!", &["not a node name"]),
        MistakeCase(
            43,
            "02:00:00:00:00:02",
            "02:00:00:00:00:01",
            &["this node's own VTEP MAC"],
        ),
        MistakeCase(
            43,
            "02:00:00:00:00:02",
            "ff:ff:ff:ff:ff:ff",
            &["not a unicast MAC"],
        ),
        MistakeCase(
            46,
            "10.244.3.0/24",
            "10.244.2.9/32",
            &["10.244.2.9/32 is already used in line 36"],
        ),
        MistakeCase(
            48,
            "node-b",
            "node-c",
            &["VTEP 192.0.2.2 has MAC", "in line 38", "correct one"],
        ),
    ]);
}
