//! Derives the delivery limit of a queue from the responses of the management API. A missing field means unknown.

use broker_filter::regex::NameRegex;
use serde_json::Value;

/// How often the source redelivers a message before it drops or dead-letters it. The lowest value is the riskiest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DeliveryLimit {
    Deliveries(u64),
    /// The source does not report it, so it may be limited.
    Unknown,
    Unlimited,
}

/// The current policies of a RabbitMQ before 4.2.5, which reports the limits of its queues only in its statistics.
pub(super) struct Policies {
    /// The limit of a queue for which nothing sets one.
    default: DeliveryLimit,
    /// Whether a negative limit means none. RabbitMQ 3 accepts one too, and drops a message at its first return.
    can_lift_limit: bool,
    regular: Vec<Value>,
    /// The operator policies for quorum queues, each with its pattern unless PCRE may read that differently.
    operator: Vec<(Value, Option<NameRegex>)>,
}

impl DeliveryLimit {
    /// Returns the limit that a row of the list of queues states.
    pub(super) fn reported(row: &Value) -> Self {
        let effective = &row["delivery_limit"];
        let configured =
            [&row["arguments"]["x-delivery-limit"], &row["effective_policy_definition"]["delivery-limit"]];
        if effective.is_null() && (row["type"] == "classic" || row["type"] == "stream") {
            return Self::Unlimited;
        }
        match configured.into_iter().chain([effective]).filter_map(Value::as_u64).min() {
            Some(limit) => Self::Deliveries(limit),
            None if effective == "unlimited" || effective.is_i64() => Self::Unlimited,
            None => Self::Unknown,
        }
    }
}

impl Policies {
    /// Takes the responses for `overview`, `policies` and `operator-policies`.
    pub(super) fn new(overview: &Value, regular: Vec<Value>, operator: Vec<Value>) -> Self {
        let has_no_default = overview["rabbitmq_version"].as_str().is_some_and(|it| it.starts_with("3."));
        let is_for_others = |policy: &Value| {
            matches!(policy["apply-to"].as_str(), Some("exchanges" | "classic_queues" | "streams"))
        };
        let operator = operator.into_iter().filter(|policy| !is_for_others(policy)).map(|policy| {
            let source = policy["pattern"].as_str().filter(|source| NameRegex::validate(source).is_ok());
            let pattern = source.and_then(|source| NameRegex::new(source).ok());
            (policy, pattern)
        });
        let default = if has_no_default { DeliveryLimit::Unlimited } else { DeliveryLimit::Unknown };
        Self { default, can_lift_limit: !has_no_default, regular, operator: operator.collect() }
    }

    /// Returns the limit of a queue, given its `current` row and its row with statistics.
    ///
    /// The statistics show what the queue has applied, but lag behind the policies by at least several seconds. A
    /// queue is therefore unlimited only if both say so.
    pub(super) fn limit_of(&self, current: &Value, sampled: &Value) -> DeliveryLimit {
        let applied = match DeliveryLimit::reported(sampled) {
            // RabbitMQ 3 reports only the effective policy.
            DeliveryLimit::Unknown if sampled["effective_policy_definition"].is_object() => self.default,
            limit => limit,
        };
        applied.min(self.configured(current))
    }

    /// Returns the lowest limit that the arguments of a queue and the current policies can give it.
    fn configured(&self, row: &Value) -> DeliveryLimit {
        let is_own = |policy: &&Value| policy["vhost"] == row["vhost"] && policy["name"] == row["policy"];
        let policy = match self.regular.iter().find(is_own) {
            Some(policy) => policy,
            None if row["policy"].as_str().is_none_or(str::is_empty) => &Value::Null,
            None => return DeliveryLimit::Unknown,
        };
        let with_operator_policy = |operator: &Value| {
            let values = [
                &row["arguments"]["x-delivery-limit"],
                &policy["definition"]["delivery-limit"],
                &operator["definition"]["delivery-limit"],
            ];
            match values.into_iter().filter_map(Value::as_u64).min() {
                _ if !self.can_lift_limit
                    && values.iter().any(|value| value.as_i64().is_some_and(i64::is_negative)) =>
                {
                    DeliveryLimit::Deliveries(0)
                }
                Some(limit) => DeliveryLimit::Deliveries(limit),
                None if values.into_iter().any(Value::is_i64) => DeliveryLimit::Unlimited,
                None => self.default,
            }
        };
        self.operator_candidates(row).into_iter().map(with_operator_policy).min().unwrap_or(self.default)
    }

    /// Returns the operator policies of which one applies to a queue, with null if possibly none does. Unlike a
    /// regular policy, it is named only in the statistics.
    fn operator_candidates(&self, row: &Value) -> Vec<&Value> {
        let name = row["name"].as_str().unwrap_or_default();
        let priority = |policy: &Value| policy["priority"].as_i64().unwrap_or(0);
        let possible = self.operator.iter().filter(|(policy, pattern)| {
            policy["vhost"] == row["vhost"] && pattern.as_ref().is_none_or(|pattern| pattern.is_match(name))
        });
        let certain = possible.clone().filter(|(_, pattern)| pattern.is_some());
        let highest = certain.map(|(policy, _)| priority(policy)).max();
        let candidates =
            possible.map(|(policy, _)| policy).filter(|policy| Some(priority(policy)) >= highest);
        candidates.chain(highest.is_none().then_some(&Value::Null)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::DeliveryLimit::{Deliveries, Unknown, Unlimited};
    use super::*;

    fn policy(pattern: &str, priority: i64, limit: Option<i64>) -> Value {
        let definition = json!({ "delivery-limit": limit });
        json!({ "vhost": "/", "name": "p", "pattern": pattern, "priority": priority, "definition": definition })
    }

    /// Returns the limit of the queue `jobs`, whose statistics say that it has none.
    fn limit(version: &str, regular: Option<Value>, operator: Vec<Value>) -> DeliveryLimit {
        let name = regular.as_ref().map(|policy| &policy["name"]);
        let current = json!({ "vhost": "/", "name": "jobs", "type": "quorum", "policy": name });
        let effective = version.starts_with("4.").then_some("unlimited");
        let sampled =
            json!({ "type": "quorum", "delivery_limit": effective, "effective_policy_definition": {} });
        Policies::new(&json!({ "rabbitmq_version": version }), Vec::from_iter(regular), operator)
            .limit_of(&current, &sampled)
    }

    #[test]
    fn only_a_stated_absence_of_a_limit_counts() {
        for (row, expected) in [
            (json!({}), Unknown),
            (json!({ "type": "quorum" }), Unknown),
            (json!({ "type": "jms" }), Unknown),
            (json!({ "type": "quorum", "delivery_limit": "" }), Unknown),
            (json!({ "type": "quorum", "delivery_limit": 20 }), Deliveries(20)),
            (json!({ "type": "classic", "delivery_limit": 9 }), Deliveries(9)),
            (json!({ "type": "quorum", "delivery_limit": "unlimited" }), Unlimited),
            (json!({ "type": "quorum", "delivery_limit": -1 }), Unlimited),
            (json!({ "type": "classic" }), Unlimited),
        ] {
            assert_eq!(DeliveryLimit::reported(&row), expected, "{row}");
        }
    }

    #[test]
    fn current_policies_overrule_old_statistics() {
        assert_eq!(limit("3.13.7", None, vec![]), Unlimited);
        assert_eq!(limit("3.13.7", Some(policy("", 0, Some(3))), vec![]), Deliveries(3));
        assert_eq!(limit("3.13.7", None, vec![policy("^j", 0, Some(2))]), Deliveries(2));
        assert_eq!(limit("3.13.7", None, vec![policy("^other", 0, Some(2))]), Unlimited);
        assert_eq!(limit("4.1.3", None, vec![policy(".*", 0, Some(-1))]), Unlimited);
        assert_eq!(limit("3.13.7", None, vec![policy(".*", 0, Some(-1))]), Deliveries(0));
        assert_eq!(limit("4.1.3", None, vec![]), Unknown);
        assert_eq!(limit("", None, vec![]), Unknown);
    }

    #[test]
    fn every_operator_policy_that_may_apply_must_lift_the_limit() {
        let lift = || policy(".*", 1, Some(-1));
        assert_eq!(limit("4.1.3", None, vec![lift(), policy(".*", 0, Some(5))]), Unlimited);
        assert_eq!(limit("4.1.3", None, vec![lift(), policy(".*", 1, None)]), Unknown);
        assert_eq!(limit("4.1.3", None, vec![lift(), policy("(*UNKNOWN)", 2, Some(5))]), Deliveries(5));
        assert_eq!(limit("4.1.3", None, vec![policy("(*UNKNOWN)", 0, Some(-1))]), Unknown);
        assert_eq!(limit("4.1.3", None, vec![policy("^(?!amq)", 0, Some(-1))]), Unlimited);
    }
}
