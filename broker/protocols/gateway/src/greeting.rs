//! The parts of a handshake that AMQP 0-9-1 and AMQP 1.0 share.

use broker_metadata::image::MetadataImage;

/// The RabbitMQ version that the broker is compatible with. Clients enable features by it.
const RABBITMQ_VERSION: &str = "4.2.0";

/// Returns the names and values of the properties with which the broker introduces itself.
pub fn server_properties(image: &MetadataImage) -> [(&'static str, &str); 6] {
    [
        ("cluster_name", image.messaging().cluster_name().unwrap_or(image.cluster_id()).as_str()),
        ("product", "RabbitMQ"),
        ("version", RABBITMQ_VERSION),
        ("platform", "Corelane"),
        ("information", "Corelane, which is compatible with RabbitMQ"),
        ("corelane_version", concat!("Corelane ", env!("CARGO_PKG_VERSION"))),
    ]
}

/// Returns the user name and password of a SASL `PLAIN` response (RFC 4616). Like RabbitMQ, this ignores the
/// authorization identity.
pub fn plain_credentials(response: &[u8]) -> Option<(&str, &[u8])> {
    let mut parts = response.splitn(3, |byte| *byte == 0).skip(1);
    Some((str::from_utf8(parts.next()?).ok()?, parts.next()?))
}
