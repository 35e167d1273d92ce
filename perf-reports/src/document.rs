//! A format-independent report model that is rendered as HTML, Markdown or plain text.

use crate::chart::{BarChart, LineChart};
use crate::limits::TEXT_COLUMNS_MAX;

/// A report: a title and a sequence of blocks.
#[derive(Debug)]
pub(crate) struct Document {
    pub(crate) title: String,
    pub(crate) blocks: Vec<Block>,
}

#[derive(Debug)]
pub(crate) enum Block {
    /// The main conclusion, shown first.
    Lead(String),
    /// A link: its text and the path of a sibling file.
    Link(&'static str, &'static str),
    /// An inline image: its alt text and the path of a sibling file.
    Image(&'static str, &'static str),
    Heading(String),
    Text(String),
    List(Vec<String>),
    Table(Table),
    /// A chart and, optionally, a table of its data.
    Figure(Box<Chart>, Option<Table>),
    /// Preformatted lines, such as commands.
    Code(Vec<String>),
}

#[derive(Debug)]
pub(crate) enum Chart {
    Lines(LineChart),
    Bars(BarChart),
}

/// A table whose first column labels the rows and whose other columns hold values.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Table {
    pub(crate) headers: Vec<String>,
    pub(crate) rows: Vec<Vec<String>>,
}

/// Renders blocks as plain text for a terminal, omitting charts, links and code.
pub(crate) fn text(blocks: &[Block]) -> String {
    let rendered = blocks.iter().filter_map(|block| match block {
        Block::Lead(text) | Block::Text(text) => Some(wrapped(text, "") + "\n"),
        Block::Heading(text) => Some(format!("{text}:\n")),
        Block::List(items) => Some(items.iter().map(|item| wrapped(item, "- ")).collect::<String>() + "\n"),
        Block::Table(table) => Some(table.text() + "\n"),
        Block::Figure(..) | Block::Link(..) | Block::Image(..) | Block::Code(_) => None,
    });
    rendered.collect::<String>().trim_end().to_owned() + "\n"
}

fn wrapped(text: &str, bullet: &str) -> String {
    let (mut out, mut line) = (String::new(), bullet.to_owned());
    for word in text.split(' ') {
        if line.len() > bullet.len() && line.chars().count() + word.chars().count() > TEXT_COLUMNS_MAX {
            out = out + line.trim_end() + "\n";
            line = " ".repeat(bullet.len());
        }
        line = line + word + " ";
    }
    out + line.trim_end() + "\n"
}

impl Chart {
    pub(crate) fn title(&self) -> &str {
        match self {
            Self::Lines(lines) => &lines.title,
            Self::Bars(bars) => &bars.title,
        }
    }

    pub(crate) fn description(&self) -> &str {
        match self {
            Self::Lines(lines) => &lines.description,
            Self::Bars(bars) => &bars.description,
        }
    }

    /// Returns the series names for the legend.
    pub(crate) fn legend(&self) -> Vec<&str> {
        match self {
            Self::Lines(lines) => lines.series.iter().map(|line| line.name.as_str()).collect(),
            Self::Bars(_) => Vec::new(),
        }
    }

    pub(crate) fn svg(&self, id: &str) -> String {
        match self {
            Self::Lines(lines) => lines.svg(id),
            Self::Bars(bars) => bars.svg(id),
        }
    }
}

impl Table {
    pub(crate) fn new(headers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { headers: headers.into_iter().map(Into::into).collect(), rows: Vec::new() }
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item = impl Into<String>>) {
        let cells: Vec<String> = cells.into_iter().map(Into::into).collect();
        assert_eq!(cells.len(), self.headers.len(), "a row must have one cell per header");
        self.rows.push(cells);
    }

    /// Renders aligned columns for a terminal. The first column is left-aligned, and the others are
    /// right-aligned.
    pub(crate) fn text(&self) -> String {
        let mut widths: Vec<usize> = self.headers.iter().map(|header| header.chars().count()).collect();
        for row in &self.rows {
            for (width, cell) in widths.iter_mut().zip(row) {
                *width = (*width).max(cell.chars().count());
            }
        }
        let line = |cells: &[String]| {
            let mut out = String::new();
            for (column, (cell, width)) in cells.iter().zip(&widths).enumerate() {
                let padding = " ".repeat(width - cell.chars().count());
                if column == 0 {
                    out = format!("{cell}{padding}");
                } else {
                    out = format!("{out}  {padding}{cell}");
                }
            }
            out.trim_end().to_owned() + "\n"
        };
        let mut out = line(&self.headers);
        for row in &self.rows {
            out += &line(row);
        }
        out
    }

    /// Swaps rows and columns, so that many runs fit on a narrow page.
    pub(crate) fn transposed(&self) -> Self {
        let mut transposed =
            Self { headers: vec![self.headers.first().cloned().unwrap_or_default()], rows: Vec::new() };
        transposed.headers.extend(self.rows.iter().filter_map(|row| row.first().cloned()));
        for (column, header) in self.headers.iter().enumerate().skip(1) {
            let mut row = vec![header.clone()];
            row.extend(self.rows.iter().map(|cells| cells[column].clone()));
            transposed.rows.push(row);
        }
        transposed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn table() -> Table {
        let mut table = Table::new(["figure", "a", "b"]);
        table.row(["rate", "1", "1,000"]);
        table.row(["p99 µs", "20", "3"]);
        table
    }

    #[test]
    fn columns_align_by_character_count() {
        assert_eq!(table().text(), "figure   a      b\nrate     1  1,000\np99 µs  20      3\n");
    }

    #[test]
    fn transposing_twice_restores_the_table() {
        let transposed = table().transposed();
        assert_eq!(transposed.headers, ["figure", "rate", "p99 µs"]);
        assert_eq!(transposed.rows[1], ["b", "1,000", "3"]);
        assert_eq!(transposed.transposed(), table());
    }
}
