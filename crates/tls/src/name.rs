//! Distinguished names: how Java prints them, and when two of them are equal.

use unicode_normalization::UnicodeNormalization;
use x509_parser::der_parser::asn1_rs::{Any, Class, Tag, ToDer};
use x509_parser::prelude::{X509Certificate, X509Name};

/// The attribute types that have a keyword in RFC 2253. Others are printed as an OID with a hexadecimal value.
const KEYWORDS: &[(&str, &str)] = &[
    ("2.5.4.3", "CN"),
    ("2.5.4.6", "C"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("0.9.2342.19200300.100.1.1", "UID"),
    ("0.9.2342.19200300.100.1.25", "DC"),
];

/// Formats a name as `X500Principal.getName()` does. Mapping rules and ACLs are written for this form.
pub fn rfc_2253(name: &X509Name<'_>) -> String {
    let mut parts: Vec<String> = name
        .iter_rdn()
        .map(|part| {
            let pairs = part.iter().map(|pair| {
                let id = pair.attr_type().to_id_string();
                let keyword = KEYWORDS.iter().find(|(known, _)| *known == id).map(|(_, keyword)| *keyword);
                match (keyword, text(pair.attr_value())) {
                    (Some(keyword), Some(value)) => format!("{keyword}={}", escape(&value)),
                    _ => format!("{}=#{}", keyword.unwrap_or(&id), hex(pair.attr_value())),
                }
            });
            pairs.collect::<Vec<_>>().join("+")
        })
        .collect();
    parts.reverse();
    parts.join(",")
}

/// Decodes the string types that Java prints as text. Java prints NumericString, VisibleString and UniversalString in
/// hexadecimal.
pub fn text(value: &Any<'_>) -> Option<String> {
    if value.class() != Class::Universal || value.header.is_constructed() {
        return None;
    }
    match value.tag() {
        Tag::Utf8String => Some(String::from_utf8_lossy(value.data).into_owned()),
        // Java reads these as Latin-1.
        Tag::PrintableString | Tag::T61String | Tag::Ia5String | Tag::GeneralString => {
            Some(value.data.iter().copied().map(char::from).collect())
        }
        Tag::BmpString => {
            let unit = |pair: &[u8]| pair.try_into().map_or(0xfffd, u16::from_be_bytes);
            Some(String::from_utf16_lossy(&value.data.chunks(2).map(unit).collect::<Vec<_>>()))
        }
        _ => None,
    }
}

/// Decodes every string type.
pub fn any_text(value: &Any<'_>) -> Option<String> {
    let character = |unit: &[u8]| char::from_u32(u32::from_be_bytes(unit.try_into().ok()?));
    text(value).or_else(|| match value.tag() {
        Tag::UniversalString => value.data.chunks(4).map(character).collect(),
        Tag::NumericString | Tag::VisibleString => Some(String::from_utf8_lossy(value.data).into_owned()),
        _ => None,
    })
}

fn escape(value: &str) -> String {
    let is_blank = |c: char| c == ' ' || c == '\r';
    let lead = value.len() - value.trim_start_matches(is_blank).len();
    let trail = value.trim_end_matches(is_blank).len();
    let mut out = String::with_capacity(value.len());
    for (at, c) in value.char_indices() {
        match c {
            '\0' => out.push_str("\\00"),
            _ if at < lead || at >= trail || ",=+<>#;\"\\".contains(c) => out.extend(['\\', c]),
            _ => out.push(c),
        }
    }
    out
}

fn hex(value: &Any<'_>) -> String {
    let der = value.to_der_vec().unwrap_or_default();
    der.iter().map(|byte| format!("{byte:02x}")).collect()
}

pub fn is_self_issued(certificate: &X509Certificate<'_>) -> bool {
    CanonicalName::new(certificate.subject()) == CanonicalName::new(certificate.issuer())
}

/// A name in the form in which it is compared (RFC 5280, 7.1). Case, repeated spaces and Unicode's compatibility forms do not
/// count in the values that are text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CanonicalName(Vec<Vec<String>>);

impl CanonicalName {
    /// As in Java, only the PrintableString and UTF8String values of attributes with a keyword are text.
    pub fn new(name: &X509Name<'_>) -> CanonicalName {
        Self::with(name, |id, value| {
            let has_keyword = KEYWORDS.iter().any(|(known, _)| *known == id);
            text(value).filter(|_| has_keyword && matches!(value.tag(), Tag::PrintableString | Tag::Utf8String))
        })
    }

    /// All strings are text, so a name cannot evade an excluded subtree by its string type.
    pub fn lenient(name: &X509Name<'_>) -> CanonicalName {
        Self::with(name, |_, value| any_text(value))
    }

    fn with(name: &X509Name<'_>, text: fn(&str, &Any<'_>) -> Option<String>) -> CanonicalName {
        let parts = name.iter_rdn().map(|part| {
            let pairs = part.iter().map(|pair| {
                let id = pair.attr_type().to_id_string();
                let Some(text) = text(&id, pair.attr_value()) else {
                    return format!("{id}#{}", hex(pair.attr_value()));
                };
                let words: Vec<&str> =
                    text.trim_matches(|c| c <= ' ').split(' ').filter(|word| !word.is_empty()).collect();
                format!("{id}={}", words.join(" ").to_uppercase().to_lowercase().nfkd())
            });
            let mut pairs: Vec<String> = pairs.collect();
            pairs.sort();
            pairs
        });
        CanonicalName(parts.collect())
    }

    /// Whether this name is `base` or lies below it in the directory tree.
    pub fn is_within(&self, base: &CanonicalName) -> bool {
        self.0.starts_with(&base.0)
    }
}

#[cfg(test)]
mod tests {
    use x509_parser::prelude::FromDer;

    use super::*;
    use crate::der::element;

    fn common_name(tag: u8, value: &[u8]) -> Vec<u8> {
        let pair = element(0x30, &[&[6, 3, 0x55, 4, 3], &element(tag, &[value])]);
        element(0x30, &[&element(0x31, &[&pair])])
    }

    /// The expected values come from `X500Principal.getName()` of OpenJDK 25.
    #[test]
    fn every_string_type_is_printed_as_java_prints_it() {
        for (tag, value, printed) in [
            (0x0c, "Zoë".as_bytes(), "CN=Zoë"),
            (0x13, b"a b", "CN=a b"),
            (0x14, b"svc_Zo\xeb", "CN=svc_Zoë"),
            (0x16, b"a@b", "CN=a@b"),
            (0x1b, b"a_b", "CN=a_b"),
            (0x1e, b"\0Z\0o\x01\x17", "CN=Zoė"),
            (0x12, b"12", "CN=#12023132"),
            (0x1a, b"ab", "CN=#1a026162"),
            (0x1c, b"\0\0\0a", "CN=#1c0400000061"),
            (0x0c, b" a,b=c ", "CN=\\ a\\,b\\=c\\ "),
            (0x14, b"#1\"x\"", "CN=\\#1\\\"x\\\""),
        ] {
            let der = common_name(tag, value);
            assert_eq!(rfc_2253(&X509Name::from_der(&der).expect("a name").1), printed);
        }
    }

    #[test]
    fn equal_names_may_differ_in_encoding_case_and_spacing() {
        let name = |tag, value| CanonicalName::new(&X509Name::from_der(&common_name(tag, value)).expect("a name").1);
        assert_eq!(name(0x0c, b"Acme CA"), name(0x13, b" acme  ca"));
        assert_eq!(name(0x0c, b"Acme CA"), name(0x0c, "Acme \u{ff23}A".as_bytes()));
        assert_ne!(name(0x0c, b"Acme CA"), name(0x0c, b"AcmeCA"));
        assert_ne!(name(0x0c, b"Acme CA"), name(0x0c, b"Acme\tCA"));
        assert_ne!(name(0x0c, b"Acme CA"), name(0x14, b"Acme CA"));
    }
}
