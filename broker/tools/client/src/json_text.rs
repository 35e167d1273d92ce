//! Reads parts of JSON text without building a tree.

use std::borrow::Cow;
use std::fmt;

use serde::Deserializer as _;
use serde::de::{MapAccess, Visitor};
use serde_json::value::RawValue;

/// Calls `visit` with the name and the JSON text of each member of an object, in order.
///
/// # Errors
/// Fails if `json` is not an object. Some members may have been visited by then.
pub(crate) fn for_each_member<'a>(
    json: &'a str,
    visit: impl FnMut(&[u8], &'a str),
) -> serde_json::Result<()> {
    let mut deserializer = serde_json::Deserializer::from_str(json);
    (&mut deserializer).deserialize_map(Members(visit))?;
    deserializer.end()
}

/// Returns the contents of a JSON string, `None` for null, and the text of any other value. `json` must be one valid
/// value, without surrounding whitespace.
pub(crate) fn contents(json: &str) -> Option<Cow<'_, [u8]>> {
    let [b'"', text @ .., b'"'] = json.as_bytes() else {
        return (json != "null").then_some(Cow::Borrowed(json.as_bytes()));
    };
    if !text.contains(&b'\\') {
        return Some(Cow::Borrowed(text));
    }
    let (mut unescaped, mut bytes) = (Vec::with_capacity(text.len()), text.iter());
    while let Some(&byte) = bytes.next() {
        // Escaped quotes are frequent, because a string often holds JSON itself. The other escapes take the slow way.
        if byte != b'\\' {
            unescaped.push(byte);
        } else if let Some(&escaped @ (b'"' | b'\\' | b'/')) = bytes.next() {
            unescaped.push(escaped);
        } else {
            let parsed = serde_json::from_str::<String>(json);
            return Some(parsed.map_or(Cow::Borrowed(json.as_bytes()), |text| Cow::Owned(text.into_bytes())));
        }
    }
    Some(Cow::Owned(unescaped))
}

struct Members<F>(F);

impl<'a, F: FnMut(&[u8], &'a str)> Visitor<'a> for Members<F> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a map")
    }

    fn visit_map<A: MapAccess<'a>>(mut self, mut members: A) -> Result<(), A::Error> {
        while let Some((name, value)) = members.next_entry::<&'a RawValue, &'a RawValue>()? {
            (self.0)(&contents(name.get()).unwrap_or_default(), value.get());
        }
        Ok(())
    }
}
