//! Reads the rows of a rate curve from CSV, as spreadsheets and people write it.
//!
//! Commas, semicolons or tabs separate the cells. A header names the columns `seconds` and `rate`, and can have titles
//! above it and other columns beside it. Without one, these are the only two columns. Empty rows, and lines that start
//! with `#`, are skipped.

use csv::{ReaderBuilder, StringRecord, Trim};
use wire_text::Text;

/// The separators of cells. The last one wins a tie.
const DELIMITERS: [u8; 3] = *b"\t;,";
/// The number of rows that decide the delimiter.
const SAMPLED_ROWS: usize = 100;
/// What spreadsheets write for a formula that has failed. Such a row must not be skipped as a comment.
const ERROR_VALUES: [&str; 7] = ["#DIV/0!", "#N/A", "#NAME?", "#NULL!", "#NUM!", "#REF!", "#VALUE!"];
const EXPECTED: &str = "expected two numbers, or a header with the columns seconds and rate";

/// One point of a curve. Its numbers have a decimal point, if any.
pub(super) struct Row {
    /// The one-based line of the file.
    pub(super) line: usize,
    pub(super) seconds: String,
    pub(super) rate: String,
}

/// The positions of the cells that a curve needs.
#[derive(Clone, Copy)]
struct Columns {
    seconds: usize,
    rate: usize,
    count: usize,
}

/// Returns the rows below the header.
pub(super) fn parse(text: &Text<'_>) -> Result<Vec<Row>, String> {
    // The library neither skips indented comments nor counts the lines that it skips.
    let (mut csv, mut line_numbers) = (String::new(), Vec::new());
    for (number, line) in (1..).zip(text.unchecked().lines().flat_map(|line| line.split('\r'))) {
        if !line.trim().is_empty() && !is_comment(line.trim_start()) {
            text.check(number, line).map_err(|error| error.to_string())?;
            csv.extend([line, "\n"]);
            line_numbers.push(number);
        }
    }
    let score = |delimiter: &u8| {
        let sample = records(&csv, *delimiter).take(SAMPLED_ROWS).flatten();
        sample.filter(|record| Columns::named_in(record).is_some() || is_point(record)).count()
    };
    let delimiter = DELIMITERS.into_iter().max_by_key(score).unwrap_or(b',');
    let mut above_points = records(&csv, delimiter).flatten().take_while(|record| !is_point(record)).zip(1..);
    let header = above_points.find_map(|(record, count)| Some((Columns::named_in(&record)?, count)));
    let (columns, skipped) = header.unwrap_or((Columns { seconds: 0, rate: 1, count: 2 }, 0));
    let mut rows = Vec::new();
    for record in records(&csv, delimiter).skip(skipped) {
        let record = record.map_err(|error| error.to_string())?;
        let line = line_numbers[record.position().map_or(0, |position| position.line() as usize - 1)];
        if cells(&record).all(str::is_empty) {
            continue;
        }
        let is_unknown_header = header.is_none() && rows.is_empty() && !is_point(&record);
        if is_unknown_header || cells(&record).skip(columns.count).any(|cell| !cell.is_empty()) {
            return Err(format!("line {line}: {EXPECTED}"));
        }
        let number = |column| {
            let cell = cells(&record).nth(column).unwrap_or_default();
            with_decimal_point(cell, delimiter).map_err(|reason| format!("line {line}: {reason}"))
        };
        rows.push(Row { line, seconds: number(columns.seconds)?, rate: number(columns.rate)? });
    }
    Ok(rows)
}

impl Columns {
    fn named_in(header: &StringRecord) -> Option<Self> {
        let find = |name| cells(header).position(|cell| cell.eq_ignore_ascii_case(name));
        let (seconds, rate) = (find("seconds")?, find("rate")?);
        let unnamed = header.iter().rev().take_while(|cell| cell.is_empty()).count();
        Some(Self { seconds, rate, count: header.len() - unnamed })
    }
}

fn is_comment(line: &str) -> bool {
    line.starts_with('#') && !ERROR_VALUES.iter().any(|value| line.starts_with(value))
}

fn records(csv: &str, delimiter: u8) -> impl Iterator<Item = csv::Result<StringRecord>> {
    let mut builder = ReaderBuilder::new();
    builder.delimiter(delimiter).has_headers(false).flexible(true).trim(Trim::All);
    builder.from_reader(csv.as_bytes()).into_records()
}

/// Returns the cells of a row. The library keeps the quotes of a cell that starts with a blank.
fn cells(record: &StringRecord) -> impl Iterator<Item = &str> {
    record.iter().map(|cell| cell.trim_matches('"'))
}

/// Returns whether a row has at least two numbers.
fn is_point(record: &StringRecord) -> bool {
    cells(record).filter(|cell| cell.replace(',', ".").parse::<f64>().is_ok()).count() >= 2
}

/// Replaces a decimal comma. Fails if the separator may also group thousands, as a point does in the locales that
/// separate cells with semicolons.
fn with_decimal_point(cell: &str, delimiter: u8) -> Result<String, String> {
    let separators: &[char] = if delimiter == b';' { &[',', '.'] } else { &[','] };
    let Some((whole, fraction)) = cell.split_once(separators) else { return Ok(cell.to_owned()) };
    if !whole.bytes().chain(fraction.bytes()).all(|byte| byte.is_ascii_digit()) {
        return Ok(cell.to_owned());
    }
    if (1..=3).contains(&whole.len()) && !whole.starts_with('0') && fraction.len() == 3 {
        return Err(format!("{cell:?} is ambiguous; write {whole}{fraction} or {cell}0"));
    }
    Ok(format!("{whole}.{fraction}"))
}
