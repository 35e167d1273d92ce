//! The types of configurable resources, with their protocol codes.

/// The resource type in `DescribeConfigs`, `AlterConfigs`, `IncrementalAlterConfigs` and
/// `ListConfigResources`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(i8)]
pub enum ResourceType {
    /// A topic, identified by name.
    Topic = 2,
    /// A broker, identified by ID. The empty name means the cluster-wide default.
    Broker = 4,
    /// The log levels of a broker, identified by broker ID.
    BrokerLogger = 8,
    /// A client metrics subscription (KIP-714). Corelane has none.
    ClientMetrics = 16,
    /// A group, identified by ID. The group does not have to exist.
    Group = 32,
}

impl ResourceType {
    /// Returns the resource type with this protocol code, or `None` if the code is unknown.
    pub fn from_code(code: i8) -> Option<Self> {
        let all = [Self::Topic, Self::Broker, Self::BrokerLogger, Self::ClientMetrics, Self::Group];
        all.into_iter().find(|kind| *kind as i8 == code)
    }
}
