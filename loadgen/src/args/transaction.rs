//! Options for transactional producers.

use std::str::FromStr;
use std::time::Duration;

use clap::Args;

use super::parse;
use crate::client::ClientError;
use crate::transaction::{TransactionLimit, TransactionPlan};

/// Transaction options.
#[derive(Debug, Clone, Args)]
pub(crate) struct TransactionArgs {
    /// Produce transactionally. Each thread's transactional ID is this prefix followed by the thread number.
    #[arg(long, help_heading = "Transactions", value_name = "PREFIX")]
    transactional_id_prefix: Option<String>,
    /// End each transaction after N records per thread (N) or after N milliseconds (Nms).
    #[arg(long, help_heading = "Transactions", default_value = "1000", value_name = "N|Nms")]
    transaction_every: TransactionLimit,
    /// Fraction of transactions to abort, from 0.0 to 1.0.
    #[arg(long, help_heading = "Transactions", default_value_t = 0.0, value_name = "FRACTION", value_parser = parse::fraction)]
    abort_share: f64,
    /// Transaction timeout, after which the broker aborts an open transaction.
    #[arg(long, help_heading = "Transactions", default_value_t = 60_000, value_parser = clap::value_parser!(i32).range(1000..))]
    transaction_timeout_ms: i32,
}

impl TransactionArgs {
    /// Returns whether transactions are enabled.
    pub(crate) fn is_enabled(&self) -> bool {
        self.transactional_id_prefix.is_some()
    }

    /// Validates the options and returns the transaction plan, or `None` if transactions are disabled.
    pub(crate) fn plan(&self, acks: i16, seed: u64) -> Result<Option<TransactionPlan>, ClientError> {
        let Some(prefix) = &self.transactional_id_prefix else {
            if self.abort_share > 0.0 {
                return Err(ClientError::Usage("--abort-share needs --transactional-id-prefix".to_owned()));
            }
            return Ok(None);
        };
        if acks != -1 {
            return Err(ClientError::Usage("transactions need --acks all".to_owned()));
        }
        Ok(Some(TransactionPlan {
            prefix: prefix.clone(),
            limit: self.transaction_every,
            abort_fraction: self.abort_share,
            timeout_ms: self.transaction_timeout_ms,
            seed,
        }))
    }
}

impl FromStr for TransactionLimit {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || "expected a record count such as 1000, or a duration such as 50ms".to_owned();
        let (number, is_time) = text.strip_suffix("ms").map_or((text, false), |number| (number, true));
        match number.parse::<u64>() {
            Ok(number) if number > 0 && is_time => Ok(Self::Time(Duration::from_millis(number))),
            Ok(number) if number > 0 => Ok(Self::Records(number)),
            _ => Err(invalid()),
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCli {
        #[command(flatten)]
        transaction: TransactionArgs,
    }

    fn plan(line: &str, acks: i16) -> Result<Option<TransactionPlan>, ClientError> {
        let cli = TestCli::try_parse_from(std::iter::once("x").chain(line.split_whitespace())).unwrap();
        cli.transaction.plan(acks, 1)
    }

    #[test]
    fn transactions_end_by_record_count_or_duration() {
        assert!(plan("", 0).unwrap().is_none());
        let by_records = plan("--transactional-id-prefix t --transaction-every 50", -1).unwrap().unwrap();
        assert_eq!(by_records.limit, TransactionLimit::Records(50));
        let by_time = plan("--transactional-id-prefix t --transaction-every 50ms", -1).unwrap().unwrap();
        assert_eq!(by_time.limit, TransactionLimit::Time(Duration::from_millis(50)));
        for bad in ["0", "0ms", "ms", "5s", "-5"] {
            assert!(bad.parse::<TransactionLimit>().is_err(), "{bad}");
        }
    }

    #[test]
    fn rejects_inconsistent_transaction_options() {
        assert!(plan("--abort-share 0.5", -1).unwrap_err().to_string().contains("needs --transactional-id"));
        let weak_acks = plan("--transactional-id-prefix t", 1).unwrap_err();
        assert!(weak_acks.to_string().contains("--acks all"));
    }
}
