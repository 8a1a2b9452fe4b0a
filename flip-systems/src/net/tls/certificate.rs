//! Parses the parts of an X.509 certificate that rustls does not expose, also of version 1.
//!
//! The module `verifiers` uses it for a server certificate that is itself in the trust store, and
//! to explain why a certificate was refused. This module verifies no signatures.

use std::net::IpAddr;

use rustls::pki_types::{SubjectPublicKeyInfoDer, UnixTime};

const INTEGER: u8 = 0x02;
const BIT_STRING: u8 = 0x03;
const OBJECT_ID: u8 = 0x06;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// `[0]`, the version; absent in version 1.
const VERSION: u8 = 0xa0;
/// `[3]`, the extensions.
const EXTENSIONS: u8 = 0xa3;

/// The attribute `commonName`, 2.5.4.3.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
/// The extension `subjectAltName`, 2.5.29.17.
const SUBJECT_ALT_NAME: &[u8] = &[0x55, 0x1d, 17];

/// The parts of a certificate.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Certificate<'a> {
    /// True for versions 1 and 2, which have no extensions.
    pub(super) is_pre_v3: bool,
    /// True if issuer and subject have the same name.
    pub(super) self_issued: bool,
    /// The last common name of its subject.
    pub(super) common_name: Option<&'a str>,
    /// True if it has a subjectAltName.
    pub(super) has_alt_names: bool,
    /// The start and the end of its validity, in seconds since 1970.
    validity: (i64, i64),
    key: &'a [u8],
}

impl<'a> Certificate<'a> {
    /// Parses a certificate in DER; `None` if it is not one.
    pub(super) fn parse(der: &'a [u8]) -> Option<Self> {
        let mut whole = der;
        let mut outer = DerElement::take(&mut whole, SEQUENCE)?.content;
        let mut body = DerElement::take(&mut outer, SEQUENCE)?.content;

        // The fields of `TBSCertificate`, in the order of RFC 5280 §4.1.
        let version = DerElement::take(&mut body, VERSION).map(|version| version.content);
        let _serial_number = DerElement::take(&mut body, INTEGER)?;
        let _algorithm = DerElement::take(&mut body, SEQUENCE)?;
        let issuer = DerElement::take(&mut body, SEQUENCE)?;
        let mut valid = DerElement::take(&mut body, SEQUENCE)?.content;
        let subject = DerElement::take(&mut body, SEQUENCE)?;
        let key = DerElement::take(&mut body, SEQUENCE)?;

        let mut extensions: &[u8] = &[];
        while let Some(element) = DerElement::next(&mut body) {
            if element.tag == EXTENSIONS {
                extensions = element.content;
            }
        }

        let not_before = DerElement::next(&mut valid)?.time()?;
        let not_after = DerElement::next(&mut valid)?.time()?;
        Some(Self {
            // Version 3 is encoded as the number 2.
            is_pre_v3: version != Some(&[INTEGER, 1, 2]),
            self_issued: issuer.encoded == subject.encoded,
            common_name: common_name(subject.content),
            has_alt_names: has_alt_names(extensions),
            validity: (not_before, not_after),
            key: key.encoded,
        })
    }

    pub(super) fn is_valid_at(&self, now: UnixTime) -> bool {
        let (not_before, not_after) = self.validity;
        i64::try_from(now.as_secs()).is_ok_and(|now| (not_before..=not_after).contains(&now))
    }

    /// Returns whether its common name is this one: the same name, or the same address in any
    /// notation.
    pub(super) fn matches_common_name(&self, name: &str) -> bool {
        let Some(own) = self.common_name else { return false };
        match (own.parse::<IpAddr>(), name.parse::<IpAddr>()) {
            (Ok(own), Ok(wanted)) => own == wanted,
            _ => own.eq_ignore_ascii_case(name),
        }
    }

    /// Returns the public key with its algorithm.
    pub(super) fn key(&self) -> SubjectPublicKeyInfoDer<'a> {
        SubjectPublicKeyInfoDer::from(self.key)
    }

    /// Returns the identifier of the key's algorithm in the form that rustls uses, and the key
    /// itself.
    pub(super) fn key_parts(&self) -> Option<(&'a [u8], &'a [u8])> {
        let mut whole = self.key;
        let mut parts = DerElement::take(&mut whole, SEQUENCE)?.content;
        let algorithm = DerElement::take(&mut parts, SEQUENCE)?.content;
        // The first byte is the number of unused bits in the last one, which is zero for a key.
        let key = DerElement::take(&mut parts, BIT_STRING)?.content.strip_prefix(&[0])?;
        Some((algorithm, key))
    }
}

fn common_name(mut subject: &[u8]) -> Option<&str> {
    let mut found = None;
    while let Some(mut set) = DerElement::take(&mut subject, SET).map(|set| set.content) {
        while let Some(mut pair) = DerElement::take(&mut set, SEQUENCE).map(|pair| pair.content) {
            if DerElement::take(&mut pair, OBJECT_ID)?.content == COMMON_NAME {
                found = std::str::from_utf8(DerElement::next(&mut pair)?.content).ok();
            }
        }
    }
    found
}

fn has_alt_names(mut extensions: &[u8]) -> bool {
    let Some(list) = DerElement::take(&mut extensions, SEQUENCE) else { return false };
    let mut list = list.content;
    while let Some(mut one) = DerElement::take(&mut list, SEQUENCE).map(|one| one.content) {
        if DerElement::take(&mut one, OBJECT_ID).is_some_and(|id| id.content == SUBJECT_ALT_NAME) {
            return true;
        }
    }
    false
}

/// One DER value.
#[derive(Clone, Copy)]
struct DerElement<'a> {
    tag: u8,
    content: &'a [u8],
    /// The bytes with tag and length.
    encoded: &'a [u8],
}

impl<'a> DerElement<'a> {
    /// Takes the next value from the beginning of `input`; `None` at the end, or if it is not valid
    /// DER.
    fn next(input: &mut &'a [u8]) -> Option<Self> {
        let all = *input;
        let (&tag, rest) = all.split_first()?;
        let (&first, rest) = rest.split_first()?;
        let (length, rest) = match first {
            0..=0x7f => (usize::from(first), rest),
            // The long form: the low bits count the bytes of the length.
            0x81..=0x83 => {
                let (digits, rest) = rest.split_at_checked(usize::from(first & 0x7f))?;
                (digits.iter().fold(0, |length, digit| length << 8 | usize::from(*digit)), rest)
            }
            _ => return None,
        };

        let (content, rest) = rest.split_at_checked(length)?;
        *input = rest;
        Some(Self { tag, content, encoded: &all[..all.len() - rest.len()] })
    }

    /// Like [`next`](Self::next), but takes the value only if it has this tag.
    fn take(input: &mut &'a [u8], tag: u8) -> Option<Self> {
        let mut rest = *input;
        let element = Self::next(&mut rest).filter(|element| element.tag == tag)?;
        *input = rest;
        Some(element)
    }

    /// Returns the seconds since 1970 of `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ`.
    fn time(self) -> Option<i64> {
        let digits = std::str::from_utf8(self.content).ok()?.strip_suffix('Z')?;
        if !digits.bytes().all(|byte| byte.is_ascii_digit()) {
            return None;
        }

        let (year, rest) = match self.tag {
            UTC_TIME => digits.split_at_checked(2)?,
            GENERALIZED_TIME => digits.split_at_checked(4)?,
            _ => return None,
        };
        let year: i64 = year.parse().ok()?;
        // A two-digit year stands for 1950 to 2049 (RFC 5280 §4.1.2.5.1).
        let year = match self.tag {
            UTC_TIME if year < 50 => year + 2000,
            UTC_TIME => year + 1900,
            _ => year,
        };

        let [month, day, hour, minute, second] =
            [0, 2, 4, 6, 8].map(|at| rest.get(at..at + 2)?.parse::<i64>().ok());
        let days = days_since_epoch(year, month?, day?);
        Some(((days * 24 + hour?) * 60 + minute?) * 60 + second?)
    }
}

/// Returns the days from 1970-01-01 to a date of the Gregorian calendar.
fn days_since_epoch(year: i64, month: i64, day: i64) -> i64 {
    // With years that start in March, the leap day comes last.
    let (year, month) = if month < 3 { (year - 1, month + 9) } else { (year, month - 3) };
    let leaps = year.div_euclid(4) - year.div_euclid(100) + year.div_euclid(400);
    // `(153 * month + 2) / 5` is the number of days from March 1 to the start of the month, and
    // 719,468 is the number of days from 0000-03-01 to 1970-01-01.
    365 * year + leaps + (153 * month + 2) / 5 + day - 1 - 719_468
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_those_of_the_calendar() {
        let time = |tag, text: &str| DerElement { tag, content: text.as_bytes(), encoded: &[] }.time();
        for (tag, text, seconds) in [
            (UTC_TIME, "700101000000Z", Some(0)),
            (UTC_TIME, "991231235959Z", Some(946_684_799)),
            (UTC_TIME, "240229120000Z", Some(1_709_208_000)),
            (UTC_TIME, "491231235959Z", Some(2_524_607_999)),
            (UTC_TIME, "500101000000Z", Some(-631_152_000)),
            (GENERALIZED_TIME, "20500101000000Z", Some(2_524_608_000)),
            (GENERALIZED_TIME, "99991231235959Z", Some(253_402_300_799)),
            (UTC_TIME, "2402291200Z", None),
            (UTC_TIME, "240229120000", None),
            (UTC_TIME, "24-229120000Z", None),
            (INTEGER, "240229120000Z", None),
        ] {
            assert_eq!(time(tag, text), seconds, "{text}");
        }
    }

    #[test]
    fn a_certificate_that_is_cut_off_is_none() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec!["db.test".to_owned()]).unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "db.test");
        let made = params.self_signed(&key).unwrap();
        let der = made.der();
        let parsed = Certificate::parse(der).unwrap();
        assert!(!parsed.is_pre_v3 && parsed.self_issued && parsed.has_alt_names, "{parsed:?}");
        assert!(
            parsed.matches_common_name("DB.test") && !parsed.matches_common_name("other.test"),
            "{parsed:?}"
        );
        assert!(parsed.is_valid_at(UnixTime::now()));
        let (_, bits) = parsed.key_parts().unwrap();
        assert_eq!(bits, rcgen::PublicKeyData::der_bytes(&key));
        for end in 0..der.len() {
            assert_eq!(Certificate::parse(&der[..end]), None, "{end} bytes");
        }
    }
}
