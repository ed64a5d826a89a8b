//! The netlink families that the datapath uses.

pub(crate) mod generic;
pub(crate) mod link;

pub(crate) use viaduct_netlink_client::*;

#[cfg(test)]
mod tests {
    use netlink_packet_route::tc::TcFilterBpfOption;

    use super::generic::{nested, nla};
    use super::*;

    #[test]
    fn attributes_round_trip() {
        let message = encode(&[nla(1, b"odd"), nested(2, &[nla(3, &[7])])].as_slice());
        assert_eq!(attribute(&message, 1), Some(&b"odd"[..]));
        let inside = attribute(&message, 2).expect("a nest");
        assert_eq!(attribute(inside, 3), Some(&[7][..]));
        assert_eq!(attribute(inside, 1), None);
        // A truncated attribute, and attributes of length zero.
        for damaged in [&[9, 0, 1, 0, 5][..], &[0; 9]] {
            assert_eq!(attributes(damaged).count(), 0, "{damaged:?}");
        }
    }

    #[test]
    fn a_rejected_attribute_hides_no_other() {
        let (name, long_tag) = (nla(7, b"\xff\0"), nla(10, &[0; 32]));
        let options = encode(&[name, long_tag, nla(11, &5_u32.to_ne_bytes())].as_slice());
        let parsed: Vec<TcFilterBpfOption> = parse_each(&options).collect();
        assert_eq!(parsed, [TcFilterBpfOption::ProgId(5)]);
    }
}
