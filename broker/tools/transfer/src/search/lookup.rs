//! The searches that the leaders perform. They use the key index, see hidden records, and transfer only the
//! records with the key or message ID. This process checks the other conditions.

use std::time::Instant;

use broker_client::error::CliError;
use broker_client::router::Router;
use broker_client::schemas;
use bytes::Bytes;
use serde_json::Value;
use wire::kafka::query_records::{QueryRecordsRequest, QueryScope, RecordState};

use super::bounds::{Bounds, count_offsets};
use super::filter::Filter;
use super::pager::{Pager, RETRY_TIMEOUT};
use super::{Emit, Method, RenderFound, Summary, TIMED_PAGE_BYTES_MAX, open_topic};
use crate::args::SearchArgs;

/// The number of records that are requested from the leaders at a time.
const PAGE_RECORDS_MAX: u64 = 1_000;

/// A search by the leaders.
pub(super) struct Lookup<'a> {
    args: &'a SearchArgs,
    router: Router,
    request: QueryRecordsRequest,
}

impl<'a> Lookup<'a> {
    /// Connects to the cluster if the options need the leaders, or benefit from them and the brokers are Corelane's.
    pub(super) fn connect(args: &'a SearchArgs) -> Result<Option<Self>, CliError> {
        // Leaders return the records with a key newest first, and all others oldest first.
        let sent = |text: Option<&String>| text.filter(|_| args.is_newest_first()).cloned().map(Bytes::from);
        // The leaders cannot compare a key that the schema registry has turned into JSON.
        let may_be_decoded = |key: &str| schemas::is_enabled() && serde_json::from_str::<Value>(key).is_ok();
        let request = QueryRecordsRequest {
            topic: args.topic.as_str().into(),
            scope: if args.hidden { QueryScope::All } else { QueryScope::Visible }.code(),
            key: sent(args.key.as_ref().filter(|key| !may_be_decoded(key))),
            message_id: sent(args.msg_id.as_ref()),
            ..Default::default()
        };
        if !has_key(&request) && args.id.is_none() {
            if !args.hidden {
                return Ok(None);
            }
            if args.is_newest_first() {
                let message =
                    "--hidden can search newest first only by --key or --msg-id; use --oldest-first";
                return Err(CliError::Usage(message.to_owned()));
            }
        }
        let mut router = Router::connect(RETRY_TIMEOUT)?;
        let is_used =
            args.hidden || router.cluster.bootstrap().supports_extension::<QueryRecordsRequest>()?;
        Ok(is_used.then_some(Self { args, router, request }))
    }

    /// Searches for one page of records.
    pub(super) fn find(self, render: &RenderFound<'_>, emit: &mut Emit<'_>) -> Result<Summary, CliError> {
        let Self { args, mut router, mut request } = self;
        let (deadline, mut filter) = (args.deadline(), Filter::new(args)?);
        open_topic(&mut router.cluster, &args.topic)?;
        let bounds = router.retry(|router| {
            let topic = router.topic(&args.topic)?;
            Bounds::resolve(args, &mut router.cluster, &topic)
        })?;
        (request.from_ms, request.to_ms) = (bounds.from_ms.unwrap_or(-1), bounds.until_ms.unwrap_or(-1));
        let wanted = if args.count == 0 { u64::MAX } else { args.count };
        let (mut remaining, mut matched, mut printed_bytes) = (bounds.ranges.clone(), 0, 0);
        let is_indexed = loop {
            let records_max = (wanted - matched).min(PAGE_RECORDS_MAX) as usize;
            let page =
                Pager::new(request.clone(), remaining).with_limits(records_max, deadline).run(&mut router)?;
            for found in &page.records {
                let is_committed =
                    !matches!(found.state, RecordState::InOpenTransaction | RecordState::Aborted);
                let stored = found.to_record();
                let shown = schemas::decoded(&args.topic, found.id.partition, &stored)?;
                if (is_committed || !args.committed) && filter.matches(&stored, &shown) {
                    printed_bytes += emit(&render(found, &shown)?)?;
                    matched += 1;
                }
            }
            remaining = page.remaining;
            let is_due =
                deadline.is_some_and(|due| Instant::now() >= due || printed_bytes >= TIMED_PAGE_BYTES_MAX);
            if remaining.is_empty() || matched == wanted || is_due {
                break page.is_indexed;
            }
        };
        let method = if args.id.is_some() {
            Method::Id
        } else if is_indexed && has_key(&request) {
            Method::KeyIndex
        } else {
            Method::BrokerScan
        };
        Ok(Summary {
            method,
            matched,
            total: count_offsets(&bounds.ranges),
            remaining: count_offsets(&remaining),
            unsearched: bounds.unsearched,
            cursor: bounds.cursor(&remaining),
            warnings: filter.warnings(),
        })
    }
}

fn has_key(request: &QueryRecordsRequest) -> bool {
    request.key.is_some() || request.message_id.is_some()
}
