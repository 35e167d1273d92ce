//! Requests for a queue or an exchange: their validation, and their comparison with an existing one.

use broker_config::ids::ShardAddress;
use wire::amqp::{Exception, Table, Value};
use wire::kafka::Str;

use super::arguments::{
    self, ALTERNATE_EXCHANGE, QUEUE_TYPE, SOURCE, Subject, check_name, check_table, precondition_failed,
};
use super::bindings::HashInput;
use super::exchange::{DELAYED_TYPE, Exchange, ExchangeKind};
use super::jms::JMS_NAME_BYTES_MAX;
use super::policy::{self, PolicyTarget};
use super::queue::{QueueDefinition, QueueSettings, QueueType};
use super::vhost::Vhost;

/// The queue that a client asks for.
#[derive(Debug, Clone, Default)]
#[allow(clippy::struct_excessive_bools, reason = "these are the flags of queue.declare")]
pub struct QueueDeclaration {
    /// The name.
    pub name: Str,
    /// Whether the broker has chosen the name.
    pub is_server_named: bool,
    /// The `durable` flag.
    pub is_durable: bool,
    /// The `exclusive` flag.
    pub is_exclusive: bool,
    /// The `auto-delete` flag.
    pub is_auto_delete: bool,
    /// The arguments.
    pub arguments: Table,
    /// The shard on which a new stored queue is placed if its node becomes the leader, and the balance allows it.
    pub preferred_shard: Option<ShardAddress>,
}

/// The exchange that a client asks for.
#[derive(Debug, Clone, Default)]
pub struct ExchangeDeclaration {
    /// The name.
    pub name: Str,
    /// The type, such as `topic` or `x-delayed-message`.
    pub type_name: Str,
    /// The `durable` flag.
    pub is_durable: bool,
    /// The `auto-delete` flag.
    pub is_auto_delete: bool,
    /// The `internal` flag.
    pub is_internal: bool,
    /// The arguments.
    pub arguments: Table,
}

impl QueueDeclaration {
    /// Returns the name of the topic in `x-source`.
    pub fn source(&self) -> Option<&str> {
        self.arguments.get(SOURCE)?.as_str()
    }

    /// Returns whether the queue lives in memory, without a metadata record.
    pub fn is_temporary(&self) -> bool {
        self.is_exclusive || (!self.is_durable && self.is_auto_delete && self.source().is_none())
    }

    /// Validates the declaration of a new queue, and returns its type and its settings.
    pub fn validate(&self, vhost: &Vhost) -> Result<(QueueType, QueueSettings), Exception> {
        check_name("the queue name", &self.name)?;
        let (queue, kind) = (Subject::queue(&vhost.name, &self.name), self.kind(vhost)?);
        if arguments::is_jms(&self.arguments) {
            policy::check_jms_arguments(queue, &self.arguments)?;
        }
        if self.arguments.get(arguments::RESTORED_COPY).is_some() {
            return Err(queue.invalid_argument(arguments::RESTORED_COPY, "only a restore can set it"));
        }
        let is_permanent = !self.is_exclusive && !self.is_auto_delete;
        let settings = QueueSettings::resolve(vhost, &self.name, kind, &self.arguments, is_permanent)?;
        if is_permanent
            && self.name.len() > JMS_NAME_BYTES_MAX
            && PolicyTarget::of_queue(&self.name, kind, &self.arguments) == PolicyTarget::JmsQueue
        {
            let reason = format!("the name of a JMS queue is longer than {JMS_NAME_BYTES_MAX} bytes");
            return Err(precondition_failed(reason));
        }
        if kind != QueueType::Classic {
            if self.is_server_named {
                let reason =
                    format!("Cannot declare a server-named queue for type rabbit_{}_queue", kind.name());
                return Err(precondition_failed(reason));
            }
            if let Some(property) = self.classic_property() {
                return Err(precondition_failed(format!("invalid property '{property}' for {queue}")));
            }
        }
        if self.is_exclusive && self.source().is_some() {
            return Err(queue.invalid_argument(SOURCE, "an exclusive queue cannot have a source topic"));
        }
        Ok((kind, settings))
    }

    /// Checks that the declaration describes an existing queue. The caller compares exclusivity.
    pub fn check_equivalent(&self, vhost: &Vhost, current: &QueueDefinition) -> Result<(), Exception> {
        let queue = Subject::queue(&vhost.name, &self.name);
        if arguments::is_jms(&current.arguments) {
            policy::check_jms_arguments(queue, &self.arguments)?;
        } else if arguments::is_jms(&self.arguments) {
            let reason =
                format!("{queue} exists, but is not a JMS queue; delete it first, or use another name");
            return Err(precondition_failed(reason));
        }
        if !self.is_exclusive {
            queue.check_same("durable", self.is_durable, current.is_durable)?;
        }
        queue.check_same("auto_delete", self.is_auto_delete, current.is_auto_delete)?;
        queue.check_same(QUEUE_TYPE, self.kind(vhost)?.name(), current.kind.name())?;
        arguments::check_same_queue(queue, current.kind, &self.arguments, &current.arguments)
    }

    fn kind(&self, vhost: &Vhost) -> Result<QueueType, Exception> {
        let invalid =
            |reason: String| Subject::queue(&vhost.name, &self.name).invalid_argument(QUEUE_TYPE, reason);
        // Definitions that some versions of RabbitMQ export have the type `undefined`.
        let Some(value) = self.arguments.get(QUEUE_TYPE).filter(|value| value.as_str() != Some("undefined"))
        else {
            let takes_default = self.classic_property().is_none()
                && !self.is_server_named
                && !arguments::is_jms(&self.arguments);
            return Ok(vhost.attributes.default_queue_type.filter(|_| takes_default).unwrap_or_default());
        };
        let name = value.as_str().ok_or_else(|| invalid(arguments::unacceptable_type(value)))?;
        QueueType::from_name(name).ok_or_else(|| invalid(format!("\"unsupported queue type '{name}'\"")))
    }

    /// Returns RabbitMQ's name for a property of the declaration that only classic queues can have.
    fn classic_property(&self) -> Option<&'static str> {
        let properties = [
            (self.is_auto_delete, "auto-delete"),
            (self.is_exclusive, "exclusive-owner"),
            (!self.is_durable, "non-durable"),
        ];
        properties.into_iter().find_map(|(is_set, name)| is_set.then_some(name))
    }
}

impl ExchangeDeclaration {
    /// Returns whether the type is `x-delayed-message`.
    pub fn is_delayed(&self) -> bool {
        self.type_name == DELAYED_TYPE
    }

    /// Validates the declaration of a new exchange, and returns its routing rule.
    pub fn validate(&self, vhost: &str) -> Result<ExchangeKind, Exception> {
        check_name("the exchange name", &self.name)?;
        check_table(&self.arguments)?;
        Subject::exchange(vhost, &self.name).check_exchange_argument(ALTERNATE_EXCHANGE, &self.arguments)?;
        let kind = self.kind()?;
        if kind == ExchangeKind::ConsistentHash {
            HashInput::parse(&self.arguments).map_err(precondition_failed)?;
        }
        Ok(kind)
    }

    fn kind(&self) -> Result<ExchangeKind, Exception> {
        if self.is_delayed() {
            let kind = self.arguments.get("x-delayed-type").and_then(Value::as_str);
            return kind.and_then(ExchangeKind::from_name).ok_or_else(|| {
                precondition_failed("Invalid argument, 'x-delayed-type' must be an existing exchange type")
            });
        }
        ExchangeKind::from_name(&self.type_name)
            .ok_or_else(|| precondition_failed(format!("unknown exchange type '{}'", self.type_name)))
    }

    /// Checks that the declaration describes an existing exchange.
    pub fn check_equivalent(&self, vhost: &str, current: &Exchange) -> Result<(), Exception> {
        let exchange = Subject::exchange(vhost, &self.name);
        exchange.check_same("type", self.type_name.as_str(), current.type_name())?;
        exchange.check_same("durable", self.is_durable, current.is_durable)?;
        exchange.check_same("auto_delete", self.is_auto_delete, current.is_auto_delete)?;
        exchange.check_same("internal", self.is_internal, current.is_internal)?;
        exchange.check_same_argument(ALTERNATE_EXCHANGE, &self.arguments, &current.arguments)
    }
}
