#!/usr/bin/env python3
"""Writes the state files and the datagram of tests/compat/a9f2b56/.

The encodings follow control/src/gossip/ of that commit, and use none of today's code.
The output is deterministic. Needs the `cryptography` package.
"""

import hashlib
import ipaddress
import textwrap
from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

OUT = Path(__file__).resolve().parent.parent / "a9f2b56"
CLUSTER = b"demo"
TIME = 1_700_000_000
CA_SEED, B_SEED, C_SEED = (bytes([n]) * 32 for n in (1, 2, 3))
B_PREFIXES = ["10.244.2.0/24", "fd00:10:244:2::/64"]
# Enough for a record over 1,100 bytes, the limit of later releases.
B_MORE = [f"10.244.{n}.0/24" for n in range(128, 223)]


def varint(number: int) -> bytes:
    """Encodes an unsigned integer as postcard does."""
    if number < 128:
        return bytes([number])
    return bytes([number & 127 | 128]) + varint(number >> 7)


def blob(data: bytes) -> bytes:
    """Encodes a string or a byte vector."""
    return varint(len(data)) + data


def vector(items: list[bytes]) -> bytes:
    """Encodes a vector of encoded items."""
    return varint(len(items)) + b"".join(items)


def address(text: str) -> bytes:
    """Encodes an IpAddr."""
    parsed = ipaddress.ip_address(text)
    return bytes([parsed.version == 6]) + parsed.packed


def prefix(text: str) -> bytes:
    """Encodes an IpNet."""
    network, length = text.split("/")
    return address(network) + bytes([int(length)])


def public(seed: bytes) -> bytes:
    """Returns an Ed25519 public key."""
    return Ed25519PrivateKey.from_private_bytes(seed).public_key().public_bytes_raw()


def sign(seed: bytes, kind: bytes, data: bytes) -> bytes:
    """Returns the encoded signature of a record or certificate."""
    message = b"viaduct " + kind + b"\0" + CLUSTER + b"\0" + data
    return blob(Ed25519PrivateKey.from_private_bytes(seed).sign(message))


def certificate(name: bytes, seed: bytes, prefixes: list[str]) -> bytes:
    """Encodes `Certificate` of trust.rs."""
    claim = blob(name) + public(seed) + varint(TIME)
    claim += b"\1" + vector([prefix(it) for it in prefixes])
    return claim + sign(CA_SEED, b"certificate", claim)


def networks(prefixes: list[str]) -> bytes:
    """Encodes one `NetworkPart` of record.rs, without moved pods or delegations."""
    claims = vector([prefix(it) + varint(TIME) for it in prefixes])
    mac = bytes.fromhex("020000000102")
    return vector([varint(1) + varint(8472) + mac + claims + b"\0\0"])


def record(name: bytes, seed: bytes, part: int, cert: bytes, content: bytes) -> bytes:
    """Encodes `Signed` of record.rs."""
    data = blob(name) + varint(part) + varint(TIME) + varint(1) + varint(7) + varint(TIME)
    data += (b"\1" + cert if cert else b"\0") + content
    return blob(data) + public(seed) + sign(seed, b"record", data)


def records(b_cert: bytes) -> bytes:
    """Encodes the file of kept.rs: demo-b in two parts, and demo-c, which has left."""
    here = b"\0" + address("192.0.2.2") + varint(7946) + vector([address("192.0.2.2")])
    here += varint(2) + networks(B_PREFIXES)
    c_cert = certificate(b"demo-c", C_SEED, ["10.244.3.0/24"])
    signed = [
        record(b"demo-b", B_SEED, 0, b_cert, here),
        record(b"demo-c", C_SEED, 0, c_cert, b"\2"),
        record(b"demo-b", B_SEED, 1, b"", b"\1" + networks(B_MORE)),
    ]
    body = TIME.to_bytes(8, "big") + vector(signed)
    return b"viaduct records1" + hashlib.sha256(body).digest() + body


def write_hex(name: str, data: bytes) -> None:
    """Writes a binary fixture."""
    (OUT / f"{name}.hex").write_text(textwrap.fill(data.hex(), 100) + "\n")


def main() -> None:
    """Writes all fixtures but config/."""
    b_cert = certificate(b"demo-b", B_SEED, [*B_PREFIXES, "10.244.128.0/17"])
    # PKCS #8 version 2, as ring writes it.
    pkcs8 = bytes.fromhex("3051020101300506032b657004220420") + B_SEED
    write_hex("demo-b.key", pkcs8 + bytes.fromhex("812100") + public(B_SEED))
    write_hex("demo-a.records", records(b_cert))
    write_hex("authority.pub", public(CA_SEED))
    (OUT / "demo-b.cert").write_text(b_cert.hex() + "\n")
    (OUT / "demo-b.incarnation").write_text(f"{TIME}\n")
    (OUT / "demo-a.settings").write_text('{"ipv4/conf/eth0/forwarding":{"was":"0","set":"1"}}\n')
    (OUT / "demo-b.claims").write_text("".join(f"1 {it} {TIME}\n" for it in B_PREFIXES))


if __name__ == "__main__":
    main()
