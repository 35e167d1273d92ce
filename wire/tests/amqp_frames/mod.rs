//! AMQP frames on channel 1 that other implementations have encoded, in hexadecimal.

/// Methods from pika 1.5, followed by two from RabbitMQ 4.2.5.
pub(crate) const METHODS: [&str; 8] = [
    "0100010000001f0032000a000001710a000000120c782d6d61782d6c656e6774684900000007ce",
    "010001000000130028000a0000016505746f7069631900000000ce",
    "0100010000000f003c00140000017101630600000000ce",
    "0100010000000b003c002800000165016b01ce",
    "0100010000000d003c0078000000000000010202ce",
    "0100010000000b003c000a00000000012c01ce",
    "0100010000001a003c0047000000000000000100000766726f6e742d6700000000ce",
    "01000100000018003c003c0163000000000000000201000766726f6e742d67ce",
];

/// A content header from pika 1.5 with every property.
pub(crate) const ALL_PROPERTIES: &str = "02000100000035003c00000000000000000005fffc016101620000000401687401020901\
    6301640236300165000000006553f100016601670169016ace";

/// A content header from RabbitMQ 4.2.5 with a header of each field type, named after its type code. RabbitMQ has
/// encoded the headers again, because it removed one called `BCC`.
pub(crate) const ALL_FIELD_TYPES: &str = "02000100000096003c00000000000000000000200000000084014141000000087401\
    530000000161014242fe014444020000013a01464600000003016e56014949fffffffc01535300000004746578740154540000000065\
    53f100015656016262fe01646440040000000000000166663fc00000016969ffffffff016c6cfffffffffffffffb017373fffd017474\
    01017575ffff0178780000000200ffce";

/// Decodes one of the constants above.
pub(crate) fn frame_bytes(hex: &str) -> Vec<u8> {
    let digit = |char: u8| char::from(char).to_digit(16).unwrap_or_default() as u8;
    hex.as_bytes().chunks(2).map(|pair| digit(pair[0]) << 4 | digit(pair[1])).collect()
}
