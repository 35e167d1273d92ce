//! The endpoints that redrive dead letters.
//!
//! A request copies for a few seconds, and then reports what remains. It must end well before the time limit of a
//! command, which would kill it without a report.

use super::{DRY_RUN, Endpoint, GROUP, INT_MAX, QUEUE, TOPIC, VHOST};
use crate::api::parameter::Kind::{Boolean, Integer, LongText, Name};
use crate::api::parameter::{Parameter, option};

const TO: Parameter = option("to", Name, "The target; by default the origin of each dead letter.");
const CURSOR: Parameter = option("cursor", LongText, "Continues the request that returned this cursor.");
const RECORD: Parameter =
    option("record", LongText, "Redrives only this dead letter, as `redrive --record` does.");
const MAX: Parameter = option("max", Integer(1, INT_MAX), "The maximum number of messages in this request.");
const RATE: Parameter = option("rate", Integer(1, INT_MAX), "The maximum number of messages per second.");
const SKIP_FAILED: Parameter = option(
    "skip_failed",
    Boolean,
    "Skips the messages that cannot be redriven, instead of failing at the first.",
);

pub(super) const REDRIVES: &[Endpoint] = &[
    Endpoint {
        id: "redriveTopic",
        route: "POST /v1/redrives/topics/{topic}",
        command: "redrive --time-limit-ms=5000",
        summary: "Copy the dead letters in a topic back to their origin, or to another topic",
        response: "Redrive",
        parameters: &[
            TOPIC.passed_as("from"),
            TO,
            RECORD,
            CURSOR,
            MAX,
            RATE,
            SKIP_FAILED,
            DRY_RUN,
            option("filter", LongText, "Redrives only the records that match this filter expression."),
        ],
    },
    Endpoint {
        id: "redriveQueue",
        route: "POST /v1/redrives/amqp/{queue}",
        command: "redrive --protocol=amqp --time-limit-ms=5000",
        summary: "Move the dead letters in an AMQP queue back to their origin, or to another queue",
        response: "Redrive",
        parameters: &[
            QUEUE.passed_as("queue"),
            VHOST,
            TO,
            RECORD,
            CURSOR,
            MAX,
            RATE,
            SKIP_FAILED,
            DRY_RUN,
            option(
                "include_expired",
                Boolean,
                "Also redrives the messages that are dead because they have expired.",
            ),
        ],
    },
    Endpoint {
        id: "redriveShareQueue",
        route: "POST /v1/redrives/kafka/{group}",
        command: "redrive --protocol=kafka --time-limit-ms=5000",
        summary: "Redrive the dead letters of a share group, or revive them if it has no dead-letter topic",
        response: "GroupRedrive",
        parameters: &[GROUP.passed_as("queue"), TO, RECORD, CURSOR, MAX, RATE, SKIP_FAILED, DRY_RUN],
    },
];
