//! Horizontal bar charts, with a label and a value for each bar.

use std::fmt::Write as _;

use super::{Axis, MARGIN_RIGHT, Scale, WIDTH, escape, style, svg_header};
use crate::number::significant;

/// A bar chart with one bar per run, all starting at zero.
#[derive(Clone, Debug)]
pub(crate) struct BarChart {
    pub(crate) title: String,
    pub(crate) description: String,
    pub(crate) unit: String,
    /// The minimum extent of the axis, so that negligible values look negligible.
    pub(crate) end_min: f64,
    pub(crate) values: Vec<(String, f64)>,
}

const ROW: f64 = 34.0;
const MARGIN: f64 = 6.0;

/// Space reserved for the value label after the longest bar.
const VALUE_WIDTH: f64 = 64.0;

impl BarChart {
    pub(crate) fn is_empty(&self) -> bool {
        self.values.is_empty()
    }

    pub(crate) fn svg(&self, id: &str) -> String {
        let height = ROW * self.values.len() as f64 + 2.0 * MARGIN;
        let mut out = svg_header(id, &self.title, &self.description, height);
        let axis =
            Axis::covering("", Scale::Linear, self.values.iter().map(|bar| bar.1).chain([self.end_min]));
        for (index, (name, value)) in self.values.iter().enumerate() {
            let y = MARGIN + ROW * index as f64;
            let length = axis.position(*value).unwrap_or(0.0) * (WIDTH - MARGIN - MARGIN_RIGHT - VALUE_WIDTH);
            let _ = write!(
                out,
                "<text class=\"label\" x=\"{MARGIN}\" y=\"{:.1}\">{}</text>",
                y + 10.0,
                escape(name)
            );
            let _ = write!(
                out,
                "<rect class=\"bar {}\" x=\"{MARGIN}\" y=\"{:.1}\" width=\"{:.1}\" height=\"13\"/>",
                style(index),
                y + 15.0,
                length.max(1.0)
            );
            let label = format!("{} {}", significant(*value), self.unit);
            let _ = write!(
                out,
                "<text class=\"tick\" x=\"{:.1}\" y=\"{:.1}\">{}</text>",
                MARGIN + length + 5.0,
                y + 26.0,
                escape(&label)
            );
        }
        out.push_str("</svg>");
        out
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_length_is_proportional_to_value() {
        let values = vec![("a".to_owned(), 2.0), ("b & c".to_owned(), 1.0), ("none".to_owned(), 0.0)];
        let chart = BarChart {
            title: "CPU".to_owned(),
            description: String::new(),
            unit: "s/GB".to_owned(),
            end_min: 0.0,
            values,
        };
        let svg = chart.svg("k");
        let widths: Vec<f64> = svg
            .split("width=\"")
            .skip(1)
            .map(|rest| rest.split('"').next().unwrap().parse().unwrap())
            .collect();
        assert!((widths[0] / widths[1] - 2.0).abs() < 0.01, "{widths:?}");
        assert!(svg.contains("2.00 s/GB") && svg.contains("b &amp; c"), "{svg}");
        let svg = BarChart { end_min: 1.0, values: vec![("a".to_owned(), 0.0009)], ..chart }.svg("k");
        assert!(svg.contains("width=\"1.0\""), "a negligible value gets the minimum width: {svg}");
    }
}
