//! Estimates the memory that a definition takes once it is decoded and indexed, which can be a hundred times its
//! encoded size. The estimates depend only on the encoded form, so all nodes agree on them.

use wire::amqp::Value;
use wire::amqp::table::{self, ValueView};
use wire::kafka::Str;

use super::arguments::SELECTOR;
use super::bindings::JMS_SELECTOR;

/// The memory of one definition with its index entries, excluding its strings and arguments.
pub const DEFINITION_BYTES: usize = 768;
/// The memory of a string in addition to its text: the allocator's overhead and a shared reference count.
const STRING_BYTES: usize = 64;
/// The memory of one word of a pattern in the trie of a topic exchange.
const PATTERN_WORD_BYTES: usize = 256;
/// The memory of a compiled selector for each byte of its source.
const SELECTOR_BYTES_PER_BYTE: usize = 32;

/// Returns the bytes that an encoded table takes as a [`Table`](wire::amqp::Table), excluding the text of its strings.
pub fn table_bytes(encoded: &[u8]) -> usize {
    // Validation bounds the depth. An invalid table is never decoded.
    table::validate(encoded).map_or(0, |()| heap_bytes(&ValueView::Table(encoded)))
}

/// Returns the bytes of a binding's decoded arguments and of its matching rule, for the costliest kind of exchange.
pub fn binding_bytes(routing_key: &str, arguments: &[u8]) -> usize {
    let decoded = table_bytes(arguments);
    let pattern = routing_key.matches('.').count() * PATTERN_WORD_BYTES;
    let selector = |key| match table::find(arguments, key) {
        Some(ValueView::String(source)) => source.len() * SELECTOR_BYTES_PER_BYTE,
        _ => 0,
    };
    // The rule of a headers exchange is a copy of the arguments.
    decoded + decoded.max(pattern).max(selector(JMS_SELECTOR)) + selector(SELECTOR)
}

fn heap_bytes(value: &ValueView<'_>) -> usize {
    match *value {
        ValueView::Scalar(_) => 0,
        ValueView::String(_) | ValueView::Bytes(_) => STRING_BYTES,
        ValueView::Array(encoded) => {
            let values = table::elements(encoded);
            capacity(values.clone().count()) * size_of::<Value>()
                + values.map(|value| heap_bytes(&value)).sum::<usize>()
        }
        ValueView::Table(encoded) => {
            let entries = table::entries(encoded);
            capacity(entries.clone().count()) * size_of::<(Str, Value)>()
                + entries.map(|(_, value)| STRING_BYTES + heap_bytes(&value)).sum::<usize>()
        }
    }
}

/// Returns the capacity of a vector that has grown to `len` elements one at a time.
fn capacity(len: usize) -> usize {
    if len == 0 { 0 } else { len.next_power_of_two().max(4) }
}

#[cfg(test)]
mod tests {
    use wire::amqp::Table;

    use super::*;

    /// Returns the bytes that the vectors in a value have allocated.
    fn allocated(value: &Value) -> usize {
        match value {
            Value::Array(values) => {
                values.capacity() * size_of::<Value>() + values.iter().map(allocated).sum::<usize>()
            }
            Value::Table(Table(entries)) => {
                entries.capacity() * size_of::<(Str, Value)>()
                    + entries.iter().map(|(_, value)| allocated(value)).sum::<usize>()
            }
            _ => 0,
        }
    }

    #[test]
    fn estimate_covers_the_decoded_table() {
        for element in [
            Value::Void,
            Value::Array(vec![Value::Void]),
            Value::Table(Table::default().with("a", Value::Void)),
        ] {
            let encoded = Table::default().with("a", Value::Array(vec![element; 1_025])).to_bytes();
            let actual = allocated(&Value::Table(Table::decode(&encoded).unwrap()));
            assert!(
                (actual..actual * 3 / 2).contains(&table_bytes(&encoded)),
                "{actual} bytes are allocated"
            );
            assert!(binding_bytes("", &encoded) >= 2 * actual);
        }
    }
}
