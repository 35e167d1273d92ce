//! The subject of a certificate by RFC 2253, to the letter as Java's `X500Principal` writes it: rules and quotas that are brought from Kafka
//! hold that text.

use std::fmt::Write as _;

use x509_cert::Certificate;
use x509_cert::attr::AttributeTypeAndValue;
use x509_cert::der::{Any, Decode as _, Encode as _, Tag, Tagged as _};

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

/// None of what is no certificate.
pub(super) fn subject(certificate: &[u8]) -> Option<String> {
    let subject = Certificate::from_der(certificate).ok()?.tbs_certificate.subject;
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

/// Never with a replacement for what cannot be read: two subjects would be one.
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
    let escape = |(at, char): (usize, char)| match char {
        '\0' => "\\00".to_owned(),
        _ if ",=+<>#;\"\\".contains(char) || !inner.contains(&at) => format!("\\{char}"),
        _ => char.to_string(),
    };
    text.char_indices().map(escape).collect()
}

#[cfg(test)]
mod tests {
    use crate::auth::pem;

    #[test]
    fn odd_subjects_are_written_as_java_writes_them() {
        let file = include_str!("fixtures/subjects.pem");
        let javas: Vec<&str> =
            file.lines().filter_map(|line| line.strip_prefix("java: [")?.strip_suffix(']')).collect();
        let all = pem::certificates(file.as_bytes()).unwrap();
        assert_eq!(all.iter().map(|each| super::subject(each).unwrap()).collect::<Vec<_>>(), javas);
        assert_eq!(super::subject(&all[0][..100]), None);
    }
}
