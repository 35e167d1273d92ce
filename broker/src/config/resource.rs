//! What may have settings, by the numbers of the protocol.

/// The type of a resource in `DescribeConfigs`, the two `AlterConfigs` and `ListConfigResources`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(i8)]
pub enum ResourceType {
    /// By its name.
    Topic = 2,
    /// By its number, or all of them by the empty name.
    Broker = 4,
    /// What a broker writes into its log, by its number.
    BrokerLogger = 8,
    /// A subscription of what clients measure (KIP-714). There are none.
    ClientMetrics = 16,
    /// By its id, whether it exists or not.
    Group = 32,
}

impl ResourceType {
    /// The type with this number, if Kafka has one.
    pub fn of_code(code: i8) -> Option<Self> {
        let all = [Self::Topic, Self::Broker, Self::BrokerLogger, Self::ClientMetrics, Self::Group];
        all.into_iter().find(|kind| *kind as i8 == code)
    }
}
