//! A minimal DER parser for certificates and signing requests: a cursor over tagged values.
//!
//! Certificates read here are either our own or verified by webpki before they are trusted. The
//! parser is still strict, because it also reads untrusted signing requests.

/// SEQUENCE.
pub(crate) const SEQUENCE: u8 = 0x30;
/// SET.
pub(crate) const SET: u8 = 0x31;
/// INTEGER.
pub(crate) const INTEGER: u8 = 0x02;
/// BIT STRING.
pub(crate) const BITS: u8 = 0x03;
/// OCTET STRING.
pub(crate) const OCTETS: u8 = 0x04;
/// OBJECT IDENTIFIER.
pub(crate) const OID: u8 = 0x06;
/// BOOLEAN.
pub(crate) const BOOLEAN: u8 = 0x01;
/// UTF8String.
pub(crate) const UTF8: u8 = 0x0c;
/// PrintableString.
pub(crate) const PRINTABLE: u8 = 0x13;
/// UTCTime.
pub(crate) const UTC_TIME: u8 = 0x17;
/// GeneralizedTime.
pub(crate) const GENERAL_TIME: u8 = 0x18;

/// Constructed, context-specific.
pub(crate) const fn explicit_tag(number: u8) -> u8 {
    0xa0 | number
}

/// Primitive, context-specific.
pub(crate) const fn implicit_tag(number: u8) -> u8 {
    0x80 | number
}

/// The bytes are not the expected DER.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it is damaged or in an unexpected format")]
pub struct MalformedDer;

/// A cursor over DER values. A clone continues from the same position.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DerReader<'a> {
    rest: &'a [u8],
}

impl<'a> DerReader<'a> {
    pub(crate) fn new(bytes: &'a [u8]) -> DerReader<'a> {
        DerReader { rest: bytes }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// Checks that all input has been consumed.
    pub(crate) fn expect_end(&self) -> Result<(), MalformedDer> {
        if self.is_empty() {
            Ok(())
        } else {
            Err(MalformedDer)
        }
    }

    /// The tag of the next value.
    pub(crate) fn tag(&self) -> Option<u8> {
        self.rest.first().copied()
    }

    /// The next value: its tag and its contents.
    pub(crate) fn any(&mut self) -> Result<(u8, &'a [u8]), MalformedDer> {
        let (tag, contents, _) = self.split()?;
        Ok((tag, contents))
    }

    /// The contents of the next value, which must have this tag.
    pub(crate) fn value(&mut self, tag: u8) -> Result<&'a [u8], MalformedDer> {
        match self.any()? {
            (found, contents) if found == tag => Ok(contents),
            _ => Err(MalformedDer),
        }
    }

    /// A cursor inside the next value, which must have this tag.
    pub(crate) fn inside(&mut self, tag: u8) -> Result<DerReader<'a>, MalformedDer> {
        self.value(tag).map(DerReader::new)
    }

    /// The next value including its header. It must have this tag.
    pub(crate) fn value_with_header(&mut self, tag: u8) -> Result<&'a [u8], MalformedDer> {
        match self.split()? {
            (found, _, whole) if found == tag => Ok(whole),
            _ => Err(MalformedDer),
        }
    }

    /// The contents of a BIT STRING of whole bytes.
    pub(crate) fn bits(&mut self) -> Result<&'a [u8], MalformedDer> {
        match self.value(BITS)?.split_first() {
            Some((0, bytes)) => Ok(bytes),
            _ => Err(MalformedDer),
        }
    }

    /// Advances past the next value.
    fn split(&mut self) -> Result<(u8, &'a [u8], &'a [u8]), MalformedDer> {
        let (&tag, after_tag) = self.rest.split_first().ok_or(MalformedDer)?;
        // Tags above 30 need more bytes and do not occur here.
        if tag & 0x1f == 0x1f {
            return Err(MalformedDer);
        }
        let (&first, after_first) = after_tag.split_first().ok_or(MalformedDer)?;
        let (length, body) = match first {
            0..=0x7f => (usize::from(first), after_first),
            0x81..=0x83 => {
                let count = usize::from(first & 0x7f);
                let (bytes, body) = after_first.split_at_checked(count).ok_or(MalformedDer)?;
                let length = bytes.iter().fold(0, |sum, b| sum << 8 | usize::from(*b));
                // DER allows only the shortest length encoding.
                let least = if count == 1 {
                    0x80
                } else {
                    1 << (8 * (count - 1))
                };
                if length < least {
                    return Err(MalformedDer);
                }
                (length, body)
            }
            _ => return Err(MalformedDer),
        };
        let (contents, rest) = body.split_at_checked(length).ok_or(MalformedDer)?;
        let whole = &self.rest[..self.rest.len() - rest.len()];
        self.rest = rest;
        Ok((tag, contents, whole))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn values_are_read_one_after_the_other() {
        let bytes = [0x30, 0x03, 0x02, 0x01, 0x05, 0x04, 0x81, 0x80];
        let mut bytes = bytes.to_vec();
        bytes.extend([7; 128]);
        let mut reader = DerReader::new(&bytes);
        assert_eq!(reader.tag(), Some(SEQUENCE));
        let mut inner = reader.inside(SEQUENCE).expect("a sequence");
        assert_eq!(inner.value(INTEGER), Ok(&[5][..]));
        assert_eq!(inner.expect_end(), Ok(()));
        assert_eq!(reader.value(OCTETS).map(<[u8]>::len), Ok(128));
        assert_eq!(reader.expect_end(), Ok(()));
        assert_eq!(reader.any(), Err(MalformedDer));
    }

    #[test]
    fn truncated_or_non_canonical_der_is_refused() {
        let mut whole = vec![0x30, 0x82, 0x01, 0x00];
        whole.extend([0; 256]);
        assert!(DerReader::new(&whole).any().is_ok());
        for cut in 0..whole.len() {
            assert_eq!(
                DerReader::new(&whole[..cut]).any(),
                Err(MalformedDer),
                "{cut}"
            );
        }
        for bad in [
            &[0x30, 0x81, 0x01, 0x00][..],
            &[0x30, 0x82, 0x00, 0x01, 0x00],
            &[0x30, 0x80, 0x00, 0x00],
            &[0x30, 0x84, 0x00, 0x00, 0x00, 0x00],
            &[0x1f, 0x01, 0x00],
        ] {
            assert_eq!(DerReader::new(bad).any(), Err(MalformedDer), "{bad:?}");
        }
        assert_eq!(
            DerReader::new(&[0x03, 0x02, 0x01, 0xff]).bits(),
            Err(MalformedDer)
        );
    }
}
