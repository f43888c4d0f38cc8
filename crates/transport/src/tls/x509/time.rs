//! The two time formats of X.509.
//!
//! RFC 5280 requires seconds and UTC. Go also accepts an offset, and a two-digit year without seconds.

use x509_parser::asn1_rs::{ASN1DateTime, ASN1TimeZone};

use super::reader::Reader;

const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

pub fn is_next(reader: &Reader<'_>) -> bool {
    reader.is_next(UTC_TIME) || reader.is_next(GENERALIZED_TIME)
}

/// Reads a time, as seconds since the Unix epoch.
pub fn read(reader: &mut Reader<'_>) -> Option<i64> {
    let element = reader.element()?;
    decode(element.tag, element.content)
}

/// Skips a time in a revocation list, where Go also accepts fractions of a second.
pub fn skip_in_list(reader: &mut Reader<'_>) -> Option<()> {
    let element = reader.element()?;
    let mut text = element.content.to_vec();
    if let (GENERALIZED_TIME, Some(dot)) = (element.tag, text.iter().position(|byte| *byte == b'.')) {
        let digits = text[dot + 1..]
            .iter()
            .take_while(|byte| byte.is_ascii_digit())
            .count();
        text.drain(dot..=dot + digits);
    }
    decode(element.tag, &text).map(drop)
}

fn decode(tag: u8, text: &[u8]) -> Option<i64> {
    let (local, offset) = match text {
        [local @ .., b'Z'] => (local, 0),
        [local @ .., b'+', _, _, _, _] => (local, offset(&text[local.len() + 1..])?),
        [local @ .., b'-', _, _, _, _] => (local, -offset(&text[local.len() + 1..])?),
        _ => return None,
    };
    let mut numbers = two_digit_numbers(local)?;
    if tag == UTC_TIME {
        numbers.insert(0, if *numbers.first()? < 50 { 20 } else { 19 });
        if numbers.len() == 6 {
            numbers.push(0);
        }
    } else if tag != GENERALIZED_TIME {
        return None;
    }
    let [century, year, month, day, hour, minute, second] = numbers[..] else {
        return None;
    };
    let year = u32::from(century) * 100 + u32::from(year);
    let local = ASN1DateTime::new(year, month, day, hour, minute, second, None, ASN1TimeZone::Z);
    Some(local.to_datetime().ok()?.unix_timestamp() - offset)
}

/// Converts `hhmm` to seconds. Go requires `Z` for zero.
fn offset(digits: &[u8]) -> Option<i64> {
    let [hours @ 0..24, minutes @ 0..60] = two_digit_numbers(digits)?[..] else {
        return None;
    };
    Some(i64::from(hours) * 3600 + i64::from(minutes) * 60).filter(|seconds| *seconds != 0)
}

fn two_digit_numbers(digits: &[u8]) -> Option<Vec<u8>> {
    let number = |pair: &[u8]| match pair {
        [tens @ b'0'..=b'9', ones @ b'0'..=b'9'] => Some((tens - b'0') * 10 + (ones - b'0')),
        _ => None,
    };
    digits.chunks(2).map(number).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_are_converted_to_utc() {
        for (tag, text, expected) in [
            (UTC_TIME, "700101000001Z", Some(1)),
            (UTC_TIME, "7001010001Z", Some(60)),
            (UTC_TIME, "700101000000-0030", Some(1800)),
            (UTC_TIME, "500101000000Z", Some(-631_152_000)),
            (UTC_TIME, "491231235959Z", Some(2_524_607_999)),
            (GENERALIZED_TIME, "19700101010000+0100", Some(0)),
            (GENERALIZED_TIME, "99991231235959Z", Some(253_402_300_799)),
            (GENERALIZED_TIME, "197001010000Z", None),
            (UTC_TIME, "700230000000Z", None),
            (UTC_TIME, "700101000060Z", None),
            (UTC_TIME, "700101000000", None),
        ] {
            let encoded = [&[tag, text.len() as u8], text.as_bytes()].concat();
            assert_eq!(Reader::all(&encoded, read), expected, "{text}");
        }
    }
}
