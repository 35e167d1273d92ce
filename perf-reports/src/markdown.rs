//! Renders a report as Markdown. Charts are replaced by their data tables.

use std::fmt::Write as _;

use crate::document::{Block, Document, Table};

impl Document {
    pub(crate) fn markdown(&self) -> String {
        let mut out = format!("# {}\n", escape_markdown(&self.title));
        for block in &self.blocks {
            out.push('\n');
            match block {
                Block::Lead(text) => {
                    let _ = writeln!(out, "**{}**", escape_markdown(text));
                }
                Block::Link(text, file) => {
                    let _ = writeln!(out, "[{text}]({file})");
                }
                Block::Image(text, file) => {
                    let _ = writeln!(out, "![{text}]({file})");
                }
                Block::Heading(text) => {
                    let _ = writeln!(out, "## {}", escape_markdown(text));
                }
                Block::Text(text) => {
                    let _ = writeln!(out, "{}", escape_markdown(text));
                }
                Block::List(items) => {
                    for item in items {
                        let _ = writeln!(out, "- {}", escape_markdown(item));
                    }
                }
                Block::Table(table) => out += &table.markdown(),
                Block::Figure(chart, table) => {
                    let _ = writeln!(
                        out,
                        "### {}\n\n{}",
                        escape_markdown(chart.title()),
                        escape_markdown(chart.description())
                    );
                    if let Some(table) = table {
                        let _ = write!(out, "\n{}", table.markdown());
                    }
                }
                Block::Code(lines) => {
                    let _ = writeln!(out, "```\n{}\n```", lines.join("\n").replace("```", "` ` `"));
                }
            }
        }
        out
    }
}

impl Table {
    pub(crate) fn markdown(&self) -> String {
        let line = |cells: &[String]| {
            let cells: Vec<String> =
                cells.iter().map(|cell| escape_markdown(cell).replace('|', "\\|")).collect();
            format!("| {} |\n", cells.join(" | "))
        };
        let mut out = line(&self.headers);
        out.push_str("|---|");
        out.push_str(&"---:|".repeat(self.headers.len().saturating_sub(1)));
        out.push('\n');
        for row in &self.rows {
            out += &line(row);
        }
        out
    }
}

/// Escapes Markdown syntax and flattens the text to one line.
fn escape_markdown(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for character in text.chars() {
        match character {
            '<' => out.push_str("&lt;"),
            '*' | '`' => out.extend(['\\', character]),
            control if control.is_control() => out.push(' '),
            other => out.push(other),
        }
    }
    // Brackets on their own, as around a range, do not form a link and need no escaping.
    out.replace("](", "]\\(").replace("]:", "]\\:")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn renders_text_tables_lists_and_code() {
        let mut table = Table::new(["figure", "a|b"]);
        table.row(["rate *", "1"]);
        let document = Document {
            title: "Runs <of> x".to_owned(),
            blocks: vec![
                Block::Text("first".to_owned()),
                Block::Table(table),
                Block::List(vec!["one".to_owned(), "two".to_owned()]),
                Block::Code(vec!["loadgen produce".to_owned()]),
            ],
        };
        assert_eq!(
            document.markdown(),
            "# Runs &lt;of> x\n\nfirst\n\n| figure | a\\|b |\n|---|---:|\n| rate \\* | 1 |\n\n- one\n- two\n\n```\nloadgen produce\n```\n"
        );
    }
}
