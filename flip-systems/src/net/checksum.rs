//! The Internet checksum (RFC 1071) of IPv4 headers, ICMP and TCP.

/// Returns the checksum of the concatenated `parts`, such as a pseudo-header and a message. Only
/// the last part may have an odd length. The result is zero for data that contains its correct
/// checksum.
pub(crate) fn internet_checksum(parts: &[&[u8]]) -> u16 {
    let words = parts.iter().flat_map(|part| part.chunks(2));
    let words = words.map(|word| u16::from_be_bytes([word[0], word.get(1).copied().unwrap_or(0)]));
    let mut sum: u64 = words.map(u64::from).sum();

    // The sum is in ones' complement, so each carry is added back in.
    while sum > 0xffff {
        sum = (sum & 0xffff) + (sum >> 16);
    }
    !(sum as u16)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn matches_the_example_of_rfc_1071() {
        let data = [0x00, 0x01, 0xf2, 0x03, 0xf4, 0xf5, 0xf6, 0xf7];
        assert_eq!(internet_checksum(&[&data]), !0xddf2);
        assert_eq!(internet_checksum(&[&data[..2], &[], &data[2..]]), !0xddf2);
        assert_eq!(internet_checksum(&[&data, &[0x22, 0x0d]]), 0);
    }

    #[test]
    fn an_odd_byte_is_padded_with_zero() {
        assert_eq!(internet_checksum(&[&[1, 2, 3]]), !0x0402);
    }

    #[test]
    fn the_carry_of_a_carry_is_added() {
        assert_eq!(internet_checksum(&[&[0xff, 0xff, 0xff, 0xff, 0, 1]]), !1);
    }
}
