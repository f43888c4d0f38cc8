//! The extensions of a certificate. Those that Go decodes must be well-formed, even if nothing depends on
//! them. The content of all others is ignored.

use std::collections::HashSet;
use std::fmt;

use x509_parser::asn1_rs::Oid;

use super::general_name::{GeneralName, NameConstraints};
use super::reader::{INTEGER, OCTET_STRING, Reader, SEQUENCE, constructed, primitive};

// The object identifiers 2.5.29.x.
const SUBJECT_KEY_ID: &[u8] = &[0x55, 0x1d, 14];
const KEY_USAGE: &[u8] = &[0x55, 0x1d, 15];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 0x1d, 17];
const BASIC_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 19];
const NAME_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 30];
const CRL_DISTRIBUTION_POINTS: &[u8] = &[0x55, 0x1d, 31];
const POLICIES: &[u8] = &[0x55, 0x1d, 32];
const ANY_POLICY: &[u8] = &[0x55, 0x1d, 32, 0];
const POLICY_MAPPINGS: &[u8] = &[0x55, 0x1d, 33];
const AUTHORITY_KEY_ID: &[u8] = &[0x55, 0x1d, 35];
const POLICY_CONSTRAINTS: &[u8] = &[0x55, 0x1d, 36];
const EXTENDED_KEY_USAGE: &[u8] = &[0x55, 0x1d, 37];
const INHIBIT_ANY_POLICY: &[u8] = &[0x55, 0x1d, 54];
/// 1.3.6.1.5.5.7.1.1.
const AUTHORITY_INFO_ACCESS: &[u8] = &[0x2b, 6, 1, 5, 5, 7, 1, 1];
/// `keyCertSign`, in the first byte of the key usage.
const CERT_SIGN: u8 = 0x04;

/// An extension whose value has not been decoded. It is displayed as its object identifier.
#[derive(Clone, Copy)]
pub struct Extension<'a> {
    id: &'a [u8],
    is_critical: bool,
    value: &'a [u8],
}

impl<'a> Extension<'a> {
    /// Reads a sequence of extensions.
    pub fn read_list(reader: &mut Reader<'a>) -> Option<Vec<Self>> {
        reader.nested(SEQUENCE, |list| {
            list.sequences(|fields| {
                Some(Extension {
                    id: fields.oid()?,
                    is_critical: fields.flag()?,
                    value: fields.content(OCTET_STRING)?,
                })
            })
        })
    }
}

impl fmt::Display for Extension<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", Oid::new(self.id.into()))
    }
}

/// The content of the extensions that verification depends on. The defaults apply if they are absent.
#[derive(Default)]
pub struct Extensions<'a> {
    pub is_ca: bool,
    /// The maximum number of intermediate CAs below this one.
    pub path_length: Option<u64>,
    /// Whether there are key usages, and `keyCertSign` is not among them.
    pub lacks_cert_sign: bool,
    /// The object identifiers of the extended key usages.
    pub usages: Vec<&'a [u8]>,
    pub alternative_names: Vec<GeneralName<'a>>,
    pub name_constraints: Option<NameConstraints<'a>>,
    /// Whether there is a `requireExplicitPolicy`, or a mapping of `anyPolicy`.
    pub restricts_policies: bool,
    /// A critical extension that Go does not fully support.
    pub unsupported: Option<Extension<'a>>,
}

impl<'a> Extensions<'a> {
    /// Fails with the first extension that is malformed or repeated.
    pub fn decode(list: &[Extension<'a>]) -> Result<Self, Extension<'a>> {
        let mut extensions = Extensions::default();
        let mut seen = HashSet::new();
        for &extension in list {
            let is_supported = Reader::all(extension.value, |value| extensions.read(extension, value));
            let is_supported = is_supported
                .filter(|_| seen.insert(extension.id))
                .ok_or(extension)?;
            if extension.is_critical && !is_supported {
                extensions.unsupported.get_or_insert(extension);
            }
        }
        Ok(extensions)
    }

    /// Reads the value of an extension. Returns whether the extension may be critical.
    fn read(&mut self, extension: Extension<'a>, value: &mut Reader<'a>) -> Option<bool> {
        match extension.id {
            BASIC_CONSTRAINTS => {
                (self.is_ca, self.path_length) = value.nested(SEQUENCE, |fields| {
                    Some((fields.flag()?, fields.optional_count(INTEGER)?))
                })?;
            }
            KEY_USAGE => {
                let (bits, _) = value.bits()?;
                let [first, second] = [0, 1].map(|at| bits.get(at).copied().unwrap_or(0));
                // Only nine usages are defined.
                self.lacks_cert_sign = (first != 0 || second >= 0x80) && first & CERT_SIGN == 0;
            }
            EXTENDED_KEY_USAGE => self.usages = value.nested(SEQUENCE, |list| list.list(Reader::oid))?,
            ALTERNATIVE_NAMES => {
                self.alternative_names =
                    value.nested(SEQUENCE, |list| list.list(GeneralName::read_alternative))?;
                return Some(self.alternative_names.iter().any(GeneralName::is_supported));
            }
            NAME_CONSTRAINTS => {
                let constraints = self
                    .name_constraints
                    .insert(value.nested(SEQUENCE, NameConstraints::read)?);
                return Some(constraints.all().all(GeneralName::is_supported));
            }
            POLICY_CONSTRAINTS => {
                self.restricts_policies |= value.nested(SEQUENCE, requires_explicit_policy)?
            }
            POLICY_MAPPINGS => self.restricts_policies |= value.nested(SEQUENCE, maps_any_policy)?,
            POLICIES => value.nested(SEQUENCE, check_policies)?,
            INHIBIT_ANY_POLICY => value.count(INTEGER).map(drop)?,
            CRL_DISTRIBUTION_POINTS => value.nested(SEQUENCE, check_distribution_points)?,
            SUBJECT_KEY_ID | AUTHORITY_KEY_ID | AUTHORITY_INFO_ACCESS if extension.is_critical => {
                return None;
            }
            SUBJECT_KEY_ID => value.content(OCTET_STRING).map(drop)?,
            AUTHORITY_KEY_ID => value.nested(SEQUENCE, skip_elements)?,
            AUTHORITY_INFO_ACCESS => value.nested(SEQUENCE, check_access_descriptions)?,
            _ => {
                value.skip_rest();
                return Some(false);
            }
        }
        Some(true)
    }
}

fn requires_explicit_policy(fields: &mut Reader<'_>) -> Option<bool> {
    let require_explicit_policy = fields.optional_count(primitive(0))?;
    let _inhibit_policy_mapping = fields.optional_count(primitive(1))?;
    Some(require_explicit_policy.is_some())
}

fn maps_any_policy(list: &mut Reader<'_>) -> Option<bool> {
    let mappings = list.sequences(|pair| Some([pair.long_oid()?, pair.long_oid()?]))?;
    Some(mappings.as_flattened().contains(&ANY_POLICY))
}

fn check_policies(list: &mut Reader<'_>) -> Option<()> {
    let mut seen = HashSet::new();
    let policies = list.sequences(|policy| {
        seen.insert(policy.long_oid()?).then_some(())?;
        skip_elements(policy)
    });
    policies.map(drop)
}

/// Go accepts only a full name, and not one that is relative to the issuer.
fn check_distribution_points(list: &mut Reader<'_>) -> Option<()> {
    let points = list.sequences(|point| {
        point.optional(constructed(0), |name| name.nested(constructed(0), skip_elements))?;
        skip_elements(point)
    });
    points.map(drop)
}

fn check_access_descriptions(list: &mut Reader<'_>) -> Option<()> {
    list.sequences(|fields| fields.oid().and_then(|_| skip_elements(fields)))
        .map(drop)
}

/// Checks only the tags and lengths of the remaining elements.
fn skip_elements(reader: &mut Reader<'_>) -> Option<()> {
    reader.list(Reader::element).map(drop)
}
