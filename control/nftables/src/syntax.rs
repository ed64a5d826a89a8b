//! Formats addresses, prefixes and set elements in `nft`'s syntax.

use std::net::IpAddr;

use ipnet::IpNet;

/// Formats a prefix as `nft` lists it: a /32 or /128 has no prefix length.
pub fn format_prefix(prefix: &IpNet) -> String {
    if prefix.prefix_len() == prefix.max_prefix_len() {
        prefix.addr().to_string()
    } else {
        prefix.to_string()
    }
}

/// Converts an address to the integer that a raw payload expression (`@th,OFFSET,LENGTH`) matches.
pub fn raw_payload_value(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(it) => it.to_bits().into(),
        IpAddr::V6(it) => it.to_bits(),
    }
}

/// Normalizes the text of a set element, so that the form in a script and the form that `nft` lists
/// compare equal. In the result, addresses, prefixes and the ends of address ranges are in Rust's
/// `Display` format, and words are separated by one space.
pub fn canonical(element: &str) -> String {
    let words = element.split_ascii_whitespace().map(|word| {
        let address = word.parse::<IpAddr>().map(|it| it.to_string()).ok();
        let prefix = || word.parse::<IpNet>().map(|it| it.to_string()).ok();
        let range = || {
            let (first, last) = word.split_once('-')?;
            let (first, last) = (first.parse::<IpAddr>().ok()?, last.parse::<IpAddr>().ok()?);
            Some(format!("{first}-{last}"))
        };
        let normalized = address.or_else(prefix).or_else(range);
        normalized.unwrap_or_else(|| word.to_owned())
    });
    words.collect::<Vec<_>>().join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefixes_have_one_form() {
        // The input is in nft's format, and the output in Rust's.
        assert_eq!(canonical("::10.0.0.0/104  . 80"), "::a00:0/104 . 80");
        assert_eq!(canonical("::1-::10.0.0.0"), "::1-::a00:0");
    }
}
