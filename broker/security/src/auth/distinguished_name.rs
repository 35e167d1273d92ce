//! Formats a certificate's subject according to RFC 2253, exactly as Java's `X500Principal` does. Mapping
//! rules and quotas that are migrated from Kafka depend on that exact text.

use std::fmt::Write as _;

use wire_tls::certificate::Certificate;
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::{Any, Encode as _, Tag, Tagged as _};

const KEYWORDS: [(&str, &str); 9] = [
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

/// Returns the subject of a DER certificate, or `None` if it cannot be parsed.
pub(super) fn subject(certificate: &[u8]) -> Option<String> {
    let subject = Certificate::parse(certificate)?.subject()?;
    let names = subject
        .0
        .iter()
        .rev()
        .map(|name| Some(name.0.iter().map(attribute).collect::<Option<Vec<_>>>()?.join("+")));
    Some(names.collect::<Option<Vec<_>>>()?.join(","))
}

fn attribute(AttributeTypeAndValue { oid, value }: &AttributeTypeAndValue) -> Option<String> {
    let oid = oid.to_string();
    let keyword = KEYWORDS.iter().find(|(known, _)| *known == oid).map(|(_, keyword)| *keyword);
    if let Some((keyword, text)) = keyword.zip(text(value)) {
        return Some(format!("{keyword}={}", escaped(&text)));
    }
    let mut written = format!("{}=#", keyword.unwrap_or(&oid));
    value.to_der().ok()?.iter().try_for_each(|byte| write!(written, "{byte:02x}")).ok()?;
    Some(written)
}

/// Decodes a string value. Invalid data yields `None` rather than replacement characters, which could make
/// two different subjects equal.
fn text(value: &Any) -> Option<String> {
    match (value.tag(), value.value().as_chunks::<2>()) {
        (Tag::Utf8String | Tag::PrintableString | Tag::Ia5String | Tag::TeletexString, _) => {
            String::from_utf8(value.value().to_vec()).ok()
        }
        (Tag::BmpString, (pairs, [])) => {
            char::decode_utf16(pairs.iter().map(|pair| u16::from_be_bytes(*pair))).map(Result::ok).collect()
        }
        _ => None,
    }
}

fn escaped(text: &str) -> String {
    let blanks = [' ', '\r'];
    let inner = text.len() - text.trim_start_matches(blanks).len()..text.trim_end_matches(blanks).len();
    let escape = |(index, char): (usize, char)| match char {
        '\0' => "\\00".to_owned(),
        _ if ",=+<>#;\"\\".contains(char) || !inner.contains(&index) => format!("\\{char}"),
        _ => char.to_string(),
    };
    text.char_indices().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use wire_tls::keystore::Keystore;

    #[test]
    fn unusual_subjects_match_java_formatting() {
        let file = include_str!("fixtures/subjects.pem");
        let expected: Vec<&str> =
            file.lines().filter_map(|line| line.strip_prefix("java: [")?.strip_suffix(']')).collect();
        let certificates = Keystore::open(file.as_bytes(), None).unwrap().trusted().unwrap();
        assert_eq!(
            certificates.iter().map(|certificate| super::subject(certificate).unwrap()).collect::<Vec<_>>(),
            expected
        );
        assert_eq!(super::subject(&certificates[0][..100]), None);
    }
}
